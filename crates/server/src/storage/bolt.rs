//! The subset of the bbolt format that etcd backups need: single-pass writes and ordered scans.
//!
//! ```text
//!   │ meta │ meta │ free list │ leaves and branches of each bucket … │ leaf with all buckets │   pages of 4 KiB
//! ```
//!
//! A page header holds the page ID, type, element count and overflow page count. All integers are
//! little-endian. Input is untrusted, so every offset is bounds-checked.

use std::{fs::File, io, os::unix::fs::FileExt as _};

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
pub(crate) const FIRST_PAGES_BYTES: u64 = FIRST_PAGE * PAGE_SIZE as u64;

/// Bounds recursion. With a fan-out of at least two, no valid tree is deeper.
const DEPTH_MAX: usize = 40;

/// Neighboring children of a branch are read together, up to this size.
const RUN_BYTES_MAX: usize = 128 << 10;

/// A run may skip this many pages between two children.
const RUN_GAP_MAX: u64 = 3;

/// The root page and size of a finished file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    /// The pages that precede the output of the [`BoltWriter`].
    pub(crate) fn first_pages(self) -> Vec<u8> {
        let mut out = Vec::new();
        for id in [0, 1] {
            put_page(&mut out, (id, META, 0), &[&meta(id, self.root, self.pages)]);
        }
        put_page(&mut out, (2, FREE_LIST, 0), &[]);
        out
    }

    pub(crate) fn file_bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }
}

/// The first key and the ID of a page.
type Child = (Vec<u8>, u64);

/// Generates the data pages of a bbolt file in order. Holds one page per tree level in memory.
#[derive(Debug, Default)]
pub(crate) struct BoltWriter {
    /// Pages that were not drained yet.
    out: Vec<u8>,
    pages: u64,
    /// The name and root page of each finished bucket.
    buckets: Vec<Child>,
    /// The keys and values of the current leaf, and their lengths.
    leaf: Vec<u8>,
    lengths: Vec<(usize, usize)>,
    /// The sum of `lengths`.
    leaf_bytes: usize,
    /// Pages are only counted. `out` stays empty, and `leaf` has no values.
    is_measuring: bool,
    /// The pages of the current bucket that have no parent yet, starting with the leaves.
    levels: Vec<Vec<Child>>,
}

impl BoltWriter {
    /// A writer that computes the [`Layout`] from lengths, and generates no pages.
    pub(crate) fn measuring() -> Self {
        Self { is_measuring: true, ..Self::default() }
    }

    /// Appends a pair to the current bucket. Fails unless keys are in ascending order.
    pub(crate) fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> io::Result<()> {
        let value = value.as_ref();
        self.put_with(key.as_ref(), value.len(), |out| out.extend_from_slice(value))
    }

    /// Like [`put`](Self::put), for a value of `value_len` bytes that `encode` appends.
    pub(crate) fn put_with(
        &mut self,
        key: &[u8],
        value_len: usize,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> io::Result<()> {
        if let Some(&(last_key, last_value)) = self.lengths.last() {
            let last_value = if self.is_measuring { 0 } else { last_value };
            if key <= &self.leaf[self.leaf.len() - last_value - last_key..][..last_key] {
                return Err(io::Error::other("the keys of a bucket are out of order"));
            }
            let headers = HEADER_BYTES + (self.lengths.len() + 1) * ELEMENT_BYTES;
            if PAGE_BYTES < headers + self.leaf_bytes + key.len() + value_len {
                self.end_leaf(0)?;
            }
        }
        self.leaf.extend_from_slice(key);
        if !self.is_measuring {
            let end = self.leaf.len() + value_len;
            encode(&mut self.leaf);
            assert_eq!(self.leaf.len(), end, "the value must have the announced length");
        }
        self.leaf_bytes += key.len() + value_len;
        self.lengths.push((key.len(), value_len));
        Ok(())
    }

    /// Finishes the current bucket.
    pub(crate) fn end_bucket(&mut self, name: &str) -> io::Result<()> {
        let root = self.end_tree(0)?;
        self.buckets.push((name.as_bytes().to_vec(), root));
        Ok(())
    }

    /// Moves the finished pages to `out`.
    pub(crate) fn drain_into(&mut self, out: &mut Vec<u8>) {
        out.append(&mut self.out);
    }

    /// Exchanges the buffer to which finished pages are appended.
    pub(crate) fn swap_output(&mut self, out: &mut Vec<u8>) {
        std::mem::swap(&mut self.out, out);
    }

    /// Moves the last pages to `out`.
    pub(crate) fn finish(mut self, out: &mut Vec<u8>) -> io::Result<Layout> {
        let mut buckets = std::mem::take(&mut self.buckets);
        buckets.sort();
        for (name, root) in buckets {
            let value = [root.to_le_bytes(), [0; 8]].concat();
            self.put(name, value)?;
        }
        let root = self.end_tree(BUCKET)?;
        self.drain_into(out);
        Ok(Layout { root, pages: FIRST_PAGE + self.pages })
    }

    /// Writes the last leaf and the remaining branch pages. Returns the root page.
    fn end_tree(&mut self, flags: u32) -> io::Result<u64> {
        self.end_leaf(flags)?;
        let mut level = 0;
        while 1 < self.levels[level].len() {
            self.end_branch(level, self.levels[level].len())?;
            level += 1;
        }
        Ok(std::mem::take(&mut self.levels)[level][0].1)
    }

    /// bbolt panics when it rebalances below a branch with a single child. A full branch is
    /// therefore written only once two children are left for the next one.
    fn add_child(&mut self, level: usize, child: Child) -> io::Result<()> {
        if self.levels.len() == level {
            self.levels.push(Vec::new());
        }
        let children = &mut self.levels[level];
        children.push(child);
        let mut bytes = HEADER_BYTES;
        let fits = |(key, _): &&Child| {
            bytes += ELEMENT_BYTES + key.len();
            bytes <= PAGE_BYTES
        };
        let count = children.iter().take_while(fits).count().max(2);
        if count + 2 <= children.len() { self.end_branch(level, count) } else { Ok(()) }
    }

    /// Writes the parent of the first `count` pages of `level`.
    fn end_branch(&mut self, level: usize, count: usize) -> io::Result<()> {
        let children: Vec<Child> = self.levels[level].drain(..count).collect();
        let first = children[0].0.clone();
        let (mut elements, mut keys) = (Vec::new(), Vec::new());
        for (key, id) in children {
            // An element starts with the offset of its data, relative to itself.
            let offset = count * ELEMENT_BYTES - elements.len() + keys.len();
            elements
                .extend([to_u32(offset)?, to_u32(key.len())?].map(u32::to_le_bytes).as_flattened());
            elements.extend(id.to_le_bytes());
            keys.extend(key);
        }
        let id = self.write_page(BRANCH, &elements, &keys, keys.len())?;
        self.add_child(level + 1, (first, id))
    }

    fn end_leaf(&mut self, flags: u32) -> io::Result<()> {
        let mut leaf = std::mem::take(&mut self.leaf);
        let first = leaf[..self.lengths.first().map_or(0, |&(key, _)| key)].to_vec();
        let mut data_at = self.lengths.len() * ELEMENT_BYTES;
        let mut elements = Vec::with_capacity(data_at);
        for (key, value) in self.lengths.drain(..) {
            let fields = [flags, to_u32(data_at - elements.len())?, to_u32(key)?, to_u32(value)?];
            elements.extend_from_slice(fields.map(u32::to_le_bytes).as_flattened());
            data_at += key + value;
        }
        let leaf_bytes = std::mem::take(&mut self.leaf_bytes);
        let id = self.write_page(LEAF, &elements, &leaf, leaf_bytes)?;
        leaf.clear();
        self.leaf = leaf;
        self.add_child(0, (first, id))
    }

    /// `data_len` includes the values that `data` lacks while measuring.
    fn write_page(
        &mut self,
        kind: u16,
        elements: &[u8],
        data: &[u8],
        data_len: usize,
    ) -> io::Result<u64> {
        let id = FIRST_PAGE + self.pages;
        let count = u16::try_from(elements.len() / ELEMENT_BYTES).map_err(io::Error::other)?;
        if !self.is_measuring {
            put_page(&mut self.out, (id, kind, count), &[elements, data]);
        }
        self.pages += (HEADER_BYTES + elements.len() + data_len).div_ceil(PAGE_BYTES) as u64;
        Ok(id)
    }
}

fn to_u32(length: usize) -> io::Result<u32> {
    u32::try_from(length).map_err(io::Error::other)
}

/// Appends a page and its overflow pages.
fn put_page(out: &mut Vec<u8>, (id, kind, count): (u64, u16, u16), content: &[&[u8]]) {
    let content_len: usize = content.iter().map(|part| part.len()).sum();
    let length = (HEADER_BYTES + content_len).next_multiple_of(PAGE_BYTES);
    let overflow = u32::try_from(length / PAGE_BYTES - 1).unwrap_or(u32::MAX);
    let end = out.len() + length;
    out.extend_from_slice(&id.to_le_bytes());
    out.extend_from_slice(&kind.to_le_bytes());
    out.extend_from_slice(&count.to_le_bytes());
    out.extend_from_slice(&overflow.to_le_bytes());
    content.iter().for_each(|part| out.extend_from_slice(part));
    out.resize(end, 0);
}

/// The content of a meta page.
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
    content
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
        self.walk_all(&[id], depth, visit)
    }

    /// Visits the trees below `ids`. A read for each page would cost more than its decoding.
    fn walk_all(&self, ids: &[u64], depth: usize, visit: &mut Visitor<'_>) -> io::Result<()> {
        let run_pages_max = (RUN_BYTES_MAX / self.page_bytes) as u64;
        let mut pages = Vec::new();
        let mut rest = ids;
        while let Some(&first) = rest.first() {
            let is_near = |pair: &&[u64]| {
                pair[0] < pair[1]
                    && pair[1] - pair[0] - 1 <= RUN_GAP_MAX
                    && pair[1] - first < run_pages_max
            };
            let run;
            (run, rest) = rest.split_at(1 + rest.windows(2).take_while(is_near).count());
            let last = run[run.len() - 1];
            if self.pages <= last || DEPTH_MAX < depth {
                return Err(invalid_data("reference to a missing page"));
            }
            // Keeping the length saves clearing the bytes again.
            pages.resize(self.bytes_of(last - first + 1)?, 0);
            self.file.read_exact_at(&mut pages, first * self.page_bytes as u64)?;
            for &id in run {
                let page = self.page_in(&mut pages, first, id)?;
                self.elements(page, depth, visit)?;
            }
        }
        Ok(())
    }

    /// Returns page `id` of `pages`, which start at page `first`. Appends any missing overflow pages.
    fn page_in<'a>(&self, pages: &'a mut Vec<u8>, first: u64, id: u64) -> io::Result<&'a [u8]> {
        let start = self.bytes_of(id - first)?;
        let overflow = u64::from(u32::from_le_bytes(number(pages, start + 12)?));
        if self.pages - id <= overflow {
            return Err(invalid_data("page extends past the end of the file"));
        }
        let end = self.bytes_of(id - first + overflow + 1)?;
        let known = pages.len();
        if known < end {
            pages.resize(end, 0);
            let at = first * self.page_bytes as u64 + known as u64;
            self.file.read_exact_at(&mut pages[known..], at)?;
        }
        Ok(&pages[start..end])
    }

    /// The size of some of the file's pages.
    fn bytes_of(&self, pages: u64) -> io::Result<usize> {
        usize::try_from(pages * self.page_bytes as u64).map_err(io::Error::other)
    }

    fn elements(&self, page: &[u8], depth: usize, visit: &mut Visitor<'_>) -> io::Result<()> {
        let kind = u16::from_le_bytes(number(page, 8)?);
        let count = usize::from(u16::from_le_bytes(number(page, 10)?));
        let slice = |from: usize, length: usize| {
            let end = from.checked_add(length).filter(|&end| end <= page.len());
            end.map(|end| &page[from..end])
                .ok_or_else(|| invalid_data("key-value pair overflows its page"))
        };
        let mut children = Vec::new();
        for element in (0..count).map(|number| HEADER_BYTES + number * ELEMENT_BYTES) {
            match kind {
                LEAF => {
                    let key_at = element.saturating_add(size(page, element + 4)?);
                    let (key, value) = (size(page, element + 8)?, size(page, element + 12)?);
                    visit(slice(key_at, key)?, slice(key_at.saturating_add(key), value)?)?;
                }
                BRANCH => children.push(u64::from_le_bytes(number(page, element + 8)?)),
                _ => return Err(invalid_data("invalid page type")),
            }
        }
        self.walk_all(&children, depth + 1, visit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finish(writer: BoltWriter) -> (File, u64) {
        let mut pages = Vec::new();
        let layout = writer.finish(&mut pages).unwrap();
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&[layout.first_pages(), pages].concat(), 0).unwrap();
        (file, layout.file_bytes())
    }

    /// Checks what bbolt assumes of a tree. Returns its height and its first key.
    fn check_tree(file: &File, id: u64) -> (usize, Vec<u8>) {
        let mut page = vec![0; 1 << 14];
        assert!(0 < file.read_at(&mut page, id * PAGE_BYTES as u64).unwrap());
        let count = usize::from(u16::from_le_bytes(number(&page, 10).unwrap()));
        let key = |element: usize, fields: usize| {
            let at = element + size(&page, fields).unwrap();
            page[at..at + size(&page, fields + 4).unwrap()].to_vec()
        };
        if u16::from_le_bytes(number(&page, 8).unwrap()) == LEAF {
            return (0, key(HEADER_BYTES, HEADER_BYTES + 4));
        }
        assert!(2 <= count, "branch page {id} has one child");
        let heights = (0..count).map(|child| {
            let element = HEADER_BYTES + child * ELEMENT_BYTES;
            let id = u64::from_le_bytes(number(&page, element + 8).unwrap());
            let (height, first) = check_tree(file, id);
            assert_eq!(first, key(element, element));
            height
        });
        let heights: Vec<usize> = heights.collect();
        assert!(heights.iter().all(|height| *height == heights[0]));
        (heights[0] + 1, key(HEADER_BYTES, HEADER_BYTES))
    }

    /// Long keys reach several levels with few leaves. Revisions have 17 bytes.
    #[test]
    fn trees_of_every_size_are_balanced_and_have_no_single_child() {
        for (key_bytes, counts) in [(17, 120..128), (17, 244..250), (1000, 1..90), (3000, 1..20)] {
            for count in counts {
                let mut writer = BoltWriter::default();
                let pairs: Vec<_> = (0..count)
                    .map(|at| (format!("{at:0key_bytes$}").into_bytes(), vec![1; 3000]))
                    .collect();
                pairs.iter().cloned().for_each(|(key, value)| writer.put(key, value).unwrap());
                writer.end_bucket("key").unwrap();
                let root = writer.buckets[0].1;
                let (file, length) = finish(writer);
                check_tree(&file, root);
                assert!(all(&BoltReader::new(file, length).unwrap(), "key") == pairs, "{count}");
            }
        }
    }

    #[test]
    fn keys_out_of_order_are_rejected() {
        for mut writer in [BoltWriter::default(), BoltWriter::measuring()] {
            writer.put(vec![2], vec![0; PAGE_BYTES]).unwrap();
            writer.put(vec![2], Vec::new()).unwrap_err();
            writer.put(vec![1], Vec::new()).unwrap_err();
        }
    }

    /// The values have every length around that of a full page, and of one with an overflow page.
    #[test]
    fn measuring_finds_the_layout_without_generating_pages() {
        let write = |mut writer: BoltWriter| {
            let lengths = (0..300).chain(4000..4100).chain(8100..8200);
            for (number, length) in (0_u32..).zip(lengths) {
                writer.put(number.to_be_bytes(), vec![1; length]).unwrap();
            }
            writer.end_bucket("key").unwrap();
            writer.end_bucket("empty").unwrap();
            let mut pages = Vec::new();
            (writer.finish(&mut pages).unwrap(), pages.len() as u64)
        };
        let (layout, written) = write(BoltWriter::default());
        assert_eq!(layout.file_bytes(), FIRST_PAGES_BYTES + written);
        assert_eq!(write(BoltWriter::measuring()), (layout, 0));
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
    fn written_data_round_trips() {
        let many: Vec<(Vec<u8>, Vec<u8>)> = (0..20_000_u32)
            .map(|number| (number.to_be_bytes().to_vec(), vec![7; (number % 97) as usize]))
            .chain([(vec![255; 9], vec![8; 50_000])])
            .collect();
        let mut writer = BoltWriter::default();
        for (key, value) in many.clone() {
            writer.put(key, value).unwrap();
        }
        writer.end_bucket("key").unwrap();
        writer.end_bucket("empty").unwrap();
        let (file, length) = finish(writer);
        assert_eq!(file.metadata().unwrap().len(), length);
        let reader = BoltReader::new(file, length).unwrap();
        assert_eq!(all(&reader, "key"), many);
        assert_eq!(all(&reader, "empty"), []);
        assert_eq!(all(&reader, "other"), []);
    }

    /// Leaves of up to six pages end inside a run, at its end, and before a gap.
    #[test]
    fn leaves_with_overflow_pages_are_read_in_runs() {
        let pairs: Vec<_> = (0..=u8::MAX)
            .map(|number| {
                (vec![number], vec![number; 3000 + usize::from(number / 9 % 6) * PAGE_BYTES])
            })
            .collect();
        let mut writer = BoltWriter::default();
        pairs.iter().for_each(|(key, value)| writer.put(key, value).unwrap());
        writer.end_bucket("key").unwrap();
        let (file, length) = finish(writer);
        assert!(all(&BoltReader::new(file, length).unwrap(), "key") == pairs);
    }

    /// Backup files are untrusted input.
    #[test]
    fn a_corrupt_file_returns_an_error_without_panicking() {
        let mut writer = BoltWriter::default();
        for number in 0..500_u32 {
            writer.put(number.to_be_bytes(), vec![1; 20]).unwrap();
        }
        writer.end_bucket("key").unwrap();
        let (file, length) = finish(writer);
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
