//! Membership changes and disk loss, from the operator's side.

use std::{collections::BTreeSet, sync::Arc};

use kontiki_raft::{
    Bytes, Change, ChangeSet, EntryId, MemberRole, Membership, NodeId, Promotion, Role,
};

use super::{World, faults::lose_power, place};
use crate::{
    check::requests::Ask,
    kernel::Stream,
    report::trace::{Failure, Fault, Note},
    world::node::{Asked, Backup, Node},
};

impl World {
    /// Requests a membership change on a node. Returns the request number.
    ///
    /// # Errors
    ///
    /// Returns an error if an invariant is violated.
    pub fn change_membership(&mut self, id: NodeId, change: ChangeSet) -> Result<u64, Failure> {
        self.ask(id, Ask::Change { awaited: None }, Asked::Change(change))
    }

    /// Like [`change_membership`](Self::change_membership), but adds a member that replaces `old`.
    /// The request completes when the replacement has finished.
    ///
    /// # Errors
    ///
    /// Returns an error if an invariant is violated.
    pub fn replace(
        &mut self,
        id: NodeId,
        old: NodeId,
        address: Arc<str>,
        context: Bytes,
    ) -> Result<u64, Failure> {
        let awaited = Some(Arc::clone(&address));
        let change = ChangeSet::one(Change::Replace { old, address, context });
        self.ask(id, Ask::Change { awaited }, Asked::ChangeAndWait(change))
    }

    /// Returns the latest committed membership and the ID of its entry.
    #[must_use]
    pub fn committed_membership(&self) -> (EntryId, &Membership) {
        let (at, membership) = self.invariants.committed_membership();
        (*at, membership)
    }

    /// Creates nodes for new members. They start with the committed membership.
    pub(crate) fn set_up_members(&mut self) -> Vec<NodeId> {
        let (_, membership) = self.invariants.committed_membership();
        let membership = Membership::clone(membership);
        let mut joined = Vec::new();
        for member in &membership.members {
            while self.nodes.len() <= place(member.id) {
                self.add_node();
            }
            let node = &mut self.nodes[place(member.id)];
            if node.genesis.is_none() && !node.is_dead {
                node.genesis = Some(membership.clone());
                joined.push(member.id);
            }
        }
        joined
    }

    /// Destroys a node's disk permanently.
    pub(crate) fn destroy(&mut self, id: NodeId) {
        self.crash(id);
        self.nodes[place(id)].is_dead = true;
    }

    /// Returns `true` if the node can be started, which means that it has joined the cluster and
    /// has a disk.
    #[must_use]
    pub fn is_set_up(&self, id: NodeId) -> bool {
        self.nodes.get(place(id)).is_some_and(|node| node.genesis.is_some() && !node.is_dead)
    }

    /// Returns `true` if the node's disk was destroyed.
    #[must_use]
    pub fn is_dead(&self, id: NodeId) -> bool {
        self.nodes.get(place(id)).is_some_and(|node| node.is_dead)
    }

    /// Returns `true` if the node may have lost acknowledged log entries or the state of its store.
    #[doc(alias = "is_corrupted")]
    #[must_use]
    pub fn is_damaged(&self, id: NodeId) -> bool {
        let has_lost = |node: &Node| node.kv_is_corrupt || node.kv_is_lost;
        self.invariants.is_damaged(id)
            || self.invariants.lacks_entries(id)
            || self.nodes.get(place(id)).is_some_and(has_lost)
    }

    /// Whether the node's process is about to exit because its disk has failed.
    pub(crate) fn has_failed(&self, id: NodeId) -> bool {
        let Some(process) = &self.nodes[place(id)].process else { return false };
        process.node.status().soft_state.role == Role::Stopped
            || process.node.workers.has_log_failed()
            || process.has_failed_store()
    }

    /// Whether every possible membership has an intact quorum without this node. That must include
    /// a data voter for which a witness can vote.
    pub(crate) fn can_lose(&self, id: NodeId) -> bool {
        let mut memberships = self.possible_memberships().into_iter();
        !self.needs_all_founders() && memberships.all(|m| self.can_elect_without(&m, id))
    }

    /// Whether the next election may have to be unanimous, because no entry is committed yet.
    pub(crate) fn needs_all_founders(&self) -> bool {
        self.setup.config.awaits_all_founders && self.committed_index().get() == 0
    }

    fn can_elect_without(&self, membership: &Membership, id: NodeId) -> bool {
        let remains = |other| other != id && self.is_intact(other);
        let is_electable = |other| remains(other) && self.invariants.is_level_with_witnesses(other);
        membership.has_quorum(remains) && membership.data_voters().any(is_electable)
    }

    /// Like [`can_lose`](Self::can_lose), even if a change in flight removes any other member.
    pub(crate) fn can_lose_in_change(&self, id: NodeId) -> bool {
        let is_enough = |membership: &Membership, gone: NodeId| {
            let mut rest = membership.clone();
            rest.members.retain(|member| member.id != gone);
            self.can_elect_without(&rest, id)
        };
        let memberships = self.possible_memberships();
        self.can_lose(id)
            && memberships.iter().all(|m| {
                m.replicas().into_iter().filter(|&gone| gone != id).all(|gone| is_enough(m, gone))
            })
    }

    /// Whether a removed node still considers itself a voter although it can reach the leader.
    pub(crate) fn is_unaware_of_removal(&self, id: NodeId) -> bool {
        let Some(process) = &self.nodes[place(id)].process else { return false };
        let is_sound = !self.is_dead(id) && !self.is_damaged(id);
        let known = process.node.status().membership;
        let leads = |&other: &NodeId| self.status(other).is_some_and(|s| s.role == Role::Leader);
        let takes_part =
            known.is_voter(id) && self.node_ids().filter(leads).any(|id| known.is_voter(id));
        is_sound && takes_part && self.committed_membership().1.has_removed(id)
    }

    /// Copies a node's disk, as a power failure would leave it now.
    pub(crate) fn back_up(&mut self, id: NodeId) {
        if !self.is_set_up(id) || self.is_damaged(id) {
            return;
        }
        let count = self.count(id);
        let history = self.invariants.back_up(id);
        let seed = self.dice.roll(Stream::Crash, id.get(), count);
        let node = &mut self.nodes[place(id)];
        let (disk, saved, kv_durable) = (node.disk.fork(), node.saved.clone(), node.kv_durable);
        lose_power(&disk, seed);
        node.backup = Some(Box::new(Backup { disk, saved, kv_durable, history }));
    }

    /// Whether a rollback would lose data in a way that the protocol tolerates.
    pub(crate) fn can_roll_back(&self, id: NodeId) -> bool {
        let Some(copy) = self.nodes.get(place(id)).and_then(|node| node.backup.as_ref()) else {
            return false;
        };
        let memberships = self.possible_memberships();
        let others: BTreeSet<NodeId> = memberships.iter().flat_map(Membership::replicas).collect();
        let others: Vec<NodeId> = others.into_iter().filter(|&other| other != id).collect();
        self.is_intact(id)
            && self.can_lose(id)
            && others.iter().all(|&other| self.is_intact(other))
            && self.invariants.can_roll_back(id, &copy.history, &others)
    }

    /// Rolls a stopped node's disk back to its copy.
    pub(crate) fn roll_back(&mut self, id: NodeId) {
        let node = &mut self.nodes[place(id)];
        let Some(copy) = node.backup.take().filter(|_| node.process.is_none()) else { return };
        let Backup { disk, saved, kv_durable, history } = *copy;
        (node.disk, node.saved, node.kv_durable) = (Arc::new(disk), saved, kv_durable);
        node.store_rollbacks += 1;
        self.invariants.roll_back(id, history);
        self.note(Note::Fault(Fault::SetBack(id)));
    }

    /// Whether the node can run and has all the data that it acknowledged.
    pub(super) fn is_intact(&self, id: NodeId) -> bool {
        self.is_set_up(id) && !self.is_damaged(id)
    }

    /// Whether every member is intact.
    pub(crate) fn are_all_intact(&self) -> bool {
        let memberships = self.possible_memberships();
        memberships.iter().all(|m| m.replicas().into_iter().all(|id| self.is_intact(id)))
    }

    /// Whether an intact quorum would remain after removing this member.
    pub(crate) fn can_remove(&self, id: NodeId) -> bool {
        self.possible_memberships().into_iter().all(|mut membership| {
            membership.members.retain(|member| member.id != id);
            membership.has_quorum(|other| self.is_intact(other))
        })
    }

    /// The current memberships, and those that automatic promotion may produce.
    fn possible_memberships(&self) -> Vec<Membership> {
        let live = self.live_memberships();
        let promoted: Vec<Membership> = live.iter().flat_map(|m| promotions(m)).collect();
        live.iter().map(|m| Membership::clone(m)).chain(promoted).collect()
    }

    fn live_memberships(&self) -> Vec<Arc<Membership>> {
        self.invariants.memberships_of(self.node_ids().filter(|&id| self.is_set_up(id)))
    }

    /// Chooses a quorum of every possible membership, starting at `first`, or all usable nodes if
    /// `is_all`. It may include a member that has no entries yet.
    pub(crate) fn choose_core(&self, first: u64, is_all: bool) -> Vec<NodeId> {
        let memberships = self.possible_memberships();
        let mut nodes: Vec<NodeId> = self.node_ids().filter(|&id| self.is_set_up(id)).collect();
        let shift = usize::try_from(first).unwrap_or_default() % nodes.len().max(1);
        nodes.rotate_left(shift);
        // A corrupted node neither votes nor counts until it is repaired.
        nodes.sort_by_key(|&id| self.is_damaged(id));
        let mut core: Vec<NodeId> = Vec::new();
        let has_quorum = |core: &[NodeId]| {
            let counts = |id| core.contains(&id) && !self.is_damaged(id);
            memberships.iter().all(|m| m.has_quorum(counts))
        };
        for id in nodes {
            if is_all || self.needs_all_founders() || !has_quorum(&core) {
                core.push(id);
            }
        }
        core.sort_unstable();
        core
    }

    /// Whether the intact nodes among these are a quorum of every membership in their logs.
    pub(crate) fn is_quorum(&self, core: &[NodeId]) -> bool {
        let memberships = self.invariants.memberships_of(core.iter().copied());
        let counts = |id| core.contains(&id) && !self.is_damaged(id) && !self.is_dead(id);
        memberships.iter().all(|membership| membership.has_quorum(counts))
    }

    /// Returns one of these nodes that is a running member and serves requests.
    pub(crate) fn any_member(&self, nodes: &[NodeId]) -> Option<NodeId> {
        let (_, membership) = self.committed_membership();
        let fits = |id: &&NodeId| {
            membership.member(**id).is_some() && self.is_up(**id) && !self.is_witness(**id)
        };
        nodes.iter().find(fits).copied()
    }

    /// Describes these nodes for a failure message.
    pub(crate) fn describe(&self, nodes: &[NodeId]) -> String {
        let (at, membership) = self.committed_membership();
        let voters: Vec<NodeId> = membership.voters().collect();
        let states: Vec<_> = nodes.iter().map(|&id| (id, self.status(id))).collect();
        let live: Vec<String> = self
            .live_memberships()
            .iter()
            .map(|m| format!("{:?} from {:?}", m.voters().collect::<Vec<_>>(), m.outgoing))
            .collect();
        let lacking: Vec<_> = nodes.iter().filter(|&&id| self.is_damaged(id)).collect();
        format!(
            "committed membership {at} with voters {voters:?}; active memberships: {live:?}; nodes \
             with data loss: {lacking:?}; {states:?}"
        )
    }
}

/// The memberships after automatically promoting each learner, or all of them.
fn promotions(membership: &Membership) -> Vec<Membership> {
    let promote = |chosen: &dyn Fn(NodeId) -> bool| {
        let mut next = membership.clone();
        for member in &membership.members {
            let MemberRole::Learner { promotion } = member.role else { continue };
            let old = match promotion {
                Promotion::ByHand => continue,
                Promotion::WhenCaughtUp => None,
                Promotion::Replacing(old) => Some(old),
            };
            if chosen(member.id) {
                next.members.retain(|other| Some(other.id) != old);
                for other in next.members.iter_mut().filter(|other| other.id == member.id) {
                    other.role = MemberRole::Voter;
                }
            }
        }
        next
    };
    let mut found: Vec<Membership> =
        membership.members.iter().map(|member| promote(&|id| id == member.id)).collect();
    found.push(promote(&|_| true));
    found
}
