//! A SQLite database as a replicated state machine.
//!
//! Every node stores the full database and executes the same statements in the same order. This
//! requires deterministic statements, an applied index and client sessions that are committed with
//! the data, and consistent snapshots. Start each node with `Builder::sessions`.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use kontiki::{Command, EntryId, Index, SessionBatch, SessionRows, SnapshotWriter, StateMachine};
use rusqlite::{
    Connection, ErrorCode,
    backup::Backup,
    functions::FunctionFlags,
    hooks::{AuthAction, AuthContext, Authorization},
    types::ValueRef,
};
use tempfile::NamedTempFile;

/// The result rows of a statement, one per line, or an error message.
pub type Answer = Result<String, String>;

const CREATE_SESSIONS: &str =
    "CREATE TABLE IF NOT EXISTS raft_sessions (key BLOB PRIMARY KEY, value BLOB)";
const STORE_SESSION_ROW: &str = "INSERT OR REPLACE INTO raft_sessions VALUES (?1, ?2)";

/// One node's copy of the database.
pub struct Database {
    path: PathBuf,
    connection: Connection,
    /// The last durably applied index.
    applied: u64,
    /// The number of snapshots restored since the process started.
    pub restores: u64,
}

// ANCHOR: open
impl Database {
    /// Opens or creates the database at `path`.
    pub fn open(path: &Path) -> io::Result<Self> {
        remove_unfinished_copies(&parent(path))?;
        let connection = Connection::open(path).map_err(failed)?;
        // With `synchronous = full`, a transaction is durable when COMMIT returns.
        let setup = "PRAGMA journal_mode = wal; PRAGMA synchronous = full;
                     CREATE TABLE IF NOT EXISTS raft (applied INTEGER NOT NULL);
                     INSERT INTO raft SELECT 0 WHERE NOT EXISTS (SELECT * FROM raft);";
        connection.execute_batch(setup).map_err(failed)?;
        connection.execute_batch(CREATE_SESSIONS).map_err(failed)?;
        refuse_what_differs(&connection).map_err(failed)?;
        let applied = applied(&connection).map_err(failed)?;
        Ok(Self { path: path.to_owned(), connection, applied, restores: 0 })
    }

    /// Runs a read-only statement.
    pub fn query(&self, sql: &str) -> Answer {
        let is_read = self.connection.prepare(sql).map(|statement| statement.readonly());
        match is_read {
            Ok(true) => rows(&self.connection, sql).map_err(|error| error.to_string()),
            Ok(false) => Err("this statement modifies data and must be proposed".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }
}
// ANCHOR_END: open

// ANCHOR: machine
impl StateMachine for Database {
    type Response = Answer;
    type Snapshot = Copy;

    fn apply(&mut self, _: Command<'_>) -> Answer {
        unreachable!("apply_with_sessions handles every command")
    }

    /// A statement can roll back its transaction, so each entry gets its own.
    fn apply_with_sessions(&mut self, mut batch: SessionBatch<'_, Answer>) -> io::Result<()> {
        let connection = &self.connection;
        while let Some(entry) = batch.next_entry() {
            let index = entry.upto().index.get();
            connection.execute_batch("BEGIN IMMEDIATE").map_err(failed)?;
            // A duplicate is answered from its session, without calling the closure.
            let changes = entry.run(|command| {
                execute(connection, &String::from_utf8_lossy(command.data)).map_err(failed)
            })?;
            for (key, value) in changes {
                match value {
                    Some(value) => connection.execute(STORE_SESSION_ROW, (key, value)),
                    None => connection.execute("DELETE FROM raft_sessions WHERE key = ?1", [key]),
                }
                .map_err(failed)?;
            }
            connection.execute("UPDATE raft SET applied = ?1", [index]).map_err(failed)?;
            connection.execute_batch("COMMIT").map_err(failed)?;
            self.applied = index;
        }
        Ok(())
    }

    fn load_sessions(&mut self) -> io::Result<Option<SessionRows>> {
        let mut select = self.connection.prepare("SELECT * FROM raft_sessions").map_err(failed)?;
        let rows = select.query_map([], |row| row.try_into()).map_err(failed)?;
        rows.collect::<Result<_, _>>().map(Some).map_err(failed)
    }

    fn durable_applied(&self) -> Option<Index> {
        Some(Index(self.applied))
    }

    fn snapshot(&mut self) -> io::Result<Copy> {
        let connection = Connection::open(&self.path).map_err(failed)?;
        // A read transaction keeps a consistent view of the current state.
        connection.execute_batch("BEGIN").map_err(failed)?;
        applied(&connection).map_err(failed)?;
        Ok(Copy { connection, dir: parent(&self.path) })
    }

    fn restore(&mut self, at: EntryId, from: &mut dyn Read) -> io::Result<()> {
        let mut file = new_copy(&parent(&self.path))?;
        io::copy(from, &mut file)?;
        let copy = Connection::open(file.path()).map_err(failed)?;
        copy.execute("UPDATE raft SET applied = ?1", [at.index.get()]).map_err(failed)?;
        copy.execute_batch(CREATE_SESSIONS).map_err(failed)?; // older snapshots lack it
        // The backup runs in one transaction, so a crash leaves the old or the new state.
        Backup::new(&copy, &mut self.connection)
            .and_then(|backup| backup.run_to_completion(i32::MAX, Duration::ZERO, None))
            .map_err(failed)?;
        self.applied = at.index.get();
        self.restores += 1;
        Ok(())
    }
}
// ANCHOR_END: machine

// ANCHOR: execute
/// Executes a statement in the open transaction.
///
/// An invalid statement fails on every node, so its error is the response. A local error, such as a
/// disk failure, stops this node.
fn execute(connection: &Connection, sql: &str) -> rusqlite::Result<Answer> {
    connection.authorizer(Some(is_allowed));
    let result = rows(connection, sql);
    connection.authorizer(None::<fn(AuthContext<'_>) -> Authorization>);
    // Statements such as `INSERT OR ROLLBACK` can end the transaction.
    if connection.is_autocommit() {
        connection.execute_batch("BEGIN IMMEDIATE")?;
    }
    match result {
        Err(error) if is_of_this_machine(&error) => Err(error),
        result => Ok(result.map_err(|error| error.to_string())),
    }
}

/// Overrides nondeterministic functions with ones that fail, including in column defaults and
/// triggers.
fn refuse_what_differs(connection: &Connection) -> rusqlite::Result<()> {
    const NAMES: [&str; 12] = [
        "random",
        "randomblob",
        "date",
        "time",
        "datetime",
        "julianday",
        "strftime",
        "unixepoch",
        "timediff",
        "current_date",
        "current_time",
        "current_timestamp",
    ];
    NAMES.iter().try_for_each(|name| {
        connection.create_scalar_function(*name, -1, FunctionFlags::SQLITE_UTF8, move |_| {
            let what = format!("{name} is not allowed because it is nondeterministic");
            Err::<i64, _>(rusqlite::Error::UserFunctionError(what.into()))
        })
    })
}

/// Denies transaction control, storage settings and changes to the tables of the library.
fn is_allowed(context: AuthContext<'_>) -> Authorization {
    let is_denied = match context.action {
        AuthAction::Update { table_name, .. }
        | AuthAction::Insert { table_name }
        | AuthAction::Delete { table_name }
        | AuthAction::DropTable { table_name }
        | AuthAction::CreateIndex { table_name, .. }
        | AuthAction::CreateTrigger { table_name, .. }
        | AuthAction::AlterTable { table_name, .. } => {
            ["raft", "raft_sessions"].contains(&table_name)
        }
        // Temporary objects are lost at a restart, and could shadow those tables.
        AuthAction::CreateTempTable { .. }
        | AuthAction::CreateTempView { .. }
        | AuthAction::CreateTempTrigger { .. }
        | AuthAction::Attach { .. }
        | AuthAction::Detach { .. }
        | AuthAction::Pragma { .. }
        | AuthAction::Savepoint { .. }
        | AuthAction::Transaction { .. } => true,
        _ => false,
    };
    if is_denied { Authorization::Deny } else { Authorization::Allow }
}
// ANCHOR_END: execute

fn is_of_this_machine(error: &rusqlite::Error) -> bool {
    use ErrorCode::{
        CannotOpen, DatabaseBusy, DatabaseCorrupt, DatabaseLocked, DiskFull,
        FileLockingProtocolFailed, NotADatabase, OutOfMemory, PermissionDenied, ReadOnly,
        SystemIoFailure,
    };
    matches!(
        error.sqlite_error_code(),
        Some(
            CannotOpen
                | DatabaseBusy
                | DatabaseCorrupt
                | DatabaseLocked
                | DiskFull
                | FileLockingProtocolFailed
                | NotADatabase
                | OutOfMemory
                | PermissionDenied
                | ReadOnly
                | SystemIoFailure
        )
    )
}

/// A snapshot of the database, for a follower that needs purged entries.
pub struct Copy {
    connection: Connection,
    dir: PathBuf,
}

// ANCHOR: copy
impl SnapshotWriter for Copy {
    /// Runs on a separate thread while statements continue to apply.
    fn write_to(self, to: &mut dyn Write) -> io::Result<()> {
        let file = new_copy(&self.dir)?;
        let mut copy = Connection::open(file.path()).map_err(failed)?;
        Backup::new(&self.connection, &mut copy)
            .and_then(|backup| backup.run_to_completion(i32::MAX, Duration::ZERO, None))
            .map_err(failed)?;
        // Produce a single file, without a separate WAL.
        copy.pragma_update(None, "journal_mode", "delete").map_err(failed)?;
        copy.close().map_err(|(_, error)| failed(error))?;
        io::copy(&mut File::open(file.path())?, to)?;
        Ok(())
    }
}
// ANCHOR_END: copy

/// The name prefix of temporary snapshot files.
const COPY: &str = "copy-";

fn new_copy(dir: &Path) -> io::Result<NamedTempFile> {
    tempfile::Builder::new().prefix(COPY).tempfile_in(dir)
}

/// Deletes temporary files left by a killed process.
fn remove_unfinished_copies(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(COPY) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn applied(connection: &Connection) -> rusqlite::Result<u64> {
    connection.query_row("SELECT applied FROM raft", [], |row| row.get(0))
}

/// Returns the database's directory, so that temporary files use the same file system.
fn parent(path: &Path) -> PathBuf {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new(".")).to_owned()
}

fn rows(connection: &Connection, sql: &str) -> rusqlite::Result<String> {
    let mut statement = connection.prepare(sql)?;
    let columns = statement.column_count();
    let mut rows = statement.query([])?;
    let mut lines = Vec::new();
    while let Some(row) = rows.next()? {
        let values = (0..columns).map(|column| Ok(shown(row.get_ref(column)?)));
        lines.push(values.collect::<rusqlite::Result<Vec<_>>>()?.join("|"));
    }
    Ok(lines.join("\n"))
}

fn shown(value: ValueRef<'_>) -> String {
    match value {
        ValueRef::Null => String::new(),
        ValueRef::Integer(number) => number.to_string(),
        ValueRef::Real(number) => number.to_string(),
        ValueRef::Text(text) => String::from_utf8_lossy(text).into_owned(),
        ValueRef::Blob(bytes) => format!("{} bytes", bytes.len()),
    }
}

/// Maps a full disk to `StorageFull`, so that the node retries a snapshot restore.
fn failed(error: rusqlite::Error) -> io::Error {
    let kind = match error.sqlite_error_code() {
        Some(ErrorCode::DiskFull) => io::ErrorKind::StorageFull,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, error)
}
