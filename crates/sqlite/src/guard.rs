//! Rejects the SQL whose effects would differ between nodes, or depend on batch boundaries.

use std::{
    cell::Cell,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use rusqlite::{
    Connection, Error, OptionalExtension as _,
    config::DbConfig,
    hooks::{Action, AuthAction, AuthContext, Authorization},
};

use crate::{
    ROWS,
    errors::{is_deterministic, rejection},
    functions::override_functions,
};

/// Pragmas that only describe or check the contents. SQLite itself runs the last three, in
/// `ALTER TABLE` and in virtual tables.
const HARMLESS_PRAGMAS: [&str; 9] = [
    "table_info",
    "table_xinfo",
    "index_info",
    "index_xinfo",
    "foreign_key_list",
    "foreign_key_check",
    "quick_check",
    "data_version",
    "page_size",
];

const DEFERRED_TABLE: &str = "SELECT name FROM sqlite_schema
    WHERE type = 'table' AND sql LIKE '%deferrable%initially%deferred%' ORDER BY name";

/// Each table, a table that it references, and whether a deletion there changes it.
const FOREIGN_KEYS: &str =
    "SELECT child.name, key.\"table\", on_delete NOT IN ('NO ACTION', 'RESTRICT')
    FROM sqlite_schema AS child, pragma_foreign_key_list(child.name) AS key
    WHERE child.type = 'table' ORDER BY 1, 2";

const LIBRARY_TABLE: &str = "the table _kontiki belongs to the library";
const LAST_ROWID: &str = "the largest rowid is reserved; use a smaller key";

/// The hooks of the connection that applies commands.
pub(crate) struct Guard {
    shared: Arc<Shared>,
    /// Whether any table has AUTOINCREMENT. `None` until this transaction has looked.
    has_sequences: Cell<Option<bool>>,
}

#[derive(Default)]
struct Shared {
    /// Whether the library, and not the application, is using the connection.
    is_trusted: AtomicBool,
    findings: Mutex<Findings>,
}

/// What the hooks have seen during one command.
#[derive(Default)]
struct Findings {
    /// Why a statement was not authorized.
    denial: Option<&'static str>,
    has_last_rowid: bool,
    has_changed_tables: bool,
    dropped_tables: Vec<String>,
}

impl Shared {
    fn findings(&self) -> MutexGuard<'_, Findings> {
        self.findings.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Guard {
    pub(crate) fn install(connection: &mut Connection) -> rusqlite::Result<Self> {
        override_functions(connection)?;
        // Protects the internal tables of full-text indexes.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
        let guard = Self { shared: Arc::default(), has_sequences: Cell::new(None) };
        let shared = Arc::clone(&guard.shared);
        connection.authorizer(Some(move |context: AuthContext<'_>| {
            if shared.is_trusted.load(Relaxed) {
                return Authorization::Allow;
            }
            let mut findings = shared.findings();
            findings.has_changed_tables |= matches!(
                context.action,
                AuthAction::CreateTable { .. } | AuthAction::AlterTable { .. }
            );
            if let AuthAction::DropTable { table_name } = context.action {
                findings.dropped_tables.push(table_name.to_owned());
            }
            let Some(reason) = denial(context) else { return Authorization::Allow };
            findings.denial = Some(reason);
            Authorization::Deny
        }))?;
        // After an ignored `OR ROLLBACK`, a later statement would otherwise run in autocommit mode.
        let shared = Arc::clone(&guard.shared);
        connection.commit_hook(Some(move || !shared.is_trusted.load(Relaxed)))?;
        let shared = Arc::clone(&guard.shared);
        connection.update_hook(Some(move |action, _: &str, _: &str, rowid| {
            if rowid == i64::MAX && action != Action::SQLITE_DELETE {
                shared.findings().has_last_rowid = true;
            }
        }))?;
        Ok(guard)
    }

    /// Runs statements of the library, which are not restricted.
    pub(crate) fn trusted<T>(&self, run: impl FnOnce() -> T) -> T {
        self.shared.is_trusted.store(true, Relaxed);
        let result = run();
        self.shared.is_trusted.store(false, Relaxed);
        result
    }

    pub(crate) fn reset(&self) {
        *self.shared.findings() = Findings::default();
        self.has_sequences.set(None);
    }

    /// Returns the result of the command that has just ended with `error`.
    pub(crate) fn check(&self, tx: &Connection, error: Option<Error>) -> rusqlite::Result<()> {
        let findings = std::mem::take(&mut *self.shared.findings());
        // The next rowid would be random, or AUTOINCREMENT would report a full disk.
        if findings.has_last_rowid {
            return Err(rejection(LAST_ROWID));
        }
        match (error, findings.denial) {
            (Some(error), Some(reason)) if is_deterministic(&error) => {
                return Err(rejection(reason));
            }
            (Some(error), _) => return Err(error),
            (None, _) => {}
        }
        if tx.is_autocommit() {
            return Err(rejection("a failed statement has rolled back the command"));
        }
        if findings.has_changed_tables || !findings.dropped_tables.is_empty() {
            self.has_sequences.set(None);
            check_foreign_keys(tx, &findings.dropped_tables)?;
        }
        // An ignored insertion advances a sequence without changing a row.
        if self.has_sequences(tx)?
            && tx
                .prepare_cached("SELECT 1 FROM sqlite_sequence WHERE seq = ?")?
                .exists([i64::MAX])?
        {
            return Err(rejection(LAST_ROWID));
        }
        Ok(())
    }

    fn has_sequences(&self, tx: &Connection) -> rusqlite::Result<bool> {
        let look = || tx.table_exists(Some("main"), "sqlite_sequence");
        let exists = self.has_sequences.get().map_or_else(look, Ok)?;
        self.has_sequences.set(Some(exists));
        Ok(exists)
    }
}

fn check_foreign_keys(tx: &Connection, dropped: &[String]) -> rusqlite::Result<()> {
    if let Some(table) =
        tx.query_row(DEFERRED_TABLE, [], |row| row.get::<_, String>(0)).optional()?
    {
        return Err(rejection(&format!(
            "the table {table} has a deferred foreign key, which cannot be checked for each \
             command; remove INITIALLY DEFERRED"
        )));
    }
    let was_dropped = |table: &str| dropped.iter().any(|it| it.eq_ignore_ascii_case(table));
    for key in tx.prepare(FOREIGN_KEYS)?.query_map([], |row| row.try_into())? {
        let (child, parent, cascades): (String, String, bool) = key?;
        if parent.eq_ignore_ascii_case(ROWS) {
            return Err(rejection(LIBRARY_TABLE));
        }
        // SQLite's procedure for rebuilding a table turns foreign keys off, which a transaction cannot.
        if cascades && was_dropped(&parent) && !was_dropped(&child) {
            return Err(rejection(&format!(
                "dropping the table {parent} would delete or change the rows of {child}; rebuild \
                 {child} too, and drop it first"
            )));
        }
    }
    Ok(())
}

/// Returns why a command must not perform an action.
fn denial(context: AuthContext<'_>) -> Option<&'static str> {
    const TEMPORARY: &str = "temporary objects are lost at a restart; use a WITH clause or a table";
    match context.action {
        AuthAction::Read { table_name, .. }
        | AuthAction::Update { table_name, .. }
        | AuthAction::Insert { table_name }
        | AuthAction::Delete { table_name }
        | AuthAction::DropTable { table_name }
        | AuthAction::CreateIndex { table_name, .. }
        | AuthAction::CreateTrigger { table_name, .. }
        | AuthAction::AlterTable { table_name, .. }
            if table_name.eq_ignore_ascii_case(ROWS) =>
        {
            Some(LIBRARY_TABLE)
        }
        AuthAction::Update { table_name: "sqlite_sequence", column_name: "seq" }
        | AuthAction::Insert { table_name: "sqlite_sequence" } => {
            Some("sqlite_sequence cannot be set; insert and delete a row with that key")
        }
        AuthAction::Read { table_name: "dbstat", .. }
        | AuthAction::CreateVtable { module_name: "dbstat", .. } => {
            Some("dbstat differs between nodes; read it in a query")
        }
        AuthAction::CreateTable { .. }
        | AuthAction::CreateView { .. }
        | AuthAction::CreateVtable { .. }
            if context.database_name == Some("temp") =>
        {
            Some(TEMPORARY)
        }
        AuthAction::CreateTempTable { .. }
        | AuthAction::CreateTempView { .. }
        | AuthAction::CreateTempTrigger { .. } => Some(TEMPORARY),
        action => connection_denial(action),
    }
}

/// Returns why an action would outlast its command or its query.
pub(crate) fn connection_denial(action: AuthAction<'_>) -> Option<&'static str> {
    match action {
        AuthAction::Transaction { .. } | AuthAction::Savepoint { .. } => {
            Some("each command is already a transaction; return `Abort` to roll it back")
        }
        AuthAction::Attach { .. } | AuthAction::Detach { .. } => {
            Some("attached databases are not replicated")
        }
        AuthAction::Pragma { pragma_name, .. }
            if !HARMLESS_PRAGMAS.iter().any(|it| it.eq_ignore_ascii_case(pragma_name)) =>
        {
            Some("this PRAGMA is not replicated; set connection options in `Sqlite::open_with`")
        }
        _ => None,
    }
}
