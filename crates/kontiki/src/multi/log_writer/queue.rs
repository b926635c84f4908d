//! The jobs of one group that wait for the log.

use std::collections::BTreeMap;

use kontiki_log::shared::{GroupId, GroupWrite};
use kontiki_raft::{Bytes, HardState, Payload};

use crate::node_logic::log_worker::Waiting;

#[derive(Default)]
pub(super) struct Queued {
    pub(super) jobs: Waiting,
    /// The term and vote that were written ahead of the entries, with commit index 0.
    pub(super) voted: Option<HardState>,
    /// The number of leading batches that are known not to be urgent.
    ordinary_count: usize,
}

impl Queued {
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

pub(super) fn writes_of<'a>(
    queued: &'a BTreeMap<GroupId, Queued>,
    groups: &[GroupId],
) -> Vec<GroupWrite<'a>> {
    groups.iter().map(|group| queued[group].write(*group)).collect()
}
