//! Reads a SQLite database as it will be after a checkpoint of its `-wal` file, without changing either.
//!
//! Even a program that only reads the database checkpoints it when it closes. That must not make an
//! imported file look like another one. The layout is in section 4 of SQLite's file format.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
};

const HEADER_BYTES: u64 = 32;
const FRAME_HEADER_BYTES: u64 = 24;

/// The committed frames of a `-wal` file.
pub(super) struct Wal {
    file: File,
    page_bytes: u32,
    /// The size of the database after the last commit, in pages.
    page_count: u32,
    /// The offset of the latest version of each page.
    pages: BTreeMap<u32, u64>,
}

impl Wal {
    /// Returns `None` if the file has no commit. Checksums are not verified, so a commit that a power
    /// loss has torn counts although SQLite discards it.
    pub(super) fn read(mut file: File) -> io::Result<Option<Self>> {
        let length = file.metadata()?.len();
        if length < HEADER_BYTES {
            return Ok(None);
        }
        let [_, _, page_bytes, _, salt @ .., _, _] = read_words::<8>(&mut file, 0)?;
        if !(512..=65_536).contains(&page_bytes) {
            return Ok(None);
        }
        let frame_bytes = FRAME_HEADER_BYTES + u64::from(page_bytes);
        let mut wal = Self { file, page_bytes, page_count: 0, pages: BTreeMap::new() };
        let mut uncommitted = Vec::new();
        for frame in 0..(length - HEADER_BYTES) / frame_bytes {
            let offset = HEADER_BYTES + frame * frame_bytes;
            let [page, page_count, frame_salt @ ..] = read_words::<4>(&mut wal.file, offset)?;
            // The remaining frames precede an earlier checkpoint.
            if frame_salt != salt {
                break;
            }
            uncommitted.push((page, offset + FRAME_HEADER_BYTES));
            if page_count != 0 {
                wal.page_count = page_count;
                wal.pages.extend(uncommitted.drain(..));
            }
        }
        Ok((wal.page_count != 0).then_some(wal))
    }

    /// Passes each page of `database` to `consume`, with the committed frames applied.
    pub(super) fn checkpoint(
        mut self,
        mut database: File,
        mut consume: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        let page_bytes = u64::from(self.page_bytes);
        // A corrupt count must not cost more than the files do. SQLite never writes its locking page.
        let available = database.metadata()?.len() / page_bytes + self.pages.len() as u64 + 1;
        let mut page = Vec::new();
        for number in (1..=self.page_count).take_while(|&number| u64::from(number) <= available) {
            let (file, offset) = match self.pages.get(&number) {
                Some(&offset) => (&mut self.file, offset),
                None => (&mut database, u64::from(number - 1) * page_bytes),
            };
            file.seek(SeekFrom::Start(offset))?;
            page.clear();
            file.take(page_bytes).read_to_end(&mut page)?;
            page.resize(self.page_bytes as usize, 0);
            consume(&page);
        }
        Ok(())
    }
}

fn read_words<const N: usize>(file: &mut File, offset: u64) -> io::Result<[u32; N]> {
    let mut words = [[0; 4]; N];
    file.seek(SeekFrom::Start(offset))?;
    file.read_exact(words.as_flattened_mut())?;
    Ok(words.map(u32::from_be_bytes))
}
