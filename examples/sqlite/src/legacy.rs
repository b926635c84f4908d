//! Takes over the files of the release that implemented `StateMachine` itself.

use std::{error::Error, fs, io, path::Path};

use kontiki::{Index, SessionRows, db::Persistent};
use kontiki_sqlite::{Sqlite, rusqlite::Connection};

use crate::Shell;

/// Each step can be repeated after a crash, because the old tables are dropped last.
pub(crate) fn convert(file: &Path, log: &Path) -> Result<(), Box<dyn Error>> {
    if !file.exists() {
        return Ok(());
    }
    let old = Connection::open(file)?;
    // A user of this release may have a table of the same name. Its node has an owner row.
    let has_owner = || old.prepare("SELECT * FROM _kontiki WHERE key = CAST('owner' AS BLOB)");
    if !old.table_exists(None::<&str>, "raft")?
        || (old.table_exists(None::<&str>, "_kontiki")? && has_owner()?.exists([])?)
    {
        return Ok(());
    }
    let applied: i64 = old.query_one("SELECT applied FROM raft", [], |row| row.get(0))?;
    old.execute_batch("CREATE TABLE IF NOT EXISTS raft_sessions (key, value)")?;
    let sessions: SessionRows = old
        .prepare("SELECT key, value FROM raft_sessions")?
        .query_map([], |row| row.try_into())?
        .collect::<Result<_, _>>()?;
    match fs::remove_dir_all(log.join("snapshot")) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
        _ => {}
    }
    Persistent::adopt(Shell, Sqlite::open(file)?, Index(applied.try_into()?), sessions)?;
    Ok(old.execute_batch("BEGIN; DROP TABLE raft; DROP TABLE raft_sessions; COMMIT")?)
}
