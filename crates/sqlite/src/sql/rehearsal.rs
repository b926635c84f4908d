//! Rehearses each write of a node, except for statements that are known to be small.

use std::{
    collections::HashMap,
    slice,
    sync::{
        Mutex, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use kontiki::{
    Context,
    db::{Rehearser, Rules, Transactional as _},
};
use rusqlite::Connection;
use tokio::time::Instant;

use super::{
    Extension, Sql, SqlCommand, SqlResponse, Statement,
    batch::{Repetition, Runner},
    cost::Cost,
    transaction::Contention,
};
use crate::{Abort, Sqlite, legacy::Quirk, lock};

pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The most statements whose cost is kept, and their longest text.
const STATEMENTS_MAX: usize = 1_024;
const TEXT_BYTES_MAX: usize = 4 << 10;

/// A batch that rewrites more rows, or has larger parameters, is always rehearsed.
const ROWS_MAX: usize = 16;
const PARAMETER_BYTES_MAX: usize = 1 << 20;

/// After a write has changed more rows, the next ones are not rehearsed on top of it. It may never be
/// applied, and they could cost far more without it.
pub(super) const SHARED_CHANGES_MAX: u64 = 32;

/// What a node's rehearsals have found.
#[derive(Debug)]
pub(super) struct Rehearsals {
    pub(super) timeout: Duration,
    /// The cost of the statements that have passed with the current schema.
    costs: RwLock<HashMap<String, Cost>>,
    pub(super) contention: Mutex<Contention>,
    /// The rows that the last command has changed.
    changes: AtomicU64,
}

impl Rehearsals {
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            costs: RwLock::default(),
            contention: Mutex::default(),
            changes: AtomicU64::new(0),
        }
    }

    /// Takes each statement with the number of its runs.
    fn is_small<'a>(&self, statements: impl IntoIterator<Item = (&'a Statement, usize)>) -> bool {
        let costs = self.costs.read().unwrap_or_else(PoisonError::into_inner);
        let (mut rows, mut bytes) = (0, 0);
        for (statement, count) in statements {
            match costs.get(&statement.sql) {
                Some(Cost::Parameters) => {}
                Some(Cost::Row) => rows += count,
                Some(Cost::Unknown) | None => return false,
            }
            bytes += statement.parameter_bytes();
        }
        rows <= ROWS_MAX && bytes <= PARAMETER_BYTES_MAX
    }

    /// Call this after all `statements` of a command have passed.
    fn on_passed(&self, tx: &Connection, statements: &[Statement], rules: Rules) {
        // Earlier rules do not report a change of the schema, and the batch's own is not committed.
        if !Quirk::UnsettledSchema.is_in(rules) && statements.iter().all(Statement::keeps_schema) {
            statements.iter().for_each(|statement| self.learn(tx, statement));
        }
    }

    fn learn(&self, tx: &Connection, statement: &Statement) {
        let costs = || self.costs.read().unwrap_or_else(PoisonError::into_inner);
        if TEXT_BYTES_MAX < statement.sql.len() || costs().contains_key(&statement.sql) {
            return;
        }
        let cost = Cost::of(tx, statement).unwrap_or(Cost::Unknown);
        let mut costs = self.costs.write().unwrap_or_else(PoisonError::into_inner);
        if STATEMENTS_MAX <= costs.len() {
            costs.clear();
        }
        costs.insert(statement.sql.clone(), cost);
    }
}

impl<E: Extension> Rehearser<Sql<E>, Sqlite> for Rehearsals {
    fn timeout(&self, command: &SqlCommand<E::Command>) -> Option<Duration> {
        let is_small = match command {
            SqlCommand::Sql { statements, .. } => {
                self.is_small(statements.iter().map(|statement| (statement, 1)))
            }
            SqlCommand::Repetition(Repetition { statement, count, .. }) => {
                self.is_small([(statement, *count)])
            }
            SqlCommand::Rust(_) | SqlCommand::Transaction(_) => false,
        };
        (!is_small).then_some(self.timeout)
    }

    fn run(
        &self,
        tx: &Connection,
        command: SqlCommand<E::Command>,
        context: &Context,
    ) -> Result<SqlResponse<E::Response>, Abort<SqlResponse<E::Response>>> {
        let before = tx.total_changes();
        let rules = context.database_rules();
        let runner = Runner::new(tx, rules, |statement, budget| statement.rehearse(tx, budget));
        let respond = |statements: &[Statement], outputs: Result<_, Abort>| {
            let outputs = outputs.map_err(|abort| abort.map(|never| match never {}))?;
            self.on_passed(tx, statements, rules);
            Ok(SqlResponse::Sql(outputs))
        };
        let response = match command {
            SqlCommand::Sql { statements, .. } => {
                respond(&statements, runner.run_batch(&statements))
            }
            SqlCommand::Repetition(repetition) => {
                respond(slice::from_ref(&repetition.statement), runner.run_repetition(&repetition))
            }
            command => Sql::<E>::apply(tx, command, context),
        };
        self.changes.store(tx.total_changes().wrapping_sub(before), Relaxed);
        response
    }

    fn has_changed_little(&self) -> bool {
        self.changes.load(Relaxed) <= SHARED_CHANGES_MAX
    }

    fn on_schema_change(&self) {
        self.costs.write().unwrap_or_else(PoisonError::into_inner).clear();
    }

    fn on_rejected(&self, response: &SqlResponse<E::Response>) {
        if let SqlResponse::Conflict(conflicts) = response {
            lock(&self.contention).on_conflict(Instant::now(), *conflicts);
        }
    }
}
