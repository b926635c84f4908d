//! Detects a sole voter whose disk was rolled back to a time before its cluster grew.
//!
//! Its store ID and lineage are intact, and it elects itself, so only the memberships reveal it. No
//! membership can succeed that of a sole voter unless that voter has stored it. A peer that has
//! committed a later one therefore proves that the voter has lost entries.
//!
//! The comparison has two known gaps. A rolled-back founder sends entries to the learners that it
//! lists. With a custom transport, or if it lists all later voters and has purged its log, a
//! conflicting entry can stop them before it is fenced. And if it grows a cluster of its own and
//! then leaves, the members of that cluster can fence the sole voter that had replaced it.
//!
//! A peer on a custom transport, or of a release before level 6, sends no history. It fences the voter
//! only if it leads under an ID that the voter does not know. Any other leader raises a dispute.

use std::sync::Arc;

use kontiki_raft::{
    EntryId, Index, MemberRole, Membership, NodeId, Promotion, RaftCore, Status, Term,
};

use super::fence::Place;
use crate::{
    Fence,
    codec::{DecodeError, Reader, put},
};

/// What the identity rules need to know about the log of a running member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Summary {
    /// What the member sends before any message on a connection.
    pub history: History,
    /// The latest committed membership, while the member knows a leader.
    pub active: Option<Arc<Membership>>,
    /// Whether the log has never had an entry.
    pub is_blank: bool,
}

/// The positions of a member's memberships.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// Set if it is the only voter and its log is intact. It has been so since the mark's index.
    alone: Option<Mark>,
    /// Its latest committed membership, if that has several voters.
    grown: Option<Mark>,
}

/// Orders the memberships of one cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Mark {
    /// An index at which the membership was in effect.
    index: Index,
    next_id: NodeId,
    /// The lowest ID among its members.
    oldest: NodeId,
}

/// The result of comparing the histories of two members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "every caller must handle each result")]
pub enum Comparison {
    /// They may exchange messages.
    Compatible,
    /// The local member must stop.
    Stale(Fence),
    /// The peer is stale, or neither side is provably so. Its messages could stop this member, so they must
    /// not be delivered. Raise the alarm, and respond with the local history, because nobody dials a removed
    /// peer.
    Conflict,
}

impl Summary {
    /// Summarizes `core`. Call it again after each change of the membership, before that change
    /// can be committed. The other fields may lag.
    #[must_use]
    pub fn of(core: &RaftCore) -> Self {
        let status = core.status();
        let committed = core.committed_membership(status.commit_index);
        // A joiner starts with a membership at index 0 that may never be committed.
        let grown = committed.as_ref().filter(|(at, membership)| {
            at.index != Index::ZERO && (membership.is_joint() || 1 < membership.voters().count())
        });
        // A rolled-back voter can still change its membership, for example to record a store ID.
        let memberships: Vec<_> = core.memberships().collect();
        let alone_since = (memberships.into_iter().rev())
            .take_while(|(_, membership)| membership.is_lone_voter(status.id))
            .last()
            .filter(|_| is_alone(&status));
        let history = History {
            alone: alone_since.map(|(at, _)| Mark::of(at, status.membership)),
            grown: grown.map(|(at, membership)| Mark::of(*at, membership)),
        };
        let active = committed.filter(|_| status.soft_state.leader.is_some());
        Self {
            history,
            active: active.map(|(_, membership)| membership),
            is_blank: status.last.index == Index::ZERO && status.damaged.is_none(),
        }
    }
}

/// A corrupt log may have lost its later memberships. That node does not lead, and gets repaired.
fn is_alone(status: &Status<'_>) -> bool {
    status.membership.is_lone_voter(status.id) && status.damaged.is_none()
}

/// Decides whether a node with `status` may follow the `leader` of `term`. This covers the peers that send
/// no history.
#[must_use]
pub fn on_other_leader(status: &Status<'_>, leader: NodeId, term: Term) -> Comparison {
    if !is_alone(status) {
        return Comparison::Compatible;
    }
    // The addition of a member is committed before that member can lead.
    let is_unknown = status.membership.next_id <= leader;
    // A demoted voter is promoted only by hand, so no promotion of such a learner is committed in this
    // log. Either the log was rolled back, or the message is late, and from a learner that was elected
    // with a promotion that has since been overwritten.
    let is_newcomer = status.membership.member(leader).is_some_and(|member| {
        matches!(member.role, MemberRole::Learner { promotion } if promotion != Promotion::ByHand)
    });
    // Since this node became the only voter, nobody can have won without its vote.
    let lacks_vote =
        status.term() < term || (status.term() == term && status.voted_for != Some(leader));
    if is_unknown {
        Comparison::Stale(Fence::RolledBack { peer: leader })
    } else if is_newcomer || (status.membership_at.term < term && lacks_vote) {
        // A former voter, too, proves nothing: it may be the one that was rolled back.
        Comparison::Conflict
    } else {
        Comparison::Compatible
    }
}

impl History {
    /// Compares the history of the member at `place` with that of an admitted `peer`.
    #[must_use]
    pub fn compare(&self, place: Place<'_>, peer: NodeId, theirs: &Self) -> Comparison {
        // A removed member may have started a history of its own, and may have added the peer to it.
        let is_successor =
            place.trusts(peer) && theirs.grown.is_none_or(|grown| place.trusts(grown.oldest));
        let is_outgrown = theirs.outgrows(self);
        let are_both_alone = self.alone.is_some() && theirs.alone.is_some();
        if is_outgrown && is_successor {
            Comparison::Stale(Fence::RolledBack { peer })
        } else if self.outgrows(theirs) || is_outgrown || are_both_alone {
            Comparison::Conflict
        } else {
            Comparison::Compatible
        }
    }

    fn outgrows(&self, other: &Self) -> bool {
        let Some(alone) = other.alone else { return false };
        // A snapshot advances the index of a membership, so the member IDs count as well.
        let has_grown = self
            .grown
            .is_some_and(|grown| alone.index < grown.index || alone.next_id < grown.next_id);
        // Two sole voters can be ordered only if one has been so from the start.
        let has_taken_over =
            alone.index == Index::ZERO && self.alone.is_some_and(|own| Index::ZERO < own.index);
        has_grown || has_taken_over
    }

    pub(crate) fn encode(&self, buf: &mut Vec<u8>) {
        for mark in [self.alone, self.grown] {
            buf.push(u8::from(mark.is_some()));
            if let Some(Mark { index, next_id, oldest }) = mark {
                put(buf, index.get());
                put(buf, next_id.get());
                put(buf, oldest.get());
            }
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { alone: Mark::decode(reader)?, grown: Mark::decode(reader)? })
    }
}

impl Mark {
    fn of(at: EntryId, membership: &Membership) -> Self {
        let next_id = membership.next_id;
        let oldest = membership.members.iter().map(|member| member.id).fold(next_id, NodeId::min);
        Self { index: at.index, next_id, oldest }
    }

    fn decode(reader: &mut Reader) -> Result<Option<Self>, DecodeError> {
        if !reader.bool()? {
            return Ok(None);
        }
        Ok(Some(Self {
            index: Index(reader.number()?),
            next_id: NodeId(reader.number()?),
            oldest: NodeId(reader.number()?),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark(index: u64, next_id: u64) -> Mark {
        Mark { index: Index(index), next_id: NodeId(next_id), oldest: NodeId(1) }
    }

    #[test]
    fn only_a_later_membership_fences_a_sole_voter() {
        let mut membership = Membership::of_voters([(NodeId(1), "a:1")]);
        membership.next_id = NodeId(3);
        let place = Place {
            id: NodeId(1),
            membership: &membership,
            initial: &membership,
            advertised: None,
        };
        let own = History { alone: Some(mark(10, 3)), grown: None };
        let compare = |peer, grown| own.compare(place, peer, &History { alone: None, grown });
        let peer = NodeId(3);
        let stale = Comparison::Stale(Fence::RolledBack { peer });
        assert_eq!(compare(peer, Some(mark(11, 3))), stale);
        assert_eq!(compare(peer, Some(mark(4, 4))), stale, "the voter has made a snapshot");
        assert_eq!(compare(peer, Some(mark(9, 3))), Comparison::Compatible, "it has shrunk");
        assert_eq!(compare(peer, None), Comparison::Compatible);
        assert_eq!(compare(NodeId(2), Some(mark(11, 4))), Comparison::Conflict, "n2 is removed");
        let fork = Mark { oldest: NodeId(2), ..mark(11, 4) };
        assert_eq!(compare(peer, Some(fork)), Comparison::Conflict, "n2 has added the peer");

        let alone = |index| History { alone: Some(mark(index, 3)), grown: None };
        assert_eq!(alone(0).compare(place, peer, &alone(10)), stale);
        for theirs in [0, 5, 20] {
            assert_eq!(own.compare(place, peer, &alone(theirs)), Comparison::Conflict);
        }

        let later = History { alone: None, grown: Some(mark(11, 3)) };
        assert_eq!(later.compare(place, peer, &own), Comparison::Conflict);
    }

    #[test]
    fn a_history_survives_its_encoding() {
        let history = History { alone: Some(mark(1, 2)), grown: Some(mark(u64::MAX, 4)) };
        for history in [history, History::default()] {
            let mut encoded = Vec::new();
            history.encode(&mut encoded);
            assert_eq!(History::decode(&mut Reader(encoded.clone().into())).unwrap(), history);
            encoded.pop();
            History::decode(&mut Reader(encoded.into())).unwrap_err();
        }
    }
}
