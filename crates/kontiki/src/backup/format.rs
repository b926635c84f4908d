//! The backup file format: a header, chunks, and an empty chunk that marks the end.
//!
//! Layout: `docs/internals/library-formats.md#backup-file`. The payload is the data of a snapshot
//! file. Each checksum covers everything before it except the earlier checksums, so missing,
//! repeated and reordered chunks are detected too.

use std::io::{self, BufRead, Read, Write};

use crc32c::crc32c_append;
use kontiki_disk::ByteReader;
use kontiki_raft::EntryId;

use super::{BackupError, BackupInfo, StateKind};

const MAGIC: [u8; 8] = *b"KTKBCKUP";
const VERSION: u32 = 1;

/// The magic number, the version, and the length of the fields that follow.
const PREFIX_BYTES: usize = 16;

/// The maximum size of a chunk's data, and of the header's fields.
const CHUNK_BYTES: usize = 1 << 20;

/// The magic number of a bbolt database, which follows a page header of 16 bytes.
const BOLT_MAGIC: [u8; 4] = 0xed0c_daed_u32.to_le_bytes();

/// Larger indexes and terms would leave the new cluster no room to count.
const POSITION_MAX: u64 = u64::MAX / 2;

const KINDS: [(u8, StateKind); 4] = [
    (1, StateKind::InMemory),
    (2, StateKind::Persistent),
    (3, StateKind::Typed),
    (4, StateKind::Database),
];

/// Writes a backup of `payload`, the data of the snapshot that `info` describes, and flushes `to`.
/// Fails with [`BackupError::Snapshot`] if `payload` is unreadable.
pub(crate) fn write(
    info: &BackupInfo,
    payload: &mut dyn Read,
    to: &mut dyn Write,
) -> Result<(), BackupError> {
    let mut crc = 0;
    let mut put = |head: &[u8], data: &[u8]| {
        let length = u32::try_from(data.len()).ok().filter(|_| data.len() <= CHUNK_BYTES);
        let length = length.ok_or_else(|| io::Error::other("the application name is too long"))?;
        let head = [head, &length.to_le_bytes()].concat();
        crc = crc32c_append(crc32c_append(crc, &head), data);
        [&head, data, &crc.to_le_bytes()].into_iter().try_for_each(|part| to.write_all(part))
    };
    let head = [&MAGIC[..], &VERSION.to_le_bytes()].concat();
    put(&head, &encode_fields(info)).map_err(BackupError::write)?;
    let mut chunk = Vec::new();
    loop {
        chunk.clear();
        let read = (&mut *payload).take(CHUNK_BYTES as u64).read_to_end(&mut chunk);
        read.map_err(BackupError::snapshot)?;
        put(&[], &chunk).map_err(BackupError::write)?;
        if chunk.is_empty() {
            return to.flush().map_err(BackupError::write);
        }
    }
}

fn encode_fields(info: &BackupInfo) -> Vec<u8> {
    let BackupInfo { cluster, last, kind, application } = info;
    let mut bytes = [*cluster, last.index.get(), last.term.get()].map(u64::to_le_bytes).concat();
    bytes.extend(KINDS.iter().filter(|(_, known)| known == kind).map(|(code, _)| code));
    bytes.extend(application.bytes());
    bytes
}

fn decode_fields(bytes: &[u8]) -> Option<BackupInfo> {
    let mut reader = ByteReader::new(bytes);
    let cluster = reader.u64()?;
    let mut position = || reader.u64().filter(|number| (1..=POSITION_MAX).contains(number));
    let last = EntryId::new(position()?, position()?);
    let code = reader.u8()?;
    let (_, kind) = KINDS.into_iter().find(|(known, _)| *known == code)?;
    let application = str::from_utf8(reader.rest()).ok()?.to_owned();
    Some(BackupInfo { cluster, last, kind, application })
}

/// Reads the payload of a backup. Each chunk is verified before any of its bytes are returned, and
/// the end is reported only after the end marker.
///
/// After a failure, all reads fail, and [`finish`](Self::finish) returns the typed error.
pub(crate) struct BackupReader<R> {
    input: Input<R>,
    info: BackupInfo,
    chunk: Vec<u8>,
    /// The number of bytes of `chunk` that were returned.
    consumed: usize,
    /// Set after the end marker or a failure.
    outcome: Option<Result<(), BackupError>>,
}

impl<R: Read> BackupReader<R> {
    /// Reads and verifies the header.
    pub(crate) fn open(from: R) -> Result<Self, BackupError> {
        let mut input = Input { from, offset: 0, crc: 0 };
        let info = input.header()?;
        Ok(Self { input, info, chunk: Vec::new(), consumed: 0, outcome: None })
    }

    pub(crate) const fn info(&self) -> &BackupInfo {
        &self.info
    }

    /// Verifies the unread rest of the backup.
    pub(crate) fn finish(mut self) -> Result<BackupInfo, BackupError> {
        loop {
            match self.outcome {
                Some(outcome) => return outcome.map(|()| self.info),
                None => self.next_chunk(),
            }
        }
    }

    fn next_chunk(&mut self) {
        self.consumed = 0;
        match self.input.chunk(&mut self.chunk) {
            Ok(()) if self.chunk.is_empty() => self.outcome = Some(self.input.check_end()),
            Ok(()) => {}
            Err(error) => {
                self.chunk.clear();
                self.outcome = Some(Err(error));
            }
        }
    }
}

impl<R: Read> BufRead for BackupReader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.consumed == self.chunk.len() && self.outcome.is_none() {
            self.next_chunk();
        }
        match &self.outcome {
            Some(Err(error)) => Err(io::Error::new(io::ErrorKind::InvalidData, error.clone())),
            _ => Ok(&self.chunk[self.consumed..]),
        }
    }

    fn consume(&mut self, amount: usize) {
        self.consumed += amount;
    }
}

impl<R: Read> Read for BackupReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let length = self.fill_buf()?.read(buf)?;
        self.consume(length);
        Ok(length)
    }
}

/// The bytes of a backup, with the offset and the checksum of those that were read.
struct Input<R> {
    from: R,
    offset: u64,
    crc: u32,
}

impl<R: Read> Input<R> {
    fn header(&mut self) -> Result<BackupInfo, BackupError> {
        let mut bytes = Vec::new();
        self.read_up_to(PREFIX_BYTES, &mut bytes)?;
        if bytes.iter().zip(MAGIC).any(|(found, expected)| *found != expected) {
            self.read_up_to(BOLT_MAGIC.len(), &mut bytes)?;
            let is_bolt = bytes == BOLT_MAGIC;
            return Err(if is_bolt { BackupError::ServerBackup } else { BackupError::NotABackup });
        }
        let mut prefix = ByteReader::new(&bytes);
        let (Some(MAGIC), Some(version), Some(length)) =
            (prefix.array(), prefix.u32(), prefix.u32())
        else {
            return Err(BackupError::Truncated);
        };
        self.crc = crc32c_append(self.crc, &bytes);
        self.checked_data(0, length, &mut bytes)?;
        if version != VERSION {
            return Err(BackupError::Version { found: version, supported: VERSION });
        }
        decode_fields(&bytes).ok_or(BackupError::Corrupt { offset: 0, what: "invalid header" })
    }

    /// Replaces `data` with that of the next chunk.
    fn chunk(&mut self, data: &mut Vec<u8>) -> Result<(), BackupError> {
        let offset = self.offset;
        let length = self.u32()?;
        self.crc = crc32c_append(self.crc, &length.to_le_bytes());
        self.checked_data(offset, length, data)
    }

    /// Reads the data and the checksum of the header or chunk that starts at `offset`.
    fn checked_data(
        &mut self,
        offset: u64,
        length: u32,
        data: &mut Vec<u8>,
    ) -> Result<(), BackupError> {
        let length = usize::try_from(length).ok().filter(|length| *length <= CHUNK_BYTES);
        let length = length.ok_or(BackupError::Corrupt { offset, what: "invalid length" })?;
        self.read_up_to(length, data)?;
        if data.len() < length {
            return Err(BackupError::Truncated);
        }
        self.crc = crc32c_append(self.crc, data);
        if self.u32()? != self.crc {
            return Err(BackupError::Corrupt { offset, what: "checksum mismatch" });
        }
        Ok(())
    }

    fn check_end(&mut self) -> Result<(), BackupError> {
        let offset = self.offset;
        self.read_up_to(1, &mut Vec::new())?;
        if self.offset != offset {
            return Err(BackupError::Corrupt { offset, what: "data follows the end marker" });
        }
        Ok(())
    }

    fn u32(&mut self) -> Result<u32, BackupError> {
        let mut bytes = Vec::new();
        self.read_up_to(4, &mut bytes)?;
        ByteReader::new(&bytes).u32().ok_or(BackupError::Truncated)
    }

    /// Replaces `bytes` with the next `length` bytes, or with fewer at the end of the input.
    fn read_up_to(&mut self, length: usize, bytes: &mut Vec<u8>) -> Result<(), BackupError> {
        bytes.clear();
        bytes.reserve(length);
        let read = (&mut self.from).take(length as u64).read_to_end(bytes);
        self.offset += read.map_err(BackupError::read)? as u64;
        Ok(())
    }
}
