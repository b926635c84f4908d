//! Rehearses each write of a node, except for statements that are known to be small.

use std::{
    collections::HashMap,
    sync::{Mutex, PoisonError, RwLock},
    time::Duration,
};

use kontiki::{
    Context,
    db::{Rehearser, Rules, Transactional as _},
};
use rusqlite::Connection;
use tokio::time::Instant;

use super::{
    Extension, Sql, SqlCommand, SqlResponse, Statement, application::run_batch, cost::Cost,
    transaction::Contention,
};
use crate::{Abort, Sqlite, lock};

pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The most statements whose cost is kept, and their longest text.
const STATEMENTS_MAX: usize = 1_024;
const TEXT_BYTES_MAX: usize = 4 << 10;

/// A batch that rewrites more rows, or has larger parameters, is always rehearsed.
const ROWS_MAX: usize = 16;
const PARAMETER_BYTES_MAX: usize = 1 << 20;

/// What a node's rehearsals have found.
#[derive(Debug)]
pub(super) struct Rehearsals {
    pub(super) timeout: Duration,
    /// The cost of the statements that have passed with the current schema.
    costs: RwLock<HashMap<String, Cost>>,
    pub(super) contention: Mutex<Contention>,
}

impl Rehearsals {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { timeout, costs: RwLock::default(), contention: Mutex::default() }
    }

    fn is_small(&self, statements: &[Statement]) -> bool {
        let costs = self.costs.read().unwrap_or_else(PoisonError::into_inner);
        let (mut rows, mut bytes) = (0, 0);
        for statement in statements {
            match costs.get(&statement.sql) {
                Some(Cost::Parameters) => {}
                Some(Cost::Row) => rows += 1,
                Some(Cost::Unknown) | None => return false,
            }
            bytes += statement.parameter_bytes();
        }
        rows <= ROWS_MAX && bytes <= PARAMETER_BYTES_MAX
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
        match command {
            SqlCommand::Sql { statements, .. } if self.is_small(statements) => None,
            _ => Some(self.timeout),
        }
    }

    fn run(
        &self,
        tx: &Connection,
        command: SqlCommand<E::Command>,
        context: &Context,
    ) -> Result<SqlResponse<E::Response>, Abort<SqlResponse<E::Response>>> {
        let SqlCommand::Sql { statements, .. } = command else {
            return Sql::<E>::apply(tx, command, context);
        };
        let rules = context.database_rules();
        let outputs =
            run_batch(tx, &statements, rules, |statement, budget| statement.rehearse(tx, budget));
        let outputs = outputs.map_err(|abort| abort.map(|never| match never {}))?;
        // Earlier rules do not report a change of the schema, and the batch's own is not committed.
        if Rules::THIRD <= rules && statements.iter().all(Statement::keeps_schema) {
            statements.iter().for_each(|statement| self.learn(tx, statement));
        }
        Ok(SqlResponse::Sql(outputs))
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
