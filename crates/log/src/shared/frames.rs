//! Appends frames to the current segment, and rolls over to the next one.
//!
//! A frame is written only after the previous one is durable, so only the last frame can be torn.

use std::{path::PathBuf, sync::Arc};

use kontiki_disk::{
    Disk, DiskError, FRAME_ALIGN, FrameSpec, SEGMENT_HEADER_BYTES, SEGMENT_USER_BYTES,
    SegmentHeader, SegmentMagic, SparePool, Tail, ZeroFill, first_segment_bytes, frame_len,
};
use kontiki_raft::{Entry, StoreId};

use super::{
    GroupId,
    directory::{self, BLOCK_BYTES, Listing, Manifest},
    index::SharedIndex,
    section::{Head, PayloadLocation, Section},
};
use crate::{
    LogError,
    recycling::Recycling,
    reserve::segment_limit,
    segment::{self, Segment},
};

pub(super) const MAGIC: SegmentMagic = *b"KTKSHL1\n";

/// A frame with any number of sections.
pub(super) const DATA: u8 = 1;
/// The last frame of a segment. It proves that the next segment exists.
pub(super) const SEAL: u8 = 2;

/// The limit on the sections of one frame. Offsets in a segment must fit in 32 bits.
const BODY_BYTES_MAX: usize = 1 << 30;

/// The length of a frame without sections or repeated manifests.
const EMPTY_FRAME_BYTES: usize = frame_len(Manifest::len_with(0));

/// Smaller segments would consist mostly of headers and padding.
pub(super) const SEGMENT_BYTES_MIN: u64 = 64 << 10;

/// The space per group that is reserved for votes on a full disk.
const VOTE_BYTES: u64 = 128;

/// The sections of the next frame.
#[derive(Debug, Default)]
pub(super) struct Body {
    bytes: Vec<u8>,
    listings: Vec<Listing>,
    sections: Vec<Section>,
}

impl Body {
    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.listings.is_empty()
    }

    pub(super) fn push(&mut self, group: GroupId, head: Head, entries: &[&Entry]) {
        let begin = self.bytes.len();
        self.sections.push(Section::encode(head, entries, &mut self.bytes));
        let bytes = &self.bytes[begin..];
        let len = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        self.listings.push(Listing { group, len, crc: crc32c::crc32c(bytes) });
    }
}

/// The end of the log.
#[derive(Debug)]
pub(super) struct Position {
    pub(super) segment: Arc<Segment>,
    pub(super) segment_bytes: u64,
    pub(super) offset: u64,
    /// The number and checksum of the last frame.
    pub(super) seq: u64,
    pub(super) crc: u32,
    /// The number of the last frame that has sections, or may have had some.
    pub(super) data_seq: u64,
    /// The manifests in this segment that have not been repeated.
    pub(super) unrepeated: Vec<Manifest>,
}

/// Creates segments from preallocated files and purged segments.
#[derive(Debug)]
pub(super) struct SegmentMaker {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    pub(super) store: StoreId,
    pub(super) seed: u64,
    pub(super) spares: SparePool,
    pub(super) recycling: Recycling,
    /// The configured segment size.
    pub(super) segment_bytes: u64,
    /// The size of new segments is limited to this, which is smaller on a small disk.
    pub(super) size_limit: u64,
}

impl SegmentMaker {
    /// Creates the segment that follows frame `seq`, with space for `bytes` bytes of frames.
    pub(super) fn create(
        &mut self,
        (number, seq): (u32, u64),
        bytes: u64,
        may_take_reserve: bool,
        index: &SharedIndex,
    ) -> Result<Position, LogError> {
        let file_bytes = SEGMENT_HEADER_BYTES + bytes;
        let path = segment::path(&self.dir, number);
        let (segment, header) = if let Some(purged) = self.recycling.pool.take(file_bytes) {
            let header = self.header((number, seq), purged.bytes());
            let view = purged.become_segment(&*self.disk, &path, &header)?;
            (Segment::recycled(number, path, view, header.salt), header)
        } else {
            // A large frame is admitted by its own size. Rounding that up could take the whole reserve.
            // The limit is measured again, because other files may have grown since the last segment.
            let spare = if self.size_limit_for(self.unused_bytes(), index) < file_bytes {
                self.spares.take_unrounded(file_bytes, may_take_reserve)?
            } else {
                self.spares.take(file_bytes, may_take_reserve)?
            };
            let header = self.header((number, seq), spare.bytes());
            let file = spare.become_segment(&*self.disk, &path, &header)?;
            (Segment::new(number, path, file, header.salt), header)
        };
        index.lock().segments.insert(number, (segment.raw(), header.bytes));
        self.resize_spares(number, header.bytes, index);
        Ok(Position::start(Arc::new(segment), header.bytes, seq))
    }

    /// Returns the header of the segment that follows frame `seq`.
    pub(super) fn header(&self, (number, seq): (u32, u64), bytes: u64) -> SegmentHeader {
        SegmentHeader {
            magic: MAGIC,
            salt: segment::salt(self.seed, self.store, number),
            seq: number.into(),
            bytes,
            prev_frame_seq: seq,
            prev_frame_crc: 0,
            store: self.store.get(),
            user: [0; SEGMENT_USER_BYTES],
        }
    }

    /// The free space of the disk, plus the spares and the purged segments.
    fn unused_bytes(&self) -> u64 {
        let free = self.disk.space(&self.dir).map_or(u64::MAX, |space| space.free);
        free.saturating_add(self.spares.bytes() + self.recycling.pool.bytes())
    }

    fn size_limit_for(&self, unused_bytes: u64, index: &SharedIndex) -> u64 {
        let usable = unused_bytes.saturating_add(index.lock().file_bytes());
        let smallest = first_segment_bytes(self.segment_bytes).max(SEGMENT_BYTES_MIN);
        segment_limit(usable, smallest).min(self.segment_bytes)
    }

    /// Sets the size of new spares, given the current segment. They must stay small enough that an
    /// empty log never fills the disk.
    fn resize_spares(&mut self, number: u32, bytes: u64, index: &SharedIndex) {
        let unused = self.unused_bytes();
        self.size_limit = self.size_limit_for(unused, index);
        // A segment is freed only after the next one has begun, so two of the new size must fit.
        let lacks_space = unused < 2 * (2 * bytes);
        match lacks_space || self.size_limit < self.segment_bytes.min(2 * bytes) {
            // The spares do not grow while the current segment is the first.
            true => self.spares.set_current(1, bytes.min(self.size_limit)),
            false => self.spares.set_current(number.into(), bytes),
        }
    }
}

/// A frame that is not durable yet.
#[derive(Debug)]
pub(super) struct Unfinished {
    pub(super) bytes: Vec<u8>,
    spec: FrameSpec,
    crc: u32,
    manifest: Manifest,
    sections: Vec<Section>,
}

#[derive(Debug)]
pub(super) struct FrameWriter {
    pub(super) maker: SegmentMaker,
    pub(super) position: Position,
    index: SharedIndex,
    /// A frame whose write failed with a full disk. It may be partly written, so it must be retried
    /// unchanged.
    unfinished: Option<Unfinished>,
    zero_fill: ZeroFill,
}

impl FrameWriter {
    pub(super) fn new(mut maker: SegmentMaker, position: Position, index: SharedIndex) -> Self {
        maker.resize_spares(position.segment.number, position.segment_bytes, &index);
        Self { maker, position, index, unfinished: None, zero_fill: ZeroFill::default() }
    }

    /// Writes a frame durably and adds its sections to the index. Call [`finish`](Self::finish)
    /// before building `body` from the index.
    ///
    /// The last spare segment is reserved for essential frames, such as votes.
    pub(super) fn append(&mut self, body: Body, is_essential: bool) -> Result<(), LogError> {
        assert!(self.unfinished.is_none(), "the previous frame must be durable");
        if BODY_BYTES_MAX < body.len() {
            return Err(LogError::TooLarge { bytes: body.len(), bytes_max: BODY_BYTES_MAX });
        }
        let needed = self.space_for(&body);
        if self.free_bytes() < needed {
            self.roll(needed, is_essential)?;
        }
        if !is_essential && self.maker.spares.count() == 0 {
            self.maker.spares.fill()?; // until this succeeds, the current segment is the reserve
        }
        let frame = self.encode(DATA, body, 0)?;
        if !is_essential {
            let Position { ref segment, offset, segment_bytes, .. } = self.position;
            let record = offset..offset + frame.bytes.len() as u64;
            self.zero_fill.before_write(&*segment.file, &segment.path, record, segment_bytes)?;
        }
        self.unfinished = Some(frame);
        self.finish()
    }

    /// Whether the segments are still so small that one spare would last for few elections.
    pub(super) fn needs_all_spares(&self) -> bool {
        self.position.segment_bytes < SEGMENT_BYTES_MIN
    }

    /// The unused space in the current segment.
    pub(super) fn free_bytes(&self) -> u64 {
        self.position.segment_bytes - self.position.offset
    }

    /// Whether an essential frame leaves space for a vote from every group, and `margin` bytes
    /// more.
    pub(super) fn has_capacity_for(&self, body: &Body, margin: u64) -> bool {
        let votes = VOTE_BYTES * self.index.lock().groups().len() as u64;
        0 < self.maker.spares.count()
            || 2 * (body.len() as u64 + BLOCK_BYTES) + votes + margin <= self.free_bytes()
            || self.maker.spares.fill().is_ok()
    }

    /// An upper bound of the space for a frame, the repetition of its manifest, and the seal.
    fn space_for(&self, body: &Body) -> u64 {
        let unrepeated: usize = self.position.unrepeated.iter().map(Manifest::encoded_len).sum();
        let directory = unrepeated + Manifest::len_with(body.listings.len());
        let closing = frame_len(directory) + 4 * EMPTY_FRAME_BYTES;
        (frame_len(directory + body.len()) + 2 * closing) as u64 + BLOCK_BYTES
    }

    /// Repeats the manifests of the latest frames, with padding to reach the next block.
    pub(super) fn repeat_manifests(&mut self) -> Result<(), LogError> {
        self.finish()?;
        while let Some(padding) = self.position.padding_to_repeat() {
            self.write(DATA, padding)?;
        }
        Ok(())
    }

    /// Repeats the manifests, and pads the log so that the next frame starts a block. The segment
    /// then has a frame, without which the loss of its header would affect all groups.
    pub(super) fn pad_to_block(&mut self) -> Result<(), LogError> {
        self.repeat_manifests()?;
        loop {
            let offset = self.position.offset;
            if SEGMENT_HEADER_BYTES < offset && offset.is_multiple_of(BLOCK_BYTES) {
                return Ok(());
            }
            let padding = BLOCK_BYTES - offset % BLOCK_BYTES;
            let needed = self.space_for(&Body::default()) + padding;
            if self.free_bytes() < needed {
                self.roll(needed + BLOCK_BYTES, false)?;
            } else {
                self.write(DATA, padding.try_into().unwrap_or_default())?;
            }
        }
    }

    /// Ends the current segment if one large frame has made it more than twice as large as the
    /// limit. It can then be freed, although a full disk accepts no entries that would fill it.
    pub(super) fn leave_oversized_segment(&mut self) -> Result<(), LogError> {
        if self.position.segment_bytes <= 2 * self.maker.size_limit {
            return Ok(());
        }
        match self.roll(0, false) {
            Err(LogError::NoSpace { .. }) => Ok(()), // older segments can still be freed
            result => result,
        }
    }

    fn roll(&mut self, bytes: u64, may_take_reserve: bool) -> Result<(), LogError> {
        self.repeat_manifests()?;
        let after = (self.position.segment.number + 1, self.position.data_seq);
        let next = self.maker.create(after, bytes, may_take_reserve, &self.index)?;
        self.position.unrepeated.clear();
        let sealed = self.write(SEAL, 0);
        self.maker.recycling.on_rotation(self.position.offset, &next.segment, next.segment_bytes);
        (self.position, self.unfinished) = (next, None);
        self.zero_fill = ZeroFill::default();
        match sealed {
            // The seal only helps to detect a missing file.
            Err(LogError::NoSpace { .. }) => Ok(()),
            sealed => sealed,
        }
    }

    /// Writes a frame without sections, of at least `len_min` bytes.
    fn write(&mut self, kind: u8, len_min: usize) -> Result<(), LogError> {
        self.unfinished = Some(self.encode(kind, Body::default(), len_min)?);
        self.finish()
    }

    /// Encodes the next frame. If it would look like the segment's old contents, erases those first.
    fn encode(&mut self, kind: u8, body: Body, len_min: usize) -> Result<Unfinished, LogError> {
        let mut frame = self.position.lay_out(kind, body, len_min);
        while !self.position.try_encode(&mut frame) {
            self.erase_some(self.position.segment.number)?;
        }
        Ok(frame)
    }

    /// Erases some old contents of a recycled segment. No frame may be unfinished.
    pub(super) fn erase_some(&mut self, number: u32) -> Result<(), LogError> {
        let segment = Arc::clone(&self.index.lock().segments[&number].0);
        let recycling = &mut self.maker.recycling;
        let result = recycling.erase_some(&segment, self.position.offset);
        if result.inspect_err(|_| recycling.on_full_disk())?
            && number == self.position.segment.number
        {
            self.position.segment = segment;
        }
        Ok(())
    }

    pub(super) fn is_unfinished(&self) -> bool {
        self.unfinished.is_some()
    }

    /// Completes the frame that is being written, if any.
    pub(super) fn finish(&mut self) -> Result<(), LogError> {
        let Some(frame) = &mut self.unfinished else { return Ok(()) };
        let position = &mut self.position;
        let mut write = || {
            let Segment { file, path, .. } = &*position.segment;
            let written = position.segment.append(position.offset, &mut frame.bytes);
            written.map_err(DiskError::making("write", path))?;
            file.sync_data().map_err(DiskError::making("sync", path))
        };
        match write().inspect_err(|_| self.maker.recycling.on_full_disk()) {
            // On a copy-on-write file system, even preallocated space can run out.
            Err(DiskError::NoSpace { .. }) if self.maker.spares.give_up() => write()?,
            written => written?,
        }
        let (frame, mut index) = (self.unfinished.take().expect("above"), self.index.lock());
        position.complete(frame, |group, section, location| {
            index.update(group, |log| log.apply(section, location));
        });
        Ok(())
    }
}

/// Nonzero, so that padding does not need a mask.
const PADDING: u8 = 0xA5;

const SECTOR_BYTES: usize = 512;

impl Position {
    /// The start of an empty segment that follows frame `seq`.
    pub(super) fn start(segment: Arc<Segment>, segment_bytes: u64, seq: u64) -> Self {
        let (offset, unrepeated) = (SEGMENT_HEADER_BYTES, Vec::new());
        Self { segment, segment_bytes, offset, seq, crc: 0, data_seq: seq, unrepeated }
    }

    /// The length of the next frame that is needed to repeat the manifests, if any remain.
    pub(super) fn padding_to_repeat(&self) -> Option<usize> {
        let last = self.unrepeated.iter().rfind(|it| !it.listings.is_empty())?;
        let block_end = u64::from(last.offset).next_multiple_of(BLOCK_BYTES);
        Some(usize::try_from(block_end.saturating_sub(self.offset)).unwrap_or_default())
    }

    /// Builds the next frame, with at least `len_min` bytes. It must then be
    /// [encoded](Self::try_encode).
    pub(super) fn lay_out(&self, kind: u8, body: Body, len_min: usize) -> Unfinished {
        let Self { offset, seq, unrepeated, .. } = self;
        let repeated = || unrepeated.iter().filter(|manifest| manifest.is_repeated_at(*offset));
        let directory_end = FRAME_ALIGN
            + Manifest::len_with(body.listings.len())
            + repeated().map(Manifest::encoded_len).sum::<usize>();
        let first = u32::try_from(offset + directory_end as u64).expect("segments are below 4 GiB");
        let manifest = Manifest { seq: seq + 1, offset: first, mask: 0, listings: body.listings };
        // A write to a recycled segment fills its last sector.
        let mut bytes =
            Vec::with_capacity(frame_len(directory_end + body.bytes.len()) + SECTOR_BYTES);
        bytes.resize(FRAME_ALIGN, 0);
        manifest.encode(&mut bytes);
        repeated().for_each(|earlier| earlier.encode(&mut bytes));
        let user = directory::describe(&bytes[FRAME_ALIGN..]);
        bytes.extend_from_slice(&body.bytes);
        bytes.resize(bytes.len().max(len_min), PADDING);
        let spec = FrameSpec { kind, flags: 0, seq: manifest.seq, user };
        Unfinished { bytes, spec, crc: 0, manifest, sections: body.sections }
    }

    /// Masks the next frame, and adds its checksums. Fails only in a recycled segment.
    pub(super) fn try_encode(&self, frame: &mut Unfinished) -> bool {
        let Self { offset, seq, crc, .. } = *self;
        let tail = Tail { offset, seq, crc, remains_end: offset };
        let Some(encoded) = self.segment.encode(&frame.spec, &tail, &mut frame.bytes) else {
            return false;
        };
        assert!(
            frame.bytes.len() as u64 <= self.segment_bytes - offset,
            "space for the frame was reserved"
        );
        (frame.crc, frame.manifest.mask) = (encoded.crc, encoded.mask);
        true
    }

    /// Advances past a durable frame, and passes each of its sections to `on_section`.
    pub(super) fn complete(
        &mut self,
        frame: Unfinished,
        mut on_section: impl FnMut(GroupId, Section, PayloadLocation),
    ) {
        let Unfinished { bytes, crc, manifest, sections, .. } = frame;
        for ((offset, listing), section) in manifest.sections().zip(sections) {
            let location =
                PayloadLocation { segment: self.segment.number, offset, mask: manifest.mask };
            on_section(listing.group, section, location);
        }
        self.advance(bytes.len(), crc, manifest);
    }

    /// Advances the position past a frame.
    pub(super) fn advance(&mut self, len: usize, crc: u32, manifest: Manifest) {
        self.unrepeated.retain(|earlier| !earlier.is_repeated_at(self.offset));
        self.offset += len as u64;
        (self.seq, self.crc) = (manifest.seq, crc);
        if !manifest.listings.is_empty() {
            self.data_seq = manifest.seq;
        }
        self.unrepeated.push(manifest);
    }
}
