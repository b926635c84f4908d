//! Spreads leaders evenly over the hosts, without a coordinator.
//!
//! Each heartbeat reports the number of groups that its host leads. In each round, a host transfers
//! leadership to the peers that lead fewer. It closes only its share of each gap, because the other
//! hosts act on the same numbers at the same time.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use kontiki_log::shared::{GroupId, HostId};
use kontiki_raft::{Input, NodeId, ProgressState, Timestamp};

use crate::{
    multi::{
        net::{peers::Peers, wire::Load},
        replica::group::Group,
    },
    runtime::scheduler::Scheduler,
};

/// The maximum number of transfers to one peer in one round.
const TRANSFERS_MAX: u64 = 64;

/// A gap of one leader plus this fraction of the smaller count is tolerated.
const TOLERANCE_DIVISOR: u64 = 32;

/// A peer must have accepted leaders for this many rounds, so that a flapping host receives none.
const STABLE_ROUNDS: u32 = 3;

/// The maximum number of rounds that are skipped after one that found nothing to transfer.
const BACKOFF_ROUNDS_MAX: u32 = 8;

/// A group whose transfer has failed is skipped for this many election timeouts, because each
/// attempt delays its writes.
const RETRY_TIMEOUTS: u32 = 60;

/// Decides which leaders this host transfers.
pub(super) struct Balancer {
    election_timeout: Duration,
    /// The peers that accept leaders.
    stable: BTreeMap<HostId, Stability>,
    /// The number of rounds to skip, and how many of them have passed.
    backoff: u32,
    skipped: u32,
}

/// For how many rounds a peer has accepted leaders without a failure.
struct Stability {
    epoch: u64,
    rounds: u32,
}

/// A peer that leads fewer groups than this host.
struct Target {
    host: HostId,
    leaders: u64,
    /// The number of transfers that may still start in this round.
    quota: u64,
}

impl Balancer {
    pub(super) fn new(election_timeout: Duration) -> Self {
        Self { election_timeout, stable: BTreeMap::new(), backoff: 0, skipped: 0 }
    }

    /// Runs one round. Returns the groups to transfer, each with its next leader.
    pub(super) fn plan(
        &mut self,
        now: Timestamp,
        own: Load,
        peers: &Peers,
        groups: &Scheduler<Group>,
        random: impl FnMut() -> u64,
    ) -> Vec<(GroupId, NodeId)> {
        let mut targets = self.targets(own, peers, random);
        if targets.is_empty() {
            self.back_off(0);
            return Vec::new();
        }
        if self.skipped < self.backoff {
            self.skipped += 1;
            return Vec::new();
        }
        let transfers = self.choose_transfers(now, groups, &mut targets);
        // The choice visits every group, and the gap may be impossible to close.
        let longer = (2 * self.backoff).clamp(1, BACKOFF_ROUNDS_MAX);
        self.back_off(if transfers.is_empty() { longer } else { 0 });
        transfers
    }

    /// Starts a planned transfer.
    pub(super) fn transfer(&self, now: Timestamp, group: &mut Group, to: NodeId) {
        let retry_at = now + self.election_timeout * RETRY_TIMEOUTS;
        group.balancing_attempt = Some((group.instance.soft_state().term, retry_at));
        group.instance.handle(now, Input::TransferLeadership { to: Some(to) });
    }

    fn back_off(&mut self, rounds: u32) {
        self.backoff = rounds;
        self.skipped = 0;
    }

    fn targets(
        &mut self,
        own: Load,
        peers: &Peers,
        mut random: impl FnMut() -> u64,
    ) -> Vec<Target> {
        let earlier = std::mem::take(&mut self.stable);
        let mut targets = Vec::new();
        for host in peers.healthy().into_iter().filter(|_| own.accepts_leaders) {
            let Some((epoch, load)) = peers.epoch(host).zip(peers.load(host)) else { continue };
            // A leader that reaches fewer hosts could leave followers without one.
            if !load.accepts_leaders || load.healthy_peers < own.healthy_peers {
                continue;
            }
            let stability = earlier.get(&host).filter(|stability| stability.epoch == epoch);
            let rounds = stability.map_or(0, |stability| stability.rounds);
            self.stable.insert(host, Stability { epoch, rounds: STABLE_ROUNDS.min(rounds + 1) });
            if rounds == STABLE_ROUNDS && is_imbalanced(own.leaders, load.leaders) {
                // Random rounding keeps many hosts from filling the same small gap.
                let hosts = own.healthy_peers + 1;
                let share = (own.leaders - load.leaders + random() % hosts) / hosts;
                let quota = share.min(TRANSFERS_MAX);
                targets.push(Target { host, leaders: load.leaders, quota });
            }
        }
        targets.retain(|target| 0 < target.quota);
        targets
    }

    /// Prefers quiescent groups, whose transfer delays no request.
    fn choose_transfers(
        &self,
        now: Timestamp,
        groups: &Scheduler<Group>,
        targets: &mut [Target],
    ) -> Vec<(GroupId, NodeId)> {
        let mut led: Vec<&Group> =
            groups.iter().map(|(_, group)| group).filter(|group| group.is_leader()).collect();
        led.retain(|group| group.instance.core().status().transfer_to.is_none());
        led.sort_by_key(|group| Reverse(group.is_quiescent()));
        let mut leaders = led.len() as u64;
        let mut transfers = Vec::new();
        for group in led {
            let least_loaded = targets
                .iter_mut()
                .filter(|target| 0 < target.quota && is_imbalanced(leaders, target.leaders))
                .filter_map(|target| Some((self.successor_on(now, group, target.host)?, target)))
                .min_by_key(|(_, target)| target.leaders);
            let Some((to, target)) = least_loaded else { continue };
            target.leaders += 1;
            target.quota -= 1;
            leaders -= 1;
            transfers.push((group.id, to));
        }
        transfers
    }

    /// Returns the group's data voter on `host` if it can take over without delay.
    fn successor_on(&self, now: Timestamp, group: &Group, host: HostId) -> Option<NodeId> {
        let (id, _) = group.others().find(|(_, other)| *other == host)?;
        let status = group.instance.core().status();
        let progress = status.progress.iter().find(|progress| progress.id == id)?;
        let has_failed = |(term, retry_at)| term == status.term() && now < retry_at;
        let is_settled = group.is_settled() && !group.balancing_attempt.is_some_and(has_failed);
        let is_current = match group.is_quiescent() {
            true => progress.match_index == status.last.index,
            false => {
                progress.state == ProgressState::Replicate
                    && status.last.index < progress.next_index
                    && now < progress.acked_at + self.election_timeout / 2
            }
        };
        let is_voter = status.membership.data_voters().any(|voter| voter == id);
        let is_suspect = group.instance.core().is_peer_suspect(id);
        (is_settled && is_current && is_voter && !is_suspect).then_some(id)
    }
}

fn is_imbalanced(own: u64, other: u64) -> bool {
    other.saturating_add(1 + other / TOLERANCE_DIVISOR) < own
}
