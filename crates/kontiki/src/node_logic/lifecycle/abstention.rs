//! Keeps an empty node out of elections once a founder has rejected its store ID.
//!
//! Wiped founders accept each other, so a majority of them could elect a leader without any data, while
//! the survivor has all of it. They cannot distinguish that survivor from a node that is left from an
//! earlier cluster, so they wait instead of stopping.
//!
//! The wait ends when the peer or a leader accepts the node. Silence does not end it, because the survivor
//! may only be restarting. It is not stored, so an operator who stops the peer and restarts the node can
//! bootstrap a new cluster. A node with a vote or an entry never waits, so a leftover node cannot stop the
//! members that have had a leader. It can keep a founder that starts late from joining their quorum.
//!
//! The core is unaware of this. It receives no vote requests and no responses to its pre-votes, so it
//! never becomes a candidate. Those pre-votes change no state, and reveal whether a peer accepts the node.

use std::collections::BTreeSet;

use kontiki_raft::{Body, Index, NodeId, Status};

/// The evidence that keeps a node out of elections.
#[derive(Debug, Default)]
pub(crate) struct Abstention {
    /// The founders that have rejected the empty node, and have not accepted it since.
    rejected_by: BTreeSet<NodeId>,
    /// The last leader that has contacted the empty node.
    leader: Option<NodeId>,
}

impl Abstention {
    /// Notes that `peer` has rejected the store ID of the node with `status`.
    pub(crate) fn on_rejected(&mut self, status: &Status<'_>, peer: NodeId) {
        // An empty node still has the membership with which it first started.
        if is_empty(status) && status.membership.member(peer).is_some() {
            self.rejected_by.insert(peer);
            self.leader = status.soft_state.leader.or(self.leader);
        }
    }

    /// Whether messages must be passed to [`admits`](Self::admits).
    pub(crate) fn has_rejections(&self) -> bool {
        !self.rejected_by.is_empty()
    }

    /// Returns whether the node with `status` may receive a message.
    pub(crate) fn admits(&mut self, status: &Status<'_>, from: NodeId, body: &Body) -> bool {
        match body {
            _ if !is_empty(status) => *self = Self::default(),
            // A peer responds only to a node that it accepts. Its requests prove nothing, because a
            // custom transport checks only the sender.
            Body::RequestVoteReply(_) => _ = self.rejected_by.remove(&from),
            Body::AppendEntries(_) => self.leader = Some(from),
            _ => {}
        }
        let is_electoral = matches!(
            body,
            Body::RequestVote(_) | Body::RequestVoteReply(_) | Body::TimeoutNow { .. }
        );
        !is_electoral || self.awaited_peer(status).is_none()
    }

    /// Returns a founder whose rejection keeps the node with `status` waiting.
    pub(crate) fn awaited_peer(&self, status: &Status<'_>) -> Option<NodeId> {
        let is_accepted = self.leader.is_some_and(|leader| !self.rejected_by.contains(&leader));
        self.rejected_by.first().copied().filter(|_| is_empty(status) && !is_accepted)
    }
}

/// Whether the node has neither a vote nor an entry. It may have adopted the term of a peer.
fn is_empty(status: &Status<'_>) -> bool {
    status.voted_for.is_none() && status.last.index == Index::ZERO && status.damaged.is_none()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kontiki_raft::{
        AppendEntries, Config, EntryId, Membership, Recovered, RequestVote, RequestVoteReply,
        Round, Session, Term, Timestamp, VoteKind,
    };

    use super::*;
    use crate::Replica;

    const SURVIVOR: NodeId = NodeId(3);
    const OTHER: NodeId = NodeId(2);

    const REQUEST: Body = Body::RequestVote(RequestVote {
        kind: VoteKind::Vote,
        for_term: Term(1),
        last: EntryId::ZERO,
    });
    const REPLY: Body = Body::RequestVoteReply(RequestVoteReply {
        kind: VoteKind::PreVote,
        for_term: Term(1),
        granted: true,
    });
    const HEARTBEAT: Body = Body::AppendEntries(AppendEntries {
        session: Session(1),
        round: Round(1),
        prev: EntryId::ZERO,
        commit: Index::ZERO,
        held_by_all: Index::ZERO,
        readmission: None,
        entries: Vec::new(),
    });

    /// The node `n1` among five founders.
    fn founder() -> Replica {
        let voters = Membership::of_voters((1..=5).map(|id| (NodeId(id), format!("n{id}:1"))));
        let memberships = vec![(EntryId::ZERO, Arc::new(voters))];
        let recovered = Recovered { memberships, is_pristine: true, ..Recovered::default() };
        Replica::new(Config::new(NodeId(1), 1), recovered, Timestamp(0)).unwrap()
    }

    fn rejected(status: &Status<'_>, peer: NodeId) -> Abstention {
        let mut abstention = Abstention::default();
        abstention.on_rejected(status, peer);
        abstention
    }

    #[test]
    fn a_node_waits_until_every_founder_that_has_rejected_it_responds() {
        let founder = founder();
        let status = &founder.status();
        let mut abstention = rejected(status, SURVIVOR);
        abstention.on_rejected(status, NodeId(4));
        for body in [REQUEST, REPLY, Body::TimeoutNow { last: EntryId::ZERO }] {
            assert!(!abstention.admits(status, OTHER, &body), "{body:?}");
        }
        assert!(!abstention.admits(status, SURVIVOR, &REQUEST));
        assert_eq!(abstention.awaited_peer(status), Some(SURVIVOR));
        assert!(!abstention.admits(status, SURVIVOR, &REPLY));
        assert!(abstention.admits(status, NodeId(4), &REPLY));
        assert!(abstention.admits(status, OTHER, &REQUEST));
    }

    #[test]
    fn a_leader_ends_the_wait_unless_it_rejects_the_node() {
        let founder = founder();
        let status = &founder.status();
        let mut abstention = rejected(status, SURVIVOR);
        assert!(abstention.admits(status, SURVIVOR, &HEARTBEAT));
        assert_eq!(abstention.awaited_peer(status), Some(SURVIVOR));
        assert!(abstention.admits(status, OTHER, &HEARTBEAT));
        abstention.on_rejected(status, SURVIVOR);
        assert_eq!(abstention.awaited_peer(status), None);
        abstention.on_rejected(status, OTHER);
        assert_eq!(abstention.awaited_peer(status), Some(OTHER));
    }

    #[test]
    fn only_an_empty_node_waits_and_only_for_a_founder() {
        let founder = founder();
        let waits =
            |status: &Status<'_>, peer| rejected(status, peer).awaited_peer(status).is_some();
        assert!(!waits(&founder.status(), NodeId(6)));
        let mut status = founder.status();
        status.soft_state.term = Term(2);
        assert!(waits(&status, SURVIVOR));
        status.voted_for = Some(OTHER);
        assert!(!waits(&status, SURVIVOR));
        status.voted_for = None;
        status.last.index = Index(1);
        assert!(!waits(&status, SURVIVOR));
    }
}
