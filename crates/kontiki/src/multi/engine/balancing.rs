//! Spreads leaders evenly over the hosts, without a coordinator.
//!
//! Each heartbeat reports the number of groups that its host leads. In each round, a host transfers
//! leadership to the peers that lead fewer. It closes only its share of each gap, because the other
//! hosts act on the same numbers at the same time.

use std::{cmp::Reverse, collections::BTreeMap};

use kontiki_log::shared::{GroupId, HostId};
use kontiki_raft::{NodeId, ProgressState, Timestamp};

use super::Engine;
use crate::{
    Event,
    multi::{
        net::wire::Load,
        replica::group::{Group, Usage},
    },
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

#[derive(Default)]
pub(super) struct Balancer {
    /// The peers that accept leaders, with their epoch and the number of rounds in that epoch.
    stable: BTreeMap<HostId, (u64, u32)>,
    backoff: u32,
    skipped: u32,
}

/// A peer that leads fewer groups than this host.
struct Target {
    host: HostId,
    leaders: u64,
    /// The number of transfers that may still start in this round.
    quota: u64,
}

impl Engine {
    /// Returns the load that this host's heartbeats report.
    pub(super) fn load_report(&self) -> Load {
        let is_caught_up = self.unloaded == 0 && self.context.totals.replaying == 0;
        let Usage { running, witnesses, .. } = self.context.totals;
        let can_lead = witnesses == 0 || witnesses < running;
        let is_ready = can_lead && is_caught_up && !self.is_draining && !self.context.is_full;
        Load {
            leaders: self.context.totals.leaders as u64,
            healthy_peers: self.context.peers.healthy().len() as u64,
            accepts_leaders: self.setup.balances_leaders && is_ready,
        }
    }

    /// Runs one round.
    pub(super) fn balance_leaders(&mut self, now: Timestamp) {
        let mut targets = self.balancing_targets();
        let balancer = &mut self.balancer;
        if targets.is_empty() {
            (balancer.backoff, balancer.skipped) = (0, 0);
            return;
        }
        if balancer.skipped < balancer.backoff {
            balancer.skipped += 1;
            return;
        }
        let transfers = self.choose_transfers(now, &mut targets);
        let backoff = (2 * self.balancer.backoff).clamp(1, BACKOFF_ROUNDS_MAX);
        (self.balancer.backoff, self.balancer.skipped) =
            (backoff * u32::from(transfers.is_empty()), 0);
        let retry_at = now + self.context.election_timeout * RETRY_TIMEOUTS;
        for (id, to) in transfers {
            let Some(group) = self.schedule(now, id) else { continue };
            group.balancing_attempt = Some((group.instance.soft_state().term, retry_at));
            group.instance.handle(now, Event::TransferLeadership { to: Some(to) });
        }
    }

    fn balancing_targets(&mut self) -> Vec<Target> {
        let (own, peers) = (self.load_report(), &self.context.peers);
        let earlier = std::mem::take(&mut self.balancer.stable);
        let mut targets = Vec::new();
        for host in peers.healthy().into_iter().filter(|_| own.accepts_leaders) {
            let Some((epoch, load)) = peers.epoch(host).zip(peers.load(host)) else { continue };
            // A leader that reaches fewer hosts could leave followers without one.
            if !load.accepts_leaders || load.healthy_peers < own.healthy_peers {
                continue;
            }
            let rounds = earlier.get(&host).filter(|it| it.0 == epoch).map_or(0, |it| it.1);
            self.balancer.stable.insert(host, (epoch, STABLE_ROUNDS.min(rounds + 1)));
            if rounds == STABLE_ROUNDS && is_imbalanced(own.leaders, load.leaders) {
                // Random rounding keeps many hosts from filling the same small gap.
                let hosts = own.healthy_peers + 1;
                let share = (own.leaders - load.leaders + self.setup.random() % hosts) / hosts;
                targets.push(Target {
                    host,
                    leaders: load.leaders,
                    quota: share.min(TRANSFERS_MAX),
                });
            }
        }
        targets.retain(|target| 0 < target.quota);
        targets
    }

    /// Prefers quiescent groups, whose transfer delays no request.
    fn choose_transfers(&self, now: Timestamp, targets: &mut [Target]) -> Vec<(GroupId, NodeId)> {
        let mut led: Vec<&Group> =
            self.groups.iter().map(|(_, it)| it).filter(|it| it.is_leader()).collect();
        led.retain(|group| group.instance.replica().status().transfer_to.is_none());
        led.sort_by_key(|group| Reverse(group.is_quiescent()));
        let (mut leaders, mut transfers) = (led.len() as u64, Vec::new());
        for group in led {
            let open =
                targets.iter_mut().filter(|it| 0 < it.quota && is_imbalanced(leaders, it.leaders));
            let fit = open.filter_map(|it| Some((self.successor_on(now, group, it.host)?, it)));
            let Some((to, target)) = fit.min_by_key(|(_, target)| target.leaders) else { continue };
            (target.leaders, target.quota) = (target.leaders + 1, target.quota - 1);
            leaders -= 1;
            transfers.push((group.id, to));
        }
        transfers
    }

    /// Returns the group's data voter on `host` if it can take over without delay.
    fn successor_on(&self, now: Timestamp, group: &Group, host: HostId) -> Option<NodeId> {
        let (id, _) = group.others().find(|(_, it)| *it == host)?;
        let status = group.instance.replica().status();
        let progress = status.progress.iter().find(|it| it.id == id)?;
        let has_failed = |(term, retry_at)| term == status.term() && now < retry_at;
        let is_settled = group.is_settled() && !group.balancing_attempt.is_some_and(has_failed);
        let is_current = match group.is_quiescent() {
            true => progress.match_index == status.last.index,
            false => {
                progress.state == ProgressState::Replicate
                    && status.last.index < progress.next_index
                    && now < progress.acked_at + self.context.election_timeout / 2
            }
        };
        let is_voter = status.membership.data_voters().any(|voter| voter == id);
        (is_settled && is_current && is_voter).then_some(id)
    }
}

fn is_imbalanced(own: u64, other: u64) -> bool {
    other.saturating_add(1 + other / TOLERANCE_DIVISOR) < own
}
