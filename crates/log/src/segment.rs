//! Segment files: their names and header contents.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_disk::{
    ByteReader, DiskFile, Encoded, FrameSpec, RecycledFile, SEGMENT_USER_BYTES, SegmentHeader,
    SegmentMagic, Tail, encode_frame,
};
use kontiki_raft::{EntryId, HardState, StoreId};

use crate::{
    LogError,
    codec::put_u64,
    record::{put_hard_state, read_hard_state, read_id},
};

pub(crate) const MAGIC: SegmentMagic = *b"KTKLOG1\n";

const EXTENSION: &str = "wal";

/// An open segment. A reader may keep it open after a purge has unlinked it.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) number: u32,
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) salt: u32,
    /// The same as `file`, if that is the view of a recycled segment.
    pub(crate) recycled: Option<Arc<RecycledFile>>,
}

impl Segment {
    /// Creates a segment whose unwritten sectors are zero.
    pub(crate) fn new(number: u32, path: PathBuf, file: Arc<dyn DiskFile>, salt: u32) -> Self {
        Self { number, path, file, salt, recycled: None }
    }

    pub(crate) fn recycled(number: u32, path: PathBuf, view: RecycledFile, salt: u32) -> Self {
        let view = Arc::new(view);
        Self { number, path, file: Arc::clone(&view) as _, salt, recycled: Some(view) }
    }

    /// Returns the segment without its view. Readers need only written frames, so a sealed segment
    /// keeps no table in memory.
    pub(crate) fn raw(&self) -> Arc<Self> {
        let file = self.recycled.as_ref().map_or(&self.file, |view| view.raw());
        Arc::new(Self::new(self.number, self.path.clone(), Arc::clone(file), self.salt))
    }

    /// Encodes the frame that follows `tail`. Returns `None` if it needs a segment that is not
    /// recycled.
    pub(crate) fn encode(
        &self,
        spec: &FrameSpec,
        tail: &Tail,
        buf: &mut Vec<u8>,
    ) -> Option<Encoded> {
        match &self.recycled {
            Some(view) => view.encode_frame(spec, tail.offset, tail.crc, self.salt, buf),
            None => Some(encode_frame(spec, tail.offset, tail.crc, self.salt, buf)),
        }
    }

    /// Writes the frame that follows the last durable one.
    pub(crate) fn append(&self, offset: u64, frame: &mut Vec<u8>) -> io::Result<()> {
        match &self.recycled {
            Some(view) => view.append(offset, frame),
            None => self.file.write_at(offset, frame),
        }
    }
}

/// The user bytes of a segment header: the state of the log at the start of the segment. They
/// preserve that state when the earlier segments are purged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentStart {
    /// The last entry of the log when the segment was created.
    pub(crate) last: EntryId,
    pub(crate) hard_state: HardState,
}

impl SegmentStart {
    pub(crate) fn encode(&self) -> [u8; SEGMENT_USER_BYTES] {
        let mut user = Vec::with_capacity(SEGMENT_USER_BYTES);
        put_u64(&mut user, self.last.index.get());
        put_u64(&mut user, self.last.term.get());
        put_hard_state(&mut user, self.hard_state);
        user.try_into().expect("the fields fill the user bytes")
    }

    pub(crate) fn decode(user: &[u8; SEGMENT_USER_BYTES]) -> Option<Self> {
        let mut reader = ByteReader::new(user);
        let last = read_id(&mut reader)?;
        Some(Self { last, hard_state: read_hard_state(&mut reader)? })
    }
}

pub(crate) fn path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{number:016x}.{EXTENSION}"))
}

/// Returns the segment numbers in a directory listing, in ascending order.
pub(crate) fn numbers(names: &[PathBuf]) -> Vec<u32> {
    let mut numbers: Vec<u32> = names.iter().filter_map(|name| number(name)).collect();
    numbers.sort_unstable();
    numbers
}

fn number(name: &Path) -> Option<u32> {
    let digits = name.to_str()?.strip_suffix(EXTENSION)?.strip_suffix('.')?;
    let is_ours = digits.len() == 16;
    is_ours.then(|| u32::from_str_radix(digits, 16).ok())?
}

/// Checks that a segment's header matches its file name and the directory's store ID.
pub(crate) fn check_identity(
    header: &SegmentHeader,
    path: &Path,
    number: u32,
    store: StoreId,
) -> Result<(), LogError> {
    if header.seq != u64::from(number) {
        let what =
            format!("segment number is {number} in the file name but {} in the header", header.seq);
        return Err(LogError::damaged(path, 0, what));
    }
    if header.store != store.get() {
        return Err(LogError::Foreign { path: path.to_owned() });
    }
    Ok(())
}

/// Derives a segment's salt. It is unpredictable without the seed, and deterministic in
/// simulations.
pub(crate) fn salt(seed: u64, store: StoreId, number: u32) -> u32 {
    let mut bytes = Vec::with_capacity(20);
    put_u64(&mut bytes, seed);
    put_u64(&mut bytes, store.get());
    bytes.extend_from_slice(&number.to_le_bytes());
    let low = crc32c::crc32c(&bytes);
    // CRC is linear, so a multiplication decorrelates the salts of adjacent segments.
    let mixed = u64::from(low).wrapping_add(seed ^ store.get()).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    u32::try_from(mixed >> 32).expect("the upper half fits in u32")
}
