//! The safety properties (Figure 3) and the reachability properties.

use std::collections::BTreeMap;

use kontiki_raft::{Entry, NodeId, Payload, Role, Term};

use crate::node::{EXEMPT, Node, Read, length};

/// What the properties need to know about a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct View {
    pub(crate) id: NodeId,
    pub(crate) term: Term,
    pub(crate) is_leader: bool,
    pub(crate) is_quiescent: bool,
    pub(crate) is_witness: bool,
    pub(crate) is_degraded: bool,
    /// Whether the node is a voter of its own membership.
    pub(crate) is_voter: bool,
    /// The voters before the first membership entry.
    pub(crate) initial_voters: Voters,
    /// The positions of the applied commands that need two copies, if the node would acknowledge them.
    pub(crate) acknowledged: Vec<usize>,
    /// Whether it withholds the response to such a command.
    pub(crate) is_withholding: bool,
    /// Whether the node would serve a read without contacting its peers.
    pub(crate) has_lease: bool,
    pub(crate) read: Read,
    pub(crate) commit: usize,
    pub(crate) applied: usize,
    pub(crate) log: Vec<Item>,
    pub(crate) durable: Vec<Item>,
}

/// A log entry without its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Item {
    pub(crate) term: Term,
    pub(crate) content: Content,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Content {
    NoOp,
    Stripped,
    Command { checksum: u32 },
    Membership(Voters),
}

/// The voters of a membership, with one bit per node ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Voters {
    incoming: u64,
    outgoing: u64,
}

fn bits(ids: impl Iterator<Item = NodeId>) -> u64 {
    ids.map(|id| 1 << id.get()).sum()
}

impl Voters {
    pub(crate) fn is_joint(self) -> bool {
        self.outgoing != 0
    }

    /// Does not use the core's quorum functions, because they are under test.
    fn has_quorum(self, nodes: u64) -> bool {
        let is_majority = |half: u64| half.count_ones() < 2 * (half & nodes).count_ones();
        is_majority(self.incoming) && (!self.is_joint() || is_majority(self.outgoing))
    }
}

impl View {
    pub(crate) fn of(node: &Node) -> Self {
        let status = node.core.status();
        let needs_two_copies = |&position: &usize| {
            node.setup.requires_two_copies
                && matches!(&node.log[position].payload, Payload::Command(it) if it != EXEMPT)
        };
        let has_copies = |&position: &usize| {
            let entry = &node.log[position];
            node.core.has_required_copies(entry.id.index, Some(entry))
        };
        let (acknowledged, withheld): (Vec<_>, Vec<_>) =
            (0..node.applied).filter(needs_two_copies).partition(has_copies);
        Self {
            id: status.id,
            term: status.term(),
            is_leader: status.soft_state.role == Role::Leader,
            is_quiescent: node.core.is_quiescent(),
            is_witness: node.core.is_witness(),
            is_degraded: node.core.redundancy().is_degraded,
            is_voter: status.membership.is_voter(status.id),
            initial_voters: Voters { incoming: bits(node.setup.voters()), outgoing: 0 },
            acknowledged,
            is_withholding: !withheld.is_empty(),
            has_lease: status.lease_until.is_some(),
            read: node.read,
            commit: length(status.commit_index),
            applied: node.applied,
            log: node.log.iter().map(Item::of).collect(),
            durable: node.disk.log.iter().map(Item::of).collect(),
        }
    }

    /// Returns the memberships that may have been in effect when the node committed `position`.
    fn memberships_from(&self, position: usize) -> impl Iterator<Item = Voters> {
        let voters = |item: &Item| match item.content {
            Content::Membership(voters) => Some(voters),
            Content::NoOp | Content::Stripped | Content::Command { .. } => None,
        };
        let (earlier, later) = self.log.split_at(position + 1);
        let first = earlier.iter().rev().find_map(voters).unwrap_or(self.initial_voters);
        std::iter::once(first).chain(later.iter().filter_map(voters))
    }
}

impl Item {
    pub(crate) fn of(entry: &Entry) -> Self {
        let content = match &entry.payload {
            payload if payload.is_stripped() => Content::Stripped,
            Payload::Blank => Content::NoOp,
            Payload::Command(_) | Payload::Session(_) => {
                Content::Command { checksum: entry.checksum }
            }
            Payload::Membership(membership) => Content::Membership(Voters {
                incoming: bits(membership.voters()),
                outgoing: bits(membership.outgoing.iter().copied()),
            }),
        };
        Self { term: entry.id.term, content }
    }

    /// Whether both stand for the same entry. A witness strips everything except memberships.
    fn matches(&self, other: &Self) -> bool {
        let is_strippable = |it: &Self| !matches!(it.content, Content::Membership(_));
        let is_stripped = [self, other].iter().any(|it| it.content == Content::Stripped);
        self == other
            || (self.term == other.term
                && is_stripped
                && is_strippable(self)
                && is_strippable(other))
    }
}

/// Facts about the past that the nodes may have forgotten.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct History {
    leaders: BTreeMap<Term, NodeId>,
    /// The committed log, with the earliest term in which each entry was known to be committed.
    committed: Vec<(Item, Term)>,
    /// Whether a leader has reported that it relies on the witness.
    was_degraded: bool,
    /// The state of the cluster when each node's read began.
    reads: BTreeMap<NodeId, ReadStart>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct ReadStart {
    committed: usize,
    /// The latest term with a leader.
    term: Term,
}

impl History {
    /// Records the state of the nodes and checks the safety properties.
    pub(crate) fn observe(&mut self, nodes: &[&View]) -> Result<(), String> {
        let committed_before = self.committed.len();
        for node in nodes {
            self.record(node)?;
        }
        nodes.iter().try_for_each(|node| self.check_read(node))?;
        check_log_matching(nodes)?;
        check_leases(nodes)?;
        check_witness(nodes)?;
        check_two_copies(nodes)?;
        for (position, (item, committed_in)) in self.committed.iter().enumerate() {
            let entry = || format!("committed entry {}@{}", position + 1, item.term);
            let holds = |log: &[Item]| log.get(position).is_some_and(|it| it.matches(item));
            for View { id, term, is_leader, log, .. } in nodes {
                if *is_leader && committed_in <= term && !holds(log) {
                    let entry = entry();
                    return Err(format!("leader completeness: {id} in term {term} lacks {entry}"));
                }
            }
            let holders = bits(nodes.iter().filter(|it| holds(&it.durable)).map(|it| it.id));
            // Only the node that commits an entry first is certain to have the deciding membership.
            let committer =
                nodes.iter().find(|node| committed_before <= position && position < node.commit);
            let has_quorum = committer.is_none_or(|node| {
                node.memberships_from(position).any(|voters| voters.has_quorum(holders))
            });
            // Every membership of the model has at least two voters.
            if !has_quorum || holders.count_ones() < 2 {
                return Err(format!("durability: {} is not on a quorum of disks", entry()));
            }
            if !self.was_degraded && self.copies(nodes, position) < 2 {
                return Err(format!("redundancy: {} has one copy in normal mode", entry()));
            }
        }
        Ok(())
    }

    /// A read covers everything that was committed before it began. A later leader could have
    /// committed more, so its mere existence at that time is a violation too. The driver waits for the
    /// read's index, so that must be committed.
    fn check_read(&mut self, View { id, read, .. }: &View) -> Result<(), String> {
        if *read == Read::Idle {
            self.reads.remove(id);
            return Ok(());
        }
        let term = self.leaders.keys().next_back().copied().unwrap_or_default();
        let committed = self.committed.len();
        let start = *self.reads.entry(*id).or_insert(ReadStart { committed, term });
        match *read {
            Read::Ready { length, .. } if length < start.committed => {
                Err(format!("read safety: {id} reads without entry {}", start.committed))
            }
            Read::Ready { length, .. } if committed < length => {
                Err(format!("read safety: {id} waits for entry {length}, which is not committed"))
            }
            Read::Ready { term, .. } if term < start.term => {
                Err(format!("read safety: {id} trusts the leader of term {term}, which is deposed"))
            }
            Read::Idle | Read::Pending | Read::Ready { .. } => Ok(()),
        }
    }

    fn has_read_behind_follower(&self, nodes: &[&View]) -> bool {
        outrun_leader(nodes)
            .is_some_and(|leader| self.reads.values().any(|start| leader.commit < start.committed))
    }

    fn has_read_before_commit(&self, nodes: &[&View]) -> bool {
        nodes.iter().any(|node| node.is_leader && self.committed.len() < node.log.len())
            && Goal::ReadServed.is_reached(nodes, self)
    }

    /// Counts the disks that hold a committed entry with its content.
    fn copies(&self, nodes: &[&View], position: usize) -> usize {
        let item = Some(&self.committed[position].0);
        nodes.iter().filter(|node| !node.is_witness && node.durable.get(position) == item).count()
    }

    fn record(&mut self, node: &View) -> Result<(), String> {
        let View { id, term, .. } = *node;
        self.was_degraded |= node.is_degraded;
        if node.is_leader {
            let first = *self.leaders.entry(term).or_insert(id);
            if first != id {
                return Err(format!("election safety: {first} and {id} both won term {term}"));
            }
        }
        for (position, item) in node.log.iter().take(node.commit).enumerate() {
            match self.committed.get_mut(position) {
                None => self.committed.push((*item, term)),
                Some((known, committed_in)) if known.matches(item) => {
                    *committed_in = term.min(*committed_in);
                }
                Some(_) => {
                    let index = position + 1;
                    return Err(format!(
                        "state machine safety: {id} committed a different entry at index {index}"
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Returns a leader that has committed less than one of its followers.
fn outrun_leader<'a>(nodes: &[&'a View]) -> Option<&'a View> {
    nodes.iter().copied().filter(|node| node.is_leader).find(|leader| {
        nodes.iter().any(|node| node.term == leader.term && leader.commit < node.commit)
    })
}

fn check_log_matching(nodes: &[&View]) -> Result<(), String> {
    let logs = || nodes.iter().flat_map(|node| [(node.id, &node.log), (node.id, &node.durable)]);
    for (skip, (a, left)) in (1..).zip(logs()) {
        for (b, right) in logs().skip(skip) {
            let last = left.iter().zip(right).rposition(|(x, y)| x.term == y.term);
            let differs =
                |&last: &usize| left[..=last].iter().zip(right).any(|(x, y)| !x.matches(y));
            if let Some(last) = last.filter(differs) {
                let entry = format!("{}@{}", last + 1, left[last].term);
                return Err(format!("log matching: {a} and {b} have {entry} but differ up to it"));
            }
        }
    }
    Ok(())
}

/// A learner's copy does not count, because a learner cannot replace a failed leader.
fn check_two_copies(nodes: &[&View]) -> Result<(), String> {
    for View { id, log, acknowledged, .. } in nodes {
        for &position in acknowledged {
            let has_copy =
                |it: &&&View| it.is_voter && it.durable.get(position) == log.get(position);
            if nodes.iter().filter(has_copy).count() < 2 {
                let entry = format!("{}@{}", position + 1, log[position].term);
                return Err(format!("two copies: {id} would acknowledge {entry} with one copy"));
            }
        }
    }
    Ok(())
}

/// A lease read is stale if a later leader exists.
fn check_leases(nodes: &[&View]) -> Result<(), String> {
    for holder in nodes.iter().filter(|node| node.has_lease) {
        if let Some(later) = nodes.iter().find(|node| node.is_leader && holder.term < node.term) {
            return Err(format!(
                "lease safety: {} was elected during the lease of {}",
                later.id, holder.id
            ));
        }
    }
    Ok(())
}

fn check_witness(nodes: &[&View]) -> Result<(), String> {
    let last = |node: &View| (node.durable.last().map(|it| it.term), node.durable.len());
    for node @ View { id, is_witness, .. } in nodes {
        let is_misplaced = |item: &Item| match item.content {
            Content::Command { .. } => *is_witness,
            Content::Stripped => !is_witness,
            Content::NoOp | Content::Membership(_) => false,
        };
        if node.log.iter().any(is_misplaced) {
            return Err(format!("witness contents: {id} stores the wrong kind of entry"));
        }
        if *is_witness && node.is_leader {
            return Err(format!("witness leadership: {id} was elected"));
        }
        if nodes.iter().all(|other| other.is_witness || last(other) < last(node)) {
            return Err(format!("electability: {id} would reject every data node after a restart"));
        }
    }
    Ok(())
}

/// A situation that a configuration must reach. It guards against a vacuous model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    /// Two nodes are leaders at once, in different terms.
    TwoLeaders,
    /// A leader is quiescent while a later leader has committed an entry.
    QuiescentLeaderReplaced,
    /// A node has won an election with an empty log, although a voter has not reached its term.
    FounderOutvoted,
    /// Some entry is committed.
    Commit,
    /// Every node has applied a command.
    CommandApplied,
    /// An entry is committed in a later term than its own.
    OldEntryCommitted,
    /// A node has a durable entry that conflicts with a committed one.
    Conflict,
    /// An entry of an earlier term is on a quorum of disks, and conflicts with a leader's log.
    QuorumOverruled,
    /// A node has an entry that is not durable.
    UnsyncedEntry,
    /// The final membership of a change is committed.
    MembershipChanged,
    /// A leader holds a read lease.
    Lease,
    /// A committed entry is on only one data node.
    SingleCopy,
    /// A node has won two consecutive terms.
    Reelected,
    /// A node withholds its response to a command that has one copy.
    ResponseWithheld,
    /// A node would acknowledge a command of an earlier term.
    InheritedAcknowledged,
    /// A degraded leader has committed an entry with one copy, and has a later, uncommitted one.
    CommandBlocked,
    /// A leader and a learner have a durable entry that is not committed.
    OnlyLearnerHasCopy,
    /// A learner is the leader.
    LearnerLeads,
    /// An entry is committed in a term whose leader is a learner.
    LearnerCommits,
    /// A read is confirmed.
    ReadServed,
    /// A read has begun on a node that is unaware of a later leader.
    ReadAtDeposedLeader,
    /// A follower has committed more than the leader of its term.
    FollowerAhead,
    /// A read has begun after a follower committed an entry that the leader has not.
    ReadBehindFollower,
    /// A read is confirmed while the last entry of the leader is not committed anywhere.
    ReadBeforeCommit,
}

impl Goal {
    pub(crate) fn is_reached(self, nodes: &[&View], history: &History) -> bool {
        let mut committed = history.committed.iter();
        let mut leaders = nodes.iter().filter(|node| node.is_leader);
        match self {
            Self::TwoLeaders => 1 < leaders.count(),
            Self::QuiescentLeaderReplaced => leaders.any(|leader| {
                leader.is_quiescent && committed.clone().any(|(_, term)| leader.term < *term)
            }),
            Self::FounderOutvoted => leaders.any(|leader| {
                leader.log.first().is_none_or(|first| first.term == leader.term)
                    && nodes.iter().any(|node| node.is_voter && node.term < leader.term)
            }),
            Self::Commit => committed.next().is_some(),
            Self::CommandApplied => nodes.iter().all(|node| {
                let mut applied = node.log.iter().take(node.applied);
                applied.any(|item| matches!(item.content, Content::Command { .. }))
            }),
            Self::OldEntryCommitted => committed.any(|(item, term)| item.term < *term),
            Self::Conflict => nodes.iter().any(|node| {
                node.durable
                    .iter()
                    .zip(committed.clone())
                    .any(|(own, (item, _))| !own.matches(item))
            }),
            Self::QuorumOverruled => leaders.any(|leader| {
                leader.log.iter().enumerate().any(|(position, own)| {
                    let mut older = nodes
                        .iter()
                        .filter_map(|node| node.durable.get(position))
                        .filter(|item| item.term < own.term);
                    older.next().is_some_and(|first| older.any(|second| first == second))
                })
            }),
            Self::Lease => leaders.any(|leader| leader.has_lease),
            Self::SingleCopy => (0..committed.len()).any(|at| history.copies(nodes, at) == 1),
            Self::Reelected => {
                history.leaders.iter().any(|(term, id)| history.leaders.get(&term.next()) == Some(id))
            }
            Self::ResponseWithheld => nodes.iter().any(|node| {
                node.is_withholding && Self::SingleCopy.is_reached(nodes, history)
            }),
            Self::InheritedAcknowledged => nodes.iter().any(|node| {
                node.acknowledged.iter().any(|&at| node.log[at].term < history.committed[at].1)
            }),
            Self::CommandBlocked => leaders.any(|leader| {
                leader.is_degraded
                    && leader.commit < leader.durable.len()
                    && Self::SingleCopy.is_reached(nodes, history)
            }),
            Self::OnlyLearnerHasCopy => leaders.any(|leader| {
                let mut learners = nodes.iter().filter(|node| !node.is_voter);
                committed.len() < leader.durable.len()
                    && learners.any(|learner| learner.durable == leader.durable)
            }),
            Self::LearnerLeads => leaders.any(|leader| !leader.is_voter),
            Self::LearnerCommits => leaders.any(|leader| {
                !leader.is_voter && committed.clone().any(|(item, _)| item.term == leader.term)
            }),
            Self::ReadServed => nodes.iter().any(|node| matches!(node.read, Read::Ready { .. })),
            Self::ReadAtDeposedLeader => nodes.iter().any(|node| {
                history.reads.get(&node.id).is_some_and(|start| node.term < start.term)
            }),
            Self::FollowerAhead => outrun_leader(nodes).is_some(),
            Self::ReadBehindFollower => history.has_read_behind_follower(nodes),
            Self::ReadBeforeCommit => history.has_read_before_commit(nodes),
            Self::UnsyncedEntry => nodes.iter().any(|node| node.log != node.durable),
            Self::MembershipChanged => committed.any(|(item, _)| {
                matches!(item.content, Content::Membership(voters) if !voters.is_joint())
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A follower in term 3 whose durable log has no-op entries of the given terms.
    fn follower(id: u64, terms: &[u64], commit: usize) -> View {
        let item = |&term| Item { term: Term(term), content: Content::NoOp };
        let log: Vec<_> = terms.iter().map(item).collect();
        View {
            id: NodeId(id),
            term: Term(3),
            is_voter: true,
            initial_voters: Voters { incoming: 0b1110, outgoing: 0 },
            commit,
            durable: log.clone(),
            log,
            ..View::default()
        }
    }

    fn leader(id: u64, terms: &[u64]) -> View {
        View { is_leader: true, ..follower(id, terms, 0) }
    }

    /// Returns the property that `next` violates after n1 has committed `1@1` as the leader.
    fn violated(next: &[View]) -> Option<String> {
        let mut history = History::default();
        history.observe(&[&leader(1, &[1]), &follower(2, &[1], 1), &follower(3, &[], 0)]).unwrap();
        let message = history.observe(&next.iter().collect::<Vec<_>>()).err()?;
        message.split(':').next().map(str::to_owned)
    }

    #[test]
    fn each_safety_property_detects_its_violation() {
        let later_leader = View { term: Term(4), ..leader(3, &[2]) };
        let earlier_leader = View { term: Term(2), ..leader(3, &[2]) };
        for (third, property) in [
            (follower(3, &[2], 0), None),
            (earlier_leader, None),
            (leader(3, &[1]), Some("election safety")),
            (follower(3, &[2, 3], 0), Some("log matching")),
            (later_leader, Some("leader completeness")),
            (follower(3, &[2], 1), Some("state machine safety")),
        ] {
            let next = [follower(1, &[1, 3], 0), follower(2, &[1], 0), third];
            assert_eq!(violated(&next).as_deref(), property);
        }
        let next = [follower(1, &[1], 0), follower(2, &[], 0), follower(3, &[], 0)];
        assert_eq!(violated(&next).as_deref(), Some("durability"));
    }

    #[test]
    fn the_copy_of_a_learner_satisfies_no_property() {
        let learner = || View { is_voter: false, ..follower(4, &[1, 3], 0) };
        let next = [follower(1, &[1, 3], 2), follower(2, &[1], 0), follower(3, &[], 0), learner()];
        assert_eq!(violated(&next).as_deref(), Some("durability"));
        let first = View { acknowledged: vec![1], ..follower(1, &[1, 3], 0) };
        let next = [first, follower(2, &[1], 0), follower(3, &[], 0), learner()];
        assert_eq!(violated(&next).as_deref(), Some("two copies"));
    }
}
