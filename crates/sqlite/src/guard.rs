//! Rejects the SQL whose effects would differ between nodes, or depend on batch boundaries.

use std::{
    cell::{Cell, RefCell},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use kontiki::db::{Interrupt, Rules, Step};
use rusqlite::{
    Connection, Error, OptionalExtension as _,
    config::DbConfig,
    hooks::{Action, AuthAction, AuthContext, Authorization},
};

use crate::{
    INTERRUPT_STEPS, ROWS,
    clock::Clock,
    drops::{Drops, rowless_tables},
    errors::{is_deterministic, is_misuse, rejection},
    foreign_keys::{self, Cascade},
    functions::override_functions,
    quoted,
};

/// A temporary table. rusqlite cannot set the last rowid or the count of changes, but statements can.
const RESET_TABLE: &str = "_kontiki_reset";
const RESET_ROWID: &str = "INSERT OR REPLACE INTO temp._kontiki_reset VALUES (0) /* kontiki */";
const RESET_CHANGES: &str = "DELETE FROM temp._kontiki_reset WHERE 0 /* kontiki */";

const VIRTUAL_TABLES: &str = "SELECT 1 FROM sqlite_schema WHERE type = 'table' AND rootpage = 0";

/// Makes virtual tables write what they have buffered.
const FLUSH: [&str; 2] = ["SAVEPOINT flush /* kontiki */", "RELEASE flush /* kontiki */"];

/// A table or a view with such a name would hide one that the library reads.
const RESERVED_NAME: &str = "SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') AND lower(name) IN (
    '_kontiki_reset', 'pragma_foreign_key_check', 'pragma_foreign_key_list', 'pragma_freelist_count',
    'pragma_index_info', 'pragma_index_list', 'pragma_index_xinfo', 'pragma_page_count',
    'pragma_page_size', 'pragma_table_list', 'pragma_table_xinfo')";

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

const TEMPORARY: &str = "temporary objects are lost at a restart; use a WITH clause or a table";
pub(crate) const LIBRARY_TABLE: &str = "the table _kontiki belongs to the library";
pub(crate) const LAST_ROWID: &str = "the largest rowid is reserved; use a smaller key";

/// The hooks of the connection that applies commands.
pub(crate) struct Guard {
    shared: Arc<Shared>,
    pub(crate) clock: Clock,
    /// Whether any table has AUTOINCREMENT. `None` until this transaction has looked.
    has_sequences: Cell<Option<bool>>,
    step: Cell<Step>,
    /// The tables without rowids at the start of the command. `None` after a change of the schema.
    rowless: RefCell<Option<Vec<String>>>,
    /// Updated together with `rowless`.
    has_virtual_tables: Cell<bool>,
    /// Whether this transaction has changed the schema, which a rollback would undo.
    has_changed_schema: Cell<bool>,
}

#[derive(Default)]
struct Shared {
    /// Whether the library, and not the application, is using the connection.
    is_trusted: AtomicBool,
    /// Whether [`Rules::SECOND`] apply.
    has_second_rules: AtomicBool,
    /// Whether the first rules have let a command create a temporary trigger.
    has_temporary_triggers: AtomicBool,
    /// Whether the query planner may have other statistics than the file.
    has_analyzed: AtomicBool,
    /// Whether a command has tried to create the first table with AUTOINCREMENT.
    has_created_sequences: AtomicBool,
    /// Whether the statement cache may hold a change of the schema.
    has_compiled_definition: AtomicBool,
    findings: Mutex<Findings>,
}

/// What the hooks have seen during one command.
#[derive(Default)]
struct Findings {
    /// Why a statement was not authorized.
    denial: Option<&'static str>,
    has_last_rowid: bool,
    has_changed_tables: bool,
    has_created_index: bool,
    has_named_table: bool,
    drops: Drops,
    interrupt: Option<Interrupt>,
}

impl Shared {
    /// Returns why the second rules deny an action.
    fn second_denial(&self, context: AuthContext<'_>) -> Option<&'static str> {
        let reason = match context.action {
            // SQLite announces `CREATE TRIGGER temp.name` as an ordinary trigger.
            AuthAction::Insert { .. } if context.database_name == Some("temp") => {
                self.has_temporary_triggers.fetch_or(!self.has_second_rules.load(Relaxed), Relaxed);
                TEMPORARY
            }
            AuthAction::Pragma { pragma_name, .. }
                if pragma_name.to_ascii_lowercase().ends_with("foreign_keys") =>
            {
                "this PRAGMA is not replicated; use `kontiki_sqlite::without_foreign_keys`"
            }
            _ => return None,
        };
        self.has_second_rules.load(Relaxed).then_some(reason)
    }

    fn findings(&self) -> MutexGuard<'_, Findings> {
        self.findings.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Guard {
    pub(crate) fn install(connection: &mut Connection) -> rusqlite::Result<Self> {
        let clock = Clock::default();
        override_functions(connection, &clock)?;
        // Protects the internal tables of full-text indexes.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;

        let guard = Self {
            shared: Arc::default(),
            clock: clock.clone(),
            has_sequences: Cell::new(None),
            step: Cell::new(Step::Command),
            rowless: RefCell::default(),
            has_virtual_tables: Cell::new(false),
            has_changed_schema: Cell::new(false),
        };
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
            findings.has_created_index |= matches!(context.action, AuthAction::CreateIndex { .. });
            findings.has_named_table |= names_table(context.action);
            shared.has_compiled_definition.fetch_or(is_definition(context.action), Relaxed);
            shared.has_analyzed.fetch_or(changes_statistics(context.action), Relaxed);
            if matches!(context.action, AuthAction::CreateTable { table_name: "sqlite_sequence" }) {
                shared.has_created_sequences.store(true, Relaxed);
            }
            findings.drops.on_action(&context);
            let Some(reason) = shared.second_denial(context).or_else(|| denial(context)) else {
                return Authorization::Allow;
            };
            findings.denial = Some(reason);
            Authorization::Deny
        }))?;
        // After an ignored `OR ROLLBACK`, a later statement would otherwise run in autocommit mode.
        let shared = Arc::clone(&guard.shared);
        connection.commit_hook(Some(move || !shared.is_trusted.load(Relaxed)))?;
        let shared = Arc::clone(&guard.shared);
        connection.update_hook(Some(move |action, _: &str, table: &str, rowid| {
            let mut findings = shared.findings();
            findings.has_last_rowid |= rowid == i64::MAX && action != Action::SQLITE_DELETE;
            findings.drops.on_row_change(table);
            if action != Action::SQLITE_DELETE {
                clock.on_row_written(table, rowid);
            }
        }))?;
        let shared = Arc::clone(&guard.shared);
        let is_interrupted = move || {
            !shared.is_trusted.load(Relaxed)
                && shared.findings().interrupt.as_ref().is_some_and(Interrupt::is_set)
        };
        connection.progress_handler(INTERRUPT_STEPS, Some(is_interrupted))?;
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
        self.clock.reset();
        self.has_sequences.set(None);
        if self.has_changed_schema.take() {
            self.rowless.take();
        }
    }

    /// Call this between transactions. A rollback does not reset the planner's statistics, which decide
    /// the order in which a command visits rows.
    pub(crate) fn reload_statistics(&self, connection: &Connection) -> rusqlite::Result<()> {
        if self.shared.has_analyzed.load(Relaxed) {
            connection.flush_prepared_statement_cache();
            self.trusted(|| connection.execute_batch("PRAGMA writable_schema = reset"))?;
            self.shared.has_analyzed.store(false, Relaxed);
        }
        Ok(())
    }

    pub(crate) fn set_rules(&self, connection: &Connection, rules: Rules) {
        self.shared.has_second_rules.store(Rules::SECOND <= rules, Relaxed);
        // A cached statement is not authorized again.
        connection.flush_prepared_statement_cache();
        self.rowless.take(); // an import may have replaced the schema
        // Commands can see the table in the temporary schema, so the first rules must not have it.
        let sql = if self.has_second_rules() {
            format!("CREATE TEMP TABLE IF NOT EXISTS {RESET_TABLE} (id INTEGER PRIMARY KEY)")
        } else {
            format!("DROP TABLE IF EXISTS temp.{RESET_TABLE}")
        };
        drop(self.trusted(|| connection.execute_batch(&sql))); // `begin` then fails
    }

    pub(crate) fn has_second_rules(&self) -> bool {
        self.shared.has_second_rules.load(Relaxed)
    }

    /// Removes what earlier commands have left in the connection, because a restarted node lacks it.
    pub(crate) fn begin(
        &self,
        tx: &Connection,
        step: Step,
        interrupt: &Interrupt,
    ) -> rusqlite::Result<()> {
        self.step.set(step);
        self.shared.findings().interrupt = Some(interrupt.clone());
        if !self.has_second_rules() {
            return Ok(());
        }
        tx.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, true)?;
        self.trusted(|| {
            self.forget_unrepeatable_statements(tx)?;
            // A rollback brings them back, so the flag stays set.
            if self.shared.has_temporary_triggers.load(Relaxed) {
                drop_temporary_triggers(tx)?;
            }
            if self.rowless.borrow().is_none() {
                self.has_virtual_tables.set(tx.prepare(VIRTUAL_TABLES)?.exists([])?);
                self.rowless.replace(Some(rowless_tables(tx)?));
            }
            // A full-text index would write an earlier command's terms later, and set the last rowid.
            if self.has_virtual_tables.get() {
                FLUSH.iter().try_for_each(|sql| tx.prepare_cached(sql)?.execute([]).map(drop))?;
            }
            if tx.last_insert_rowid() != 0 {
                tx.prepare_cached(RESET_ROWID)?.execute([])?;
            }
            if tx.changes() != 0 {
                tx.prepare_cached(RESET_CHANGES)?.execute([])?;
            }
            Ok(())
        })
    }

    /// Empties the statement cache if compiling a statement again could give another result.
    fn forget_unrepeatable_statements(&self, tx: &Connection) -> rusqlite::Result<()> {
        // The authorizer sees a statement only while it is compiled.
        let has_definition = self.shared.has_compiled_definition.swap(false, Relaxed);
        // With these statistics, the planner evaluates date functions to choose an index.
        let has_dated_plan = self.clock.take_may_have_shaped_plan()
            && tx.table_exists(Some("main"), "sqlite_stat4")?;
        if has_definition || has_dated_plan {
            tx.flush_prepared_statement_cache();
        }
        Ok(())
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
            (Some(error), _) if self.has_second_rules() && is_misuse(&error) => {
                return Err(rejection(&format!(
                    "{error}; finish each statement before you change its tables"
                )));
            }
            (Some(error), _) => return Err(error),
            (None, _) => {}
        }
        if tx.is_autocommit() {
            return Err(rejection("a failed statement has rolled back the command"));
        }
        if findings.has_named_table && self.has_second_rules() {
            self.trusted(|| check_names(tx))?;
        }
        let is_redefined = findings.has_changed_tables || findings.has_created_index;
        let rowless = self.rowless.borrow();
        self.trusted(|| {
            self.clock.finish(tx, is_redefined, rowless.as_deref().unwrap_or_default())
        })?;
        drop(rowless);
        if findings.has_changed_tables
            || !findings.drops.is_empty()
            || self.step.get() == Step::Adoption
        {
            self.has_sequences.set(None);
            self.check_foreign_keys(tx, &findings.drops)?;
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

    fn check_foreign_keys(&self, tx: &Connection, drops: &Drops) -> rusqlite::Result<()> {
        self.has_changed_schema.set(true);
        let rowless = self.rowless.take().unwrap_or_default();
        // A migration that the first rules have rejected has no result yet, so it may now succeed.
        let is_exact = self.has_second_rules() || self.step.get() != Step::Command;
        let keys = foreign_keys::check_definitions(tx, is_exact)?;
        if self.has_second_rules() {
            self.trusted(|| foreign_keys::check_parents(tx))?;
        }
        let loss =
            if self.has_second_rules() { drops.find_loss(tx, &keys, &rowless)? } else { None };
        let is_left = |key: &&Cascade| {
            drops.leaves_child(key) && (!is_exact || drops.has_cascaded_from(&key.parent))
        };
        let Some(Cascade { child, parent }) = keys.iter().find(is_left).or(loss.as_ref()) else {
            return Ok(());
        };
        let remedy = if is_exact {
            "rebuild tables within `kontiki_sqlite::without_foreign_keys`".to_owned()
        } else {
            format!("rebuild {child} too, and drop it first")
        };
        Err(rejection(&format!(
            "dropping the table {parent} would delete or change the rows of {child}; {remedy}"
        )))
    }

    /// Whether the transaction that was just rolled back may have had a table with AUTOINCREMENT.
    pub(crate) fn may_have_had_sequences(&self, connection: &Connection) -> bool {
        self.shared.has_created_sequences.load(Relaxed)
            || self.has_sequences(connection).unwrap_or(false)
    }

    fn has_sequences(&self, tx: &Connection) -> rusqlite::Result<bool> {
        let look = || tx.table_exists(Some("main"), "sqlite_sequence");
        let exists = self.has_sequences.get().map_or_else(look, Ok)?;
        self.has_sequences.set(Some(exists));
        Ok(exists)
    }
}

pub(crate) fn check_names(db: &Connection) -> rusqlite::Result<()> {
    let name: Option<String> = db.query_row(RESERVED_NAME, [], |row| row.get(0)).optional()?;
    name.map_or(Ok(()), |name| Err(rejection(&format!("the name {name} is reserved; use another"))))
}

fn names_table(action: AuthAction<'_>) -> bool {
    use AuthAction::{AlterTable, CreateTable, CreateView, CreateVtable};
    matches!(
        action,
        CreateTable { .. } | CreateView { .. } | CreateVtable { .. } | AlterTable { .. }
    )
}

/// Whether `check` depends on having seen this action.
fn is_definition(action: AuthAction<'_>) -> bool {
    use AuthAction::{CreateIndex, DropTable, DropVtable};
    names_table(action)
        || matches!(action, CreateIndex { .. } | DropTable { .. } | DropVtable { .. })
}

fn changes_statistics(action: AuthAction<'_>) -> bool {
    match action {
        AuthAction::Insert { table_name }
        | AuthAction::Update { table_name, .. }
        | AuthAction::Delete { table_name } => table_name.starts_with("sqlite_stat"),
        action => matches!(action, AuthAction::Analyze { .. }),
    }
}

fn drop_temporary_triggers(tx: &Connection) -> rusqlite::Result<()> {
    let mut select =
        tx.prepare_cached("SELECT name FROM sqlite_temp_schema WHERE type = 'trigger'")?;
    let names: Vec<String> = select.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()?;
    names
        .iter()
        .try_for_each(|name| tx.execute_batch(&format!("DROP TRIGGER temp.{}", quoted(name))))
}

/// Returns why a command must not perform an action.
fn denial(context: AuthContext<'_>) -> Option<&'static str> {
    match context.action {
        AuthAction::Read { table_name, .. }
        | AuthAction::Update { table_name, .. }
        | AuthAction::Insert { table_name }
        | AuthAction::Delete { table_name }
        | AuthAction::DropTable { table_name }
        | AuthAction::CreateIndex { table_name, .. }
        | AuthAction::CreateTrigger { table_name, .. }
        | AuthAction::AlterTable { table_name, .. }
            if table_name.eq_ignore_ascii_case(ROWS)
                || table_name.eq_ignore_ascii_case(RESET_TABLE) =>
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
