//! Compares the fault tolerance that members report with the actual state of the cluster.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use kontiki::{EntryId, Index, Membership, NodeId, Role, Tolerance, health::Health};

use super::{Coverage, coverage::Covered, member};
use crate::{World, world::Checked};

/// A report must reflect a fault, or the end of all faults, within this time.
pub(super) const REPORT_DELAY_MAX: Duration = Duration::from_secs(5);

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// A healthy member has applied what was committed this many samples ago.
const LAG_SAMPLES: usize = 5;

/// A network that loses more messages per million is not healthy.
const LOSS_MAX: u64 = 10_000;

/// A disk with slower syncs delays its votes beyond an election timeout, and is not healthy.
const SYNC_TIME_MAX: Duration = Duration::from_secs(1);

/// A fault that keeps a member from taking part in a failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outage {
    Node(NodeId),
    Store(NodeId),
    Link(NodeId, NodeId),
}

#[derive(Default)]
pub(super) struct ToleranceMonitor {
    next_sample: Duration,
    /// The commit index at the latest samples, oldest first.
    commits: VecDeque<Index>,
    membership_at: EntryId,
    /// While the cluster is healthy: since when each voter has not reported its full tolerance.
    doubting_since: BTreeMap<NodeId, Duration>,
    /// When each current outage began.
    outages: BTreeMap<Outage, Duration>,
    /// Each voter's numbers of starts and syncs, and the end of its latest pause, at the last sample.
    activity: BTreeMap<NodeId, (u64, u64, Duration)>,
    /// The voters that reported a full disk at the last sample.
    full: BTreeSet<NodeId>,
    /// Whether the cluster was healthy at the last sample, and all voters reported that.
    pub(super) is_confirmed: bool,
}

/// Returns the report of a member that is running.
pub(super) fn report_of(world: &World, id: NodeId) -> Option<Health> {
    world.node(id).process.as_ref().filter(|_| !world.is_paused(id))?.node.core().health()
}

impl ToleranceMonitor {
    pub(super) fn check(&mut self, world: &World, coverage: &mut Coverage) -> Checked {
        if world.now() < self.next_sample {
            return Ok(());
        }
        self.next_sample = world.now() + SAMPLE_INTERVAL;
        self.commits.push_back(world.committed_index());
        self.commits.drain(..self.commits.len().saturating_sub(LAG_SAMPLES + 1));
        let (at, membership) = world.committed_membership();
        let is_changed = std::mem::replace(&mut self.membership_at, at) != at;
        if is_changed || !membership.voters().all(|id| world.node_ids().any(|it| it == id)) {
            self.outages.clear();
            self.doubting_since.clear();
            self.is_confirmed = false;
            return Ok(());
        }
        // A member that has run between two samples may have sent a report, so its outage is new.
        // So is the stall of a disk that has completed a sync, or that was full until now: a write
        // may wait for space for any time, so a member can only time it from then on.
        for id in membership.voters() {
            let node = world.node(id);
            let activity = (node.incarnations, node.syncs, node.resumed);
            let was_full = self.full.remove(&id);
            let is_full = node.process.as_ref().is_some_and(|it| it.node.status().is_storage_full);
            self.full.extend(is_full.then_some(id));
            if self.activity.insert(id, activity) != Some(activity) || (was_full && !is_full) {
                self.outages.remove(&Outage::Node(id));
            }
        }
        let since = |outage| (outage, self.outages.get(&outage).copied().unwrap_or(world.now()));
        self.outages = outages(world, membership).into_iter().map(since).collect();
        self.check_not_overstated(world, membership)?;
        let was_confirmed = self.is_confirmed;
        self.check_not_understated(world, membership)?;
        if self.is_confirmed && !was_confirmed {
            coverage.count(Covered::FullTolerance);
        }
        Ok(())
    }

    /// A healthy cluster reports its full tolerance in time.
    fn check_not_understated(&mut self, world: &World, membership: &Membership) -> Checked {
        self.is_confirmed = self.is_healthy(world, membership);
        if !self.is_confirmed {
            self.doubting_since.clear();
            return Ok(());
        }
        for id in membership.voters() {
            let report = report_of(world, id);
            if report
                .as_ref()
                .is_some_and(|it| it.tolerance == Tolerance::Failures(it.full_tolerance))
            {
                self.doubting_since.remove(&id);
                continue;
            }
            self.is_confirmed = false;
            if *self.doubting_since.entry(id).or_insert(world.now()) + REPORT_DELAY_MAX
                < world.now()
            {
                return Err(format!(
                    "a healthy cluster does not report its full tolerance: {id} reports {report:?}"
                ));
            }
        }
        Ok(())
    }

    fn is_healthy(&self, world: &World, membership: &Membership) -> bool {
        let required = self.commits.front().copied().unwrap_or_default();
        // Until the followers reach a new leader's first entry, the commit index shows no lag.
        let statuses = membership.voters().filter_map(|id| world.status(id));
        let leader_term = statuses.filter(|it| it.role == Role::Leader).map(|it| it.term).max();
        let is_healthy = |id: NodeId| {
            let status = member::status(world, id);
            let reached = if world.is_witness(id) {
                world.durable_last(id).index
            } else {
                status.applied_index
            };
            required <= reached
                && leader_term <= Some(world.durable_last(id).term)
                && status.membership == *membership
                && !status.is_storage_full
                && !world.is_damaged(id)
                && !world.has_failed(id)
                && world.node(id).stalled_until <= world.now
                && world.node(id).sync_stalled_until <= world.now
                && Duration::from_nanos(world.node(id).extra_sync_time) <= SYNC_TIME_MAX
                && world.disk(id).capacity() == world.disk_capacity
        };
        // Responses that take longer than an election timeout can prevent every election.
        let is_election_delayed = leader_term.is_none() && world.network().has_long_reordering;
        self.outages.is_empty()
            && !is_election_delayed
            && world.network().loss <= LOSS_MAX
            && !membership.is_joint()
            && membership.voters().all(is_healthy)
    }

    /// No member claims to tolerate a failure that an old outage has made fatal.
    fn check_not_overstated(&self, world: &World, membership: &Membership) -> Checked {
        let has = |outage| {
            self.outages.get(&outage).is_some_and(|&at| at + REPORT_DELAY_MAX < world.now())
        };
        let survives = |victim: NodeId| {
            let is_left = |id: NodeId| id != victim && !has(Outage::Node(id));
            let mut candidates = membership.data_voters();
            candidates.any(|leader| {
                let is_linked =
                    |id| !has(Outage::Link(leader, id)) && !has(Outage::Link(id, leader));
                is_left(leader)
                    && !has(Outage::Store(leader))
                    && membership.has_quorum(|id| is_left(id) && is_linked(id))
            })
        };
        let Some(victim) = membership.voters().find(|&id| !survives(id)) else { return Ok(()) };
        for id in membership.voters() {
            // The clock of a suspended machine does not show how old its reports are.
            if let Some(Health { tolerance: Tolerance::Failures(1..), .. }) = report_of(world, id)
                && world.node(id).resumed <= world.now()
                && member::status(world, id).membership == *membership
            {
                return Err(format!(
                    "a member overstates the fault tolerance: {id} reports {:?}, but the cluster \
                     would not survive the loss of {victim}, because of {:?}",
                    report_of(world, id),
                    self.outages
                ));
            }
        }
        Ok(())
    }
}

fn outages(world: &World, membership: &Membership) -> Vec<Outage> {
    let mut found = Vec::new();
    for id in membership.voters() {
        // A lossy network may delay the report of a stall, which takes most of the allowed time.
        let is_stalled = world.now < world.node(id).stalled_until && world.network().loss == 0;
        if !world.is_up(id) || world.is_paused(id) || is_stalled {
            found.push(Outage::Node(id));
        }
        if world.node(id).kv_is_lost {
            found.push(Outage::Store(id));
        }
        let is_down = |&to: &NodeId| {
            world.network.is_cut(id, to) || world.network.connections.is_blocked(world.now, id, to)
        };
        let peers = membership.voters().filter(|&to| to != id);
        found.extend(peers.filter(is_down).map(|to| Outage::Link(id, to)));
    }
    found
}
