//! The part of a rehearsal that runs on the state machine's thread.

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use kontiki_raft::{Bytes, EntryId};

use super::{BRIEF, Candidate};
use crate::{
    Command, Rejection,
    db::{
        Abort, Database, DatabaseError, Interrupt, Persistent, Step, Transactional,
        error::catch_engine_panic, legacy::Quirk, rows::Stored, runner::Runner, space_to_keep,
    },
    machine::{
        session_batch::Fresh,
        sessions::{SessionResponse as _, SessionTable},
    },
    typed::{
        TypedResponse,
        encoding::{REFUSAL, Record, header},
        protocol::{self, Purpose},
        response::Outcome,
        stamp::context_of,
    },
    with_causes,
};

/// A larger response might not fit in an entry.
const REFUSAL_BYTES_MAX: usize = 64 << 10;

/// How the rehearsal of a command has ended.
#[derive(Clone, Debug)]
pub(super) enum Verdict {
    /// It may be logged.
    Passed,
    /// It does not fit the schema of this version, and a migration is pending.
    Outdated(u32),
    Aborted(String),
    /// The application has rejected it with this encoded response.
    Rejected(Bytes),
    /// This record of its abort must be logged in its place.
    Replaced(Vec<u8>),
    TimedOut,
    NoSpace,
    /// The database has reported a full disk, but the disk has room.
    Full(Arc<io::Error>),
    /// It has panicked, or the database has failed.
    Failed(String),
    /// This node cannot judge it.
    Unavailable(Rejection),
}

/// Which code runs a command.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Rehearse,
    Apply,
}

impl<A: Transactional<D>, D: Database> Persistent<A, D> {
    /// Rehearses waiting commands, in as few transactions as possible.
    pub(super) fn rehearse_brief(&self) {
        let until = Instant::now() + BRIEF;
        let take = |is_first: bool| {
            let mut queue = self.shared.rehearsals.lock_brief();
            queue.pop_front_if(|(next, _)| (is_first || !next.is_current) && Instant::now() < until)
        };
        while let Some((first, reply)) = take(true) {
            if first.is_current {
                let verdict = first.while_running(|| self.judge(&first, first.timeout.min(BRIEF)));
                drop(reply.send(verdict));
                continue;
            }
            let mut next = Some((first, reply));
            let mut passed = Vec::new();
            let verdict = self.in_transaction(Mode::Rehearse, |tx, free_min| {
                while let Some((candidate, reply)) = next.take() {
                    let timeout = candidate.timeout.min(BRIEF);
                    let verdict = candidate.while_running(|| {
                        self.run(Mode::Rehearse, tx, &candidate, timeout, free_min)
                    });
                    if !matches!(verdict, Verdict::Passed) {
                        drop(reply.send(verdict));
                        break; // its changes would mislead the next ones
                    }
                    passed.push(reply);
                    let can_share = !self.database.needs_commit()
                        && self.rehearser.get::<A, D>().has_changed_little();
                    next = can_share.then(|| take(false)).flatten();
                }
                Verdict::Passed
            });
            for reply in passed.into_iter().chain(next.map(|(_, reply)| reply)) {
                drop(reply.send(verdict.clone()));
            }
        }
    }

    pub(super) fn rehearse_slow(&self, candidate: &Candidate) -> Verdict {
        if self.is_settled(candidate) {
            return Verdict::Passed;
        }
        self.judge(candidate, candidate.timeout)
    }

    /// Rehearses one command on current data.
    fn judge(&self, candidate: &Candidate, timeout: Duration) -> Verdict {
        let run = |mode| {
            self.in_transaction(mode, |tx, free_min| {
                self.run(mode, tx, candidate, timeout, free_min)
            })
        };
        match run(Mode::Rehearse) {
            Verdict::Passed => Verdict::Passed,
            Verdict::Aborted(reason) if candidate.purpose == Purpose::Execute => {
                Verdict::Aborted(reason)
            }
            Verdict::Rejected(response) => {
                self.replacement(candidate, &response).unwrap_or(Verdict::Passed)
            }
            Verdict::Aborted(reason) => {
                let response = TypedResponse::<A::Response>(Outcome::Aborted(reason.clone()));
                self.replacement(candidate, &response.to_bytes()).unwrap_or_else(|| {
                    // The command can stand for its abort, unless only a rehearsal finds that.
                    let is_logged = matches!(run(Mode::Apply), Verdict::Aborted(_))
                        || self.is_settled(candidate);
                    if is_logged { Verdict::Passed } else { Verdict::Aborted(reason) }
                })
            }
            Verdict::Full(error) if self.is_to_blame(candidate, &error, timeout) => Verdict::Passed,
            _ if self.is_settled(candidate) => Verdict::Passed,
            verdict => verdict,
        }
    }

    /// Logging an abort makes it final for every attempt. The command itself might get further on other
    /// data, into statements that have never run.
    fn replacement(&self, candidate: &Candidate, response: &[u8]) -> Option<Verdict> {
        let is_possible = !Quirk::NoRefusals.is_in(self.state.rules)
            && candidate.purpose != Purpose::Verbatim
            && response.len() <= candidate.entry.len().max(REFUSAL_BYTES_MAX);
        is_possible.then(|| Verdict::Replaced([&header(REFUSAL, 0), response].concat()))
    }

    /// Whether every node would abort the command for `error`.
    fn is_to_blame(&self, candidate: &Candidate, error: &io::Error, timeout: Duration) -> bool {
        let interrupt = self.interrupt.with_timeout(timeout);
        let entry = Fresh::unnumbered(Command { id: self.next_entry(), data: &candidate.entry });
        let rerun = |database: &D, tx: &D::Transaction| {
            let runner = Runner { database, tx, rules: self.state.rules, interrupt: &interrupt };
            Self::run_command(&runner, self.cluster_version(), &entry).map(drop)
        };
        self.database.blame_command(error, rerun).is_some()
    }

    /// Runs `work` with the free space that it must leave, and discards its changes.
    fn in_transaction(
        &self,
        mode: Mode,
        work: impl FnOnce(&D::Transaction, u64) -> Verdict,
    ) -> Verdict {
        if !self.can_rehearse() {
            return Verdict::Unavailable(Rejection::NoState);
        }
        let free_min = self.free_min();
        let mut verdict = Verdict::Passed;
        let run = |tx: &D::Transaction| {
            verdict = work(tx, free_min);
            Ok(())
        };
        let result = catch_engine_panic(|| match mode {
            Mode::Rehearse => self.database.rehearse(run),
            Mode::Apply => self.database.write(|tx| run(tx).map(|()| None)),
        });
        match (verdict, result) {
            (Verdict::Passed, Err(error)) => self.verdict_of(error, &self.interrupt),
            (verdict, _) => verdict,
        }
    }

    pub(super) fn can_rehearse(&self) -> bool {
        self.check_readable().and(self.shared.check_serving()).is_ok()
    }

    pub(super) fn free_min(&self) -> u64 {
        (self.shared.space)().map_or(0, space_to_keep)
    }

    fn run(
        &self,
        mode: Mode,
        tx: &D::Transaction,
        candidate: &Candidate,
        timeout: Duration,
        free_min: u64,
    ) -> Verdict {
        let Self { database, state, .. } = self;
        let Some(Record::Command(_, value)) = Record::parse(&candidate.entry) else {
            unreachable!("this node has encoded the command")
        };
        let command = match protocol::decode::<A>(self.next_entry(), value) {
            Ok(command) => command,
            Err(error) => return Verdict::Failed(error.to_string()),
        };
        // A deletion may use most of the reserve.
        let free_min = if A::needs_no_space(&command) { free_min / 8 } else { free_min };
        let interrupt = self.interrupt.with_timeout(timeout).with_caller(&candidate.caller);
        let interrupt = interrupt.with_space_limit(&self.shared.space, free_min);
        let context = context_of(self.next_entry(), self.cluster_version(), &candidate.entry)
            .with_rules(state.rules);
        let runner = Runner { database, tx, rules: state.rules, interrupt: &interrupt };
        let is_remote = matches!(candidate.purpose, Purpose::Serve(..));
        let mut is_outdated = false;
        let result = runner.run(Step::Command, &context, |tx| {
            let result = match mode {
                Mode::Rehearse => self.rehearser.get::<A, D>().run(tx, command, &context),
                Mode::Apply => A::apply(tx, command, &context),
            };
            result.inspect_err(|abort| is_outdated = matches!(abort, Abort::Outdated(_)))
        });
        match result {
            Ok(Ok(_)) => Verdict::Passed,
            Ok(Err(_)) if is_outdated && self.has_pending_migration(is_remote) => {
                Verdict::Outdated(self.cluster_version())
            }
            Ok(Err(Outcome::Aborted(reason))) => Verdict::Aborted(reason),
            Ok(Err(outcome)) => Verdict::Rejected(TypedResponse(outcome).to_bytes()),
            Err(error) => self.verdict_of(error, &interrupt),
        }
    }

    pub(super) fn next_entry(&self) -> EntryId {
        EntryId { index: self.state.applied.next(), ..EntryId::ZERO }
    }

    /// Includes the migrations that this node holds back. A remote client may be as new as any member.
    pub(in crate::db) fn has_pending_migration(&self, is_remote: bool) -> bool {
        self.cluster_version() < self.release
            || (is_remote && self.shared.with(|coordinator| coordinator.upgrade.has_later_offer()))
    }

    /// Explains the local `error` of a command that has run with `interrupt`.
    pub(super) fn verdict_of(&self, error: io::Error, interrupt: &Interrupt) -> Verdict {
        if self.interrupt.is_set() {
            return Verdict::Unavailable(Rejection::Stopped);
        }
        if interrupt.is_out_of_space() {
            return Verdict::NoSpace;
        }
        if interrupt.is_overdue() {
            return Verdict::TimedOut;
        }
        self.shared.on_error(&error);
        match DatabaseError::within(&error) {
            Some(DatabaseError::Panicked { message, .. }) => {
                Verdict::Failed(format!("it panicked: {message}"))
            }
            Some(DatabaseError::CorruptFile(_)) => Verdict::Unavailable(Rejection::NoState),
            _ if error.kind() == io::ErrorKind::StorageFull => Verdict::Full(Arc::new(error)),
            _ => Verdict::Failed(with_causes(&error)),
        }
    }

    /// Whether the session table would answer the command without running it. This reads all sessions.
    fn is_settled(&self, candidate: &Candidate) -> bool {
        let Purpose::Serve(session, sequence) = candidate.purpose else { return false };
        let stored = self.database.rows().ok().and_then(|rows| Stored::decode(rows).ok());
        let table = stored.and_then(|stored| SessionTable::from_rows(stored.sessions));
        table.is_some_and(|table| !table.would_run(session, sequence))
    }
}
