//! The snapshot file format: a header, chunks and a trailer.
//!
//! Layout: `docs/internals/log-format.md`, "Snapshots". Chunks have a fixed size, so each can be
//! read, verified and resent independently. Its checksum also covers the snapshot's ID and the
//! chunk number.

use std::{path::Path, sync::Arc};

use kontiki_disk::{ByteReader, DiskFile};
use kontiki_raft::{EntryId, SnapshotMeta};

use crate::{
    LogError, SnapshotInfo,
    codec::{decode_membership, encode_membership, put_len, put_u32, put_u64},
    record::read_id,
};

/// The maximum data size of a chunk. It amortizes the checksum while keeping buffers small.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;

/// The size of a chunk's header, which contains its length and checksum.
pub(crate) const CHUNK_HEAD_BYTES: usize = 8;

pub(crate) const TRAILER_BYTES: usize = 32;

const MAGIC: [u8; 8] = *b"KTKSNAP1";
const END_MAGIC: [u8; 8] = *b"KTKSNEND";
const VERSION: u32 = 1;

/// The size of the header fields that precede the membership.
const FIXED_HEADER_BYTES: usize = 36;

/// A membership is a few hundred bytes for each member.
const MEMBERSHIP_BYTES_MAX: usize = 16 << 20;

/// The file header: the snapshot's metadata and chunk size.
#[derive(Clone, Debug)]
pub(crate) struct Header {
    pub(crate) meta: SnapshotMeta,
    /// The data size of every chunk but the last. In \[1, [`CHUNK_BYTES`]\].
    pub(crate) chunk_bytes: usize,
    /// The header length, which is also the offset of the first chunk.
    pub(crate) len: u64,
    crc: u32,
}

impl Header {
    /// Returns the header and its encoding.
    pub(crate) fn encode(meta: &SnapshotMeta, chunk_bytes: usize) -> (Self, Vec<u8>) {
        let mut buf = Vec::new();
        buf.extend_from_slice(&MAGIC);
        put_u32(&mut buf, VERSION);
        put_len(&mut buf, chunk_bytes);
        put_u64(&mut buf, meta.last.index.get());
        put_u64(&mut buf, meta.last.term.get());
        let mut membership = Vec::new();
        encode_membership(&meta.membership, &mut membership);
        put_len(&mut buf, membership.len());
        buf.extend_from_slice(&membership);
        let crc = crc32c::crc32c(&buf);
        put_u32(&mut buf, crc);
        (Self { meta: meta.clone(), chunk_bytes, len: buf.len() as u64, crc }, buf)
    }

    pub(crate) fn read(file: &dyn DiskFile, path: &Path) -> Result<Self, LogError> {
        let bad = |what: &str| LogError::damaged(path, 0, what);
        let len = file.len().map_err(LogError::io("stat", path))?;
        let mut buf = vec![0; FIXED_HEADER_BYTES];
        if len < buf.len() as u64 {
            return Err(bad("snapshot header is truncated"));
        }
        file.read_at(0, &mut buf).map_err(LogError::io("read", path))?;
        let too_short = || bad("snapshot header is too short");
        let mut reader = ByteReader::new(&buf);
        if reader.array() != Some(MAGIC) {
            return Err(bad("wrong magic number for a snapshot"));
        }
        let version = reader.u32().ok_or_else(too_short)?;
        let chunk_bytes = reader.u32().and_then(|bytes| usize::try_from(bytes).ok());
        let last = read_id(&mut reader);
        let membership_len = reader.u32().and_then(|len| usize::try_from(len).ok());
        let membership_len = membership_len
            .filter(|&bytes| bytes <= MEMBERSHIP_BYTES_MAX && bytes as u64 <= len)
            .ok_or_else(|| bad("snapshot membership length is out of range"))?;

        let rest_at = buf.len();
        buf.resize(rest_at + membership_len + 4, 0);
        if len < buf.len() as u64 {
            return Err(bad("snapshot header is truncated"));
        }
        let rest = &mut buf[rest_at..];
        file.read_at(rest_at as u64, rest).map_err(LogError::io("read", path))?;
        let (covered, crc) = buf.split_last_chunk::<4>().ok_or_else(too_short)?;
        let crc = u32::from_le_bytes(*crc);
        if crc != crc32c::crc32c(covered) {
            return Err(bad("snapshot header checksum mismatch"));
        }
        if version != VERSION {
            let path = path.to_owned();
            return Err(LogError::Version { path, found: version, supported: VERSION });
        }
        let membership = decode_membership(&covered[rest_at..]);
        let chunk_bytes = chunk_bytes.filter(|bytes| (1..=CHUNK_BYTES).contains(bytes));
        let (Some(last), Some(membership), Some(chunk_bytes)) = (last, membership, chunk_bytes)
        else {
            return Err(bad("invalid snapshot header"));
        };
        let meta = SnapshotMeta { last, membership: Arc::new(membership) };
        Ok(Self { meta, chunk_bytes, len: buf.len() as u64, crc })
    }

    /// Returns the offset of a chunk.
    pub(crate) fn chunk_at(&self, number: u64) -> u64 {
        self.len.saturating_add(number.saturating_mul(self.stored_chunk_bytes()))
    }

    /// Returns the stored size of every chunk but the last.
    const fn stored_chunk_bytes(&self) -> u64 {
        (CHUNK_HEAD_BYTES + self.chunk_bytes) as u64
    }

    /// Returns the stored size of a chunk in the given snapshot.
    pub(crate) fn chunk_len(&self, number: u64, info: &SnapshotInfo) -> usize {
        let before = number.saturating_mul(self.stored_chunk_bytes());
        let len = info.bytes.saturating_sub(before).min(self.stored_chunk_bytes());
        usize::try_from(len).expect("a chunk fits in memory")
    }

    /// Returns whether a chunk count and total size are consistent with the chunk size.
    fn is_possible(&self, count: u64, bytes: u64) -> bool {
        let Some(full) = count.checked_sub(1) else { return false };
        let Some(before) = full.checked_mul(self.stored_chunk_bytes()) else { return false };
        let last = bytes.saturating_sub(before);
        // Only an empty snapshot has an empty chunk.
        let shortest = (CHUNK_HEAD_BYTES + usize::from(0 < full)) as u64;
        (shortest..=self.stored_chunk_bytes()).contains(&last)
    }

    pub(crate) fn encode_trailer(&self, info: &SnapshotInfo) -> Vec<u8> {
        let mut buf = Vec::with_capacity(TRAILER_BYTES);
        buf.extend_from_slice(&END_MAGIC);
        put_u64(&mut buf, info.chunk_count);
        put_u64(&mut buf, info.bytes);
        put_u32(&mut buf, info.checksum);
        let crc = crc32c::crc32c_append(self.crc, &buf);
        put_u32(&mut buf, crc);
        buf
    }

    /// Reads the trailer, and checks it against the file length.
    pub(crate) fn read_trailer(
        &self,
        file: &dyn DiskFile,
        path: &Path,
    ) -> Result<SnapshotInfo, LogError> {
        let len = file.len().map_err(LogError::io("stat", path))?;
        let Some(at) = len.checked_sub(TRAILER_BYTES as u64).filter(|&at| self.len <= at) else {
            return Err(LogError::damaged(path, len, "snapshot trailer is missing"));
        };
        let bad = |what: &str| LogError::damaged(path, at, what);
        let mut buf = [0; TRAILER_BYTES];
        file.read_at(at, &mut buf).map_err(LogError::io("read", path))?;
        let (covered, crc) = buf.split_at(TRAILER_BYTES - 4);
        if crc != crc32c::crc32c_append(self.crc, covered).to_le_bytes() {
            return Err(bad("snapshot trailer checksum mismatch"));
        }
        let mut reader = ByteReader::new(covered);
        let magic = reader.array();
        let (Some(chunk_count), Some(bytes), Some(checksum)) =
            (reader.u64(), reader.u64(), reader.u32())
        else {
            return Err(bad("snapshot trailer is too short"));
        };
        let is_sane = magic == Some(END_MAGIC)
            && self.len.checked_add(bytes) == Some(at)
            && self.is_possible(chunk_count, bytes);
        if !is_sane {
            return Err(bad("invalid snapshot trailer"));
        }
        Ok(SnapshotInfo { meta: self.meta.clone(), bytes, chunk_count, checksum })
    }
}

/// Fills in the header of the chunk in `buf`, and returns its checksum.
pub(crate) fn finish_chunk(last: EntryId, number: u64, buf: &mut [u8]) -> u32 {
    let len = u32::try_from(buf.len() - CHUNK_HEAD_BYTES).expect("a chunk is at most 1 MiB");
    buf[..4].copy_from_slice(&len.to_le_bytes());
    let crc = chunk_crc(last, number, buf);
    buf[4..CHUNK_HEAD_BYTES].copy_from_slice(&crc.to_le_bytes());
    crc
}

/// Verifies a chunk, including its header, and returns its checksum.
pub(crate) fn check_chunk(last: EntryId, number: u64, chunk: &[u8]) -> Result<u32, &'static str> {
    let mut reader = ByteReader::new(chunk);
    let (Some(len), Some(crc)) = (reader.u32(), reader.u32()) else {
        return Err("chunk is truncated");
    };
    if usize::try_from(len).ok() != Some(reader.rest().len()) || CHUNK_BYTES < reader.rest().len() {
        return Err("length mismatch");
    }
    if crc != chunk_crc(last, number, chunk) {
        return Err("checksum mismatch");
    }
    Ok(crc)
}

fn chunk_crc(last: EntryId, number: u64, chunk: &[u8]) -> u32 {
    let mut place = Vec::with_capacity(24);
    put_u64(&mut place, last.index.get());
    put_u64(&mut place, last.term.get());
    put_u64(&mut place, number);
    let crc = crc32c::crc32c_append(crc32c::crc32c(&place), &chunk[..4]);
    crc32c::crc32c_append(crc, &chunk[CHUNK_HEAD_BYTES..])
}

/// Extends the checksum of the whole snapshot with one more chunk.
pub(crate) fn add_to_checksum(checksum: u32, chunk_crc: u32) -> u32 {
    crc32c::crc32c_append(checksum, &chunk_crc.to_le_bytes())
}
