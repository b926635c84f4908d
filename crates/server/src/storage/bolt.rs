//! The subset of the bbolt format that etcd backups need: single-pass writes and ordered scans.
//!
//! ```text
//!   │ meta │ meta │ free list │ leaves and branches of each bucket … │ leaf with all buckets │   pages of 4 KiB
//! ```
//!
//! A page header holds the page ID, type, element count and overflow page count. All integers are
//! little-endian. Input is untrusted, so every offset is bounds-checked.

use std::{
    fs::File,
    io::{self, BufWriter, Seek as _, SeekFrom, Write as _},
    os::unix::fs::FileExt as _,
};

const PAGE_SIZE: u32 = 4096;
const PAGE_BYTES: usize = PAGE_SIZE as usize;
const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;

const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
const FREE_LIST: u16 = 16;

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;

/// The element flag that marks a value as a bucket.
const BUCKET: u32 = 1;

/// The first data page, after two meta pages and the free list.
const FIRST_PAGE: u64 = 3;

/// Bounds recursion. With a fan-out of at least two, no valid tree is deeper.
const DEPTH_MAX: usize = 40;

/// Writes a bbolt file in a single pass.
#[derive(Debug)]
pub(crate) struct BoltWriter {
    out: BufWriter<File>,
    next_page: u64,
    /// The name and root page of each finished bucket.
    buckets: Vec<(Vec<u8>, u64)>,
    pairs: Vec<(Vec<u8>, Vec<u8>)>,
    pairs_bytes: usize,
    /// The first key and page ID of each leaf in the current bucket.
    leaves: Vec<(Vec<u8>, u64)>,
}

impl BoltWriter {
    pub(crate) fn new(mut file: File) -> io::Result<Self> {
        file.seek(SeekFrom::Start(FIRST_PAGE * PAGE_BYTES as u64))?;
        Ok(Self {
            out: BufWriter::with_capacity(1 << 20, file),
            next_page: FIRST_PAGE,
            buckets: Vec::new(),
            pairs: Vec::new(),
            pairs_bytes: HEADER_BYTES,
            leaves: Vec::new(),
        })
    }

    /// Appends a pair to the current bucket. Keys must be in ascending order.
    pub(crate) fn put(&mut self, key: Vec<u8>, value: Vec<u8>) -> io::Result<()> {
        let bytes = ELEMENT_BYTES + key.len() + value.len();
        if PAGE_BYTES < self.pairs_bytes + bytes && !self.pairs.is_empty() {
            self.end_leaf(0)?;
        }
        self.pairs_bytes += bytes;
        self.pairs.push((key, value));
        Ok(())
    }

    /// Finishes the current bucket.
    pub(crate) fn end_bucket(&mut self, name: &str) -> io::Result<()> {
        let root = self.end_tree(0)?;
        self.buckets.push((name.as_bytes().to_vec(), root));
        Ok(())
    }

    /// Finishes the file and returns it with its length.
    pub(crate) fn finish(mut self) -> io::Result<(File, u64)> {
        let mut buckets = std::mem::take(&mut self.buckets);
        buckets.sort();
        for (name, root) in buckets {
            let value = [root.to_le_bytes(), [0; 8]].concat();
            self.put(name, value)?;
        }
        let root = self.end_tree(BUCKET)?;
        let end = self.next_page;
        let mut file = self.out.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.seek(SeekFrom::Start(0))?;
        for number in 0..2_u64 {
            file.write_all(&meta(number, root, end))?;
        }
        file.write_all(&page(2, FREE_LIST, 0, &[]))?;
        file.seek(SeekFrom::Start(0))?;
        Ok((file, end * PAGE_BYTES as u64))
    }

    /// Writes the last leaf and the branch pages. Returns the root page.
    fn end_tree(&mut self, flags: u32) -> io::Result<u64> {
        if !self.pairs.is_empty() || self.leaves.is_empty() {
            self.end_leaf(flags)?;
        }
        let mut level = std::mem::take(&mut self.leaves);
        while 1 < level.len() {
            let mut above = Vec::new();
            while !level.is_empty() {
                let mut bytes = HEADER_BYTES;
                let fits = |(key, _): &&(Vec<u8>, u64)| {
                    bytes += ELEMENT_BYTES + key.len();
                    bytes <= PAGE_BYTES
                };
                let count = level.iter().take_while(fits).count().max(2).min(level.len());
                let rest = level.split_off(count);
                let children = std::mem::replace(&mut level, rest);
                let first = children[0].0.clone();
                let elements = children.iter().map(|(key, id)| {
                    let mut rest = to_u32(key.len())?.to_le_bytes().to_vec();
                    rest.extend_from_slice(&id.to_le_bytes());
                    Ok((rest, key.clone()))
                });
                let content = encode_elements(&elements.collect::<io::Result<Vec<_>>>()?, None)?;
                above.push((first, self.write_page(BRANCH, count, &content)?));
            }
            level = above;
        }
        Ok(level[0].1)
    }

    fn end_leaf(&mut self, flags: u32) -> io::Result<()> {
        let pairs = std::mem::take(&mut self.pairs);
        self.pairs_bytes = HEADER_BYTES;
        let first = pairs.first().map(|(key, _)| key.clone()).unwrap_or_default();
        let count = pairs.len();
        let elements = pairs.into_iter().map(|(mut key, value)| {
            let sizes = [to_u32(key.len())?.to_le_bytes(), to_u32(value.len())?.to_le_bytes()];
            key.extend_from_slice(&value);
            Ok((sizes.concat(), key))
        });
        let content = encode_elements(&elements.collect::<io::Result<Vec<_>>>()?, Some(flags))?;
        let id = self.write_page(LEAF, count, &content)?;
        self.leaves.push((first, id));
        Ok(())
    }

    fn write_page(&mut self, kind: u16, count: usize, content: &[u8]) -> io::Result<u64> {
        let id = self.next_page;
        let page = page(id, kind, u16::try_from(count).map_err(io::Error::other)?, content);
        self.next_page += (page.len() / PAGE_BYTES) as u64;
        self.out.write_all(&page)?;
        Ok(id)
    }
}

fn to_u32(length: usize) -> io::Result<u32> {
    u32::try_from(length).map_err(io::Error::other)
}

/// Encodes the element headers followed by their data. A header starts with `flags`, if any, and
/// the offset of its data relative to the header.
fn encode_elements(elements: &[(Vec<u8>, Vec<u8>)], flags: Option<u32>) -> io::Result<Vec<u8>> {
    let (mut heads, mut all) = (Vec::new(), Vec::new());
    for (at, (rest, data)) in elements.iter().enumerate() {
        let place = (elements.len() - at) * ELEMENT_BYTES + all.len();
        heads.extend(flags.into_iter().flat_map(u32::to_le_bytes));
        heads.extend_from_slice(&to_u32(place)?.to_le_bytes());
        heads.extend_from_slice(rest);
        all.extend_from_slice(data);
    }
    heads.extend_from_slice(&all);
    Ok(heads)
}

/// Encodes a page and its overflow pages.
fn page(id: u64, kind: u16, count: u16, content: &[u8]) -> Vec<u8> {
    let length = (HEADER_BYTES + content.len()).next_multiple_of(PAGE_BYTES);
    let overflow = u32::try_from(length / PAGE_BYTES - 1).unwrap_or(u32::MAX);
    let mut page = Vec::with_capacity(length);
    page.extend_from_slice(&id.to_le_bytes());
    page.extend_from_slice(&kind.to_le_bytes());
    page.extend_from_slice(&count.to_le_bytes());
    page.extend_from_slice(&overflow.to_le_bytes());
    page.extend_from_slice(content);
    page.resize(length, 0);
    page
}

fn meta(number: u64, root: u64, end: u64) -> Vec<u8> {
    let mut content = Vec::new();
    for field in [MAGIC, VERSION, PAGE_SIZE, 0] {
        content.extend_from_slice(&field.to_le_bytes());
    }
    // Root page, bucket sequence, free list page, high-water mark, transaction ID.
    for field in [root, 0, 2, end, number] {
        content.extend_from_slice(&field.to_le_bytes());
    }
    let sum = fnv(&content);
    content.extend_from_slice(&sum.to_le_bytes());
    page(number, META, 0, &content)
}

/// FNV-1a.
fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, &byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// Reads a bbolt file.
#[derive(Debug)]
pub(crate) struct BoltReader {
    file: File,
    page_bytes: usize,
    pages: u64,
    root: u64,
}

/// A callback for each key-value pair. An error stops the iteration.
type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> io::Result<()> + 'a;

fn invalid_data(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("not a valid etcd snapshot: {what}"))
}

fn number<const N: usize>(bytes: &[u8], at: usize) -> io::Result<[u8; N]> {
    let found = bytes.get(at..).and_then(|bytes| bytes.first_chunk());
    found.copied().ok_or_else(|| invalid_data("truncated page"))
}

fn size(bytes: &[u8], at: usize) -> io::Result<usize> {
    usize::try_from(u32::from_le_bytes(number(bytes, at)?)).map_err(io::Error::other)
}

impl BoltReader {
    /// `length` excludes any checksum that follows the pages.
    pub(crate) fn new(file: File, length: u64) -> io::Result<Self> {
        let mut newest: Option<(u64, usize, u64)> = None;
        // The offset of the second meta page depends on the writer's page size.
        for at in [0, 4096, 8192, 16_384, 65_536] {
            let mut bytes = [0; HEADER_BYTES + 64];
            if file.read_exact_at(&mut bytes, at).is_err() {
                continue;
            }
            let meta = &bytes[HEADER_BYTES..];
            let is_meta = u32::from_le_bytes(number(meta, 0)?) == MAGIC
                && u32::from_le_bytes(number(meta, 4)?) == VERSION
                && u64::from_le_bytes(number(meta, 56)?) == fnv(&meta[..56]);
            let txid = u64::from_le_bytes(number(meta, 48)?);
            if is_meta && newest.is_none_or(|(known, ..)| known <= txid) {
                newest = Some((txid, size(meta, 8)?, u64::from_le_bytes(number(meta, 16)?)));
            }
        }
        let (_, page_bytes, root) = newest.ok_or_else(|| invalid_data("no valid meta page"))?;
        if !(512..=1 << 20).contains(&page_bytes) {
            return Err(invalid_data("invalid page size"));
        }
        Ok(Self { file, page_bytes, pages: length / page_bytes as u64, root })
    }

    /// Visits a bucket's pairs in key order. A missing bucket is treated as empty.
    pub(crate) fn bucket(&self, name: &str, visit: &mut Visitor<'_>) -> io::Result<()> {
        let mut found = None;
        self.buckets(&mut |bucket, value| {
            if bucket == name.as_bytes() {
                found = Some(value.to_vec());
            }
            Ok(())
        })?;
        found.map_or(Ok(()), |bucket| self.pairs(&bucket, visit))
    }

    /// Visits the name and descriptor of each bucket.
    pub(crate) fn buckets(&self, visit: &mut Visitor<'_>) -> io::Result<()> {
        self.walk(self.root, 0, visit)
    }

    /// Visits the pairs of the bucket with the given descriptor.
    pub(crate) fn pairs(&self, place: &[u8], visit: &mut Visitor<'_>) -> io::Result<()> {
        match u64::from_le_bytes(number(place, 0)?) {
            0 => self.elements(place.get(16..).unwrap_or_default(), 0, visit), // inline bucket
            root => self.walk(root, 0, visit),
        }
    }

    fn walk(&self, id: u64, depth: usize, visit: &mut Visitor<'_>) -> io::Result<()> {
        if self.pages <= id || DEPTH_MAX < depth {
            return Err(invalid_data("reference to a missing page"));
        }
        let at = id * self.page_bytes as u64;
        let mut header = [0; HEADER_BYTES];
        self.file.read_exact_at(&mut header, at)?;
        let overflow = u64::from(u32::from_le_bytes(number(&header, 12)?));
        if self.pages - id <= overflow {
            return Err(invalid_data("page extends past the end of the file"));
        }
        let length = usize::try_from(overflow + 1).unwrap_or(usize::MAX) * self.page_bytes;
        let mut page = vec![0; length];
        self.file.read_exact_at(&mut page, at)?;
        self.elements(&page, depth, visit)
    }

    fn elements(&self, page: &[u8], depth: usize, visit: &mut Visitor<'_>) -> io::Result<()> {
        let kind = u16::from_le_bytes(number(page, 8)?);
        let count = usize::from(u16::from_le_bytes(number(page, 10)?));
        let slice = |from: usize, length: usize| {
            let end = from.checked_add(length).filter(|&end| end <= page.len());
            end.map(|end| &page[from..end])
                .ok_or_else(|| invalid_data("key-value pair overflows its page"))
        };
        for element in (0..count).map(|number| HEADER_BYTES + number * ELEMENT_BYTES) {
            match kind {
                LEAF => {
                    let key_at = element.saturating_add(size(page, element + 4)?);
                    let (key, value) = (size(page, element + 8)?, size(page, element + 12)?);
                    visit(slice(key_at, key)?, slice(key_at.saturating_add(key), value)?)?;
                }
                BRANCH => {
                    let child = u64::from_le_bytes(number(page, element + 8)?);
                    self.walk(child, depth + 1, visit)?;
                }
                _ => return Err(invalid_data("invalid page type")),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file() -> File {
        tempfile::tempfile().unwrap()
    }

    fn all(reader: &BoltReader, name: &str) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut pairs = Vec::new();
        let read = reader.bucket(name, &mut |key, value| {
            pairs.push((key.to_vec(), value.to_vec()));
            Ok(())
        });
        read.unwrap();
        pairs
    }

    #[test]
    fn what_is_written_is_read() {
        let many: Vec<(Vec<u8>, Vec<u8>)> = (0..20_000_u32)
            .map(|number| (number.to_be_bytes().to_vec(), vec![7; (number % 97) as usize]))
            .chain([(vec![255; 9], vec![8; 50_000])])
            .collect();
        let mut writer = BoltWriter::new(file()).unwrap();
        for (key, value) in many.clone() {
            writer.put(key, value).unwrap();
        }
        writer.end_bucket("key").unwrap();
        writer.end_bucket("empty").unwrap();
        let (file, length) = writer.finish().unwrap();
        assert_eq!(file.metadata().unwrap().len(), length);
        let reader = BoltReader::new(file, length).unwrap();
        assert_eq!(all(&reader, "key"), many);
        assert_eq!(all(&reader, "empty"), []);
        assert_eq!(all(&reader, "other"), []);
    }

    /// Backup files are untrusted input.
    #[test]
    fn a_damaged_file_is_an_error_and_no_panic() {
        let mut writer = BoltWriter::new(file()).unwrap();
        for number in 0..500_u32 {
            writer.put(number.to_be_bytes().to_vec(), vec![1; 20]).unwrap();
        }
        writer.end_bucket("key").unwrap();
        let (file, length) = writer.finish().unwrap();
        for at in (0..length).step_by(7) {
            let mut byte = [0];
            file.read_exact_at(&mut byte, at).unwrap();
            file.write_all_at(&[!byte[0]], at).unwrap();
            if let Ok(reader) = BoltReader::new(file.try_clone().unwrap(), length) {
                // Any result is acceptable except a panic.
                reader.bucket("key", &mut |_, _| Ok(())).unwrap_or_default();
            }
            file.write_all_at(&byte, at).unwrap();
        }
    }
}
