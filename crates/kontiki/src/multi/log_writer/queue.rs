//! The jobs of one group that wait for the log.

use std::collections::BTreeMap;

use kontiki_log::shared::{GroupId, GroupWrite};
use kontiki_raft::{Bytes, Entry, HardState, Index, Payload, WriteBatch, WriteTicket};

use crate::node_logic::{LogJob, log_worker::Waiting};

#[derive(Default)]
pub(super) struct Queued {
    pub(super) jobs: Waiting,
    /// The term and vote that were written ahead of the entries, with commit index 0.
    pub(super) voted: Option<HardState>,
    /// The number of leading batches that are known not to be urgent.
    ordinary_count: usize,
    /// The tickets of all batches but the last, whose ticket is in `jobs`.
    earlier_tickets: Vec<WriteTicket>,
    /// The number of leading batches that a failed write may still complete. They stay together.
    unfinished_count: usize,
}

impl Queued {
    pub(super) fn add(&mut self, job: LogJob) {
        if matches!(job, LogJob::Write(_)) {
            self.earlier_tickets.extend(self.jobs.ticket.take());
        }
        self.jobs.add(job);
    }

    /// Records that a failed write of the first `count` batches may still be completed.
    pub(super) fn note_unfinished(&mut self, count: usize) {
        self.unfinished_count = self.unfinished_count.max(count);
    }

    /// The latest term and vote, with commit index 0, unless they were written ahead of the entries.
    pub(super) fn unwritten_vote(&self) -> Option<HardState> {
        let vote = self.jobs.hard_state().map(|it| HardState { commit: Index::ZERO, ..it });
        vote.filter(|vote| self.voted != Some(*vote))
    }

    /// Prepares a proper prefix of the batches for a write. It fits into `space_bytes`, and exceeds
    /// `frame_bytes` only if it cannot be shorter.
    pub(super) fn prefix(&mut self, space_bytes: u64, frame_bytes: u64) -> Option<&[WriteBatch]> {
        let count_within = |bytes_max: u64| {
            let mut total = 0;
            let fits = |batch: &&WriteBatch| {
                total += batch_bytes(batch) as u64;
                total <= bytes_max
            };
            self.jobs.batches[..self.earlier_tickets.len()].iter().take_while(fits).count()
        };
        let count = count_within(space_bytes.min(frame_bytes)).max(self.unfinished_count).max(1);
        // The vote and the record of lost entries are written first.
        let must_wait = self.unwritten_vote().is_some() || self.jobs.lost.is_some();
        if count_within(space_bytes) < count || must_wait {
            return None;
        }
        let batches = &mut self.jobs.batches[..count];
        // An earlier term or vote must not replace the one that is already durable.
        for state in batches.iter_mut().filter_map(|batch| batch.hard_state.as_mut()) {
            *state = HardState { commit: state.commit, ..self.voted.unwrap_or(*state) };
        }
        Some(batches)
    }

    /// Removes and returns a durable [`prefix`](Self::prefix) of `count` batches.
    pub(super) fn remove_prefix(&mut self, count: usize) -> Waiting {
        self.unfinished_count = 0;
        let batches: Vec<WriteBatch> = self.jobs.batches.drain(..count).collect();
        self.jobs.bytes -= batches.iter().map(batch_bytes).sum::<usize>();
        self.ordinary_count = self.ordinary_count.saturating_sub(count);
        let ticket = self.earlier_tickets.drain(..count).reduce(WriteTicket::merge);
        Waiting { batches, ticket, ..Waiting::default() }
    }

    /// The size of the entries.
    pub(super) fn bytes(&self) -> u64 {
        self.jobs.bytes as u64
    }

    pub(super) fn write(&self, group: GroupId) -> GroupWrite<'_> {
        let Waiting { batches, lost, purge, .. } = &self.jobs;
        GroupWrite { group, batches, lost: lost.clone(), purge: *purge }
    }

    /// Whether the group needs these entries to serve reads, to be deleted or to free space.
    pub(super) fn is_urgent(&mut self, needs_no_space: Option<fn(&Bytes) -> bool>) -> bool {
        for batch in &self.jobs.batches[self.ordinary_count..] {
            let has_urgent = batch.entries.iter().any(|entry| match &entry.payload {
                // The leader's no-op entry follows those of earlier terms.
                _ if batch.hard_state.is_some_and(|state| entry.id.term < state.term) => true,
                Payload::Blank | Payload::Membership(_) => true,
                Payload::Command(command) => needs_no_space.is_some_and(|test| test(command)),
                Payload::Session(_) => false,
            });
            if has_urgent {
                return true;
            }
            self.ordinary_count += 1;
        }
        false
    }
}

fn batch_bytes(batch: &WriteBatch) -> usize {
    batch.entries.iter().map(Entry::byte_len).sum()
}

pub(super) fn writes_of<'a>(
    queued: &'a BTreeMap<GroupId, Queued>,
    groups: &[GroupId],
) -> Vec<GroupWrite<'a>> {
    groups.iter().map(|group| queued[group].write(*group)).collect()
}
