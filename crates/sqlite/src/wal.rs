//! Syncs and checkpoints the write-ahead log (WAL) outside of the connection that applies commands.
//!
//! SQLite only reuses the WAL if a transaction starts while all of it is checkpointed, which never
//! happens to a background checkpoint under load. The writer therefore completes a checkpoint once
//! the WAL is large, and little of it is left to copy. While the disk has room, it does not wait for
//! long queries, and lets the WAL grow instead.

use std::{
    ffi::OsString,
    fs::{File, OpenOptions},
    io,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use kontiki::storage::DiskSpace;
use rusqlite::{Connection, ErrorCode, OpenFlags};

use crate::{errors::to_io, files::location::DatabaseFile, is_low, views::Pool};

/// The WAL is reused after this many pages, which are 16 MiB by default.
const RESTART_PAGES: i64 = 4_096;

/// Each reuse shortens the WAL's file by this much, until it has this size.
const SHRINK_BYTES: u64 = 32 << 20;

/// The writer only takes over once a checkpoint has copied fewer pages, or after `ROUNDS_MAX`.
const REMAINDER_PAGES: i64 = 256;
const ROUNDS_MAX: usize = 8;

/// How long a restart waits for views to end, in milliseconds.
const VIEW_TIMEOUT: u64 = 100;

/// The same if the WAL is about to fill the disk.
const URGENT_VIEW_TIMEOUT: u64 = 4_000;

/// How long the writer waits for the background connection otherwise.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Wal {
    /// SQLite has no locks on this file, so closing it releases none.
    file: File,
    background: Mutex<Background>,
    /// The timeout with which the writer should restart the WAL, or 0.
    restart_timeout: AtomicU64,
    /// Whether views have ever outlasted a restart.
    has_met_views: AtomicBool,
}

struct Background {
    connection: Connection,
    /// How far the last checkpoint has copied.
    copied: i64,
}

/// The result of a checkpoint, in pages from the start of the WAL.
struct Checkpoint {
    is_blocked: bool,
    length: i64,
    copied: i64,
}

impl Wal {
    /// Another connection must keep the database open, so that the WAL is not deleted.
    pub(crate) fn open(database: &DatabaseFile) -> io::Result<Self> {
        // A checkpoint reads the schema, which may need the application's functions.
        let connection = database.connect(OpenFlags::empty()).map_err(to_io)?;
        connection.execute_batch("PRAGMA synchronous = normal").map_err(to_io)?;
        connection.busy_timeout(Duration::from_millis(VIEW_TIMEOUT)).map_err(to_io)?;
        let file = open_file(database, &connection)?;
        let background = Mutex::new(Background { connection, copied: 0 });
        Ok(Self {
            file,
            background,
            restart_timeout: AtomicU64::new(0),
            has_met_views: AtomicBool::new(false),
        })
    }

    /// Makes all earlier commits durable. Each is in the WAL, or in a synced checkpoint.
    pub(crate) fn sync(&self, space: Option<DiskSpace>) -> io::Result<()> {
        // A checkpoint does not sync while a view holds it back.
        self.file.sync_data()?;
        let mut background = self.background.lock().unwrap_or_else(PoisonError::into_inner);
        let bytes = self.file.metadata()?.len();
        let is_urgent = space.is_some_and(|space| is_low(space) || space.free < bytes);
        let mut result = background
            .catch_up(is_urgent)
            .map(|timeout| self.restart_timeout.store(timeout, Relaxed));
        if space.is_some_and(is_low) {
            result = result.and_then(|()| checkpoint(&background.connection, "TRUNCATE").map(drop));
        }
        match result {
            // The WAL keeps the commits. If the disk stays full, a later commit fails.
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::DiskFull) => Ok(()),
            result => result.map_err(to_io),
        }
    }

    pub(crate) fn file_bytes(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    /// Cuts off the pages that a rollback has discarded. Nothing was committed since the file had `bytes`.
    pub(crate) fn shorten(&self, bytes: u64) -> io::Result<()> {
        if bytes < self.file_bytes()? { self.file.set_len(bytes) } else { Ok(()) }
    }

    /// Waits for the existing `views` if the WAL is due for a restart. One that scans the database would
    /// outlast the usual timeout.
    pub(crate) fn after_commit(&self, writer: &Connection, views: &Pool) {
        let timeout = self.restart_timeout.swap(0, Relaxed);
        let is_urgent = timeout == URGENT_VIEW_TIMEOUT;
        if views.is_scanned() && !is_urgent {
            return;
        }
        if 0 < timeout && writer.busy_timeout(Duration::from_millis(timeout)).is_ok() {
            // Views that keep starting can use up the timeout. Brief ones need not wait for the writer.
            let _paused = (is_urgent || self.has_met_views.load(Relaxed)).then(|| views.pause());
            // The next commit truncates the file, which takes long if it frees much at once.
            let bytes = self.file.metadata().map_or(0, |file| file.len());
            let limit = bytes.saturating_sub(SHRINK_BYTES).max(SHRINK_BYTES);
            drop(writer.pragma_update(Some("main"), "journal_size_limit", limit.cast_signed()));
            // The background reports a lasting failure.
            let is_blocked = checkpoint(writer, "RESTART").is_ok_and(|result| result.is_blocked);
            self.has_met_views.fetch_or(is_blocked, Relaxed);
            drop(writer.busy_timeout(LOCK_TIMEOUT));
        }
    }
}

/// Frees the frames of transactions that were rolled back. The caller must hold the write lock.
///
/// A checkpoint cannot do that on a full disk, because it first needs space for the committed frames.
pub(crate) fn cut_uncommitted(database: &DatabaseFile, connection: &Connection) -> io::Result<()> {
    const HEADER_BYTES: u64 = 32;
    const FRAME_HEADER_BYTES: u64 = 24;
    let page_bytes: u32 = connection
        .pragma_query_value(Some("main"), "page_size", |row| row.get(0))
        .map_err(to_io)?;
    // Before SQLite 3.51, this mode is a passive checkpoint. The length is negative if it is unknown.
    let frames = checkpoint(connection, "NOOP").map_err(to_io)?.length;
    let Ok(frames) = u64::try_from(frames) else { return Ok(()) };
    let committed = HEADER_BYTES + frames * (FRAME_HEADER_BYTES + u64::from(page_bytes));
    let file = open_file(database, connection)?;
    if committed < file.metadata()?.len() { file.set_len(committed) } else { Ok(()) }
}

fn open_file(database: &DatabaseFile, connection: &Connection) -> io::Result<File> {
    // SQLite resolves symbolic links before it derives the WAL's name.
    let mut path = connection.path().map_or_else(|| database.path.clone().into(), OsString::from);
    path.push("-wal");
    OpenOptions::new().write(true).open(path)
}

impl Background {
    /// Copies most of the WAL to the database. Returns the value for [`Wal::restart_timeout`].
    fn catch_up(&mut self, is_urgent: bool) -> rusqlite::Result<u64> {
        let mut timeout = 0;
        for round in 0..ROUNDS_MAX {
            let Checkpoint { length, copied, .. } = checkpoint(&self.connection, "PASSIVE")?;
            let progress = copied - std::mem::replace(&mut self.copied, copied);
            // A long view, like that of a snapshot, holds the rest back. The writer must not wait.
            if length < RESTART_PAGES || (round == 0 && progress == 0 && copied < length) {
                return Ok(0);
            }
            timeout = match length - copied {
                _ if is_urgent => URGENT_VIEW_TIMEOUT,
                // If the views ended in time, the writer would have to copy all that they held back.
                RESTART_PAGES.. => 0,
                _ => VIEW_TIMEOUT,
            };
            if progress < REMAINDER_PAGES {
                break;
            }
        }
        Ok(timeout)
    }
}

fn checkpoint(connection: &Connection, mode: &str) -> rusqlite::Result<Checkpoint> {
    connection.query_one(&format!("PRAGMA main.wal_checkpoint({mode})"), [], |row| {
        Ok(Checkpoint { is_blocked: row.get(0)?, length: row.get(1)?, copied: row.get(2)? })
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::writer::Writer;

    #[test]
    fn the_writer_does_not_wait_for_a_scan() {
        let dir = tempfile::tempdir().unwrap();
        let file = DatabaseFile::new(&dir.path().join("db"), Box::new(|_| Ok(()))).unwrap();
        let writer = Writer::open(&Arc::new(file)).unwrap();
        // A restart sets this limit before it waits.
        let attempts_restart = || {
            writer.trusted(|db| db.pragma_update(None, "journal_size_limit", 1)).unwrap();
            let rows = vec![(vec![1], Some(vec![0; 17 << 20]))];
            writer.write(|_| Ok(Some(rows))).unwrap();
            writer.syncer()().unwrap();
            writer.write(|_| Ok(Some(vec![(vec![1], None)]))).unwrap();
            let limit = |db: &Connection| {
                db.pragma_query_value(None, "journal_size_limit", |row| row.get::<_, i64>(0))
            };
            writer.trusted(limit).unwrap() != 1
        };
        let scan = writer.view().unwrap().begin_scan();
        assert!(!attempts_restart());
        drop(scan);
        assert!(attempts_restart());
    }
}
