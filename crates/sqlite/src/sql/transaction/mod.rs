//! Transactions that read, decide and write in a closure.
//!
//! The accepting node rehearses the closure, and records its statements with their results. Every node
//! then runs the statements again, and aborts the entry if a result differs.

mod contention;
mod order;
mod queue;
mod recording;
mod round;

use std::{
    cell::RefCell,
    collections::BTreeSet,
    fmt, io,
    sync::{Arc, Mutex},
    time::Duration,
};

use kontiki::db::{Interrupt, Rules};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

pub(super) use self::{contention::Contention, queue::Queue, recording::Recording};
use self::{
    queue::Verdict,
    recording::Reading,
    round::{Body, End, RELEASE, SAVE, UNDO},
};
use super::{Error, Extension, Output, Params, Statement, checks, fields, statement::Budget};
use crate::{
    Abort, Db,
    errors::{extended_code, is_deterministic, to_io},
    lock, panics,
    understudy::Understudy,
    writer::Writer,
};

const RULES_CHECK_INTERVAL: Duration = Duration::from_millis(20);

impl<X: Extension> Db<X> {
    /// Runs `body` as one strictly serializable transaction, and applies its writes exactly once. If it
    /// returns an error, they are discarded.
    ///
    /// `body` runs on a thread of this node, and need not be deterministic. It **runs again** if another
    /// write changes what it has read, or if it needs a pending migration. Only the last run counts, so
    /// keep effects such as sending a message outside of it. The node applies no writes meanwhile, so
    /// `body` must not wait for the network or for this `Db`.
    ///
    /// `body` owns its captures, so pass them to statements by reference. If nothing else determines its
    /// error type, end it with `Ok::<_, sql::Error>(value)`.
    ///
    /// ```rust
    /// use kontiki_sqlite::{Db, sql::Error};
    ///
    /// async fn take_job(db: &Db, worker: i64) -> Result<Option<i64>, Error> {
    ///     db.transaction(move |tx| {
    ///         let job = tx.query_optional("SELECT id FROM jobs WHERE worker IS NULL ORDER BY id LIMIT 1", ())?;
    ///         tx.execute("UPDATE jobs SET worker = ? WHERE id = ?", (worker, job))?;
    ///         Ok(job)
    ///     })
    ///     .await
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the error of `body`, or one that is converted from [`Error`]. That includes a panic, a run
    /// that exceeds the [timeout](super::Builder::write_timeout), and [`Error::Conflict`].
    /// [`Error::retry`] reports whether the transaction may have been applied.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the transaction is applied at most once.
    #[doc(alias("begin", "commit"))]
    #[expect(clippy::missing_panics_doc, reason = "a verdict follows a run of the closure")]
    pub async fn transaction<T, E>(
        &self,
        mut body: impl FnMut(&Transaction) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<Error> + Send + 'static,
    {
        let deadline = Instant::now() + self.link.patience();
        // A member of an earlier release would stop at the entry.
        while self.raft().database_status().rules < Rules::FOURTH {
            if deadline <= Instant::now() {
                return Err(Error::Rules.into());
            }
            tokio::select! {
                fault = self.raft().stopped() => return Err(Error::from(fault).into()),
                () = sleep(RULES_CHECK_INTERVAL) => {}
            }
        }
        if 1 < self.version {
            let migrated = self.raft().wait_for_migration(self.version - 1, deadline);
            migrated.await.map_err(Error::from)?;
        }
        let latest = Arc::new(Mutex::new(None));
        let slot = Arc::clone(&latest);
        let body = Body::new(move |tx| {
            let result = body(tx);
            lock(&slot).insert(result).is_ok()
        });
        while let Verdict::Outdated(version) =
            self.link.transactions.run(self.raft(), body.clone(), deadline).await?
        {
            self.raft().wait_for_migration(version, deadline).await.map_err(Error::from)?;
        }
        lock(&latest).take().expect("the closure has returned")
    }
}

/// Runs the statements of [`Db::transaction`]. They see the transaction's earlier writes, and share one
/// time for `CURRENT_TIMESTAMP`.
///
/// A failed statement is undone, as in SQLite, and the transaction can continue.
///
/// Each query is repeated on every node, so keep it cheap. Rows that the query's `ORDER BY` leaves in an
/// unspecified order are sorted by their columns. A `LIMIT` needs an `ORDER BY` unless it only counts rows,
/// and so do functions such as `group_concat` and `row_number`. A query is also refused if a subquery or a
/// view gives another result when SQLite scans backward.
pub struct Transaction {
    database: Understudy,
    interrupt: Interrupt,
    state: RefCell<State>,
}

struct State {
    recording: Recording,
    /// The key of the digests.
    key: [u8; 16],
    bytes: usize,
    has_written: bool,
    /// The rows that its statements have changed.
    changes: u64,
    /// The error of a statement that cannot be undone or repeated.
    abort: Option<String>,
    /// Whether a statement has not fit the schema.
    is_outdated: bool,
    /// The fields for which a `SELECT *` has had no column.
    missing_fields: BTreeSet<&'static str>,
    /// A failure of this node, which ends the transaction even if the closure ignores it.
    failure: Option<io::Error>,
}

impl State {
    fn new(key: [u8; 16]) -> Self {
        let recording = Recording::default();
        Self {
            recording,
            key,
            bytes: 0,
            has_written: false,
            changes: 0,
            abort: None,
            is_outdated: false,
            missing_fields: BTreeSet::new(),
            failure: None,
        }
    }

    /// The outer error is a failure of this node.
    fn run(
        &mut self,
        writer: &Writer,
        statement: Statement,
        reading: Reading,
    ) -> io::Result<Result<Output, String>> {
        let tx = writer.connection();
        if statement.has_unresolved_names() {
            writer.execute(SAVE)?;
            let rehearsed = statement.rehearse(tx, &mut { Budget::QUERY });
            writer.execute(UNDO)?;
            writer.execute(RELEASE)?;
            if let Err(Abort::Outdated(reason)) = rehearsed {
                self.is_outdated = true;
                return Ok(Err(reason));
            }
        }
        let (statement, reading) = order::fix(tx, statement, reading);
        let total_before = tx.total_changes();
        let result = recording::run(tx, &statement);
        let changes = tx.total_changes().wrapping_sub(total_before);
        self.changes += changes;
        self.has_written |= 0 < changes || (result.is_ok() && !statement.keeps_schema());
        if let Err(error) = &result {
            panics::on_error(error);
            self.is_outdated |= statement.needs_other_schema(tx, error);
            // SQLite has finished a write whose rows this library refuses.
            if 0 < changes && extended_code(error).is_none() {
                self.abort = Some(error.to_string());
            }
        }
        let result = match result {
            Err(error) if !is_deterministic(&error) => return Err(to_io(error)),
            result => result,
        };
        if reading != Reading::Changes
            && order::depends_on_scans(writer, &statement, reading, &result)?
        {
            // The closure must not act on a result that no entry checks.
            return Ok(Err(self.abort.insert(order::AMBIGUOUS.to_owned()).clone()));
        }
        self.recording.push(statement, reading, &result, &self.key);
        let denial = writer.guard().take_denial().map(|why| why.replace("`Abort`", "an error"));
        Ok(result.map_err(|error| denial.unwrap_or_else(|| error.to_string())))
    }
}

impl Transaction {
    /// Runs a statement, and returns the number of rows that it has inserted, updated or deleted. To get
    /// the key of a new row, use [`query_one`](Self::query_one) with a `RETURNING` clause.
    ///
    /// # Errors
    ///
    /// Fails if SQLite rejects the statement, or the transaction has reached a limit.
    pub fn execute(&self, sql: &str, params: impl Params) -> Result<u64, Error> {
        Ok(self.run(Statement::new(sql, &params)?, Reading::Changes)?.changes)
    }

    /// Like [`Db::query`]. The statement may also write.
    ///
    /// # Errors
    ///
    /// Fails like [`execute`](Self::execute), or if a row does not match `T`.
    pub fn query<T: DeserializeOwned>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> Result<Vec<T>, Error> {
        self.select::<T, _>(sql, &params, Output::all)
    }

    /// Like [`query`](Self::query), for exactly one row.
    ///
    /// # Errors
    ///
    /// Also fails with [`Error::RowCount`].
    pub fn query_one<T: DeserializeOwned>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> Result<T, Error> {
        self.select::<T, _>(sql, &params, Output::one)
    }

    /// Like [`query`](Self::query), for at most one row.
    ///
    /// # Errors
    ///
    /// Also fails with [`Error::RowCount`].
    pub fn query_optional<T: DeserializeOwned>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> Result<Option<T>, Error> {
        self.select::<T, _>(sql, &params, Output::optional)
    }

    fn select<R: DeserializeOwned, T>(
        &self,
        sql: &str,
        params: &impl Params,
        decode: fn(&Output) -> Result<T, Error>,
    ) -> Result<T, Error> {
        order::check(sql).map_err(Error::Aborted)?;
        let output = self.run(Statement::new(sql, params)?, Reading::Rows)?;
        self.state.borrow_mut().missing_fields.extend(fields::missing::<R>(sql, &output));
        decode(&output)
    }

    fn run(&self, statement: Statement, reading: Reading) -> Result<Output, Error> {
        let state = &mut *self.state.borrow_mut();
        state.bytes += statement.sql.len() + statement.parameter_bytes();
        checks::check_transaction(state.recording.len() + 1, state.bytes)
            .and_then(|()| checks::check_statement(&statement))
            .and_then(|()| order::check_source(&statement))
            .map_err(Error::Aborted)?;
        if state.failure.is_none() {
            let result = self.database.with(|database| {
                self.interrupt.check()?;
                state.run(database.writer()?, statement, reading)
            });
            match result {
                Ok(result) => return result.map_err(Error::Aborted),
                Err(error) => state.failure = Some(error),
            }
        }
        Err(Error::Aborted("the transaction was interrupted".to_owned()))
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").finish_non_exhaustive()
    }
}
