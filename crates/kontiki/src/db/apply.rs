//! Applies a batch of entries in as few transactions as possible.
//!
//! Savepoints are not portable, so an aborted command rolls back the whole transaction. The accepted
//! commands before it then run again, and are committed. Each command thus runs at most twice, and
//! the result does not depend on the batch boundaries.

use std::io;

use kontiki_raft::EntryId;

use super::{
    Abort, Database, DatabaseError, ErrorClass, Persistent, RowChanges, Transactional, rows::State,
};
use crate::{
    Command, Context, SessionBatch, TypedResponse,
    machine::{applied_hash::mix, session_batch::Fresh},
    typed::{
        FIRST_VERSION,
        encoding::{Record, foreign},
        protocol,
        response::Outcome,
        tracker::VersionTracker,
        versions::Stage,
    },
};

/// The commands of a batch, without duplicates.
pub(super) trait Source<R> {
    fn next(&mut self) -> io::Result<Option<Fresh>>;

    fn respond(&mut self, command: &Fresh, response: R);

    /// Returns the changes to the session table since the last call.
    fn take_rows(&mut self) -> RowChanges;
}

impl<R> Source<R> for SessionBatch<'_, R> {
    fn next(&mut self) -> io::Result<Option<Fresh>> {
        self.next_fresh()
    }

    fn respond(&mut self, command: &Fresh, response: R) {
        SessionBatch::respond(self, command, response);
    }

    fn take_rows(&mut self) -> RowChanges {
        self.take_changes()
    }
}

/// A batch without client sessions.
pub(super) struct PlainBatch<'a, R> {
    pub(super) commands: &'a [Command<'a>],
    pub(super) respond: &'a mut dyn FnMut(R),
}

impl<R> Source<R> for PlainBatch<'_, R> {
    fn next(&mut self) -> io::Result<Option<Fresh>> {
        Ok(self.commands.split_off_first().copied().map(Fresh::unnumbered))
    }

    fn respond(&mut self, _: &Fresh, response: R) {
        (self.respond)(response);
    }

    fn take_rows(&mut self) -> RowChanges {
        Vec::new()
    }
}

/// The effect of an entry on its transaction.
enum Effect<R> {
    None,
    Accepted(R),
    Aborted(Outcome<R>),
    Raised(u32),
}

/// Why a transaction has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Batch,
    Aborted,
    /// The migrations are committed at once, so that they never run twice.
    Raised,
}

impl<A: Transactional<D>, D: Database> Persistent<A, D> {
    pub(super) fn apply_all(
        &mut self,
        source: &mut dyn Source<TypedResponse<A::Response>>,
        upto: EntryId,
    ) -> Result<(), DatabaseError> {
        if self.state.version == 0 {
            let state = State { version: FIRST_VERSION, ..self.state };
            self.database.write(|tx| {
                Self::migrate(&self.database, tx, FIRST_VERSION)?;
                Ok(Some(vec![state.row()]))
            })?;
            self.state = state;
        }
        loop {
            match self.apply_transaction(source, upto) {
                Ok(End::Batch) => break,
                Ok(End::Aborted | End::Raised) => {}
                // After a failed sync, a database may reject writes without naming the cause.
                Err(error) => return Err(self.syncer.failure().unwrap_or(error).into()),
            }
        }
        self.versions.advance(Stage::Founding);
        Ok(())
    }

    /// Commits the next entries, up to the first abort or raise.
    fn apply_transaction(
        &mut self,
        source: &mut dyn Source<TypedResponse<A::Response>>,
        upto: EntryId,
    ) -> io::Result<End> {
        let Self { database, versions, outcomes, .. } = self;
        let version = self.state.version;
        let mut state = State { applied: upto.index, ..self.state };
        let mut accepted = Vec::new();
        let mut end = End::Batch;
        database.write(|tx| {
            while end == End::Batch
                && let Some(entry) = source.next()?
            {
                let effect = Self::apply_entry(database, tx, versions, &entry)?;
                state.is_decided |= !matches!(effect, Effect::None);
                match effect {
                    Effect::None => source.respond(&entry, TypedResponse(Outcome::Missing)),
                    Effect::Accepted(response) => {
                        source.respond(&entry, TypedResponse(Outcome::Returned(response)));
                        accepted.push(entry);
                    }
                    Effect::Aborted(outcome) => {
                        source.respond(&entry, TypedResponse(outcome));
                        *outcomes = outcomes.wrapping_add(mix(entry.id.index.get()));
                        state.applied = entry.id.index;
                        end = End::Aborted;
                    }
                    Effect::Raised(to) => {
                        source.respond(&entry, TypedResponse(Outcome::Missing));
                        state = State { applied: entry.id.index, version: to, ..state };
                        end = End::Raised;
                    }
                }
            }
            Ok((end != End::Aborted).then(|| rows(source, state)))
        })?;
        if end == End::Aborted {
            database.write(|tx| {
                accepted.iter().try_for_each(|it| Self::repeat(database, tx, version, it))?;
                Ok(Some(rows(source, state)))
            })?;
        }
        self.state = state;
        if end == End::Raised {
            self.versions.on_raise(state.applied, state.version);
        }
        if end == End::Raised || !accepted.is_empty() {
            self.changed.send_replace(());
        }
        self.syncer.on_commit(state.applied)?;
        Ok(end)
    }

    fn apply_entry(
        database: &D,
        tx: &D::Transaction,
        versions: &mut VersionTracker,
        entry: &Fresh,
    ) -> io::Result<Effect<A::Response>> {
        let version = versions.version;
        match Record::parse(&entry.data) {
            // Every node skips it, whichever version it runs.
            Some(Record::Command(required, _)) if version < required => {}
            Some(Record::Founding(founder, _)) => versions.on_founder(founder),
            Some(Record::Statement(from, statement)) => {
                versions.on_statement(entry.id.index, from, statement);
            }
            Some(Record::Raise(to)) => {
                Self::check_version(to)?;
                (version + 1..=to).try_for_each(|next| Self::migrate(database, tx, next))?;
                return Ok(Effect::Raised(to.max(version)));
            }
            Some(Record::Command(..) | Record::Snapshot(..)) | None => {
                versions.advance(Stage::Running);
                return Self::run_command(database, tx, version, entry);
            }
        }
        Ok(Effect::None)
    }

    fn run_command(
        database: &D,
        tx: &D::Transaction,
        version: u32,
        &Fresh { id, ref data, .. }: &Fresh,
    ) -> io::Result<Effect<A::Response>> {
        let command = match Record::parse(data) {
            Some(Record::Command(_, value)) => protocol::decode::<A>(id, value)?,
            _ => A::convert_command(data).ok_or_else(|| foreign(&format!("the entry at {id}")))?,
        };
        let result = A::apply(tx, command, &Context::new(id, version));
        Ok(checked(database, tx, result)?.map_or_else(Effect::Aborted, Effect::Accepted))
    }

    /// Runs an accepted command again. Its first response has already been recorded.
    fn repeat(database: &D, tx: &D::Transaction, version: u32, entry: &Fresh) -> io::Result<()> {
        match Self::run_command(database, tx, version, entry)? {
            Effect::Accepted(_) => Ok(()),
            _ => Err(DatabaseError::Nondeterministic { at: entry.id }.into()),
        }
    }

    fn migrate(database: &D, tx: &D::Transaction, version: u32) -> io::Result<()> {
        match checked(database, tx, A::migrate(tx, version))? {
            Err(Outcome::Aborted(reason)) => {
                Err(DatabaseError::Migration { version, reason }.into())
            }
            // A migration has no response to reject with.
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

fn rows<R>(source: &mut dyn Source<R>, state: State) -> RowChanges {
    let mut rows = source.take_rows();
    rows.push(state.row());
    rows
}

/// Passes the result of the application to the adapter. The outer error stops the node, and the
/// inner one rolls the transaction back.
fn checked<D: Database, T, R>(
    database: &D,
    tx: &D::Transaction,
    result: Result<T, Abort<D::Error, R>>,
) -> io::Result<Result<T, Outcome<R>>> {
    let (result, error) = match result {
        Ok(value) => (Ok(value), None),
        Err(Abort::Reject(response)) => (Err(Outcome::Returned(response)), None),
        Err(Abort::Invalid(reason)) => (Err(Outcome::Aborted(reason)), None),
        Err(Abort::Database(error)) => (Err(Outcome::Missing), Some(error)),
    };
    match (database.check(tx, error).map_err(D::classify), result) {
        (Err(ErrorClass::Node(error)), _) => Err(error),
        (Err(ErrorClass::Command(reason)), Ok(_) | Err(Outcome::Missing)) => {
            Ok(Err(Outcome::Aborted(reason)))
        }
        (Ok(()), Err(Outcome::Missing)) => {
            Err(io::Error::other("`Database::check` has discarded an error"))
        }
        (_, result) => Ok(result),
    }
}
