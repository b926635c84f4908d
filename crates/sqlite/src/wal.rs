//! Syncs and checkpoints the write-ahead log (WAL) outside of the connection that applies commands.
//!
//! SQLite only reuses the WAL if a transaction starts while all of it is checkpointed, which never
//! happens to a background checkpoint under load. The writer therefore completes a checkpoint once
//! the WAL is large, and little of it is left to copy.

use std::{
    fs::OpenOptions,
    io,
    path::{Path, PathBuf},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use rusqlite::Connection;

/// The WAL is reused after this many pages, which are 16 MiB by default.
const RESTART_PAGES: i64 = 4_096;

/// The writer only takes over once a checkpoint has copied fewer pages, or after `ROUNDS_MAX`.
const REMAINDER_PAGES: i64 = 256;
const ROUNDS_MAX: usize = 8;

pub(crate) struct Wal {
    path: PathBuf,
    connection: Mutex<Connection>,
    should_restart: AtomicBool,
}

/// The result of a checkpoint, in pages from the start of the WAL.
struct Checkpoint {
    length: i64,
    copied: i64,
}

impl Wal {
    pub(crate) fn new(database: &Path) -> rusqlite::Result<Self> {
        let connection = Connection::open(database)?;
        connection.execute_batch("PRAGMA synchronous = normal")?;
        // SQLite resolves symbolic links before it derives the WAL's name.
        let mut path = connection.path().map_or_else(|| database.into(), std::ffi::OsString::from);
        path.push("-wal");
        let connection = Mutex::new(connection);
        Ok(Self { path: path.into(), connection, should_restart: AtomicBool::new(false) })
    }

    /// Makes all earlier commits durable. Each is in the WAL, or in a synced checkpoint.
    pub(crate) fn sync(&self) -> io::Result<()> {
        // A checkpoint does not sync while a view holds it back. SQLite has no locks on this file, so
        // closing it releases none.
        OpenOptions::new().write(true).open(&self.path)?.sync_data()?;
        match self.checkpoint_in_rounds() {
            // The WAL keeps the commits. If the disk stays full, a later commit fails.
            Err(error) if error.sqlite_error_code() == Some(rusqlite::ErrorCode::DiskFull) => {
                Ok(())
            }
            result => result.map_err(crate::to_io),
        }
    }

    fn checkpoint_in_rounds(&self) -> rusqlite::Result<()> {
        let connection = self.connection.lock().unwrap_or_else(PoisonError::into_inner);
        let mut before = 0;
        for _ in 0..ROUNDS_MAX {
            let Checkpoint { length, copied } = checkpoint(&connection)?;
            // A long view holds the rest back, so the writer could not finish either.
            if length < RESTART_PAGES || copied + REMAINDER_PAGES < length {
                return Ok(());
            }
            if copied - std::mem::replace(&mut before, copied) < REMAINDER_PAGES {
                break;
            }
        }
        self.should_restart.store(true, Relaxed);
        Ok(())
    }

    pub(crate) fn after_commit(&self, writer: &Connection) {
        if self.should_restart.swap(false, Relaxed) {
            drop(checkpoint(writer)); // the background checkpoint reports a lasting failure
        }
    }
}

fn checkpoint(connection: &Connection) -> rusqlite::Result<Checkpoint> {
    connection.query_one("PRAGMA wal_checkpoint(PASSIVE)", [], |row| {
        Ok(Checkpoint { length: row.get(1)?, copied: row.get(2)? })
    })
}
