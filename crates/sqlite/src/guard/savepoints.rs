//! Undoes one aborted command, if that leaves the connection as a rollback of its transaction would.

use rusqlite::Connection;

use super::Guard;
use crate::legacy::Quirk;

const BEGIN: &str = "SAVEPOINT command /* kontiki */";
const RELEASE: &str = "RELEASE command /* kontiki */";
const ROLL_BACK: &str = "ROLLBACK TO command /* kontiki */";

impl Guard {
    pub(crate) fn begin_savepoint(&self, tx: &Connection) -> rusqlite::Result<bool> {
        if !self.is_reversible() {
            return Ok(false);
        }
        self.run_trusted(tx, BEGIN).map(|()| true)
    }

    pub(crate) fn release_savepoint(&self, tx: &Connection) -> rusqlite::Result<()> {
        self.run_trusted(tx, RELEASE)
    }

    pub(crate) fn roll_back_savepoint(&self, tx: &Connection) -> rusqlite::Result<bool> {
        // `OR ROLLBACK` has already ended the transaction.
        if tx.is_autocommit() || !self.is_reversible() {
            return Ok(false);
        }
        self.clock.reset();
        self.run_trusted(tx, ROLL_BACK)?;
        self.release_savepoint(tx).map(|()| true)
    }

    /// Whether the transaction has changed nothing but pages. The schema, the statistics and virtual tables
    /// also have state in memory. No hook sees every write to a virtual table, so any such table counts.
    fn is_reversible(&self) -> bool {
        !self.has(Quirk::UnsettledSchema)
            && !self.needs_commit()
            && !self.transaction.get().has_changed_schema
            && self.schema.borrow().as_ref().is_some_and(|schema| !schema.has_virtual_tables)
    }

    fn run_trusted(&self, tx: &Connection, sql: &str) -> rusqlite::Result<()> {
        self.trusted(|| tx.prepare_cached(sql)?.execute([]).map(drop))
    }
}
