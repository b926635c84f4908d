//! Applies a batch of entries in as few transactions as possible.
//!
//! An aborted command rolls back the whole transaction. The accepted commands before it then run again,
//! and are committed. Each command thus runs at most twice, and the result does not depend on the batch
//! boundaries.
//!
//! That is slow if many commands abort, so the commands after an abort get savepoints, if the database
//! has them. They would slow down a workload without aborts.

use std::io;

use kontiki_raft::{EntryId, Index};

use super::{
    Database, DatabaseError, Persistent, RowChanges, Rules, Step, Tables, Transactional,
    control::record::{Basis, Control},
    error::{catch_engine_panic, catch_panic},
    inspector::diagnose,
    legacy::Quirk,
    rows::State,
    runner::Runner,
};
use crate::{
    Command, Context,
    machine::{
        applied_hash::mix,
        session_batch::{Fresh, SessionBatch},
        sessions::SessionResponse as _,
    },
    typed::{
        FIRST_VERSION, TypedResponse,
        encoding::{Record, foreign},
        protocol,
        response::Outcome,
        stamp::context_of,
    },
};

/// An abort enables savepoints for the rest of its batch, and for the next one.
const SAVEPOINT_BATCHES: u8 = 2;

/// The commands of a batch, without duplicates.
pub(super) trait Source<R> {
    fn next(&mut self) -> Option<Fresh>;

    fn respond(&mut self, command: &Fresh, response: R);

    /// Gives the callers of the remaining commands an unknown outcome instead of their responses.
    fn withhold_responses(&mut self, is_withheld: bool);

    /// Returns the changes to the session table since the last call.
    fn take_rows(&mut self, rules: Rules) -> RowChanges;
}

impl<R> Source<R> for SessionBatch<'_, R> {
    fn next(&mut self) -> Option<Fresh> {
        self.next_fresh()
    }

    fn respond(&mut self, command: &Fresh, response: R) {
        SessionBatch::respond(self, command, response);
    }

    fn withhold_responses(&mut self, is_withheld: bool) {
        self.is_withholding = is_withheld;
    }

    fn take_rows(&mut self, rules: Rules) -> RowChanges {
        if !Quirk::UnpackedRows.is_in(rules) {
            self.pack_rows();
        }
        self.take_changes()
    }
}

/// A batch without client sessions.
pub(super) struct PlainBatch<'a, R> {
    pub(super) commands: &'a [Command<'a>],
    pub(super) respond: &'a mut dyn FnMut(R),
}

impl<R> Source<R> for PlainBatch<'_, R> {
    fn next(&mut self) -> Option<Fresh> {
        self.commands.split_off_first().copied().map(Fresh::unnumbered)
    }

    fn respond(&mut self, _: &Fresh, response: R) {
        (self.respond)(response);
    }

    /// A node always has sessions.
    fn withhold_responses(&mut self, _: bool) {}

    fn take_rows(&mut self, _: Rules) -> RowChanges {
        Vec::new()
    }
}

/// The effect of a command on its transaction.
pub(super) enum Effect<R> {
    /// Nothing has run.
    Skipped(TypedResponse<R>),
    Accepted(R),
    Aborted(Outcome<R>),
    /// It was aborted, and a savepoint has undone its changes.
    Undone(Outcome<R>),
}

/// What the commands of one transaction have done.
struct Progress<R> {
    state: State,
    end: End,
    accepted: Vec<Fresh>,
    /// The command that needs a rollback of the transaction, with its abort or its local error.
    failed: Option<(Fresh, io::Result<Outcome<R>>)>,
    /// The indexes of the aborted commands.
    aborted: Vec<Index>,
}

/// Why a transaction has ended.
#[derive(PartialEq, Eq)]
enum End {
    Batch,
    Aborted,
    /// The database has asked for a commit.
    Early,
    /// The next entry needs the committed data as of its position.
    Control(EntryId, Control),
}

impl<A: Transactional<D>, D: Database> Persistent<A, D> {
    pub(super) fn apply_all(
        &mut self,
        source: &mut dyn Source<TypedResponse<A::Response>>,
        upto: EntryId,
    ) -> Result<(), DatabaseError> {
        let Err(error) = catch_engine_panic(|| self.apply_entries(source, upto)) else {
            self.savepoint_batches = self.savepoint_batches.saturating_sub(1);
            return Ok(());
        };
        // A savepoint needs temporary space, whose lack may be the cause.
        self.savepoint_batches = 0;
        self.shared.queries.views.revoke();
        // After a failed sync, a database may reject writes without naming the cause.
        let mut error = self.syncer.failure().unwrap_or(error);
        match DatabaseError::within(&error) {
            None | Some(DatabaseError::Panicked { .. }) => {
                error = diagnose(error, self.database.verifier(), &self.interrupt);
            }
            Some(DatabaseError::NeedsCopy) => {
                self.shared.update(|coordinator| coordinator.repair.request());
            }
            Some(_) => {}
        }
        self.shared.on_error(&error);
        Err(error.into())
    }

    fn apply_entries(
        &mut self,
        source: &mut dyn Source<TypedResponse<A::Response>>,
        upto: EntryId,
    ) -> io::Result<()> {
        self.check_readable()?;
        if self.state.version == 0 && !self.awaits_first_migration() {
            self.migrate_to(
                upto,
                State { version: FIRST_VERSION, ..self.state },
                Basis::default(),
            )?;
        }
        loop {
            source.withhold_responses(self.shared.check_serving().is_err());
            match self.apply_transaction(source, upto)? {
                End::Batch => return Ok(()),
                End::Aborted => {}
                End::Early => self.rehearser.get::<A, D>().on_schema_change(),
                End::Control(at, control) => {
                    self.apply_control(at, control)?;
                    self.last_control = at.index;
                    self.follow_verdict()?;
                }
            }
        }
    }

    /// Commits the next commands, up to the first control entry or abort without a savepoint.
    fn apply_transaction(
        &mut self,
        source: &mut dyn Source<TypedResponse<A::Response>>,
        upto: EntryId,
    ) -> io::Result<End> {
        let mut progress = Progress {
            state: State { applied: upto.index, ..self.state },
            end: End::Batch,
            accepted: Vec::new(),
            failed: None,
            aborted: Vec::new(),
        };
        let written = self.database.write(|tx| {
            self.run_commands(tx, source, upto, &mut progress)?;
            Ok(progress.failed.is_none().then(|| rows(source, progress.state)))
        });
        // A failed rollback must not hide the error that has caused it.
        written.map_err(|error| {
            progress.failed.take().and_then(|(_, cause)| cause.err()).unwrap_or(error)
        })?;
        if let Some((entry, outcome)) = progress.failed.take() {
            let repeat = |database: &D, tx: &D::Transaction| {
                let runner = self.runner(database, tx);
                if self.state.version == 0 {
                    self.run_first_migration(&runner, upto)?;
                }
                progress.accepted.iter().try_for_each(|entry| self.repeat(&runner, entry))
            };
            let rerun = |database: &D, tx: &D::Transaction| {
                Self::run_command(&self.runner(database, tx), self.version(), &entry).map(drop)
            };
            let outcome = outcome.or_else(|error| blame(&self.database, error, repeat, rerun))?;
            self.respond_with_abort(source, &entry, outcome);
            let state = State { applied: entry.id.index, is_decided: true, ..progress.state };
            self.database
                .write(|tx| repeat(&self.database, tx).map(|()| Some(rows(source, state))))?;
            progress.state = state;
            progress.end = End::Aborted;
            progress.aborted.push(entry.id.index);
        }
        let Progress { state, end, accepted, aborted, .. } = progress;
        for index in aborted {
            self.outcomes = self.outcomes.wrapping_add(mix(index.get()));
            self.savepoint_batches = SAVEPOINT_BATCHES;
        }
        if !accepted.is_empty() {
            self.shared.queries.changes.announce(self.tables_written(&accepted).as_ref());
        }
        self.on_commit(state, !accepted.is_empty())?;
        Ok(end)
    }

    /// Runs commands in `tx` until it must end.
    fn run_commands(
        &self,
        tx: &D::Transaction,
        source: &mut dyn Source<TypedResponse<A::Response>>,
        upto: EntryId,
        Progress { state, end, accepted, failed, aborted }: &mut Progress<A::Response>,
    ) -> io::Result<()> {
        let runner = self.runner(&self.database, tx);
        let lacks_adopted_data = self.lacks_adopted_data();
        while failed.is_none()
            && let Some(entry) = source.next()
        {
            if let Some(control) = Control::parse(&entry.data) {
                // The proposer would repeat the entry.
                source.withhold_responses(false);
                source.respond(&entry, TypedResponse(Outcome::Missing));
                state.applied = Index(entry.id.index.get().saturating_sub(1));
                *end = End::Control(entry.id, control);
                break;
            }
            // The untyped commands of an earlier program rebuild its data instead.
            if lacks_adopted_data && !state.is_decided && Record::parse(&entry.data).is_some() {
                return Err(DatabaseError::NeedsCopy.into());
            }
            if state.version == 0 {
                self.run_first_migration(&runner, upto)?;
                state.version = FIRST_VERSION;
            }
            match self.run_with_savepoint(&runner, &entry) {
                Ok(Effect::Skipped(response)) => source.respond(&entry, response),
                Ok(Effect::Accepted(response)) => {
                    state.is_decided = true;
                    source.respond(&entry, TypedResponse(Outcome::Returned(response)));
                    let index = entry.id.index;
                    accepted.push(entry);
                    if self.database.needs_commit() {
                        state.applied = index;
                        *end = End::Early;
                        break;
                    }
                }
                Ok(Effect::Undone(outcome)) => {
                    state.is_decided = true;
                    self.respond_with_abort(source, &entry, outcome);
                    aborted.push(entry.id.index);
                }
                Ok(Effect::Aborted(outcome)) => *failed = Some((entry, Ok(outcome))),
                Err(error) => *failed = Some((entry, Err(error))),
            }
        }
        Ok(())
    }

    fn runner<'a>(&'a self, database: &'a D, tx: &'a D::Transaction) -> Runner<'a, D> {
        Runner { database, tx, rules: self.state.rules, interrupt: &self.interrupt }
    }

    /// The version of the schema on which the next command runs.
    fn version(&self) -> u32 {
        self.state.version.max(FIRST_VERSION)
    }

    /// In a log from before the application opted in, migration 1 has no entry of its own.
    fn run_first_migration(&self, runner: &Runner<'_, D>, upto: EntryId) -> io::Result<()> {
        Self::run_migration(runner, &self.steps, &Context::new(upto, FIRST_VERSION))
    }

    fn respond_with_abort(
        &self,
        source: &mut dyn Source<TypedResponse<A::Response>>,
        entry: &Fresh,
        outcome: Outcome<A::Response>,
    ) {
        self.rehearser.on_aborted::<A, D>(&outcome);
        source.respond(entry, TypedResponse(outcome.shortened_for(self.database.row_bytes_max())));
    }

    /// Returns the tables that the last commit may have changed, if they are known and needed.
    fn tables_written(&self, accepted: &[Fresh]) -> Option<Tables> {
        // Under the first rules, a command may run what an earlier one has left in its connection.
        if self.state.rules == Rules::FIRST || !self.shared.queries.changes.is_tracked() {
            return None;
        }
        let analyze = || {
            let view = self.database.view().ok()?;
            let mut tables = Tables::new();
            for entry in accepted {
                let Record::Command(_, value) = Record::parse(&entry.data)? else { return None };
                let command = protocol::decode::<A>(entry.id, value).ok()?;
                tables.extend(A::tables_written(&view, &command)?);
            }
            Some(tables)
        };
        catch_panic(analyze).ok().flatten()
    }

    pub(super) fn on_commit(&mut self, state: State, has_changed: bool) -> io::Result<()> {
        self.state = state;
        self.shared.on_commit(state, has_changed);
        self.syncer.on_commit(state.applied)
    }

    /// Like [`run_command`](Self::run_command), within a savepoint if an abort is likely.
    fn run_with_savepoint(
        &self,
        runner: &Runner<'_, D>,
        entry: &Fresh,
    ) -> io::Result<Effect<A::Response>> {
        let Runner { database, tx, .. } = *runner;
        let has_savepoint = 0 < self.savepoint_batches && database.begin_savepoint(tx)?;
        let effect = Self::run_command(runner, self.version(), entry)?;
        Ok(match effect {
            _ if !has_savepoint => effect,
            Effect::Aborted(outcome) if database.roll_back_savepoint(tx)? => {
                Effect::Undone(outcome)
            }
            Effect::Aborted(_) => effect,
            _ => database.release_savepoint(tx).map(|()| effect)?,
        })
    }

    pub(super) fn run_command(
        runner: &Runner<'_, D>,
        version: u32,
        &Fresh { id, ref data, .. }: &Fresh,
    ) -> io::Result<Effect<A::Response>> {
        let command = match Record::parse(data) {
            // Every node skips it, whichever version it runs.
            Some(Record::Command(required, _)) if version < required => {
                return Ok(Effect::Skipped(TypedResponse::new(None)));
            }
            Some(Record::Refusal(response)) => {
                let response = TypedResponse::from_bytes(&data.slice_ref(response));
                return Ok(Effect::Skipped(response.unwrap_or(TypedResponse::new(None))));
            }
            Some(Record::Command(_, value)) => protocol::decode::<A>(id, value)?,
            _ => A::convert_command(data).ok_or_else(|| foreign(&format!("the entry at {id}")))?,
        };
        let context = context_of(id, version, data).with_rules(runner.rules);
        let result = runner.run(Step::Command, &context, |tx| A::apply(tx, command, &context))?;
        Ok(result.map_or_else(Effect::Aborted, Effect::Accepted))
    }

    /// Runs an accepted command again. Its first response has already been recorded.
    fn repeat(&self, runner: &Runner<'_, D>, entry: &Fresh) -> io::Result<()> {
        match Self::run_command(runner, self.version(), entry)? {
            Effect::Accepted(_) => Ok(()),
            _ => Err(DatabaseError::Nondeterministic { at: entry.id }.into()),
        }
    }
}

/// Returns an abort if the database proves that the command itself has caused the local `error`. `repeat`
/// runs the earlier commands of its transaction, and `rerun` the command.
fn blame<D: Database, R>(
    database: &D,
    error: io::Error,
    repeat: impl FnOnce(&D, &D::Transaction) -> io::Result<()>,
    rerun: impl FnOnce(&D, &D::Transaction) -> io::Result<()>,
) -> io::Result<Outcome<R>> {
    let both = |database: &D, tx: &D::Transaction| {
        if repeat(database, tx).is_err() {
            return Ok(()); // that says nothing about this command
        }
        rerun(database, tx)
    };
    database.blame_command(&error, both).map(Outcome::Aborted).ok_or(error)
}

fn rows<R>(source: &mut dyn Source<R>, state: State) -> RowChanges {
    let mut rows = source.take_rows(state.rules);
    rows.push(state.row());
    rows
}
