//! Rejects the SQL whose effects would differ between nodes, or depend on batch boundaries.

mod additions;
pub(crate) mod authorizer;
pub(crate) mod clock;
mod drops;
pub(crate) mod foreign_keys;
mod full_text;
pub(crate) mod functions;
mod legacy;
mod savepoints;
mod state;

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
    hooks::{Action, AuthContext, Authorization},
};

use self::{
    additions::Baseline,
    authorizer::denial,
    clock::{Clock, OWN_TRIGGERS},
    drops::{Drops, rowless_tables_after},
    full_text::{Indexes, merging_indexes},
    functions::override_functions,
    state::{Findings, Observed, Residue, Schema, Transaction},
};
use crate::{
    INTERRUPT_STEPS,
    errors::{is_deterministic, is_misuse, rejection},
    legacy::Quirk,
    quoted,
};

/// A temporary table. rusqlite cannot set the last rowid or the count of changes, but statements can.
const RESET_TABLE: &str = "_kontiki_reset";
const RESET_ROWID: &str = "INSERT OR REPLACE INTO temp._kontiki_reset VALUES (0) /* kontiki */";
const RESET_CHANGES: &str = "DELETE FROM temp._kontiki_reset WHERE 0 /* kontiki */";

/// Makes virtual tables write what they have buffered.
const FLUSH: [&str; 2] = ["SAVEPOINT flush /* kontiki */", "RELEASE flush /* kontiki */"];

/// A table or a view with such a name would hide one that the library reads.
const RESERVED_NAME: &str = "SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') AND lower(name) IN (
    '_kontiki_reset', 'pragma_foreign_key_check', 'pragma_foreign_key_list', 'pragma_freelist_count',
    'pragma_index_info', 'pragma_index_list', 'pragma_index_xinfo', 'pragma_page_count',
    'pragma_page_size', 'pragma_table_list', 'pragma_table_xinfo')";

const LAST_ROWID: &str = "the largest rowid is reserved; use a smaller key";
const LIMIT_REACHED: &str = "a table has reached the largest rowid, or a full-text index has 2,000 \
    segments; use a smaller key, or run the index's 'rebuild' command";

/// The hooks of the connection that applies commands.
pub(crate) struct Guard {
    shared: Arc<Shared>,
    pub(crate) clock: Clock,
    /// A copy of [`Observed::rules`] that needs no lock.
    rules: Cell<Rules>,
    step: Cell<Step>,
    transaction: Cell<Transaction>,
    /// Whether the transaction only decides what is logged, so that any release may refuse more in it.
    is_rehearsal: Cell<bool>,
    /// As of the start of the command. `None` after a change, and with [`Quirk::SharedConnectionState`].
    schema: RefCell<Option<Schema>>,
    /// Set while the migrations of this transaction need not read the schema again.
    baseline: Cell<Option<Baseline>>,
    /// Whether the names and the foreign keys of the whole schema are known to pass their checks.
    is_schema_checked: Cell<bool>,
}

#[derive(Default)]
struct Shared {
    /// Whether the library, and not the application, is using the connection.
    is_trusted: AtomicBool,
    observed: Mutex<Observed>,
}

impl Shared {
    fn observed(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Guard {
    /// The connection can then switch only between rules that agree on [`Quirk::FewerFunctions`].
    pub(crate) fn install(connection: &mut Connection, rules: Rules) -> rusqlite::Result<Self> {
        let clock = Clock::default();
        override_functions(connection, &clock, rules)?;
        // Protects the internal tables of full-text indexes.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;

        let guard = Self {
            shared: Arc::default(),
            clock: clock.clone(),
            rules: Cell::default(),
            step: Cell::new(Step::Command),
            transaction: Cell::default(),
            is_rehearsal: Cell::new(false),
            schema: RefCell::default(),
            baseline: Cell::default(),
            is_schema_checked: Cell::new(false),
        };
        let shared = Arc::clone(&guard.shared);
        connection.authorizer(Some(move |context: AuthContext<'_>| {
            if shared.is_trusted.load(Relaxed) {
                return Authorization::Allow;
            }
            let mut observed = shared.observed();
            observed.on_action(&context);
            let Some(reason) = denial(observed.rules, context.action, context.database_name) else {
                return Authorization::Allow;
            };
            observed.command.denial = Some(reason);
            Authorization::Deny
        }))?;
        // After an ignored `OR ROLLBACK`, a later statement would otherwise run in autocommit mode.
        let shared = Arc::clone(&guard.shared);
        connection.commit_hook(Some(move || !shared.is_trusted.load(Relaxed)))?;
        let shared = Arc::clone(&guard.shared);
        connection.update_hook(Some(move |action, _: &str, table: &str, rowid| {
            if shared.is_trusted.load(Relaxed) && table == RESET_TABLE {
                return;
            }
            let Observed { command: findings, full_text, .. } = &mut *shared.observed();
            full_text.on_row_change(action, table, rowid);
            findings.has_last_rowid |= rowid == i64::MAX && action != Action::SQLITE_DELETE;
            findings.drops.on_row_change(table);
            if action != Action::SQLITE_DELETE {
                clock.on_row_written(table, rowid);
            }
        }))?;
        let shared = Arc::clone(&guard.shared);
        let is_interrupted = move || {
            !shared.is_trusted.load(Relaxed)
                && shared.observed().command.interrupt.as_ref().is_some_and(Interrupt::is_set)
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
        self.shared.observed().command = Findings::default();
        self.shared.observed().full_text = Indexes::default();
        self.is_rehearsal.set(false);
        self.baseline.take();
        self.is_schema_checked.set(false);
        self.clock.reset();
        if self.transaction.take().has_changed_schema {
            self.schema.take();
            self.shared.observed().connection.is_unsettled = true;
        }
        if self.has(Quirk::UnsettledSchema) {
            self.clock.forget_schema();
        }
    }

    /// Until the next [`reset`](Self::reset), also rejects the steps whose commit could fail.
    pub(crate) fn begin_rehearsal(&self) {
        self.is_rehearsal.set(true);
    }

    /// Call this between transactions. A rollback does not reset the planner's statistics, which decide
    /// the order in which a command visits rows.
    pub(crate) fn reload_statistics(&self, connection: &Connection) -> rusqlite::Result<()> {
        if self.has(Quirk::UnsettledSchema) {
            return self.reload_after_analyze(connection);
        }
        self.trusted(|| self.settle(connection))
    }

    /// Whether the transaction must end before the next command: [`settle`](Self::settle) must run, or a
    /// full-text index must merge while it still has its name.
    pub(crate) fn needs_commit(&self) -> bool {
        let observed = self.shared.observed();
        (observed.connection.is_unsettled || observed.full_text.has_filled())
            && !Quirk::UnsettledSchema.is_in(observed.rules)
    }

    /// Reads the schema and its statistics again after a command has changed them. What `ANALYZE` or
    /// `ALTER TABLE` leaves in memory differs from what a restarted node reads, and so would its plans.
    fn settle(&self, db: &Connection) -> rusqlite::Result<()> {
        if self.has(Quirk::UnsettledSchema) || !self.shared.observed().connection.is_unsettled {
            return Ok(());
        }
        if !db.is_autocommit() {
            self.transaction.set(Transaction { has_sequences: None, has_changed_schema: true });
        }
        db.flush_prepared_statement_cache();
        db.execute_batch("PRAGMA writable_schema = reset")?;
        drop_temporary_triggers(db, OWN_TRIGGERS)?;
        let schema = Schema::read(db)?;
        self.clock.forget_schema();
        self.clock.watch(db, &schema.rowless)?;
        let residue = &mut self.shared.observed().connection;
        residue.has_had_virtual_tables |= schema.has_virtual_tables;
        residue.is_unsettled = false;
        self.schema.replace(Some(schema));
        Ok(())
    }

    pub(crate) fn set_rules(&self, connection: &Connection, rules: Rules) {
        self.rules.set(rules);
        self.shared.observed().rules = rules;
        // A cached statement is not authorized again.
        connection.flush_prepared_statement_cache();
        // An import may have replaced the schema.
        self.schema.take();
        self.shared.observed().connection.is_unsettled = true;
        // Commands can see the table in the temporary schema.
        let sql = if self.has(Quirk::SharedConnectionState) {
            format!("DROP TABLE IF EXISTS temp.{RESET_TABLE}")
        } else {
            format!("CREATE TEMP TABLE IF NOT EXISTS {RESET_TABLE} (id INTEGER PRIMARY KEY)")
        };
        drop(self.trusted(|| connection.execute_batch(&sql))); // `begin` then fails
    }

    pub(crate) fn rules(&self) -> Rules {
        self.rules.get()
    }

    fn has(&self, quirk: Quirk) -> bool {
        quirk.is_in(self.rules())
    }

    fn has_virtual_tables(&self) -> bool {
        self.schema.borrow().as_ref().is_some_and(|schema| schema.has_virtual_tables)
    }

    /// Removes what earlier commands have left in the connection, because a restarted node lacks it.
    pub(crate) fn begin(
        &self,
        tx: &Connection,
        step: Step,
        interrupt: &Interrupt,
    ) -> rusqlite::Result<()> {
        self.step.set(step);
        let mut observed = self.shared.observed();
        observed.command.interrupt = Some(interrupt.clone());
        if self.has(Quirk::SharedConnectionState) {
            return Ok(());
        }
        let is_unsettled = observed.connection.is_unsettled;
        let has_definition = std::mem::take(&mut observed.connection.has_compiled_definition);
        drop(observed);
        tx.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, true)?;
        self.trusted(|| {
            self.forget_unrepeatable_statements(tx, has_definition)?;
            let is_migration = step == Step::Migration && !self.has(Quirk::UnsettledSchema);
            let baseline = self.baseline.take().filter(|_| is_migration);
            match baseline {
                _ if !is_unsettled => {}
                Some(_) => tx.flush_prepared_statement_cache(),
                None => self.settle(tx)?,
            }
            self.drop_leftover_triggers(tx)?;
            if self.schema.borrow().is_none() {
                self.schema.replace(Some(Schema::read(tx)?));
            }
            if is_migration && let Some(schema) = &*self.schema.borrow() {
                self.baseline.set(Baseline::read(tx, schema)?);
            }
            self.flush_late(tx)?;
            self.follow_full_text(tx)?;
            if tx.last_insert_rowid() != 0 {
                tx.prepare_cached(RESET_ROWID)?.execute([])?;
            }
            if tx.changes() != 0 {
                tx.prepare_cached(RESET_CHANGES)?.execute([])?;
            }
            Ok(())
        })
    }

    fn follow_full_text(&self, tx: &Connection) -> rusqlite::Result<()> {
        let schema = self.schema.borrow();
        let merging = merging_indexes(tx, schema.as_ref().map_or(&[], |schema| &schema.full_text))?;
        let indexes = &mut self.shared.observed().full_text;
        // The migrations of one upgrade are committed together.
        if self.step.get() == Step::Command {
            *indexes = Indexes::default();
        }
        indexes.on_step(merging);
        Ok(())
    }

    /// Empties the statement cache if compiling a statement again could give another result, or if it
    /// `has_definition`, which the authorizer sees only while it is compiled.
    fn forget_unrepeatable_statements(
        &self,
        tx: &Connection,
        has_definition: bool,
    ) -> rusqlite::Result<()> {
        // With these statistics, the planner evaluates date functions to choose an index.
        let has_dated_plan = self.clock.take_may_have_shaped_plan()
            && tx.table_exists(Some("main"), "sqlite_stat4")?;
        if has_definition || has_dated_plan {
            tx.flush_prepared_statement_cache();
        }
        Ok(())
    }

    /// Returns why the last statement was not authorized.
    pub(crate) fn take_denial(&self) -> Option<&'static str> {
        self.shared.observed().command.denial.take()
    }

    /// Returns the result of the command that has just ended with `error`.
    pub(crate) fn check(&self, tx: &Connection, error: Option<Error>) -> rusqlite::Result<()> {
        let findings = std::mem::take(&mut self.shared.observed().command);
        let baseline = self.baseline.take();
        let was_checked = self.is_schema_checked.take();
        // The next rowid would be random, or AUTOINCREMENT would report a full disk.
        if findings.has_last_rowid {
            return Err(rejection(LAST_ROWID));
        }
        match (error, findings.denial) {
            (Some(error), Some(reason)) if is_deterministic(&error) => {
                return Err(rejection(reason));
            }
            (Some(error), _) if is_misuse(&error) && !self.has(Quirk::UnclassifiedMisuse) => {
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
        // If a full-text index cannot take the terms, that must abort the command that has added them.
        if (self.has_virtual_tables() || findings.has_named_table) && !self.has(Quirk::LateFlush) {
            self.trusted(|| flush(tx))?;
        }
        if self.is_rehearsal.get() {
            let indexes = &self.shared.observed().full_text;
            match self.step.get() {
                Step::Command => indexes.check_command()?,
                _ => indexes.check_upgrade()?,
            }
        }
        let baseline = self.trusted(|| self.follow_additions(tx, baseline, &findings))?;
        let is_checked = was_checked && baseline.is_some();
        self.check_schema(tx, &findings, is_checked)?;
        // An ignored insertion advances a sequence without changing a row.
        if self.has_sequences(tx)?
            && tx
                .prepare_cached("SELECT 1 FROM sqlite_sequence WHERE seq = ?")?
                .exists([i64::MAX])?
        {
            return Err(rejection(LAST_ROWID));
        }
        self.baseline.set(baseline);
        self.is_schema_checked.set(is_checked || findings.has_changed_tables);
        Ok(())
    }

    /// Returns the next baseline if the migration has only added plain definitions, and records those.
    fn follow_additions(
        &self,
        tx: &Connection,
        before: Option<Baseline>,
        findings: &Findings,
    ) -> rusqlite::Result<Option<Baseline>> {
        let mut schema = self.schema.borrow_mut();
        let Some((before, schema)) = before.zip(schema.as_mut()) else { return Ok(None) };
        if findings.has_revised_schema || !before.has_plain_additions(tx)? {
            return Ok(None);
        }
        let Some(after) = Baseline::read(tx, schema)? else { return Ok(None) };
        schema.rowless.extend(rowless_tables_after(tx, before.last_rowid)?);
        self.clock.keep_schema(before.version, after.version);
        Ok(Some(after))
    }

    /// If it `is_checked`, the names and the foreign keys are known to pass.
    fn check_schema(
        &self,
        tx: &Connection,
        findings: &Findings,
        is_checked: bool,
    ) -> rusqlite::Result<()> {
        if findings.has_named_table && !is_checked && !self.has(Quirk::UncheckedNames) {
            self.trusted(|| check_names(tx))?;
        }
        let is_redefined = findings.has_changed_tables
            || findings.has_created_index
            || findings.has_unwatched_table;
        self.trusted(|| {
            let schema = self.schema.borrow();
            let rowless = schema.as_ref().map_or(&[][..], |schema| &schema.rowless);
            self.clock.finish(tx, is_redefined, rowless)
        })?;
        if findings.has_changed_tables
            || !findings.drops.is_empty()
            || self.step.get() == Step::Adoption
        {
            self.transaction.set(Transaction { has_sequences: None, has_changed_schema: true });
            if !is_checked {
                self.check_foreign_keys(tx, &findings.drops)?;
            }
        }
        Ok(())
    }

    fn check_foreign_keys(&self, tx: &Connection, drops: &Drops) -> rusqlite::Result<()> {
        let rowless = self.schema.take().map(|schema| schema.rowless).unwrap_or_default();
        if self.has(Quirk::RoughForeignKeys) {
            return self.check_foreign_keys_roughly(tx, drops);
        }
        let keys = foreign_keys::check_definitions(tx, true)?;
        self.trusted(|| foreign_keys::check_parents(tx))?;
        let loss = drops.find_loss(tx, &keys, &rowless)?;
        drops.find_orphans(&keys).or(loss.as_ref()).map_or(Ok(()), |key| Err(key.rejection()))
    }

    /// Names the limits that SQLite reports as a full disk, if the transaction that was just rolled back
    /// may have reached one.
    pub(crate) fn suspected_limit(&self, connection: &Connection) -> Option<&'static str> {
        let Residue { has_created_sequences, has_had_virtual_tables, .. } =
            self.shared.observed().connection;
        let has_sequences =
            has_created_sequences || self.has_sequences(connection).unwrap_or(false);
        if self.has(Quirk::UnsuspectedFullText) {
            return has_sequences.then_some(LAST_ROWID);
        }
        (has_sequences || has_had_virtual_tables).then_some(LIMIT_REACHED)
    }

    fn has_sequences(&self, tx: &Connection) -> rusqlite::Result<bool> {
        let look = || tx.table_exists(Some("main"), "sqlite_sequence");
        let exists = self.transaction.get().has_sequences.map_or_else(look, Ok)?;
        self.transaction.update(|known| Transaction { has_sequences: Some(exists), ..known });
        Ok(exists)
    }
}

fn flush(tx: &Connection) -> rusqlite::Result<()> {
    FLUSH.iter().try_for_each(|sql| tx.prepare_cached(sql)?.execute([]).map(drop))
}

pub(crate) fn check_names(db: &Connection) -> rusqlite::Result<()> {
    let name: Option<String> = db.query_row(RESERVED_NAME, [], |row| row.get(0)).optional()?;
    name.map_or(Ok(()), |name| Err(rejection(&format!("the name {name} is reserved; use another"))))
}

/// `pattern` is a glob for their names.
fn drop_temporary_triggers(tx: &Connection, pattern: &str) -> rusqlite::Result<()> {
    let mut select = tx.prepare_cached(
        "SELECT name FROM sqlite_temp_schema WHERE type = 'trigger' AND name GLOB ?",
    )?;
    let names: Vec<String> =
        select.query_map([pattern], |row| row.get(0))?.collect::<Result<_, _>>()?;
    names
        .iter()
        .try_for_each(|name| tx.execute_batch(&format!("DROP TRIGGER temp.{}", quoted(name))))
}
