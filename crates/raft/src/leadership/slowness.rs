//! Members that are slow instead of dead, and the replacement of a slow leader.
//!
//! Health reports carry each member's sync time and round trips. From them, every node estimates how
//! long a commit would take with each voter as the leader. A leader whose own time has been much longer
//! than a peer's for a while transfers its leadership. That is an ordinary transfer, so a wrong
//! estimate cannot affect safety.
//!
//! Slowness that is caused by the load follows the leadership. Every node therefore doubles the period
//! of observation each time it sees a slow leader replaced.

use std::{cmp::Reverse, collections::BTreeMap, fmt, time::Duration};

use crate::{
    Index, NodeId, RaftCore, Round, Timestamp, consensus::node::Node,
    consensus::replicate::Leading, health::assessment::Assessment,
};

/// A time is much longer than another if it is at least this many times as long,
const RATIO_MIN: u32 = 3;
/// and longer by at least this much.
const DIFFERENCE_MIN: Duration = Duration::from_millis(50);

/// Slowness counts once it has lasted for this many election timeouts,
const OBSERVATION_TIMEOUTS: u32 = 5;
/// and at least this long, because a short election timeout does not make a disk steadier.
const OBSERVATION_MIN: Duration = Duration::from_secs(5);

/// The observation of a leader grows to at most 64 times its length.
const DOUBLINGS_MAX: u32 = 6;

/// The observation returns to its length if no slow leader is replaced within this many of them.
const CALM_OBSERVATIONS: u32 = 10;

/// The reason why a voter is much slower than its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Slowness {
    /// Its log takes much longer to sync.
    Disk,
    /// Even its fastest link is much slower than a link between two other voters. This is normal
    /// for the only member at a distant site.
    Links,
}

impl Slowness {
    /// Returns a stable name in `snake_case`, for metric labels and machine-readable output.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Disk => "slow_disk",
            Self::Links => "slow_links",
        }
    }
}

/// The text follows the name of the member, as in "n2 has a slow disk".
impl fmt::Display for Slowness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Disk => "has a slow disk",
            Self::Links => "has slow links",
        })
    }
}

/// What a node has observed of slow members.
#[derive(Clone, Debug, Default)]
pub(crate) struct Observations {
    /// See [`RaftCore::yield_when_slow`].
    yields: bool,
    /// The voters that are slow, and since when.
    members: BTreeMap<NodeId, (Slowness, Timestamp)>,
    /// The leader and the time since which a peer would have been much faster.
    slow_leader: Option<(NodeId, Timestamp)>,
    doublings: u32,
    doubled_at: Timestamp,
}

fn is_much_longer(time: Duration, other: Duration) -> bool {
    other.saturating_mul(RATIO_MIN) <= time && other.saturating_add(DIFFERENCE_MIN) <= time
}

impl RaftCore {
    /// Makes this node transfer its leadership if a peer would commit much faster. This needs
    /// [periodic reports](crate::Reporting::Periodic) from all voters.
    ///
    /// A peer with a lower [priority](crate::Config::priority) takes over only from a leader with a
    /// slow disk. A peer with a higher one does not get the leadership back while its disk is slow.
    pub fn yield_when_slow(&mut self) {
        self.node.observations.yields = true;
    }

    /// Updates the observations. Runs once per report interval.
    pub(crate) fn observe_slowness(&mut self) {
        let leader = self.soft_state().leader;
        let leading = self.state.leading();
        let node = &self.node;
        let voters = node.memberships.current().voters();
        let members = voters.filter_map(|id| {
            let cause = node.slowness(id)?;
            let known = node.observations.members.get(&id).filter(|(known, _)| *known == cause);
            Some((id, known.copied().unwrap_or((cause, node.now))))
        });
        let members = members.collect();
        let assessment = Assessment { node, leading, after: Round::default() };
        let is_slow = leader.is_some_and(|leader| {
            node.memberships.current().data_voters().any(|id| assessment.is_faster(id, leader))
        });
        self.node.observations.members = members;
        if let Some(leader) = leader {
            self.node.observe_leader(leader, is_slow);
        }
    }
}

impl Leading {
    /// Transfers leadership to a much faster peer, once this node has been slow for long enough.
    pub(crate) fn maybe_yield_to_faster(&mut self, node: &mut Node) {
        let Observations { yields, slow_leader, .. } = node.observations;
        let own = node.config.id;
        let is_due = slow_leader
            .is_some_and(|(id, since)| id == own && since + node.leader_observation() <= node.now);
        if !yields || !is_due {
            return;
        }
        let has_slow_disk = node.slowness(own) == Some(Slowness::Disk);
        let assessment = Assessment { node, leading: Some(self), after: Round::default() };
        let faster = self.successor(node, |id, progress| {
            (has_slow_disk || node.config.priority <= progress.report.priority)
                && progress.caught_up_since.is_some_and(|since| node.is_trusted(id, since))
                && assessment.is_faster(id, own)
        });
        if faster.is_some() {
            self.on_transfer_leadership(node, faster);
        }
    }
}

impl Assessment<'_> {
    /// Returns whether `candidate` serves, and would commit much faster than `leader`.
    fn is_faster(self, candidate: NodeId, leader: NodeId) -> bool {
        let node = self.node;
        // An unknown voter might be the one that makes the leader fast.
        let is_known =
            node.memberships.current().voters().all(|id| node.reports.is_periodic_with(id));
        let times = node.commit_time(leader).zip(node.commit_time(candidate));
        is_known
            && times.is_some_and(|(current, other)| is_much_longer(current, other))
            && self.serves(candidate, Index::ZERO)
    }
}

impl Node {
    /// Returns why `id` is slow, if that has lasted.
    pub(crate) fn lasting_slowness(&self, id: NodeId) -> Option<Slowness> {
        let &(cause, since) = self.observations.members.get(&id)?;
        (since + self.observation() <= self.now).then_some(cause)
    }

    /// Returns whether `id` would give up the leadership because of its disk.
    pub(crate) fn would_yield(&self, id: NodeId) -> bool {
        self.observations.yields && self.slowness(id) == Some(Slowness::Disk)
    }

    fn observation(&self) -> Duration {
        (self.config.election_timeout * OBSERVATION_TIMEOUTS).max(OBSERVATION_MIN)
    }

    fn leader_observation(&self) -> Duration {
        self.observation() * (1 << self.observations.doublings)
    }

    fn observe_leader(&mut self, leader: NodeId, is_slow: bool) {
        let now = self.now;
        // The nodes sample at different times, so half of the period is evidence enough.
        let period = self.observation() / 2;
        let calm_at = self.observations.doubled_at + self.leader_observation() * CALM_OBSERVATIONS;
        let observations = &mut self.observations;
        let former = observations.slow_leader.take_if(|(id, _)| *id != leader);
        if former.is_some_and(|(_, since)| since + period <= now) {
            observations.doublings = DOUBLINGS_MAX.min(observations.doublings + 1);
            observations.doubled_at = now;
        } else if calm_at <= now {
            observations.doublings = 0;
        }
        let slow_leader = observations.slow_leader.unwrap_or((leader, now));
        observations.slow_leader = is_slow.then_some(slow_leader);
    }

    /// Returns why voter `id` is slow at the moment.
    fn slowness(&self, id: NodeId) -> Option<Slowness> {
        let membership = self.memberships.current();
        let others = || membership.voters().filter(move |&other| other != id);
        let mut sync_times: Vec<Duration> = others().filter_map(|it| self.sync_time(it)).collect();
        sync_times.sort_unstable();
        let usual = *sync_times.get(sync_times.len().checked_sub(1)? / 2)?;
        if is_much_longer(self.sync_time(id)?, usual) {
            return Some(Slowness::Disk);
        }
        // A witness is meant to be far away.
        let data = || others().filter(|&other| !membership.is_witness(other));
        let own = others().filter_map(|other| self.round_trip(id, other)).min()?;
        let pairs = data().flat_map(|one| others().map(move |other| (one, other)));
        let fastest = pairs.filter_map(|(one, other)| self.round_trip(one, other)).min()?;
        (!membership.is_witness(id) && is_much_longer(own, fastest)).then_some(Slowness::Links)
    }

    /// Estimates the time until `leader` has applied an entry, if it reaches a quorum.
    fn commit_time(&self, leader: NodeId) -> Option<Duration> {
        let membership = self.memberships.current();
        let own = self.sync_time(leader)?;
        let quorum_time = |uses_witness: bool| {
            let time_of = |id: NodeId| {
                if id == leader {
                    return Some(own);
                }
                let time = self.round_trip(leader, id)?.saturating_add(self.sync_time(id)?);
                // A witness receives only entries that the leader has synced.
                let is_witness = membership.is_witness(id);
                if is_witness { uses_witness.then(|| time.saturating_add(own)) } else { Some(time) }
            };
            // `None` is the lowest value, and the shortest time the highest.
            membership.quorum_value(|id| time_of(id).map(Reverse)).map(|Reverse(time)| time)
        };
        // Degraded mode bypasses a data node only if it is this slow.
        let is_awaited = |time: &Duration| *time < self.config.election_timeout / 2;
        let can_bypass = self.single_copy_filter.is_none();
        let time = quorum_time(false).filter(is_awaited).or_else(|| quorum_time(can_bypass))?;
        Some(time.max(own))
    }

    fn sync_time(&self, id: NodeId) -> Option<Duration> {
        if id == self.config.id {
            return Some(self.own_sync_time());
        }
        self.current_report(id).map(|report| report.health.sync_time)
    }

    /// Returns the shorter of the times that the two ends have measured. If their clocks run at
    /// different rates, one of them measures too much.
    pub(crate) fn round_trip(&self, one: NodeId, other: NodeId) -> Option<Duration> {
        let measured = |by: NodeId, peer: NodeId| {
            if by == self.config.id {
                return self.current_report(peer)?.round_trip;
            }
            let round_trips = &self.current_report(by)?.health.round_trips;
            round_trips.iter().find(|(id, _)| *id == peer).map(|(_, time)| *time)
        };
        Some(measured(one, other)?.min(measured(other, one)?))
    }
}
