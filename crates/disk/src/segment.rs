//! The segment header, which records a segment's owner, its position in the log and its length.
//!
//! `docs/internals/log-format.md`, "Segment header", specifies the layout. The header is durable
//! before the file is renamed to a segment, so an invalid header is always corruption and never a
//! torn write.

use std::path::Path;

use crate::{ByteReader, DiskError, DiskFile, frame::SECTOR, recycled::table_bytes};

/// The size of the segment header. It fills a page, so appending a frame never rewrites it.
pub const SEGMENT_HEADER_BYTES: u64 = 4096;

/// The number of caller-defined bytes in a segment header.
pub const SEGMENT_USER_BYTES: usize = 40;

const SEGMENT_VERSION: u32 = 1;
/// The version of a recycled segment.
const RECYCLED_VERSION: u32 = 2;
const ENCODED_BYTES: usize = 100;

/// No disk can write this many frames, so a header with a larger sequence number is invalid.
const SEQ_MAX: u64 = 1 << 62;

/// The magic number in the first eight bytes of a segment, which identifies the file type.
pub type SegmentMagic = [u8; 8];

/// The header of a segment file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentHeader {
    /// The magic number.
    pub magic: SegmentMagic,
    /// A random value that seeds the checksums of the frame headers.
    pub salt: u32,
    /// The segment number, one greater than that of the previous segment.
    pub seq: u64,
    /// The file length in bytes, without the table of a recycled segment.
    pub bytes: u64,
    /// The sequence number of the last frame before this segment.
    pub prev_frame_seq: u64,
    /// The checksum of the last frame before this segment.
    pub prev_frame_crc: u32,
    /// The ID of the data directory that owns the segment. The log rejects segments with a
    /// different ID.
    pub store: u64,
    /// Caller-defined header bytes.
    pub user: [u8; SEGMENT_USER_BYTES],
}

impl SegmentHeader {
    /// Encodes the header, without the zero padding that fills its page.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.encode_as(SEGMENT_VERSION, 0)
    }

    pub(crate) fn encode_recycled(&self, table_crc: u32) -> Vec<u8> {
        self.encode_as(RECYCLED_VERSION, table_crc)
    }

    fn encode_as(&self, version: u32, table_crc: u32) -> Vec<u8> {
        let mut buf = Vec::with_capacity(ENCODED_BYTES);
        buf.extend_from_slice(&self.magic);
        buf.extend_from_slice(&version.to_le_bytes());
        buf.extend_from_slice(&self.salt.to_le_bytes());
        buf.extend_from_slice(&self.seq.to_le_bytes());
        buf.extend_from_slice(&self.bytes.to_le_bytes());
        buf.extend_from_slice(&self.prev_frame_seq.to_le_bytes());
        buf.extend_from_slice(&self.prev_frame_crc.to_le_bytes());
        buf.extend_from_slice(&table_crc.to_le_bytes());
        buf.extend_from_slice(&self.store.to_le_bytes());
        buf.extend_from_slice(&self.user);
        let crc = crc32c::crc32c(&buf);
        buf.extend_from_slice(&crc.to_le_bytes());
        buf
    }

    /// Reads and verifies the header of an open segment.
    ///
    /// # Errors
    ///
    /// Returns [`DiskError::Damaged`] if the header is corrupt or does not match the file length,
    /// and [`DiskError::Version`] if it has a newer format.
    pub fn read(file: &dyn DiskFile, path: &Path, magic: SegmentMagic) -> Result<Self, DiskError> {
        Self::read_up_to(SEGMENT_VERSION, file, path, magic).map(|(header, _)| header)
    }

    /// Like [`read`](Self::read), for a log that recycles segments. If the file has a table, this also
    /// returns its checksum for [`RecycledFile::load`](crate::RecycledFile::load).
    ///
    /// # Errors
    ///
    /// See [`read`](Self::read).
    pub fn read_recyclable(
        file: &dyn DiskFile,
        path: &Path,
        magic: SegmentMagic,
    ) -> Result<(Self, Option<u32>), DiskError> {
        Self::read_up_to(RECYCLED_VERSION, file, path, magic)
    }

    fn read_up_to(
        supported: u32,
        file: &dyn DiskFile,
        path: &Path,
        magic: SegmentMagic,
    ) -> Result<(Self, Option<u32>), DiskError> {
        let len = file.len().map_err(DiskError::io("stat", path))?;
        if len < SEGMENT_HEADER_BYTES {
            return Err(DiskError::damaged(path, len, "segment header is truncated"));
        }
        let mut bytes = [0; ENCODED_BYTES];
        file.read_at(0, &mut bytes).map_err(DiskError::io("read", path))?;
        let (header, table_crc) = Self::decode(&bytes, path, magic, supported)?;
        // A recycled segment loses its table when its old contents have been erased.
        let table_crc = table_crc.filter(|_| header.leaves_table(len));
        if table_crc.is_none() && header.bytes != len {
            let what = format!("file length is {len} bytes, expected {}", header.bytes);
            return Err(DiskError::damaged(path, len.min(header.bytes), what));
        }
        Ok((header, table_crc))
    }

    /// Returns where the table begins, if `content` is a recycled segment that has one.
    pub(crate) fn table_offset(content: &[u8]) -> Option<u64> {
        let magic = *content.first_chunk()?;
        let decoded = Self::decode(content.first_chunk()?, Path::new(""), magic, RECYCLED_VERSION);
        let (header, table_crc) = decoded.ok()?;
        (table_crc.is_some() && header.leaves_table(content.len() as u64)).then_some(header.bytes)
    }

    /// Returns whether a file of `len` bytes consists of this segment and its table.
    fn leaves_table(&self, len: u64) -> bool {
        (SEGMENT_HEADER_BYTES..=u32::MAX.into()).contains(&self.bytes)
            && self.bytes.is_multiple_of(SECTOR)
            && self.bytes + table_bytes(self.bytes) == len
    }

    fn decode(
        bytes: &[u8; ENCODED_BYTES],
        path: &Path,
        magic: SegmentMagic,
        supported: u32,
    ) -> Result<(Self, Option<u32>), DiskError> {
        let bad = |what: &str| DiskError::damaged(path, 0, what);
        let (covered, crc) = bytes.split_at(ENCODED_BYTES - 4);
        if crc != crc32c::crc32c(covered).to_le_bytes() {
            return Err(bad("segment header checksum mismatch"));
        }
        let mut reader = ByteReader::new(covered);
        let mut parse = || {
            let found_magic: SegmentMagic = reader.array()?;
            let version = reader.u32()?;
            let salt = reader.u32()?;
            let seq = reader.u64()?;
            let bytes = reader.u64()?;
            let prev_frame_seq = reader.u64()?;
            let prev_frame_crc = reader.u32()?;
            let table_crc = reader.u32()?;
            let store = reader.u64()?;
            let user = reader.array()?;
            let magic = found_magic;
            Some((
                version,
                table_crc,
                Self { magic, salt, seq, bytes, prev_frame_seq, prev_frame_crc, store, user },
            ))
        };
        let (version, table_crc, header) =
            parse().ok_or_else(|| bad("segment header is too short"))?;
        if SEQ_MAX < header.prev_frame_seq {
            return Err(bad("previous frame number is out of range"));
        }
        if header.magic != magic {
            return Err(bad("wrong magic number for a segment"));
        }
        if !(SEGMENT_VERSION..=supported).contains(&version) {
            return Err(DiskError::Version { path: path.to_owned(), found: version, supported });
        }
        Ok((header, (version == RECYCLED_VERSION).then_some(table_crc)))
    }
}
