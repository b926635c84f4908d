//! Appends frames to the current segment, and rolls over to the next one.
//!
//! A frame is written only after the previous one is durable, so only the last frame can be torn.

use std::{path::PathBuf, sync::Arc};

use kontiki_disk::{
    Disk, FRAME_ALIGN, FrameSpec, SEGMENT_HEADER_BYTES, SEGMENT_USER_BYTES, SegmentHeader,
    SegmentMagic, SparePool, encode_frame, frame_len,
};
use kontiki_raft::{Entry, StoreId};

use super::{
    GroupId,
    directory::{self, BLOCK_BYTES, Listing, Manifest},
    index::SharedIndex,
    section::{Head, Place, Section},
};
use crate::{
    LogError,
    recover::write_durably,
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

/// Creates segments from preallocated files.
#[derive(Debug)]
pub(super) struct SegmentMaker {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    pub(super) store: StoreId,
    pub(super) seed: u64,
    pub(super) spares: SparePool,
}

impl SegmentMaker {
    /// Creates the segment that follows frame `seq`, with room for `bytes` bytes of frames.
    pub(super) fn create(
        &self,
        (number, seq): (u32, u64),
        bytes: u64,
        may_take_reserve: bool,
        index: &SharedIndex,
    ) -> Result<Position, LogError> {
        let spare = self.spares.take(SEGMENT_HEADER_BYTES + bytes, may_take_reserve)?;
        let (salt, bytes) = (segment::salt(self.seed, self.store, number), spare.bytes());
        let header = SegmentHeader {
            magic: MAGIC,
            salt,
            seq: number.into(),
            bytes,
            prev_frame_seq: seq,
            prev_frame_crc: 0,
            store: self.store.get(),
            user: [0; SEGMENT_USER_BYTES],
        };
        let path = segment::path(&self.dir, number);
        let file = spare.become_segment(&*self.disk, &path, &header)?;
        let segment = Arc::new(Segment { number, path, file, salt });
        index.lock().segments.insert(number, (Arc::clone(&segment), bytes));
        self.spares.set_current(number.into(), bytes);
        Ok(Position {
            segment,
            segment_bytes: bytes,
            offset: SEGMENT_HEADER_BYTES,
            seq,
            crc: 0,
            data_seq: seq,
            unrepeated: Vec::new(),
        })
    }
}

/// An encoded frame that is not durable yet.
#[derive(Debug)]
struct Unfinished {
    bytes: Vec<u8>,
    crc: u32,
    manifest: Manifest,
    sections: Vec<Section>,
}

#[derive(Debug)]
pub(super) struct FrameWriter {
    pub(super) maker: SegmentMaker,
    pub(super) position: Position,
    index: SharedIndex,
    /// A frame that found the disk full. It may be partly written, so nothing can replace it.
    unfinished: Option<Unfinished>,
}

impl FrameWriter {
    pub(super) fn new(maker: SegmentMaker, position: Position, index: SharedIndex) -> Self {
        maker.spares.set_current(position.segment.number.into(), position.segment_bytes);
        Self { maker, position, index, unfinished: None }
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
        self.write(DATA, body, 0)
    }

    /// The unused space in the current segment.
    pub(super) fn free_bytes(&self) -> u64 {
        self.position.segment_bytes - self.position.offset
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
        while let Some(last) = self.position.unrepeated.iter().rfind(|it| !it.listings.is_empty()) {
            let block_end = u64::from(last.offset).next_multiple_of(BLOCK_BYTES);
            let padding = block_end.saturating_sub(self.position.offset);
            self.write(DATA, Body::default(), usize::try_from(padding).unwrap_or_default())?;
        }
        Ok(())
    }

    fn roll(&mut self, bytes: u64, may_take_reserve: bool) -> Result<(), LogError> {
        self.repeat_manifests()?;
        let after = (self.position.segment.number + 1, self.position.data_seq);
        let next = self.maker.create(after, bytes, may_take_reserve, &self.index)?;
        self.position.unrepeated.clear();
        let sealed = self.write(SEAL, Body::default(), 0);
        (self.position, self.unfinished) = (next, None);
        match sealed {
            // The seal only helps to detect a missing file.
            Err(LogError::NoSpace { .. }) => Ok(()),
            sealed => sealed,
        }
    }

    /// Encodes and writes a frame of at least `len_min` bytes.
    fn write(&mut self, kind: u8, body: Body, len_min: usize) -> Result<(), LogError> {
        let Position { segment, offset, seq, crc, unrepeated, .. } = &self.position;
        let repeated = || unrepeated.iter().filter(|manifest| manifest.is_repeated_at(*offset));
        let directory_end = FRAME_ALIGN
            + Manifest::len_with(body.listings.len())
            + repeated().map(Manifest::encoded_len).sum::<usize>();
        let first = u32::try_from(offset + directory_end as u64).expect("segments are below 4 GiB");
        let mut manifest =
            Manifest { seq: seq + 1, offset: first, mask: 0, listings: body.listings };
        let mut bytes = Vec::with_capacity(frame_len(directory_end + body.bytes.len()));
        bytes.resize(FRAME_ALIGN, 0);
        manifest.encode(&mut bytes);
        repeated().for_each(|earlier| earlier.encode(&mut bytes));
        let user = directory::describe(&bytes[FRAME_ALIGN..]);
        bytes.extend_from_slice(&body.bytes);
        bytes.resize(bytes.len().max(len_min), PADDING);
        let spec = FrameSpec { kind, flags: 0, seq: manifest.seq, user };
        let encoded = encode_frame(&spec, *offset, *crc, segment.salt, &mut bytes);
        assert!(bytes.len() as u64 <= self.free_bytes(), "space for the frame was reserved");
        manifest.mask = encoded.mask;
        self.unfinished =
            Some(Unfinished { bytes, crc: encoded.crc, manifest, sections: body.sections });
        self.finish()
    }

    /// Completes the frame that is being written, if any.
    pub(super) fn finish(&mut self) -> Result<(), LogError> {
        let Some(frame) = &self.unfinished else { return Ok(()) };
        let position = &mut self.position;
        let write = || write_durably(&position.segment, position.offset, &frame.bytes);
        match write() {
            // On a copy-on-write file system, even preallocated space can run out.
            Err(LogError::NoSpace { .. }) if self.maker.spares.give_up() => write()?,
            written => written?,
        }
        let Unfinished { bytes, crc, manifest, sections } = self.unfinished.take().expect("above");
        let mut index = self.index.lock();
        for ((offset, listing), section) in manifest.sections().zip(sections) {
            let place = Place { segment: position.segment.number, offset, mask: manifest.mask };
            index.update(listing.group, |log| log.apply(section, place));
        }
        position.advance(bytes.len(), crc, manifest);
        Ok(())
    }
}

/// Nonzero, so that padding does not need a mask.
const PADDING: u8 = 0xA5;

impl Position {
    /// Moves past a frame.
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
