//! The jobs of one Raft group that wait for the log.

use std::ops::RangeInclusive;

use kontiki_raft::{Entry, EntryId, HardState, Index, LogWrite, WriteBatch, WriteTicket};

use crate::node_logic::LogJob;

/// The queued jobs of one group.
#[derive(Debug, Default)]
pub(crate) struct Waiting {
    pub(crate) batches: Vec<WriteBatch>,
    pub(crate) bytes: usize,
    /// The latest ticket, which covers all earlier writes.
    pub(crate) ticket: Option<WriteTicket>,
    /// The tickets of all batches but the last.
    pub(crate) earlier_tickets: Vec<WriteTicket>,
    /// The term and vote that were written ahead of the entries, with commit index 0.
    pub(crate) voted: Option<HardState>,
    pub(crate) lost: Option<RangeInclusive<Index>>,
    pub(crate) purge: Option<EntryId>,
    /// See [`LogJob::Expedite`].
    pub(crate) expedited: Index,
    pub(crate) is_probe_due: bool,
}

impl Waiting {
    pub(crate) fn add(&mut self, job: LogJob) {
        match job {
            LogJob::Write(LogWrite { batch, ticket }) => {
                if batch.is_repaired {
                    self.lost = None; // noted after this it would outlive the repair
                }
                self.bytes += batch_bytes(&batch);
                self.batches.push(batch);
                self.earlier_tickets.extend(self.ticket.replace(ticket));
            }
            LogJob::Lost(entries) => self.lost = Some(entries),
            LogJob::Purge(upto) => self.purge = Some(upto),
            LogJob::Expedite(upto) => self.expedited = upto,
            LogJob::Probe => self.is_probe_due = true,
        }
    }

    /// The index of the last queued entry.
    pub(crate) fn last(&self) -> Option<Index> {
        self.batches.iter().rev().find_map(|batch| batch.entries.last()).map(|entry| entry.id.index)
    }

    /// The latest queued term and vote.
    pub(crate) fn hard_state(&self) -> Option<HardState> {
        self.batches.iter().rev().find_map(|batch| batch.hard_state)
    }

    /// The latest term and vote, with commit index 0, unless they were written ahead of the entries.
    pub(crate) fn unwritten_vote(&self) -> Option<HardState> {
        let vote = self.hard_state().map(|it| HardState { commit: Index::ZERO, ..it });
        vote.filter(|vote| self.voted != Some(*vote))
    }

    /// Prepares the first `count` batches for a write without the later ones. Returns `None` while
    /// the vote or the record of lost entries is unwritten, because those must precede it.
    pub(crate) fn prefix(&mut self, count: usize) -> Option<&[WriteBatch]> {
        if self.unwritten_vote().is_some() || self.lost.is_some() {
            return None;
        }
        let batches = &mut self.batches[..count];
        // An earlier term or vote must not replace the one that is already durable.
        for state in batches.iter_mut().filter_map(|batch| batch.hard_state.as_mut()) {
            *state = HardState { commit: state.commit, ..self.voted.unwrap_or(*state) };
        }
        Some(batches)
    }

    /// Removes and returns the first `count` batches, with their ticket.
    pub(crate) fn remove_prefix(&mut self, count: usize) -> Self {
        let last = self.ticket.take_if(|_| count == self.batches.len());
        let earlier = self.earlier_tickets.drain(..count - usize::from(last.is_some()));
        let ticket = earlier.chain(last).reduce(WriteTicket::merge);
        let batches: Vec<WriteBatch> = self.batches.drain(..count).collect();
        let bytes = batches.iter().map(batch_bytes).sum();
        self.bytes -= bytes;
        Self { batches, bytes, ticket, ..Self::default() }
    }
}

/// The size of the entries in `batch`.
pub(crate) fn batch_bytes(batch: &WriteBatch) -> usize {
    batch.entries.iter().map(Entry::byte_len).sum()
}
