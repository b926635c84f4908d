//! The rules for witnesses: what they store and receive, and when a commit may rely on them.

use std::collections::BTreeMap;

use kontiki_raft::{
    AppendEntries, Entry, EntryId, Index, Membership, NodeId, Payload, Redundancy, Role, Status,
    Term,
};

use super::{InvariantChecker, Violation};
use crate::check::node_history::NodeHistory;

#[derive(Debug, Default)]
pub(super) struct Witnesses {
    /// Whether each current or former member is a witness.
    kinds: BTreeMap<NodeId, bool>,
    /// For each term, the leader's last index when it last reported degraded mode.
    degraded_upto: BTreeMap<Term, Index>,
    /// The most up-to-date entry that was sent to a witness.
    released: (Term, Index),
}

impl Witnesses {
    /// Records the kinds of the members from `first` on. An ID that is not committed yet may be
    /// assigned again, to the other kind.
    pub(super) fn learn(&mut self, membership: &Membership, first: NodeId) {
        let members = membership.members.iter().filter(|member| first <= member.id);
        self.kinds.extend(members.map(|member| (member.id, member.is_witness())));
    }
}

/// Whether `copy` is `original`, or what a witness stores in its place.
pub(super) fn is_copy_of(copy: &Entry, original: &Entry) -> bool {
    copy == original
        || (copy.payload.is_stripped() && !matches!(original.payload, Payload::Membership(_)))
}

fn is_command(entry: &Entry) -> bool {
    matches!(entry.payload, Payload::Command(_) | Payload::Session(_))
        && !entry.payload.is_stripped()
}

fn has_voting_witness(membership: &Membership) -> bool {
    membership.voters().any(|id| membership.is_witness(id))
}

impl InvariantChecker {
    pub(super) fn is_witness(&self, id: NodeId) -> bool {
        self.witnesses.kinds.get(&id) == Some(&true)
    }

    /// Whether `leader` must treat `id` as a witness, even if it was removed.
    pub(crate) fn is_witness_for(&self, leader: NodeId, id: NodeId) -> bool {
        let (_, membership) = &self.memberships[self.membership_at(self.last(leader))];
        membership.member(id).map_or_else(|| self.is_witness(id), kontiki_raft::Member::is_witness)
    }

    /// Checks that an entry suits the kind of node that stores it.
    pub(super) fn assert_storable(&self, id: NodeId, entry: &Entry) -> Result<(), Violation> {
        match self.is_witness(id) {
            true if is_command(entry) => Err(format!("witness {id} stored command {}", entry.id)),
            false if entry.payload.is_stripped() => {
                Err(format!("data node {id} stored stripped entry {}", entry.id))
            }
            _ => Ok(()),
        }
    }

    /// Checks that a witness receives no command, and an uncommitted entry only if that is durable
    /// on a leader that has reported degraded mode.
    pub(crate) fn on_append_to_witness(
        &mut self,
        (id, term): (NodeId, Term),
        to: NodeId,
        append: &AppendEntries,
    ) -> Result<(), Violation> {
        if let Some(entry) = append.entries.iter().find(|entry| is_command(entry)) {
            return Err(format!("{id} sent command {} to witness {to}", entry.id));
        }
        let Some(&Entry { id: last, .. }) = append.entries.last() else { return Ok(()) };
        self.witnesses.released = self.witnesses.released.max((last.term, last.index));
        if last.index <= self.history(id).incarnation.commit {
            return Ok(());
        }
        if !self.was_degraded(term, last.index) {
            return Err(format!("{id} sent uncommitted {last} to witness {to} in normal mode"));
        }
        if !self.history(id).durable.holds(last) {
            return Err(format!("{id} sent {last} to witness {to} before it was durable"));
        }
        Ok(())
    }

    fn was_degraded(&self, term: Term, index: Index) -> bool {
        self.witnesses.degraded_upto.get(&term).is_some_and(|&upto| index <= upto)
    }

    /// Checks that a leader reports the entries that it has just committed with a single copy.
    pub(crate) fn observe_redundancy(
        &mut self,
        status: &Status<'_>,
        redundancy: &Redundancy,
    ) -> Result<(), Violation> {
        if redundancy.is_degraded {
            self.witnesses.degraded_upto.insert(status.soft_state.term, status.last.index);
        }
        let top = self.newly_committed.last().map(|entry| entry.id);
        let (id, Some(top)) = (status.id, top.filter(|&top| self.is_single_copy(top))) else {
            return Ok(());
        };
        if !self.was_degraded(top.term, top.index) {
            return Err(format!("{id} committed {top} on one data disk in normal mode"));
        }
        let must_count = status.soft_state.role == Role::Leader
            && self.membership_at(status.last) == self.membership_at(top);
        if must_count && redundancy.single_copy_entries == 0 {
            return Err(format!("{id} committed {top} on one data disk, but counts no such entry"));
        }
        Ok(())
    }

    /// Whether only one data node has stored this committed entry, in a cluster with a witness.
    pub(crate) fn is_single_copy(&self, at: EntryId) -> bool {
        let has_stored = |it: &&NodeHistory| {
            !self.is_witness(it.id) && (it.holds(at) || it.durable.covers(at) || it.lacks_entries())
        };
        has_voting_witness(&self.memberships[self.membership_at(at)].1)
            && self.histories.iter().filter(has_stored).count() < 2
    }

    /// Whether every witness could vote for this node, even after the messages in flight arrive.
    pub(crate) fn is_level_with_witnesses(&self, id: NodeId) -> bool {
        let last = self.durable_last(id);
        self.witnesses.released <= (last.term, last.index)
    }

    /// Whether no election among `nodes` can succeed, because a witness is ahead of the data nodes.
    pub(crate) fn is_blocked_by_witness(&self, nodes: &[NodeId]) -> bool {
        let intact: Vec<_> = nodes.iter().copied().filter(|&id| !self.is_damaged(id)).collect();
        intact.iter().any(|&id| self.is_witness(id))
            && !intact.iter().any(|&id| self.can_win(id, &intact))
    }
}
