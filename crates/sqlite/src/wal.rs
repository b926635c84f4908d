//! Syncs and checkpoints the write-ahead log (WAL) outside of the connection that applies commands.
//!
//! SQLite only reuses the WAL if a transaction starts while all of it is checkpointed, which never
//! happens to a background checkpoint under load. The writer therefore completes a checkpoint once
//! the WAL is large, and little of it is left to copy.

use std::{
    ffi::OsString,
    fs::{File, OpenOptions},
    io,
    path::Path,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use rusqlite::{Connection, ErrorCode};

use crate::to_io;

/// The WAL is reused after this many pages, which are 16 MiB by default.
const RESTART_PAGES: i64 = 4_096;

/// The writer only takes over once a checkpoint has copied fewer pages, or after `ROUNDS_MAX`.
const REMAINDER_PAGES: i64 = 256;
const ROUNDS_MAX: usize = 8;

/// How long a restart waits for views to end, for each `RESTART_PAGES` of the WAL.
const VIEW_TIMEOUT: Duration = Duration::from_millis(50);
const VIEW_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// How long the writer waits for the background connection otherwise.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_mins(1);

pub(crate) struct Wal {
    /// SQLite has no locks on this file, so closing it releases none.
    file: File,
    background: Mutex<Background>,
    /// The WAL's length in multiples of `RESTART_PAGES` if the writer should restart it, or 0.
    overdue: AtomicU32,
}

struct Background {
    connection: Connection,
    /// How far the last checkpoint has copied.
    copied: i64,
}

/// The result of a checkpoint, in pages from the start of the WAL.
struct Checkpoint {
    length: i64,
    copied: i64,
}

impl Wal {
    /// Another connection must keep the database open, so that the WAL is not deleted.
    pub(crate) fn open(database: &Path) -> io::Result<Self> {
        let connection = Connection::open(database).map_err(to_io)?;
        connection.execute_batch("PRAGMA synchronous = normal").map_err(to_io)?;
        connection.busy_timeout(VIEW_TIMEOUT).map_err(to_io)?;
        // SQLite resolves symbolic links before it derives the WAL's name.
        let mut path = connection.path().map_or_else(|| database.into(), OsString::from);
        path.push("-wal");
        let file = OpenOptions::new().write(true).open(path)?;
        let background = Mutex::new(Background { connection, copied: 0 });
        Ok(Self { file, background, overdue: AtomicU32::new(0) })
    }

    /// Makes all earlier commits durable. Each is in the WAL, or in a synced checkpoint.
    pub(crate) fn sync(&self, is_space_low: bool) -> io::Result<()> {
        // A checkpoint does not sync while a view holds it back.
        self.file.sync_data()?;
        let mut background = self.background.lock().unwrap_or_else(PoisonError::into_inner);
        let mut result = background.catch_up().map(|overdue| self.overdue.store(overdue, Relaxed));
        if is_space_low {
            result = result.and_then(|()| checkpoint(&background.connection, "TRUNCATE").map(drop));
        }
        match result {
            // The WAL keeps the commits. If the disk stays full, a later commit fails.
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::DiskFull) => Ok(()),
            result => result.map_err(to_io),
        }
    }

    /// Views are created on the writer's thread, so the existing ones end while it waits here.
    pub(crate) fn after_commit(&self, writer: &Connection) {
        let overdue = self.overdue.swap(0, Relaxed);
        if 0 < overdue && writer.busy_timeout(VIEW_TIMEOUT_MAX.min(VIEW_TIMEOUT * overdue)).is_ok()
        {
            drop(checkpoint(writer, "RESTART")); // the background reports a lasting failure
            drop(writer.busy_timeout(LOCK_TIMEOUT));
        }
    }
}

impl Background {
    /// Copies most of the WAL to the database. Returns the value for [`Wal::overdue`].
    fn catch_up(&mut self) -> rusqlite::Result<u32> {
        let mut overdue = 0;
        for _ in 0..ROUNDS_MAX {
            let Checkpoint { length, copied } = checkpoint(&self.connection, "PASSIVE")?;
            let progress = copied - std::mem::replace(&mut self.copied, copied);
            // A long view, like that of a snapshot, holds the rest back. The writer must not wait.
            if progress == 0 && copied < length && overdue == 0 {
                break;
            }
            overdue = u32::try_from(length / RESTART_PAGES).unwrap_or(0);
            if overdue == 0 || progress < REMAINDER_PAGES {
                break;
            }
        }
        Ok(overdue)
    }
}

fn checkpoint(connection: &Connection, mode: &str) -> rusqlite::Result<Checkpoint> {
    connection.query_one(&format!("PRAGMA wal_checkpoint({mode})"), [], |row| {
        Ok(Checkpoint { length: row.get(1)?, copied: row.get(2)? })
    })
}
