//! Follows every replica's node: checks the Raft invariants per group, and records one group's trace.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use kontiki::{
    groups::GroupId,
    unstable::{LogEvent, LogJob, Observation},
};
use kontiki_raft::{
    Apply, EntryId, HardState, Index, LogWrite, MemberRole, Membership, NodeId, Payload, Recovered,
    Role, SoftState, Status, WriteTicket,
};

use super::trace::Trace;
use crate::{
    check::invariants::{InvariantChecker, Violation},
    report::trace::Note,
};

/// The latest status of a running replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct View {
    pub(super) node: NodeId,
    pub(super) state: SoftState,
    pub(super) applied: Index,
    pub(super) is_damaged: bool,
    pub(super) is_full: bool,
    log_start: EntryId,
    last: EntryId,
    log_bytes: u64,
    commit: Index,
}

/// A member of a group's committed membership.
#[derive(Clone, Copy, Debug)]
pub(super) struct Member {
    pub(super) node: NodeId,
    pub(super) host: u64,
    pub(super) is_learner: bool,
    /// Whether a learner is about to replace it.
    pub(super) is_leaving: bool,
}

#[derive(Debug, Default)]
pub(super) struct Replicas {
    groups: BTreeMap<GroupId, Group>,
    running: BTreeMap<(u64, GroupId), View>,
    corrupted_hosts: BTreeSet<u64>,
    pub(super) trace: Trace,
}

#[derive(Debug)]
struct Group {
    invariants: InvariantChecker,
    /// The sequence number and hard state of each node's unacknowledged writes. It has a key for
    /// every node that `invariants` knows.
    writes: BTreeMap<NodeId, VecDeque<(u64, Option<HardState>)>>,
}

impl Replicas {
    pub(super) fn running(&self, host: u64, group: GroupId) -> Option<View> {
        self.running.get(&(host, group)).copied()
    }

    pub(super) fn all_running(&self) -> impl Iterator<Item = ((u64, GroupId), View)> {
        self.running.iter().map(|(key, view)| (*key, *view))
    }

    pub(super) fn committed(&self, group: GroupId) -> Index {
        self.groups.get(&group).map_or(Index::ZERO, |it| it.invariants.committed_index())
    }

    pub(super) fn members(&self, group: GroupId) -> Vec<Member> {
        let Some(group) = self.groups.get(&group) else { return Vec::new() };
        let members = &group.invariants.committed_membership().1.members;
        let member = |it: &kontiki_raft::Member| {
            let replacing =
                MemberRole::Learner { promotion: kontiki::protocol::Promotion::Replacing(it.id) };
            let is_leaving = members.iter().any(|other| other.role == replacing);
            let is_learner = matches!(it.role, MemberRole::Learner { .. });
            Some(Member { node: it.id, host: it.address.parse().ok()?, is_learner, is_leaving })
        };
        members.iter().filter_map(member).collect()
    }

    /// Returns one line for each running replica whose host and group are selected.
    pub(super) fn describe(&self, is_selected: impl Fn(u64, GroupId) -> bool) -> String {
        let line = |((host, group), view): ((u64, GroupId), View)| {
            let View { node, state, applied, log_start, last, log_bytes, commit, .. } = view;
            let damaged = if view.is_damaged { ", damaged" } else { "" };
            format!(
                "\n  {group} on host {host}: {node}, {} in term {}, log {log_start}..{last} of \
                 {log_bytes} bytes, committed {commit}, applied {applied}{damaged}",
                state.role, state.term,
            )
        };
        self.all_running().filter(|(key, _)| is_selected(key.0, key.1)).map(line).collect()
    }

    /// From now on, the host's replicas may report lost entries when they open.
    pub(super) fn on_corruption(&mut self, host: u64) {
        self.corrupted_hosts.insert(host);
    }

    pub(super) fn on_process_end(&mut self, host: u64, has_lost_power: bool) {
        self.running.retain(|(on, _), _| *on != host);
        self.trace.on_process_end(host, has_lost_power);
    }

    pub(super) fn on_open(
        &mut self,
        (host, id): (u64, GroupId),
        (node, genesis): (NodeId, &Arc<Membership>),
        recovered: &Recovered,
    ) -> Result<(), Violation> {
        self.trace.on_open((host, id), node, recovered);
        let group = self.groups.entry(id).or_insert_with(|| Group {
            invariants: InvariantChecker::new(Arc::clone(genesis)),
            writes: BTreeMap::new(),
        });
        group.add_nodes(genesis.next_id.max(node));
        group.writes.insert(node, VecDeque::new());
        if self.corrupted_hosts.contains(&host) {
            group.invariants.on_corruption(node);
        }
        group.invariants.on_reopen(node, recovered)
    }

    pub(super) fn observe(
        &mut self,
        replica: (u64, GroupId),
        node: NodeId,
        observation: &Observation<'_>,
    ) -> Result<(), Violation> {
        let Some(group) = self.groups.get_mut(&replica.1) else { return Ok(()) };
        self.trace.observe(replica.1, node, observation);
        let invariants = &mut group.invariants;
        match observation {
            Observation::Submitted(LogJob::Write(write), state) => {
                group.on_write(node, write, *state)
            }
            Observation::Submitted(LogJob::Purge(upto), _) => invariants.on_purge(node, *upto),
            Observation::Submitted(LogJob::Lost(_), _) => invariants.on_lost(node),
            Observation::Logged(LogEvent::Persisted { ticket, .. }) => {
                let last = group.on_persisted(node, ticket)?;
                self.trace.add(replica.1, Note::Durable { node, last });
                Ok(())
            }
            Observation::Logged(LogEvent::Purged { upto }) => {
                invariants.on_purged(node, *upto).map(drop)
            }
            Observation::Polled(status) => {
                let view = View::of(status);
                let before = self.running.insert(replica, view);
                self.trace.on_status(
                    replica.1,
                    before.map(|it| (it.state, it.commit, it.applied)),
                    status,
                );
                invariants.observe(status)?;
                drop(invariants.take_newly_committed());
                Ok(())
            }
            Observation::Sent(envelope) => invariants.on_send(node, envelope),
            Observation::Applying(what) => on_apply(invariants, node, what),
            Observation::Stopped(_) => {
                self.running.remove(&replica);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

impl View {
    fn of(status: &Status<'_>) -> Self {
        Self {
            node: status.id,
            state: status.soft_state,
            applied: status.applied_index,
            is_damaged: status.damaged.is_some(),
            is_full: status.is_storage_full,
            log_start: status.log_start,
            last: status.last,
            log_bytes: status.log_bytes,
            commit: status.commit_index,
        }
    }
}

impl Group {
    fn add_nodes(&mut self, upto: NodeId) {
        for node in (self.writes.len() as u64 + 1..=upto.get()).map(NodeId) {
            self.invariants.add(node);
            self.writes.insert(node, VecDeque::new());
        }
    }

    fn on_write(
        &mut self,
        node: NodeId,
        write: &LogWrite,
        state: SoftState,
    ) -> Result<(), Violation> {
        for entry in &write.batch.entries {
            if let Payload::Membership(membership) = &entry.payload {
                self.add_nodes(membership.next_id);
            }
        }
        let writes = self.writes.entry(node).or_default();
        writes.push_back((write.ticket.sequence(), write.batch.hard_state));
        let leads = (state.role == Role::Leader).then_some(state.term);
        self.invariants.on_write(node, &write.batch, leads)
    }

    /// Trusts the log's report until the replica is reopened. Returns the last durable entry.
    fn on_persisted(&mut self, node: NodeId, ticket: &WriteTicket) -> Result<EntryId, Violation> {
        let writes = self.writes.entry(node).or_default();
        let count = writes.partition_point(|(sequence, _)| *sequence <= ticket.sequence());
        if !ticket.is_hard_state_only() {
            writes.drain(..count);
            self.invariants.on_record(node, count);
            return self.invariants.on_durable(node);
        }
        if let Some(newest) = writes.range(..count).rev().find_map(|(_, state)| *state) {
            self.invariants.on_hard_state(node, count, newest)?;
        }
        Ok(self.invariants.durable_last(node))
    }
}

fn on_apply(
    invariants: &mut InvariantChecker,
    node: NodeId,
    what: &Apply,
) -> Result<(), Violation> {
    match what {
        Apply::Entries(entries) => entries.iter().try_for_each(|entry| {
            invariants.on_apply(node, entry.id.index, entry.id.index)?;
            invariants.on_applied(node, entry)
        }),
        Apply::Stored(range) => invariants.on_apply(node, *range.start(), *range.end()),
        Apply::Snapshot(meta) => invariants.on_apply_snapshot(node, meta.last),
    }
}
