//! Loads an index checkpoint. A checkpoint that is invalid for any reason is ignored.

use std::{collections::BTreeMap, iter, path::Path, sync::Arc, thread};

use kontiki_disk::{ByteReader, DiskFile};

use super::{BLOCK_HEADER_BYTES, HEADER_BYTES, MAGIC, VERSION};
use crate::{
    index::{KeyEntry, KeyIndex, Older, key::Key},
    storage::{
        files::{DurableMark, Files},
        frame::Position,
        location::Location,
        parallel::spawn_or_run,
        record::{Revision, Version},
        varint,
    },
};

/// The maximum block size. A larger length indicates corruption.
const BLOCK_BYTES_MAX: u64 = 1 << 30;

/// A larger block is read in parts. It holds a key with a long history.
const READ_BYTES: usize = 1 << 20;

/// More than the varints of a key, or of an older version, can take.
const NUMBERS_BYTES_MAX: usize = 128;

/// The smallest encoding of an older version.
const OLDER_BYTES_MIN: usize = 5;

/// The generation and end offset of each segment, keyed by sequence number.
type SegmentEnds = BTreeMap<u64, (u32, u64)>;

/// A checkpoint with an intact header and footer, and the position in history that it covers.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub(crate) mark: DurableMark,
    pub(crate) position: Position,
    /// The segments that the index refers to.
    pub(crate) segments: SegmentEnds,
    file: Arc<dyn DiskFile>,
    blocks: Vec<BlockAt>,
}

impl Loaded {
    /// Returns the data that was durable before the checkpoint was renamed into place. This covers
    /// everything that the index refers to, which may extend beyond `mark`.
    pub(crate) fn durable_mark(&self) -> DurableMark {
        let last = self.segments.last_key_value().map(|(&segment_seq, &(_, offset))| DurableMark {
            segment_seq,
            offset,
            frame_seq: self.mark.frame_seq,
        });
        last.map_or(self.mark, |last| last.max(self.mark))
    }

    /// Decodes the lower and the upper half of the keys, without what is obsolete at
    /// `compact_revision`. `number` maps a segment's sequence number, generation and length to its
    /// in-process number. Returns `None` if the checkpoint is corrupt.
    pub(crate) fn decode(
        &self,
        compact_revision: i64,
        may_use_threads: bool,
        number: &dyn Fn(u64, u32, u64) -> u32,
    ) -> Option<[KeyIndex; 2]> {
        let numbers = self.segments.iter();
        let numbers: Vec<_> =
            numbers.map(|(&seq, &(generation, end))| (seq, number(seq, generation, end))).collect();
        let decode = |blocks| {
            let decoder = Decoder {
                content: Content::new(&*self.file),
                numbers: &numbers,
                compact_revision,
                key: None,
            };
            decoder.index(blocks)
        };
        let (lower, upper) = self.blocks.split_at(self.blocks.len().div_ceil(2));
        let [lower, upper] = if may_use_threads {
            thread::scope(|scope| {
                let upper = spawn_or_run(scope, || decode(upper));
                [decode(lower), upper.join()]
            })
        } else {
            [decode(lower), decode(upper)]
        };
        let (lower, last) = lower?;
        let (upper, _) = upper?;
        let first = upper.after(None).next().map(|(key, _)| key.to_key());
        first.is_none_or(|first| last.as_deref() < Some(&*first)).then_some([lower, upper])
    }
}

/// The location of a block.
#[derive(Clone, Copy, Debug, Default)]
struct BlockAt {
    offset: u64,
    len: usize,
    count: u32,
    crc: u32,
}

/// Opens the checkpoint at `path`. Returns `None` if it is corrupt or belongs to another epoch.
pub(crate) fn load(files: &Files, path: &Path) -> Option<Loaded> {
    let file = files.disk.open(path).ok()?;
    let len = file.len().ok()?;
    let mut header = [0; HEADER_BYTES];
    file.read_at(0, &mut header).ok()?;
    let (epoch, mark, position) = decode_header(&header)?;
    if epoch != files.epoch {
        return None;
    }
    let (blocks, footer) = find_blocks(&*file, len)?;
    let mut content = Content::new(&*file);
    content.begin(footer)?;
    let (keys, segments) = content.parse(footer.len, decode_footer)?;
    let is_complete = blocks.iter().map(|block| u64::from(block.count)).sum::<u64>() == keys;
    is_complete.then_some(Loaded { mark, position, segments, file, blocks })
}

fn decode_header(header: &[u8; HEADER_BYTES]) -> Option<(u64, DurableMark, Position)> {
    let (covered, crc) = header.split_last_chunk::<4>()?;
    if crc32c::crc32c(covered) != u32::from_le_bytes(*crc) {
        return None;
    }
    let mut reader = ByteReader::new(covered);
    if reader.array()? != MAGIC || reader.u32()? != VERSION {
        return None;
    }
    let epoch = reader.u64()?;
    let mark =
        DurableMark { segment_seq: reader.u64()?, offset: reader.u64()?, frame_seq: reader.u64()? };
    let position = Position {
        applied_index: reader.u64()?,
        applied_term: reader.u64()?,
        revision: reader.u64()?.cast_signed(),
        compact_revision: reader.u64()?.cast_signed(),
    };
    Some((epoch, mark, position))
}

/// Locates the blocks and the footer, which must end the file.
fn find_blocks(file: &dyn DiskFile, len: u64) -> Option<(Vec<BlockAt>, BlockAt)> {
    let (mut blocks, mut at) = (Vec::new(), HEADER_BYTES as u64);
    loop {
        let mut header = [0; BLOCK_HEADER_BYTES];
        file.read_at(at, &mut header).ok()?;
        let mut reader = ByteReader::new(&header);
        let (block_len, count, crc) = (reader.u32()?, reader.u32()?, reader.u32()?);
        let offset = at + BLOCK_HEADER_BYTES as u64;
        at = offset + u64::from(block_len);
        if BLOCK_BYTES_MAX < u64::from(block_len) || len < at {
            return None;
        }
        let block = BlockAt { offset, len: usize::try_from(block_len).ok()?, count, crc };
        if count == 0 {
            return (at == len).then_some((blocks, block));
        }
        blocks.push(block);
    }
}

/// Reads the content of one block at a time. Its checksum is verified when its last byte is read.
struct Content<'a> {
    file: &'a dyn DiskFile,
    block: BlockAt,
    /// The number of bytes read from the block, and their checksum.
    read: usize,
    crc: u32,
    buf: Vec<u8>,
    parsed: usize,
}

impl<'a> Content<'a> {
    fn new(file: &'a dyn DiskFile) -> Self {
        Self { file, block: BlockAt::default(), read: 0, crc: 0, buf: Vec::new(), parsed: 0 }
    }

    /// Continues with `block`. Fails unless all of the previous one was parsed.
    fn begin(&mut self, block: BlockAt) -> Option<()> {
        self.end()?;
        let len = u32::try_from(block.len).ok()?;
        self.crc = crc32c::crc32c(&[len.to_le_bytes(), block.count.to_le_bytes()].concat());
        self.block = block;
        self.read = 0;
        Some(())
    }

    fn end(&self) -> Option<()> {
        (self.bytes_left() == 0).then_some(())
    }

    fn bytes_left(&self) -> usize {
        self.block.len - self.read + self.buf.len() - self.parsed
    }

    /// Runs `parse` on the next bytes, of which it may take up to `bytes_max`.
    fn parse<T>(
        &mut self,
        bytes_max: usize,
        parse: impl FnOnce(&mut ByteReader<'_>) -> Option<T>,
    ) -> Option<T> {
        if self.buf.len() - self.parsed < bytes_max && self.read < self.block.len {
            self.refill(bytes_max.max(READ_BYTES))?;
        }
        let mut reader = ByteReader::new(&self.buf[self.parsed..]);
        let parsed = parse(&mut reader)?;
        self.parsed = self.buf.len() - reader.rest().len();
        Some(parsed)
    }

    fn refill(&mut self, bytes: usize) -> Option<()> {
        self.buf.drain(..self.parsed);
        self.parsed = 0;
        let kept = self.buf.len();
        self.buf.resize(kept + bytes.min(self.block.len - self.read), 0);
        let part = &mut self.buf[kept..];
        self.file.read_at(self.block.offset + self.read as u64, part).ok()?;
        self.crc = crc32c::crc32c_append(self.crc, part);
        self.read += part.len();
        (self.read < self.block.len || self.crc == self.block.crc).then_some(())
    }
}

fn decode_footer(reader: &mut ByteReader<'_>) -> Option<(u64, SegmentEnds)> {
    let keys = varint::take(reader)?;
    let count = varint::take(reader)?;
    let mut segments = BTreeMap::new();
    for _ in 0..count {
        let seq = varint::take(reader)?;
        segments.insert(seq, (varint::take_as(reader)?, varint::take(reader)?));
    }
    reader.rest().is_empty().then_some((keys, segments))
}

/// Decodes consecutive blocks.
struct Decoder<'a> {
    content: Content<'a>,
    /// The in-process number of each segment, by ascending sequence number.
    numbers: &'a [(u64, u32)],
    compact_revision: i64,
    /// The last key decoded.
    key: Option<Vec<u8>>,
}

impl Decoder<'_> {
    /// Returns the index of `blocks`, and their last key.
    fn index(mut self, blocks: &[BlockAt]) -> Option<(KeyIndex, Option<Vec<u8>>)> {
        let compact_revision = self.compact_revision;
        let mut blocks = blocks.iter();
        let mut keys_left = 0;
        let mut is_complete = false;
        let entries = iter::from_fn(|| {
            if keys_left == 0 {
                let Some(block) = blocks.next() else {
                    is_complete = self.content.end().is_some();
                    return None;
                };
                self.content.begin(*block)?;
                keys_left = block.count;
            }
            keys_left -= 1;
            Some((self.key()?, self.entry()?))
        });
        let index = KeyIndex::from_sorted(entries.fuse(), compact_revision);
        is_complete.then_some((index, self.key))
    }

    fn key(&mut self) -> Option<Key> {
        let lengths = |reader: &mut ByteReader<'_>| -> Option<[usize; 2]> {
            Some([varint::take_as(reader)?, varint::take_as(reader)?])
        };
        let [shared, suffix_len] = self.content.parse(NUMBERS_BYTES_MAX, lengths)?;
        let is_first = self.key.is_none();
        let key = self.key.get_or_insert_default();
        self.content.parse(suffix_len, |reader| {
            let suffix = reader.bytes(suffix_len)?;
            let is_next = key.get(shared..)? < suffix || is_first;
            key.truncate(shared);
            key.extend_from_slice(suffix);
            is_next.then(|| key.as_slice().into())
        })
    }

    fn entry(&mut self) -> Option<KeyEntry> {
        let numbers = self.numbers;
        let (newest, location, count) = self.content.parse(NUMBERS_BYTES_MAX, |reader| {
            let at = take_revision(reader)?;
            let version = varint::take(reader)?.cast_signed();
            let create_revision = varint::take(reader)?.cast_signed();
            let lease = varint::take(reader)?.cast_signed();
            let segment = take_segment(reader, numbers)?;
            let offset = varint::take_as(reader)?;
            let location = Location { segment, offset, len: varint::take_as(reader)? };
            let count: usize = varint::take_as(reader)?;
            Some((Version { at, create_revision, version, lease }, location, count))
        })?;
        if self.content.bytes_left() / OLDER_BYTES_MIN < count {
            return None;
        }
        let mut older = Vec::new();
        // Of the versions up to the compact revision, only the last can be needed.
        let mut last_early = None;
        for left in (1..=count).rev() {
            let version = self.content.parse(NUMBERS_BYTES_MAX, |it| take_older(it, numbers))?;
            if version.at().main <= self.compact_revision {
                last_early = Some(version);
                continue;
            }
            if older.is_empty() {
                older.reserve_exact(left + usize::from(last_early.is_some()));
                older.extend(last_early.take());
            }
            older.push(version);
        }
        older.extend(last_early.filter(|_| self.compact_revision < newest.at.main));
        Some(KeyEntry::restored(&newest, location, older))
    }
}

fn take_older(reader: &mut ByteReader<'_>, numbers: &[(u64, u32)]) -> Option<Older> {
    let at = take_revision(reader)?;
    let segment = take_segment(reader, numbers)?;
    let offset = varint::take_as(reader)?;
    let len = varint::take(reader)?;
    let location = Location { segment, offset, len: u32::try_from(len >> 1).ok()? };
    Some(Older::new(at, location, len & 1 == 1))
}

/// Returns the number of a segment, or 0 if the footer does not list it.
fn take_segment(reader: &mut ByteReader<'_>, numbers: &[(u64, u32)]) -> Option<u32> {
    let found = numbers.binary_search_by_key(&varint::take(reader)?, |&(seq, _)| seq);
    Some(found.map_or(0, |at| numbers[at].1))
}

fn take_revision(reader: &mut ByteReader<'_>) -> Option<Revision> {
    Some(Revision { main: varint::take(reader)?.cast_signed(), sub: varint::take_as(reader)? })
}
