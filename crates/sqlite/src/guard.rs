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
    functions::{Context, FunctionFlags},
    hooks::{Action, AuthAction, AuthContext, Authorization},
    params_from_iter,
    types::{Value, ValueRef},
};

use crate::{ROWS, is_deterministic};

const PASS_VALUE: &str = "pass the value in the command";

/// Functions whose result depends on the machine, the connection or the release, with the remedy.
const NONDETERMINISTIC: [(&str, &str); 14] = [
    ("random", PASS_VALUE),
    ("randomblob", PASS_VALUE),
    ("current_date", PASS_TIME),
    ("current_time", PASS_TIME),
    ("current_timestamp", PASS_TIME),
    ("changes", "use the count that `execute` returns"),
    ("total_changes", "use the count that `execute` returns"),
    ("last_insert_rowid", "use a RETURNING clause"),
    ("sqlite_version", USE_QUERY),
    ("sqlite_source_id", USE_QUERY),
    ("fts5_source_id", USE_QUERY),
    ("sqlite_compileoption_get", USE_QUERY),
    ("sqlite_compileoption_used", USE_QUERY),
    ("sqlite_offset", USE_QUERY),
];
const PASS_TIME: &str = "pass the time in the command";
const USE_QUERY: &str = "call it in a query instead";

/// The date functions, with the position of their time argument.
const DATE_FUNCTIONS: [(&str, usize); 7] = [
    ("date", 0),
    ("time", 0),
    ("datetime", 0),
    ("julianday", 0),
    ("unixepoch", 0),
    ("timediff", 0),
    ("strftime", 1),
];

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

fn rejection(reason: &str) -> Error {
    Error::UserFunctionError(reason.into())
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

/// Unlike the authorizer, this also reaches column defaults.
fn override_functions(connection: &Connection) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
    for (name, remedy) in NONDETERMINISTIC {
        connection.create_scalar_function(name, -1, flags, move |_| {
            Err::<i64, _>(rejection(&format!("{name}() is not deterministic; {remedy}")))
        })?;
    }
    // This connection still has the original functions.
    let original = Arc::new(Mutex::new(Connection::open_in_memory()?));
    for (name, time_at) in DATE_FUNCTIONS {
        let original = Arc::clone(&original);
        let flags = flags | FunctionFlags::SQLITE_DETERMINISTIC;
        connection.create_scalar_function(name, -1, flags, move |context| {
            if uses_clock(context, name, time_at) {
                return Err(rejection(&format!(
                    "{name}() is not deterministic with the current time or the time zone; \
                     {PASS_TIME}"
                )));
            }
            let arguments = (0..context.len()).map(|at| context.get::<Value>(at));
            let arguments = arguments.collect::<rusqlite::Result<Vec<_>>>()?;
            let sql = format!("SELECT {name}({})", vec!["?"; arguments.len()].join(", "));
            let original = original.lock().unwrap_or_else(PoisonError::into_inner);
            let mut select = original.prepare_cached(&sql)?;
            select.query_one(params_from_iter(arguments), |row| row.get::<_, Value>(0))
        })?;
    }
    Ok(())
}

/// Whether a date function would read the clock or the time zone.
fn uses_clock(context: &Context<'_>, name: &str, time_at: usize) -> bool {
    let is_one_of = |at, words: &[&str]| {
        let (ValueRef::Text(text) | ValueRef::Blob(text)) = context.get_raw(at) else {
            return false;
        };
        // SQLite reads the argument as a C string.
        let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
        words.iter().any(|word| word.as_bytes().eq_ignore_ascii_case(text))
    };
    let times_end = if name == "timediff" { context.len() } else { time_at + 1 };
    context.len() <= time_at
        || (time_at..times_end).any(|at| is_one_of(at, &["subsec", "subsecond"]))
        || (time_at..context.len()).any(|at| is_one_of(at, &["now", "localtime", "utc"]))
}
