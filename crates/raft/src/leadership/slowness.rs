//! Members that are slow instead of dead, and the replacement of a slow leader.
//!
//! Health reports carry each member's sync time and round trips. From them, every node estimates how
//! long a commit would take with each voter as the leader. A leader whose own time has been much longer
//! than a peer's for a while transfers its leadership. That is an ordinary transfer, so a wrong
//! estimate cannot affect safety.
//!
//! Slowness that is caused by the load follows the leadership. Every node therefore doubles the period
//! of observation each time it sees a slow leader replaced.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use crate::{
    Config, Index, NodeId, Slowness, Timestamp, consensus::node::Node,
    health::assessment::Assessment, log::early,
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

/// What a node has observed of slow members.
#[derive(Clone, Debug, Default)]
pub(crate) struct Observations {
    /// The voters that are slow, and since when.
    members: BTreeMap<NodeId, (Slowness, Timestamp)>,
    /// The leader and the time since which a peer would have been much faster.
    slow_leader: Option<(NodeId, Timestamp)>,
    doublings: u32,
    doubled_at: Timestamp,
}

impl Observations {
    /// Updates the observations. Runs once per report interval.
    pub(crate) fn observe(&mut self, assessment: Assessment<'_>, leader: Option<NodeId>) {
        let node = assessment.node;
        let membership = node.memberships.current();
        let members = membership.voters().filter_map(|id| {
            let cause = slowness(assessment, id)?;
            let known = self.members.get(&id).filter(|(known, _)| *known == cause);
            Some((id, known.copied().unwrap_or((cause, node.now))))
        });
        self.members = members.collect();
        if let Some(leader) = leader {
            // A snapshot can fill the leader's links. Its successor would start it again, and be as slow.
            let is_excused = assessment.is_sending_snapshot()
                && slowness(assessment, leader) != Some(Slowness::Disk);
            let is_slow =
                !is_excused && membership.data_voters().any(|id| is_faster(assessment, id, leader));
            self.observe_leader(node, leader, is_slow);
        }
    }

    fn observe_leader(&mut self, node: &Node, leader: NodeId, is_slow: bool) {
        let now = node.now;
        // The nodes sample at different times, so half of the period is evidence enough.
        let period = observation(&node.config) / 2;
        let calm_at = self.doubled_at + self.leader_observation(&node.config) * CALM_OBSERVATIONS;

        let former = self.slow_leader.take_if(|(id, _)| *id != leader);
        if former.is_some_and(|(_, since)| since + period <= now) {
            self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
            self.doubled_at = now;
        } else if calm_at <= now {
            self.doublings = 0;
        }
        let slow_leader = self.slow_leader.unwrap_or((leader, now));
        self.slow_leader = is_slow.then_some(slow_leader);
    }

    /// Returns why `id` is slow, if that has lasted.
    pub(crate) fn lasting_slowness(&self, node: &Node, id: NodeId) -> Option<Slowness> {
        let &(cause, since) = self.members.get(&id)?;
        (since + observation(&node.config) <= node.now).then_some(cause)
    }

    /// Returns whether this node has been a slow leader for long enough.
    pub(super) fn is_own_replacement_due(&self, node: &Node) -> bool {
        self.slow_leader.is_some_and(|(id, since)| {
            id == node.config.id && since + self.leader_observation(&node.config) <= node.now
        })
    }

    fn leader_observation(&self, config: &Config) -> Duration {
        observation(config) * (1 << self.doublings)
    }
}

fn observation(config: &Config) -> Duration {
    (config.election_timeout * OBSERVATION_TIMEOUTS).max(OBSERVATION_MIN)
}

fn is_much_longer(time: Duration, other: Duration) -> bool {
    other.saturating_mul(RATIO_MIN) <= time && other.saturating_add(DIFFERENCE_MIN) <= time
}

/// Returns whether `candidate` serves, and would commit much faster than `leader`.
pub(super) fn is_faster(assessment: Assessment<'_>, candidate: NodeId, leader: NodeId) -> bool {
    // A new leader waits for its own disk at first, so a candidate's always counts.
    let current = commit_time(assessment, leader, is_disk_bypassed(assessment, leader));
    let times = current.zip(commit_time(assessment, candidate, false));
    // An unknown voter might be the one that makes the leader fast.
    assessment.has_periodic_reports()
        && times.is_some_and(|(current, other)| is_much_longer(current, other))
        && assessment.serves(candidate, Index::ZERO)
}

/// Returns whether the slow disk of `id` outweighs its priority.
pub(super) fn is_passed_over(assessment: Assessment<'_>, id: NodeId) -> bool {
    assessment.node.options.yields_when_slow && slowness(assessment, id) == Some(Slowness::Disk)
}

/// Returns why voter `id` is slow at the moment.
pub(super) fn slowness(assessment: Assessment<'_>, id: NodeId) -> Option<Slowness> {
    let membership = assessment.node.memberships.current();
    let others = || membership.voters().filter(move |&other| other != id);
    // A witness is meant to be far away, and it writes much less than a data node.
    let data = || others().filter(|&other| !membership.is_witness(other));
    let mut sync_times: Vec<Duration> =
        data().filter_map(|other| assessment.sync_time(other)).collect();
    sync_times.sort_unstable();
    let usual = *sync_times.get(sync_times.len().checked_sub(1)? / 2)?;
    if is_much_longer(assessment.sync_time(id)?, usual) {
        return Some(Slowness::Disk);
    }
    let own = others().filter_map(|other| assessment.round_trip(id, other)).min()?;
    let pairs = data().flat_map(|one| others().map(move |other| (one, other)));
    let fastest = pairs.filter_map(|(one, other)| assessment.round_trip(one, other)).min()?;
    (!membership.is_witness(id) && is_much_longer(own, fastest)).then_some(Slowness::Links)
}

/// Estimates the time until `leader` has applied an entry, if it reaches a quorum.
fn commit_time(
    assessment: Assessment<'_>,
    leader: NodeId,
    is_disk_bypassed: bool,
) -> Option<Duration> {
    let membership = assessment.node.memberships.current();
    let own = assessment.sync_time(leader)?;
    let quorum_time = |uses_witness: bool| {
        let time_of = |id: NodeId| {
            if id == leader {
                return Some(own);
            }
            let time = assessment.round_trip(leader, id)?.saturating_add(assessment.sync_time(id)?);
            // A witness receives only entries that the leader has synced.
            let is_witness = membership.is_witness(id);
            if is_witness { uses_witness.then(|| time.saturating_add(own)) } else { Some(time) }
        };
        // `None` is the lowest value, and the shortest time the highest.
        membership.quorum_value(|id| time_of(id).map(Reverse)).map(|Reverse(time)| time)
    };
    // Degraded mode bypasses a data node only if it is this slow.
    let is_awaited = |time: &Duration| *time < assessment.node.config.election_timeout / 2;
    let can_bypass = assessment.node.options.single_copy_filter.is_none();
    let time = quorum_time(false).filter(is_awaited).or_else(|| quorum_time(can_bypass))?;
    Some(if is_disk_bypassed { time } else { time.max(own) })
}

/// Returns whether `leader` serves its clients without waiting for its own disk.
fn is_disk_bypassed(assessment: Assessment<'_>, leader: NodeId) -> bool {
    let node = assessment.node;
    // A leader steps down once a write has waited for the stall timeout, and each write waits behind the
    // previous one.
    let is_steady = |time: Duration| time < node.config.storage_stall_timeout / 2;
    node.options.needs_durable_log.is_some()
        && assessment.sync_time(leader).is_some_and(is_steady)
        && !(leader == node.config.id && early::has_unsynced_backlog(node))
}
