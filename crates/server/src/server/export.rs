//! Writes a restore point as a backup file.

use std::{
    fs::File,
    io::{self, Seek as _},
    os::unix::fs::FileExt as _,
};

use crate::{
    archive::RestorePoint,
    state::{
        auth::AuthTable,
        backup::{Encoder, Position, borrowed, checksum_of},
    },
    storage::bolt::FIRST_PAGES_BYTES,
};

const WRITE_BYTES: usize = 1 << 20;

impl RestorePoint {
    /// Writes the state in etcd's snapshot format, without syncing it. `file` must be empty and open
    /// for reading and writing. `on_progress` receives the bytes written and an estimate of their total.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from `file` or from the temporary file.
    pub fn export(&self, mut file: &File, on_progress: &mut dyn FnMut(u64, u64)) -> io::Result<()> {
        let (mut encoder, mut pages, mut offset) =
            (Encoder::default(), Vec::new(), FIRST_PAGES_BYTES);
        self.for_each_event(&mut |event, sub| {
            encoder.put(&borrowed(&event), sub)?;
            encoder.writer.drain_into(&mut pages);
            if WRITE_BYTES <= pages.len() {
                file.write_all_at(&pages, offset)?;
                offset += pages.len() as u64;
                pages.clear();
                on_progress(offset, offset.max(self.bytes()));
            }
            Ok(())
        })?;
        let revision = self.point().revision;
        // A restore starts a new log, so any position in the old one will do.
        let position = Position { revision, compact_revision: revision, applied: (1, 1) };
        let layout =
            encoder.finish(position, self.leases(), &AuthTable::of_point(self)?, &mut pages)?;
        file.write_all_at(&pages, offset)?;
        file.write_all_at(&layout.first_pages(), 0)?;
        file.rewind()?;
        file.write_all_at(&checksum_of(file, layout.file_bytes())?, layout.file_bytes())
    }
}
