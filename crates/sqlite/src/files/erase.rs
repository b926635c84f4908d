//! Overwrites the deleted data in a copy of a database, without moving any row.
//!
//! The offsets are those of [SQLite's file format](https://www.sqlite.org/fileformat2.html).

use std::{
    fs::File,
    io::{self, BufReader, Read as _, Seek as _, SeekFrom, Write},
};

use rusqlite::Connection;

use crate::errors::{corrupt, to_io};

const HEADER_BYTES: usize = 100;
const RESERVED_BYTES_AT: usize = 20;
const FIRST_TRUNK_AT: usize = 32;

#[derive(Clone, Copy)]
enum Page {
    Other,
    Tree,
    Overflow { unused: u16 },
    FreeTrunk,
    Free,
}

/// What each page of a verified database is used for.
pub(crate) struct Pages {
    size: usize,
    kinds: Vec<Page>,
}

impl Pages {
    pub(crate) fn list(db: &Connection) -> io::Result<Self> {
        let list = || {
            let pragma =
                |name| db.query_one(&format!("PRAGMA {name}"), [], |row| row.get::<_, u32>(0));
            let kinds = vec![Page::Other; pragma("page_count")? as usize];
            let mut pages = Self { size: pragma("page_size")? as usize, kinds };
            // The application may have a table with the name `dbstat`.
            db.execute_batch("CREATE VIRTUAL TABLE temp.pages USING dbstat(main)")?;
            let mut select =
                db.prepare("SELECT pageno, pagetype = 'overflow', unused FROM temp.pages")?;
            for page in select.query_map([], |row| row.try_into())? {
                let (number, is_overflow, unused): (u32, bool, u16) = page?;
                pages.set(
                    number as usize,
                    if is_overflow { Page::Overflow { unused } } else { Page::Tree },
                );
            }
            Ok(pages)
        };
        list().map_err(to_io)
    }

    /// Returns `None` if the page does not exist, or already has a use.
    fn set(&mut self, number: usize, kind: Page) -> Option<()> {
        let page = self.kinds.get_mut(number.checked_sub(1)?)?;
        matches!(page, Page::Other).then(|| *page = kind)
    }

    /// Writes the database in `file` to `to`, with zeros in place of its unused bytes.
    pub(crate) fn copy_erased(mut self, mut file: File, to: &mut dyn Write) -> io::Result<()> {
        let invalid = || corrupt("a page has an invalid layout".to_owned());
        let mut page = vec![0; self.size];
        file.read_exact(&mut page)?;
        let usable = self.size - usize::from(page[RESERVED_BYTES_AT]);
        let mut trunk = number_at::<4>(&page, FIRST_TRUNK_AT).ok_or_else(invalid)?;
        while trunk != 0 {
            file.seek(SeekFrom::Start((trunk as u64 - 1) * self.size as u64))?;
            file.read_exact(&mut page)?;
            trunk = self.add_trunk(trunk, &page).ok_or_else(invalid)?;
        }
        file.rewind()?;
        let mut file = BufReader::with_capacity(1 << 18, file);
        for (position, kind) in self.kinds.into_iter().enumerate() {
            file.read_exact(&mut page)?;
            let start = if position == 0 { HEADER_BYTES } else { 0 };
            erase(&mut page[..usable], start, kind).ok_or_else(invalid)?;
            to.write_all(&page)?;
        }
        Ok(())
    }

    /// Records a page of the free list and the pages that it lists. Returns the next such page.
    fn add_trunk(&mut self, number: usize, page: &[u8]) -> Option<usize> {
        self.set(number, Page::FreeTrunk)?;
        for leaf in 0..number_at::<4>(page, 4)? {
            self.set(number_at::<4>(page, 8 + 4 * leaf)?, Page::Free)?;
        }
        number_at::<4>(page, 0)
    }
}

/// `start` is the offset of the page's own header.
fn erase(page: &mut [u8], start: usize, kind: Page) -> Option<()> {
    let used = match kind {
        Page::Other => return Some(()),
        Page::Tree => return erase_tree(page, start),
        Page::Overflow { unused } => page.len().checked_sub(unused.into())?,
        Page::FreeTrunk => 8 + 4 * number_at::<4>(page, 4)?,
        Page::Free => 0,
    };
    page.get_mut(used..).map(|unused| unused.fill(0))
}

/// Erases the gap between the cell pointers and the cells, and the free blocks among the cells.
fn erase_tree(page: &mut [u8], start: usize) -> Option<()> {
    let is_leaf = page.get(start)? & 8 != 0;
    let pointers_end = start + if is_leaf { 8 } else { 12 } + 2 * number_at::<2>(page, start + 3)?;
    let cells_start = match number_at::<2>(page, start + 5)? {
        0 => 1 << 16,
        offset => offset,
    };
    page.get_mut(pointers_end..cells_start)?.fill(0);
    let mut block = number_at::<2>(page, start + 1)?;
    while block != 0 {
        let end = block + number_at::<2>(page, block + 2)?;
        page.get_mut(block + 4..end)?.fill(0);
        block = number_at::<2>(page, block).filter(|next| *next == 0 || end <= *next)?;
    }
    Some(())
}

/// Reads a big-endian number of `N` bytes.
fn number_at<const N: usize>(page: &[u8], at: usize) -> Option<usize> {
    Some(page.get(at..at + N)?.iter().fold(0, |number, byte| number << 8 | usize::from(*byte)))
}
