//! Combines a user's state machine with the production [`SessionTable`].
//!
//! The simulated node caches its own responses, not the user's. Session entries therefore travel
//! in envelopes like other commands, and this table caches the user's encoded responses.

use std::{fmt, sync::Arc};

use kontiki::{
    Batch, Bytes, Command, EntryId, Index,
    session::{
        SessionCommand, SessionId, SessionLimits, SessionRefusal, SessionStep, SessionTable,
    },
};

use super::{
    diff::{diff, shown},
    instance::{Codec, Instance, Program, Value},
};
use crate::world::Checked;

/// A committed entry of the user's log.
#[derive(Clone, Debug)]
pub(super) struct Logged {
    pub(super) id: EntryId,
    /// A command, or an encoded `SessionCommand`.
    pub(super) data: Bytes,
    pub(super) is_session: bool,
    /// Names the entry in reports.
    pub(super) text: Arc<str>,
    /// Whether a member could still run the previous release when it was committed.
    pub(super) is_mixed: bool,
}

/// Formats the entry as a line of a report.
impl fmt::Display for Logged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command {}: {}", self.id, self.text)
    }
}

/// What the proposer of an entry receives.
pub(super) enum Reply {
    /// The command was applied.
    Applied {
        command: Bytes,
        response: Box<dyn Value>,
        /// The encoded response, if the command belongs to a session.
        cached: Option<Bytes>,
    },
    /// A retry returned the cached response.
    Cached(Box<dyn Value>),
    Opened(SessionId),
    Closed,
    Refused(SessionRefusal),
}

impl PartialEq for Reply {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Applied { response: a, .. }, Self::Applied { response: b, .. })
            | (Self::Cached(a), Self::Cached(b)) => a.equals(&**b),
            (Self::Opened(a), Self::Opened(b)) => a == b,
            (Self::Closed, Self::Closed) => true,
            (Self::Refused(a), Self::Refused(b)) => a == b,
            _ => false,
        }
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Applied { response, .. } => f.write_str(&shown(response)),
            Self::Cached(response) => write!(f, "{} (cached)", shown(response)),
            Self::Opened(session) => write!(f, "opened {session}"),
            Self::Closed => f.write_str("closed"),
            Self::Refused(why) => why.fmt(f),
        }
    }
}

/// The replicated state of one node: the user's state machine and the session table.
pub(super) struct SessionMachine {
    pub(super) program: Arc<dyn Program>,
    pub(super) instance: Box<dyn Instance>,
    pub(super) table: SessionTable,
}

impl SessionMachine {
    pub(super) fn new(program: &Arc<dyn Program>) -> Self {
        Self::with_instance(program, Arc::clone(program).create())
    }

    pub(super) fn with_instance(program: &Arc<dyn Program>, instance: Box<dyn Instance>) -> Self {
        let table = SessionTable::new(SessionLimits::default());
        Self { program: Arc::clone(program), instance, table }
    }

    pub(super) fn codec(&self) -> Codec {
        self.program.codec().expect("clients use sessions only if every release does")
    }

    /// Applies `entries` in as few batches as a node would, and returns one reply for each.
    pub(super) fn apply(&mut self, entries: &[Logged], upto: EntryId) -> Checked<Vec<Reply>> {
        let mut replies = Vec::new();
        let mut batches = entries.chunk_by(|a, b| !a.is_session && !b.is_session).peekable();
        let mut applied = None;
        while let Some(batch @ [.., last]) = batches.next() {
            let end = if last.is_session || batches.peek().is_some() { last.id } else { upto };
            if last.is_session {
                replies.push(self.apply_session(last)?);
            } else {
                let commands: Vec<_> =
                    batch.iter().map(|it| Command { id: it.id, data: &it.data }).collect();
                let responses = self.instance.apply(Batch { commands: &commands, upto: end })?;
                replies.extend(batch.iter().zip(responses).map(|(entry, response)| {
                    Reply::Applied { command: entry.data.clone(), response, cached: None }
                }));
            }
            applied = Some(end);
        }
        if applied != Some(upto) {
            self.instance.apply(Batch { commands: &[], upto })?;
        }
        Ok(replies)
    }

    fn apply_session(&mut self, &Logged { id, ref data, .. }: &Logged) -> Checked<Reply> {
        let step = self.table.step(id.index, data);
        let SessionStep::Fresh { session, sequence, command } = step else {
            self.instance.apply(Batch { commands: &[], upto: id })?;
            return self.reply(step);
        };
        let batch = Batch { commands: &[Command { id, data: &command }], upto: id };
        let response = self.instance.apply(batch)?.pop().expect("the count is checked");
        let cached = self.codec().encode(&*response)?;
        self.table.record(session, sequence, cached.clone());
        Ok(Reply::Applied { command, response, cached: Some(cached) })
    }

    fn reply(&self, step: SessionStep) -> Checked<Reply> {
        match step {
            SessionStep::Repeated(cached) => {
                let unreadable = || format!("a cached response cannot be decoded\n  {cached:?}");
                self.codec().decode(&cached)?.map(Reply::Cached).ok_or_else(unreadable)
            }
            SessionStep::Opened(session) => Ok(Reply::Opened(session)),
            SessionStep::Closed => Ok(Reply::Closed),
            SessionStep::Refused(why) => Ok(Reply::Refused(why)),
            SessionStep::Fresh { .. } => Err("a retry would apply its command again".to_owned()),
        }
    }

    /// Returns what a retry of each applied command would receive now. This is all that clients can
    /// observe of the table, and it does not depend on which release encoded a response.
    pub(super) fn retry_all<'a>(&self, log: &'a [Logged]) -> Checked<Vec<(&'a Logged, Reply)>> {
        let mut table = self.table.clone();
        let after = log.last().map_or(0, |last| last.id.index.get()) + 1;
        let is_command = |it| matches!(it, Some(SessionCommand::Command { .. }));
        let commands =
            log.iter().filter(|it| it.is_session && is_command(SessionCommand::decode(&it.data)));
        let retry = |(entry, at): (&'a Logged, u64)| {
            Ok((entry, self.reply(table.step(Index(at), &entry.data))?))
        };
        commands.zip(after..).map(retry).collect()
    }

    /// The length of the encoded table, the table, and the user's snapshot.
    pub(super) fn snapshot(&mut self) -> Checked<Vec<u8>> {
        let table = self.table.encode();
        let length = u64::try_from(table.len()).unwrap_or(u64::MAX).to_le_bytes();
        Ok([&length[..], &table, &self.instance.snapshot()?].concat())
    }

    pub(super) fn restore(&mut self, at: EntryId, snapshot: &[u8]) -> Checked {
        let split = || {
            let (length, rest) = snapshot.split_first_chunk()?;
            let (table, state) =
                rest.split_at_checked(u64::from_le_bytes(*length).try_into().ok()?)?;
            Some((SessionTable::decode(table, SessionLimits::default())?, state))
        };
        let (table, state) = split().ok_or("a snapshot has an invalid session table")?;
        self.table = table;
        self.instance.restore(at, state)
    }

    /// Describes how the state differs from `expected`, which runs the same release.
    pub(super) fn difference(&self, expected: &Self) -> Option<String> {
        let sessions = (self.table.session_count(), expected.table.session_count());
        let (found, expected) = (&self.instance, &expected.instance);
        if !found.state().equals(expected.state()) {
            let diff = diff(expected.state(), found.state());
            return Some(format!("\n  state (- expected, + found):{diff}"));
        }
        let (found, expected) = (found.hash(), expected.hash());
        if found != expected {
            return Some(format!("\n  `state_hash`: {found:?}\n  expected: {expected:?}"));
        }
        let (found, expected) = sessions;
        (found != expected).then(|| format!("\n  client sessions: {found}\n  expected: {expected}"))
    }
}
