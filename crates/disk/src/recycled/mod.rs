//! Recycled segments, which overwrite the file of a purged one.
//!
//! The first write to a reserved block changes metadata, so its sync also waits for the file system's
//! journal. An overwrite does not. Recovery, however, tells a torn write from corruption by the zeros
//! of unwritten sectors, and writing those zeros would double the bytes written.
//!
//! A recycled file therefore ends with a table of *old words*: the last word that each sector had
//! before the reuse. A sector that still ends with its old word is *hidden*, and [`RecycledFile`]
//! reads it as zeros. Recovery sees only that view, and applies its usual rules.
//!
//! # Why the view behaves like a file of zeros
//!
//! 1. **A sector is hidden until it has been overwritten completely.** Each write to a hidden sector
//!    covers all of it, and a torn sector has new data only before old data. Its last word thus
//!    changes last. A sector that is torn for the first time looks as if it had not been written,
//!    which any unsynced sector may. Old contents, including old records, are never visible.
//! 2. **A written sector is never hidden.** Its last word is zero or a word of a frame. Both differ
//!    from the old word in at least [`DISTANCE_MIN`] bits. The encoder chooses its mask accordingly,
//!    or refuses the frame. A sector whose last word is closer to zero is zeroed before the reuse. Its
//!    old word is then zero, which means that it is never hidden.
//! 3. **A flipped bit neither hides nor reveals a sector.** A hidden sector may differ from its old
//!    word in one bit, and a written one still differs in two after a flip. A flip in a record is
//!    therefore visible at the same position, and one in old contents has no effect.
//! 4. **The table is intact.** It is durable before the segment header is written, and that header
//!    has its checksum.
//!
//! Each state of the view is thus one that a file of zeros could have after the same writes and
//! faults.
//!
//! Zeros in place of a hidden sector do not change the view, so old contents can be erased at any
//! time. Once that is durable, the file equals its view, and a truncation removes the table.

mod pool;
#[cfg(test)]
mod tests;

use std::{io, ops::Range, path::Path, sync::Arc};

pub use self::pool::{Recycled, RecyclingPool};
use crate::{
    DiskError, DiskFile, Encoded, FrameSpec, SEGMENT_HEADER_BYTES, SegmentHeader,
    frame::{DISTANCE_MIN, SECTOR, try_encode_frame},
    zero_fill::write_zeros,
};

const SECTOR_BYTES: usize = 512;
const WORD_BYTES: usize = 8;

/// Old contents are read in pieces that fit into a CPU's cache.
const READ_BYTES: usize = 128 << 10;

/// Old contents are erased in steps of this size, because a new record may be waiting.
const ERASE_BYTES: u64 = 1 << 20;

/// The view of a recycled segment, in which unwritten sectors read as zeros.
#[derive(Debug)]
pub struct RecycledFile {
    file: Arc<dyn DiskFile>,
    /// One word for each sector of the view.
    old_words: Vec<u64>,
    table_crc: u32,
}

impl RecycledFile {
    /// Reads the table of the segment with this header.
    ///
    /// # Errors
    ///
    /// Returns [`DiskError::Damaged`] if the table does not have the checksum `table_crc`.
    pub fn load(
        file: Arc<dyn DiskFile>,
        path: &Path,
        header: &SegmentHeader,
        table_crc: u32,
    ) -> Result<Self, DiskError> {
        let mut table = vec![0; sector_at(header.bytes) * WORD_BYTES];
        file.read_at(header.bytes, &mut table).map_err(DiskError::io("read", path))?;
        if crc32c::crc32c(&table) != table_crc {
            return Err(DiskError::damaged(path, header.bytes, "sector table checksum mismatch"));
        }
        Ok(Self { file, old_words: decode_table(&table).collect(), table_crc })
    }

    /// Durably writes the table for the first `bytes` of a purged segment, which are whole sectors.
    fn prepare(file: Arc<dyn DiskFile>, path: &Path, bytes: u64) -> Result<Self, DiskError> {
        // The header has its own checksum, and is never hidden.
        let mut old_words = vec![0; sector_at(SEGMENT_HEADER_BYTES)];
        let mut buf = vec![0; READ_BYTES];
        for start in (SEGMENT_HEADER_BYTES..bytes).step_by(READ_BYTES) {
            let piece = &mut buf[..READ_BYTES.min(to_usize(bytes - start))];
            file.read_at(start, piece).map_err(DiskError::io("read", path))?;
            let (sectors, _) = piece.as_chunks::<SECTOR_BYTES>();
            for (offset, sector) in (start..).step_by(SECTOR_BYTES).zip(sectors) {
                let word = last_word(sector);
                let is_distinct = DISTANCE_MIN <= word.count_ones();
                if !is_distinct && *sector != [0; SECTOR_BYTES] {
                    write_zeros(&*file, path, offset..offset + SECTOR)?;
                }
                old_words.push(if is_distinct { word } else { 0 });
            }
        }
        let table: Vec<u8> = old_words.iter().flat_map(|word| word.to_le_bytes()).collect();
        file.write_at(bytes, &table).map_err(DiskError::making("write", path))?;
        // A tiny segment that ends inside a sector can be longer than its table.
        let len = bytes + table_bytes(bytes);
        if file.len().map_err(DiskError::io("stat", path))? != len {
            file.set_len(len).map_err(DiskError::making("truncate", path))?;
        }
        file.sync_data().map_err(DiskError::making("sync", path))?;
        Ok(Self { file, old_words, table_crc: crc32c::crc32c(&table) })
    }

    /// Returns the file behind the view. Written frames are the same in both.
    #[must_use]
    pub fn raw(&self) -> &Arc<dyn DiskFile> {
        &self.file
    }

    /// Like [`encode_frame`](crate::encode_frame), for this file. Returns `None`, and leaves the
    /// payload as it was, if every mask would hide a sector. Only a payload that was crafted with the
    /// salt can cause that, and a frame without a payload never does.
    pub fn encode_frame(
        &self,
        spec: &FrameSpec,
        offset: u64,
        chain: u32,
        salt: u32,
        buf: &mut Vec<u8>,
    ) -> Option<Encoded> {
        try_encode_frame(spec, offset, chain, salt, &self.old_words, buf)
    }

    /// Writes `frame` directly after the last durable one. The view must have only zeros from there
    /// on. Unlike [`write_at`](DiskFile::write_at), this needs no read and no copy.
    ///
    /// # Errors
    ///
    /// See [`DiskFile::write_at`].
    pub fn append(&self, offset: u64, frame: &mut Vec<u8>) -> io::Result<()> {
        // If the frame starts inside a sector, its predecessor has overwritten that sector.
        let len = frame.len();
        let end = self.sectors_of(offset, len)?.end;
        frame.resize(to_usize(end - offset), 0);
        let result = self.file.write_at(offset, frame);
        frame.truncate(len);
        result
    }

    fn bytes(&self) -> u64 {
        self.old_words.len() as u64 * SECTOR
    }

    /// Returns the bytes of the sectors that contain `len` bytes at `offset`.
    fn sectors_of(&self, offset: u64, len: usize) -> io::Result<Range<u64>> {
        let end = offset.checked_add(len as u64).filter(|&end| end <= self.bytes());
        let end = end.ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(offset - offset % SECTOR..end.next_multiple_of(SECTOR))
    }
}

impl DiskFile for RecycledFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let sectors = self.sectors_of(offset, buf.len())?;
        self.file.read_at(offset, buf)?;
        for start in sectors.step_by(SECTOR_BYTES) {
            let from = to_usize(start.saturating_sub(offset));
            let to = to_usize(start + SECTOR - offset);
            let word = if WORD_BYTES <= to && to <= buf.len() {
                last_word(&buf[..to])
            } else {
                let mut word = [0; WORD_BYTES];
                self.file.read_at(start + SECTOR - WORD_BYTES as u64, &mut word)?;
                u64::from_le_bytes(word)
            };
            if is_hidden(word, self.old_words[sector_at(start)]) {
                let to = to.min(buf.len());
                buf[from..to].fill(0);
            }
        }
        Ok(())
    }

    /// Writes whole sectors, which keep the rest of their visible contents. `bytes` must be zeros, or
    /// a frame that was [encoded](Self::encode_frame) for this position.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let Range { start, end } = self.sectors_of(offset, bytes.len())?;
        let mut sectors = vec![0; to_usize(end - start)];
        let (before, rest) = sectors.split_at_mut(to_usize(offset - start));
        let (written, after) = rest.split_at_mut(bytes.len());
        written.copy_from_slice(bytes);
        // A sector that is replaced completely may be unreadable.
        for (at, kept) in [(start, before), (offset + bytes.len() as u64, after)] {
            if !kept.is_empty() {
                self.read_at(at, kept)?;
            }
        }
        self.file.write_at(start, &sectors)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.bytes())
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// The progress of erasing the old contents of one recycled segment.
#[derive(Clone, Copy, Debug)]
pub struct Erasure {
    segment_bytes: u64,
    /// Erasure proceeds backwards, so that frames can be appended between its steps.
    erased_from: u64,
}

impl Erasure {
    /// Begins with a segment whose header states a length of `segment_bytes`.
    #[must_use]
    pub const fn new(segment_bytes: u64) -> Self {
        Self { segment_bytes, erased_from: segment_bytes }
    }

    /// Durably zeroes some sectors after `frames_end` in the [raw](RecycledFile::raw) file. If none
    /// remain, it removes the table and returns `true`. The file then needs no view.
    ///
    /// # Errors
    ///
    /// Returns any I/O error. The step can be repeated after [`DiskError::NoSpace`].
    pub fn step(
        &mut self,
        file: &dyn DiskFile,
        path: &Path,
        frames_end: u64,
    ) -> Result<bool, DiskError> {
        let unwritten = frames_end.next_multiple_of(SECTOR);
        let start = self.erased_from.saturating_sub(ERASE_BYTES).max(unwritten);
        let is_zeroed = self.erased_from <= start;
        if is_zeroed {
            file.set_len(self.segment_bytes).map_err(DiskError::making("truncate", path))?;
        } else {
            write_zeros(file, path, start..self.erased_from)?;
        }
        file.sync_data().map_err(DiskError::making("sync", path))?;
        self.erased_from = self.erased_from.min(start);
        Ok(is_zeroed)
    }
}

/// Returns the size of the table of a segment of `segment_bytes`.
pub(crate) const fn table_bytes(segment_bytes: u64) -> u64 {
    segment_bytes / SECTOR * WORD_BYTES as u64
}

/// Turns the contents of a file into those of its view, if it is a recycled segment with a table.
pub(crate) fn hide_old_contents(content: &mut Vec<u8>) {
    let Some(bytes) = SegmentHeader::table_offset(content) else { return };
    let table = content.split_off(to_usize(bytes));
    let (sectors, _) = content.as_chunks_mut::<SECTOR_BYTES>();
    for (sector, old_word) in sectors.iter_mut().zip(decode_table(&table)) {
        if is_hidden(last_word(sector), old_word) {
            sector.fill(0);
        }
    }
}

fn is_hidden(word: u64, old_word: u64) -> bool {
    old_word != 0 && (word ^ old_word).count_ones() <= 1
}

fn decode_table(table: &[u8]) -> impl Iterator<Item = u64> {
    table.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word))
}

fn last_word(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(*bytes.last_chunk().expect("the bytes include a word"))
}

fn sector_at(offset: u64) -> usize {
    to_usize(offset / SECTOR)
}

fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).expect("a segment is smaller than 4 GiB")
}
