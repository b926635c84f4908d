//! Operator warnings, logged once when a condition starts and once when it ends.

use std::{collections::BTreeMap, time::Duration};

use kontiki::{NodeId, Status, clock::Timestamp, health::Slowness};

/// A write pending for longer counts as stalled. A healthy disk syncs in milliseconds.
const DISK_STALL_THRESHOLD: Duration = Duration::from_secs(1);

/// The active warning conditions.
#[derive(Debug)]
pub(crate) struct WarningTracker {
    /// How long the leader may be missing, or a peer unresponsive, before a warning.
    timeout: Duration,
    /// When the leader was first seen to be missing.
    leaderless: Option<Timestamp>,
    is_quorum_lost: bool,
    /// Whether the members that the witness waits for have been named.
    has_named_awaited: bool,
    is_stalled: bool,
    /// Unresponsive peers. Names are cached, because a removed member's name cannot be looked up.
    silent: BTreeMap<NodeId, String>,
    /// Slow members, with their cached names.
    slow: BTreeMap<NodeId, String>,
}

/// A sample of the Raft status.
#[derive(Clone, Debug, Default)]
pub(crate) struct Moment {
    now: Timestamp,
    has_leader: bool,
    /// See [`kontiki::health::Redundancy::awaited`].
    awaited: Vec<NodeId>,
    /// The start time of the oldest pending disk write.
    oldest_write: Option<Timestamp>,
    /// The send time of the latest message that each peer acknowledged. Empty except on the leader.
    peers: Vec<(NodeId, Timestamp)>,
    slow: Vec<(NodeId, Slowness)>,
}

impl From<&Status> for Moment {
    fn from(status: &Status) -> Self {
        let members = status.health.iter().flat_map(|health| &health.members);
        Self {
            now: status.now,
            has_leader: status.soft_state.leader.is_some(),
            awaited: status.redundancy.awaited.clone(),
            oldest_write: status.oldest_write,
            peers: status.progress.iter().map(|peer| (peer.id, peer.acked_at)).collect(),
            slow: members.filter_map(|it| Some((it.id, it.slowness?))).collect(),
        }
    }
}

/// The start or end of a warning condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Transition {
    QuorumLost,
    MemberAwaited(String),
    LeaderFound,
    DiskStalled,
    DiskRecovered,
    PeerUnresponsive(String),
    PeerRecovered(String),
    MemberSlow(String, Slowness),
    MemberNoLongerSlow(String),
}

impl WarningTracker {
    pub(crate) fn new(election_timeout: Duration) -> Self {
        let (leaderless, silent) = (None, BTreeMap::new());
        let timeout = 3 * election_timeout;
        Self {
            timeout,
            leaderless,
            is_quorum_lost: false,
            has_named_awaited: false,
            is_stalled: false,
            silent,
            slow: BTreeMap::new(),
        }
    }

    /// Returns the conditions that started or ended since the previous call.
    pub(crate) fn observe(
        &mut self,
        moment: &Moment,
        name: impl Fn(NodeId) -> String,
    ) -> Vec<Transition> {
        let mut transitions = Vec::new();
        let now = moment.now;
        if moment.has_leader {
            self.leaderless = None;
            if std::mem::take(&mut self.is_quorum_lost) {
                transitions.push(Transition::LeaderFound);
            }
        } else if !self.is_quorum_lost && self.timeout < now - *self.leaderless.get_or_insert(now) {
            self.is_quorum_lost = true;
            transitions.push(Transition::QuorumLost);
        }
        let is_waiting = self.is_quorum_lost && !moment.awaited.is_empty();
        if !std::mem::replace(&mut self.has_named_awaited, is_waiting) && is_waiting {
            transitions
                .extend(moment.awaited.iter().map(|&id| Transition::MemberAwaited(name(id))));
        }
        let is_stalled = moment.oldest_write.is_some_and(|at| DISK_STALL_THRESHOLD < now - at);
        if std::mem::replace(&mut self.is_stalled, is_stalled) != is_stalled {
            transitions.push(if is_stalled {
                Transition::DiskStalled
            } else {
                Transition::DiskRecovered
            });
        }
        // Drop peers that are no longer tracked. After a leader change, the new leader reports
        // them.
        self.silent.retain(|id, _| moment.peers.iter().any(|(peer, _)| peer == id));
        for &(peer, acked_at) in &moment.peers {
            let is_silent = self.timeout < now - acked_at;
            if !is_silent && let Some(name) = self.silent.remove(&peer) {
                transitions.push(Transition::PeerRecovered(name));
            } else if is_silent && !self.silent.contains_key(&peer) {
                let name = name(peer);
                self.silent.insert(peer, name.clone());
                transitions.push(Transition::PeerUnresponsive(name));
            }
        }
        let has_ended = |id: &NodeId, _: &mut String| moment.slow.iter().all(|(it, _)| it != id);
        let ended = self.slow.extract_if(.., has_ended);
        transitions.extend(ended.map(|(_, name)| Transition::MemberNoLongerSlow(name)));
        for &(id, cause) in &moment.slow {
            if self.slow.insert(id, name(id)).is_none() {
                transitions.push(Transition::MemberSlow(name(id), cause));
            }
        }
        transitions
    }
}

impl Transition {
    pub(crate) fn log(&self) {
        match self {
            Self::QuorumLost => tracing::warn!(
                "no leader: a quorum is down or unreachable; writes are unavailable until quorum \
                 is restored",
            ),
            Self::MemberAwaited(name) => tracing::warn!(
                name,
                "the witness rejects this member, because another data node leads or has later \
                 writes; start or reconnect that node",
            ),
            Self::LeaderFound => tracing::warn!("the cluster has a leader again"),
            Self::DiskStalled => tracing::warn!(
                "disk stalled: a Raft log write has been pending for more than \
                 {DISK_STALL_THRESHOLD:?}",
            ),
            Self::DiskRecovered => tracing::warn!("disk recovered: Raft log writes have resumed"),
            Self::PeerUnresponsive(name) => {
                tracing::warn!(name, "peer is not responding; it is down or unreachable");
            }
            Self::PeerRecovered(name) => tracing::warn!(name, "peer is responding again"),
            Self::MemberSlow(name, cause) => tracing::warn!(
                name,
                cause = cause.name(),
                "member is much slower than its peers; it may lose the leadership",
            ),
            Self::MemberNoLongerSlow(name) => tracing::warn!(name, "member is no longer slow"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Timestamp {
        Timestamp(0) + Duration::from_secs(seconds)
    }

    #[test]
    fn the_member_that_a_witness_waits_for_is_named_once() {
        let found = warnings(&vec![Moment { awaited: vec![NodeId(2)], ..Moment::default() }; 8]);
        assert!(
            matches!(found[..], [(_, Transition::QuorumLost), (_, Transition::MemberAwaited(_))]),
            "{found:?}"
        );
    }

    /// Returns the warnings for samples taken one second apart.
    fn warnings(moments: &[Moment]) -> Vec<(usize, Transition)> {
        let mut tracker = WarningTracker::new(Duration::from_secs(1));
        let name = |peer: NodeId| peer.to_string();
        let observe = |(second, moment): (usize, &Moment)| {
            let moment = Moment { now: at(100 + second as u64), ..moment.clone() };
            tracker
                .observe(&moment, name)
                .into_iter()
                .map(|transition| (second, transition))
                .collect::<Vec<_>>()
        };
        moments.iter().enumerate().flat_map(observe).collect()
    }

    #[test]
    fn quorum_loss_and_recovery_are_each_reported_once() {
        let (led, lost) = (Moment { has_leader: true, ..Moment::default() }, Moment::default());
        let mut moments = vec![lost.clone(); 3]; // a normal election causes no warning
        moments.push(led.clone());
        moments.extend(vec![lost; 8]);
        moments.extend([led.clone(), led]);
        assert_eq!(
            warnings(&moments),
            [(8, Transition::QuorumLost), (12, Transition::LeaderFound)]
        );
    }

    #[test]
    fn a_slow_member_and_its_recovery_are_each_reported_once() {
        let normal = Moment { has_leader: true, ..Moment::default() };
        let slow = Moment { slow: vec![(NodeId(2), Slowness::Disk)], ..normal.clone() };
        assert_eq!(
            warnings(&[normal.clone(), slow.clone(), slow, normal.clone(), normal]),
            [
                (1, Transition::MemberSlow("n2".into(), Slowness::Disk)),
                (3, Transition::MemberNoLongerSlow("n2".into()))
            ]
        );
    }

    #[test]
    fn a_disk_stall_and_its_recovery_are_each_reported_once() {
        let idle = Moment { has_leader: true, ..Moment::default() };
        let stalled = Moment { oldest_write: Some(at(101)), ..idle.clone() };
        let mut moments = vec![idle.clone()];
        moments.extend(vec![stalled; 12]);
        moments.extend([idle.clone(), idle]);
        assert_eq!(
            warnings(&moments),
            [(3, Transition::DiskStalled), (13, Transition::DiskRecovered)]
        );
    }

    #[test]
    fn an_unresponsive_peer_and_its_recovery_are_each_reported_once() {
        let leads = |acked_at: [u64; 2]| Moment {
            has_leader: true,
            peers: vec![(NodeId(2), at(acked_at[0])), (NodeId(3), at(acked_at[1]))],
            ..Moment::default()
        };
        let follows = Moment { has_leader: true, ..Moment::default() };
        let moments = [
            leads([100, 100]),
            leads([101, 100]),
            leads([102, 100]),
            leads([103, 100]),
            leads([104, 100]),
            leads([105, 100]),
            leads([106, 106]),
            leads([106, 106]),
            leads([106, 108]),
            leads([106, 109]),
            leads([106, 110]),
            follows, // a follower does not track peers
            leads([112, 112]),
        ];
        let (n2, n3) = (NodeId(2).to_string(), NodeId(3).to_string());
        let expected = [
            (4, Transition::PeerUnresponsive(n3.clone())),
            (6, Transition::PeerRecovered(n3)),
            (10, Transition::PeerUnresponsive(n2)),
        ];
        assert_eq!(warnings(&moments), expected);
    }
}
