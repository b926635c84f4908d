//! Segment files: their names and header contents.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_disk::{ByteReader, DiskFile, SEGMENT_USER_BYTES, SegmentHeader, SegmentMagic};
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
