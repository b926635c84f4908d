//! A batch for a persistent state machine that stores client sessions in its own transaction.

use std::{fmt, io};

use kontiki_raft::{Bytes, Entry, EntryId, Index, Payload};

use crate::{
    Command,
    machine::{
        cancellation::Cancellation,
        sessions::{SessionChanges, SessionId, SessionStep},
        snapshots::{Reply, Sessions},
    },
};

/// Committed entries that may belong to client sessions. See
/// [`StateMachine::apply_with_sessions`](crate::StateMachine::apply_with_sessions).
#[must_use = "call `run` to apply the commands"]
pub struct SessionBatch<'a, R> {
    entries: &'a [Entry],
    /// The number of `entries` that were processed.
    done: usize,
    upto: EntryId,
    sessions: &'a mut Sessions<R>,
    outcome: &'a mut BatchOutcome<R>,
    /// Set when the node stops.
    pub(crate) cancellation: &'a Cancellation,
    /// The size of the largest response that the state machine can store.
    pub(crate) response_bytes_max: usize,
    /// Whether the state is wrong, so that no caller may see a reply.
    pub(crate) is_withholding: bool,
}

/// What a [`SessionBatch`] has produced.
pub(crate) struct BatchOutcome<R> {
    /// `None` for a reply that is withheld.
    pub(crate) replies: Vec<(EntryId, Option<Reply<R>>)>,
    /// Set if the batch has failed for lack of space, and can continue after this entry.
    pub(crate) postponed_after: Option<Index>,
    /// The number of entries whose session changes were handed over.
    pub(crate) completed: usize,
}

/// A command that is not a duplicate.
pub(crate) struct Fresh {
    pub(crate) id: EntryId,
    pub(crate) data: Bytes,
    number: Option<(SessionId, u64)>,
}

impl Fresh {
    /// A command outside of any session.
    pub(crate) fn unnumbered(Command { id, data }: Command<'_>) -> Self {
        Self { id, data: data.clone(), number: None }
    }
}

impl<'a, R> SessionBatch<'a, R> {
    pub(crate) fn new(
        entries: &'a [Entry],
        upto: EntryId,
        sessions: &'a mut Sessions<R>,
        outcome: &'a mut BatchOutcome<R>,
        cancellation: &'a Cancellation,
    ) -> Self {
        Self {
            entries,
            done: 0,
            upto,
            sessions,
            outcome,
            cancellation,
            response_bytes_max: usize::MAX,
            is_withholding: false,
        }
    }

    /// Returns the last entry that this batch covers. Store its index in the same transaction.
    #[must_use]
    pub fn upto(&self) -> EntryId {
        self.upto
    }

    /// Splits off the next entry as a batch of its own, for a store that needs one transaction per
    /// command. Run each batch before taking the next.
    pub fn next_entry(&mut self) -> Option<SessionBatch<'_, R>> {
        let entry = self.entries.split_off_first()?;
        Some(SessionBatch::new(
            std::slice::from_ref(entry),
            entry.id,
            self.sessions,
            self.outcome,
            self.cancellation,
        ))
    }

    /// Calls `apply` for each command that is not a duplicate, in log order. Returns the changes to
    /// the session table, which must be stored in the same transaction as the commands' effects.
    ///
    /// # Errors
    ///
    /// Fails if `apply` fails.
    pub fn run(
        mut self,
        mut apply: impl FnMut(Command<'_>) -> io::Result<R>,
    ) -> io::Result<SessionChanges> {
        while let Some(fresh) = self.next_fresh() {
            let response = apply(Command { id: fresh.id, data: &fresh.data })?;
            self.respond(&fresh, response);
        }
        Ok(self.finish())
    }

    /// Replies to duplicates and session operations, up to the next command to apply.
    pub(crate) fn next_fresh(&mut self) -> Option<Fresh> {
        while let Some(Entry { id, payload, .. }) = self.entries.get(self.done) {
            self.done += 1;
            let id = *id;
            let step = match payload {
                Payload::Command(data) => {
                    return Some(Fresh::unnumbered(Command { id, data }));
                }
                Payload::Session(content) => self.sessions.table.step(id.index, content),
                Payload::Blank | Payload::Membership(_) => continue,
            };
            if let SessionStep::Fresh { session, sequence, command } = step {
                return Some(Fresh { id, data: command, number: Some((session, sequence)) });
            }
            let reply = self.sessions.reply(step);
            self.reply(id, reply);
        }
        None
    }

    pub(crate) fn respond(&mut self, fresh: &Fresh, response: R) {
        if let Some((session, sequence)) = fresh.number {
            self.sessions.record_within(session, sequence, &response, self.response_bytes_max);
        }
        self.reply(fresh.id, Reply::Response(response));
    }

    fn reply(&mut self, at: EntryId, reply: Reply<R>) {
        self.outcome.replies.push((at, (!self.is_withholding).then_some(reply)));
    }

    /// Makes the node wait for space after this batch has failed, and then repeat its entries after
    /// `applied`. The stored session rows must be those of that entry.
    #[cfg(feature = "serde")]
    pub(crate) fn postpone_after(&mut self, applied: Index) {
        self.outcome.postponed_after = Some(applied);
    }

    pub(crate) fn finish(mut self) -> SessionChanges {
        self.take_changes()
    }

    /// See [`SessionTable::pack_rows`](crate::session::SessionTable::pack_rows).
    #[cfg(feature = "serde")]
    pub(crate) fn pack_rows(&mut self) {
        self.sessions.table.pack_rows();
    }

    /// Returns the changes of the entries that were processed since the last call.
    pub(crate) fn take_changes(&mut self) -> SessionChanges {
        let done = std::mem::take(&mut self.done);
        self.entries = &self.entries[done..];
        self.outcome.completed += done;
        self.sessions.table.take_changes()
    }
}

impl<R> fmt::Debug for SessionBatch<'_, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionBatch").field("upto", &self.upto).finish_non_exhaustive()
    }
}
