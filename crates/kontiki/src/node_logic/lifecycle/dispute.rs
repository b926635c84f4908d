//! Weighs a peer's rejection of this node's store ID, and reports conflicts that stop no node.
//!
//! A rejection shows only that one of the two nodes is in the wrong cluster. A wiped member and a
//! member of a recreated cluster that meets a leftover node receive the same one. The node therefore
//! stops only on further evidence, and otherwise both sides keep their data and raise an alarm.
//!
//! The first matching row applies:
//!
//! | Evidence | Result |
//! | --- | --- |
//! | The node has never had a peer | It stops. A sole founder is also fenced. |
//! | The node knows the peer with another store ID too | A dispute |
//! | The peer has a leader, and its cluster has removed the node's ID | The node stops. |
//! | The peer has a leader, the node's log is empty, and no quorum has accepted it | The node stops. |
//! | Every quorum includes a voter that rejects the node | The node stops. |
//! | Anything else | A dispute |
//!
//! A leftover node that has a leader and has removed the IDs of a recreated cluster therefore stops
//! those members.

use std::{collections::BTreeMap, time::Duration};

use kontiki_raft::{Index, Membership, NodeId, Status, StoreId, Timestamp};

use super::{fence::Place, history::Summary, record::Record, report::Report};
use crate::{Fault, Fence};

/// How long evidence counts unless it is repeated. A rejected node dials about once per second.
const EVIDENCE_LIFETIME: Duration = Duration::from_secs(10);

/// A peer's rejection of the local store ID.
#[derive(Clone, Debug)]
#[expect(clippy::exhaustive_structs, reason = "the simulator constructs it")]
pub struct Rejection {
    /// The peer that was dialed.
    pub peer: NodeId,
    /// The store ID that the peer expects of this node.
    pub known: StoreId,
    /// The store ID of this node.
    pub ours: StoreId,
    /// The store ID that this node expects of the peer.
    pub expected: Option<StoreId>,
    /// The peer's response to a probe.
    pub report: Option<Report>,
}

/// What follows from a [`Rejection`].
#[derive(Clone, Debug)]
#[expect(clippy::exhaustive_enums, reason = "every caller must handle each verdict")]
pub enum Verdict {
    /// Neither side is provably stale. Raise the alarm, and keep running.
    Dispute,
    /// Stop the node.
    Stop(Fault),
    /// Stop the node, and reject its later starts.
    Fence(Fence),
}

/// How each peer last responded to this node's store ID.
#[derive(Debug, Default)]
pub struct Responses(BTreeMap<NodeId, Response>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Response {
    Accepted,
    Rejected { until: Timestamp },
}

impl Responses {
    /// Notes a successful handshake with `peer`.
    pub fn on_accepted(&mut self, place: Place<'_>, peer: NodeId) {
        self.note(place.membership, peer, Response::Accepted);
    }

    /// Decides whether the member at `place` stops.
    #[must_use]
    pub fn weigh(
        &mut self,
        now: Timestamp,
        record: &Record,
        place: Place<'_>,
        summary: &Summary,
        rejection: &Rejection,
    ) -> Verdict {
        let Rejection { peer, known, ours, .. } = *rejection;
        let stop = Verdict::Stop(Fault::StoreChanged { peer, known, ours });
        // A cluster with this ID has a second member, although this node has never had one.
        if record.is_unproven(place.membership) {
            return Verdict::Fence(Fence::Wiped { cluster: record.cluster });
        }
        if place.has_always_been_alone() {
            return stop;
        }
        // Each side has a history with another node in the place of the other.
        if rejection.is_mutual() {
            return Verdict::Dispute;
        }
        self.note(place.membership, peer, Response::Rejected { until: now + EVIDENCE_LIFETIME });
        // A leftover node has no leader, so its membership proves nothing about the present.
        let details = rejection.report.as_ref().and_then(|report| report.details.as_ref());
        let active = details.and_then(|details| details.active.as_deref());
        let is_removed = active.is_some_and(|membership| membership.has_removed(place.id));
        let is_superseded = active.is_some() && summary.is_blank && !self.has_quorum(place);
        if is_removed || is_superseded || self.is_shut_out(now, place.membership) {
            stop
        } else {
            Verdict::Dispute
        }
    }

    /// Decides whether the node with `status` stops after a rejection by `peer` on a custom transport, which
    /// cannot probe that peer.
    pub(crate) fn is_conclusive(
        &mut self,
        now: Timestamp,
        status: &Status<'_>,
        peer: NodeId,
    ) -> bool {
        let membership = status.membership;
        self.note(membership, peer, Response::Rejected { until: now + EVIDENCE_LIFETIME });
        let has_grown = membership.is_lone_voter(status.id) && membership.next_id <= peer;
        // A leader has a quorum, and this node has accepted it, so the rejection is not mutual.
        let is_from_leader = status.soft_state.leader == Some(peer);
        // A node with entries may have the last copy, if the majority was wiped.
        let is_blank = status.last.index == Index::ZERO && status.damaged.is_none();
        has_grown || is_from_leader || (is_blank && self.is_shut_out(now, membership))
    }

    fn note(&mut self, membership: &Membership, peer: NodeId, response: Response) {
        self.0.insert(peer, response);
        self.0.retain(|id, _| membership.member(*id).is_some());
    }

    /// Whether a quorum has accepted this node.
    fn has_quorum(&self, place: Place<'_>) -> bool {
        let accepts = |voter| voter == place.id || self.0.get(&voter) == Some(&Response::Accepted);
        place.membership.has_quorum(accepts)
    }

    /// Whether every quorum includes a voter that rejects this node. It then cannot serve anyway.
    fn is_shut_out(&self, now: Timestamp, membership: &Membership) -> bool {
        let rejects = |voter| matches!(self.0.get(&voter), Some(Response::Rejected { until }) if now < *until);
        !membership.has_quorum(|voter| !rejects(voter))
    }
}

impl Rejection {
    /// Whether this node rejects the peer too. Without a report, it may.
    fn is_mutual(&self) -> bool {
        let found = self.report.as_ref().map(|report| report.store);
        self.expected.is_some() && self.expected != found
    }
}

/// Reports a peer that has this cluster's ID but another history. It ends with its cause.
#[derive(Debug, Default)]
pub(crate) struct Alarm(Option<(NodeId, Timestamp)>);

impl Alarm {
    pub(crate) fn raise(&mut self, now: Timestamp, peer: NodeId) {
        self.0 = Some((peer, now + EVIDENCE_LIFETIME));
    }

    /// Returns the peer of the latest conflict, unless that has expired.
    pub(crate) fn peer(&self, now: Timestamp) -> Option<NodeId> {
        self.0.filter(|(_, until)| now < *until).map(|(peer, _)| peer)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::node_logic::lifecycle::report::{Details, State};

    const START: Timestamp = Timestamp(0);

    fn voters(ids: &[u64]) -> Membership {
        Membership::of_voters(ids.iter().map(|id| (NodeId(*id), format!("n{id}:1"))))
    }

    /// The node `n1`.
    struct Subject {
        initial: Membership,
        membership: Membership,
        summary: Summary,
        responses: Responses,
    }

    impl Subject {
        fn among(ids: &[u64]) -> Self {
            Self {
                initial: voters(ids),
                membership: voters(ids),
                summary: Summary::default(),
                responses: Responses::default(),
            }
        }

        fn stops(&mut self, now: Timestamp, rejection: &Rejection) -> bool {
            let Self { initial, membership, summary, responses } = self;
            let place = Place { id: NodeId(1), membership, initial, advertised: None };
            let record = Record::without_lineage(1, StoreId(1));
            !matches!(responses.weigh(now, &record, place, summary, rejection), Verdict::Dispute)
        }

        fn accept(&mut self, peer: u64) {
            let Self { initial, membership, responses, .. } = self;
            let place = Place { id: NodeId(1), membership, initial, advertised: None };
            responses.on_accepted(place, NodeId(peer));
        }
    }

    /// `active` lists the voters of the peer's cluster, if that has a leader.
    fn by(peer: u64, active: Option<&[u64]>) -> Rejection {
        let active = active.map(|ids| Arc::new(voters(ids)));
        let report = Report {
            store: StoreId(peer),
            incarnation: 0,
            address: "".into(),
            state: State::Member { cluster: 1, invitation: None },
            details: Some(Details { id: NodeId(peer), active, origin: None }),
        };
        Rejection {
            peer: NodeId(peer),
            known: StoreId(9),
            ours: StoreId(1),
            expected: None,
            report: Some(report),
        }
    }

    #[test]
    fn a_member_stops_only_while_every_quorum_rejects_it() {
        let mut subject = Subject::among(&[1, 2, 3]);
        assert!(!subject.stops(START, &by(2, None)));
        subject.accept(2);
        assert!(!subject.stops(START, &by(3, None)));
        let later = START + EVIDENCE_LIFETIME;
        assert!(!subject.stops(later, &by(2, None)), "the rejection by n3 has expired");
        assert!(subject.stops(later, &by(3, None)));
    }

    #[test]
    fn a_mutual_rejection_stops_neither_side() {
        let mut subject = Subject::among(&[1, 2]);
        let mutual = Rejection { expected: Some(StoreId(7)), ..by(2, Some(&[2, 3])) };
        assert!(!subject.stops(START, &mutual));
        assert!(!subject.stops(START, &Rejection { report: None, ..mutual.clone() }));
        assert!(subject.stops(START, &Rejection { expected: Some(StoreId(2)), ..mutual }));
    }

    #[test]
    fn a_running_cluster_stops_a_removed_member_and_a_blank_one_without_a_quorum() {
        let mut subject = Subject::among(&[1, 2, 3]);
        let listing = by(3, Some(&[1, 3, 4]));
        assert!(!subject.stops(START, &listing));
        subject.summary.is_blank = true;
        assert!(subject.stops(START, &listing));
        subject.accept(2);
        assert!(!subject.stops(START, &listing));
        assert!(subject.stops(START, &by(3, Some(&[3]))));
    }

    #[test]
    fn a_sole_voter_stops_unless_it_has_had_peers() {
        assert!(Subject::among(&[1]).stops(START, &by(2, None)));
        let mut shrunk = Subject { initial: voters(&[1, 2]), ..Subject::among(&[1]) };
        shrunk.membership.next_id = NodeId(3);
        assert!(!shrunk.stops(START, &by(5, None)));
    }

    #[test]
    fn the_alarm_ends_with_its_cause() {
        let mut alarm = Alarm::default();
        assert_eq!(alarm.peer(START), None);
        alarm.raise(START, NodeId(2));
        assert_eq!(alarm.peer(START + EVIDENCE_LIFETIME / 2), Some(NodeId(2)));
        assert_eq!(alarm.peer(START + EVIDENCE_LIFETIME), None);
    }
}
