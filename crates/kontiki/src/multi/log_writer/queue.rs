//! The jobs of one group that wait for the log.

use std::collections::BTreeMap;

use kontiki_log::shared::{GroupId, GroupWrite};
use kontiki_raft::{Bytes, Payload, WriteBatch};

use crate::{
    multi::replica::placement::is_deleted,
    node_logic::{
        lifecycle::space,
        log::queue::{Waiting, batch_bytes},
    },
};

#[derive(Default)]
pub(super) struct Queued {
    pub(super) jobs: Waiting,
    /// The number of leading batches that are known not to be urgent.
    ordinary_count: usize,
    /// The number of leading batches that a failed write may still complete. They stay together.
    unfinished_count: usize,
}

impl Queued {
    /// Records that a failed write of the first `count` batches may still be completed.
    pub(super) fn note_unfinished(&mut self, count: usize) {
        self.unfinished_count = self.unfinished_count.max(count);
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
            self.jobs.batches[..self.jobs.earlier_tickets.len()].iter().take_while(fits).count()
        };
        let count = count_within(space_bytes.min(frame_bytes)).max(self.unfinished_count).max(1);
        if count_within(space_bytes) < count {
            return None;
        }
        self.jobs.prefix(count)
    }

    /// Removes and returns a durable [`prefix`](Self::prefix) of `count` batches.
    pub(super) fn remove_prefix(&mut self, count: usize) -> Waiting {
        self.unfinished_count = 0;
        self.ordinary_count = self.ordinary_count.saturating_sub(count);
        self.jobs.remove_prefix(count)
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
            let has_urgent = space::is_urgent(batch, needs_no_space);
            if has_urgent {
                return true;
            }
            self.ordinary_count += 1;
        }
        false
    }

    pub(super) fn deletes_group(&self) -> bool {
        let mut entries = self.jobs.batches.iter().flat_map(|batch| &batch.entries);
        entries.any(|entry| matches!(&entry.payload, Payload::Membership(new) if is_deleted(new)))
    }
}

pub(super) fn writes_of<'a>(
    queued: &'a BTreeMap<GroupId, Queued>,
    groups: &[GroupId],
) -> Vec<GroupWrite<'a>> {
    groups.iter().map(|group| queued[group].write(*group)).collect()
}
