//! Performance and availability bounds, for defects that do not violate safety.
//!
//! After all faults have ended and all nodes have caught up, the servers restart with fast disks
//! and consistent settings. One [`Trial`] then injects a fault that the cluster must tolerate and
//! bounds its cost. The bounds are far above what a correct cluster needs. Those that depend on
//! chance apply to the mean of many attempts, because a campaign of millions of virtual seconds
//! must pass.

mod failover;

use std::{collections::VecDeque, ops::Range, time::Duration};

use kontiki_log::LogOptions;
use kontiki_raft::{Change, ChangeSet, Config, NodeId};

use super::{clients::leader, play::Play};
use crate::{
    check::requests::{Outcome, Request},
    kernel::{Dice, Draws, Stream},
    report::trace::Failure,
    scenario::Trial,
    world::{World, network::NetworkSettings, queue_bytes_max},
};

/// The time that a correct cluster may take to recover.
const RECOVERY_LIMIT: Duration = Duration::from_secs(30);

impl Play {
    /// Runs the scenario's trial, if all members are available.
    pub(super) fn check_bounds(&mut self) -> Result<(), Failure> {
        let trial = self.scenario.trial;
        let is_partitioned = trial.has_failover() && self.scenario.rest != 0;
        if matches!(trial, Trial::None | Trial::Batches)
            || is_partitioned
            || !self.are_all_available()
        {
            return Ok(());
        }
        let mut draws = Draws::new(Dice::new(self.scenario.setup.seed), Stream::Bounds, 0);
        let needs_snapshot = trial == Trial::SlowLink && self.scenario.setup.seed % 2 == 1;
        self.restart_for_trial(trial, needs_snapshot)?;
        self.seen.trials += 1;
        match trial {
            Trial::None
            | Trial::Server
            | Trial::ServerFailover
            | Trial::ServerRecovery
            | Trial::ServerWitness
            | Trial::ServerTwoCopies
            | Trial::ServerMemory
            | Trial::Batches
            | Trial::Restore => Ok(()),
            Trial::Failover => self.try_failover(&mut draws),
            Trial::Witness | Trial::TwoCopies => self.try_witness(&mut draws),
            Trial::Calm => self.try_calm(&mut draws),
            Trial::SlowLink if needs_snapshot => self.try_slow_snapshot(&mut draws),
            Trial::SlowLink => self.try_slow_link(&mut draws),
            Trial::LossyElections => self.try_lossy_elections(&mut draws),
            Trial::LargePacketsLost => self.try_large_packets_lost(&mut draws),
            Trial::FlakyServer => self.try_flaky_server(&mut draws),
            Trial::FullFollower => self.try_full_follower(&mut draws),
            Trial::NeededServerRemoved => self.try_needed_server_removed(&mut draws),
            Trial::Diverged => self.try_diverged(&mut draws),
        }
    }

    /// Whether there are at least three voters, no member is lost, and no change is in progress.
    fn are_all_available(&self) -> bool {
        let (_, membership) = self.world.committed_membership();
        let is_there = |id| self.world.is_up(id) && !self.world.is_damaged(id);
        2 < membership.voters().count()
            && !membership.is_joint()
            && self.world.are_all_intact()
            && membership.replicas().into_iter().all(is_there)
    }

    fn restart_for_trial(&mut self, trial: Trial, has_short_log: bool) -> Result<(), Failure> {
        let setup = &mut self.world.setup;
        setup.sync = (Duration::from_micros(50), Duration::from_micros(500));
        setup.stalls = 0;
        setup.slow_reads = 0;
        setup.apply = (Duration::from_micros(5), Duration::from_micros(50));
        setup.store_flush = (Duration::from_millis(1), Duration::from_millis(100));
        setup.clock_drift = 100;
        setup.timer_lateness = Duration::from_millis(1);
        setup.given_back = 0;
        setup.has_priorities = trial == Trial::FlakyServer;
        setup.request_timeout = Duration::from_secs(5);
        if setup.disk.copies_on_write {
            // One spare segment to release for a vote on a full disk, and one to replace a full
            // segment.
            setup.log.spares = LogOptions::default().spares;
        }
        // Scale windows and queues to a thousandth of their production sizes.
        let mut config = Config::new(NodeId(1), 0);
        config.append_bytes_max = 4 * 1024;
        config.inflight_bytes_max = 64 * 1024;
        config.log_keep_bytes = 4 << 20;
        config.log_bytes_max = 16 << 20;
        config.clock_drift_ppm_max = setup.config.clock_drift_ppm_max;
        setup.config = config;
        if has_short_log {
            (setup.config.log_keep_bytes, setup.config.log_bytes_max) = (1_000, 4_000);
            setup.config.purge_entries_min = 1;
            (setup.snapshot_bytes, setup.chunk_bytes, setup.chunk_damage) = (4_000, 4_096, 0);
            setup.log.segment_bytes = 5_120;
        }
        self.world.network.queue_bytes_max = queue_bytes_max(&self.world.setup.config);
        self.world.set_network(NetworkSettings { has_lanes: true, ..NetworkSettings::reliable() });
        // The bounds do not apply to removed nodes, so only the voters are restarted.
        for id in self.world.node_ids() {
            self.world.stop(id);
        }
        self.start_all_again()
    }

    fn voters(&self) -> Vec<NodeId> {
        self.world.committed_membership().1.voters().collect()
    }

    /// Starts all stopped voters and waits until they have all committed entries.
    fn start_all_again(&mut self) -> Result<(), Failure> {
        let voters = self.voters();
        for &id in &voters {
            self.world.start(id)?;
        }
        let is_round = |world: &World| {
            let is_up_to_date = |id: &NodeId| {
                world
                    .status(*id)
                    .is_some_and(|s| s.applied == world.committed_index() && s.leader.is_some())
            };
            leader(world).is_some() && voters.iter().all(is_up_to_date)
        };
        if self.world.run_until(RECOVERY_LIMIT, is_round)? {
            return Ok(());
        }
        Err(self.broken(&format!(
            "the cluster did not converge within {RECOVERY_LIMIT:?} without faults"
        )))
    }

    fn broken(&self, what: &str) -> Failure {
        self.world.failure(format!("{what}; {}", self.world.describe(&self.voters())))
    }

    /// Returns the current leader.
    fn leader(&self) -> Result<NodeId, Failure> {
        leader(&self.world).ok_or_else(|| self.broken("there is no leader"))
    }

    /// Returns a random voter other than `id`.
    fn other_than(&self, id: NodeId, draws: &mut Draws) -> NodeId {
        let others: Vec<NodeId> = self.voters().into_iter().filter(|&other| other != id).collect();
        *draws.pick(&others)
    }

    /// Writes `bytes` bytes at the interval `every` for `time`, rotating through the servers.
    fn write_for(&mut self, time: Duration, every: Duration, bytes: usize) -> Result<(), Failure> {
        let end = self.world.now() + time;
        while self.world.now() < end {
            let up: Vec<NodeId> =
                self.voters().into_iter().filter(|&id| self.world.is_up(id)).collect();
            let number = self.world.requests.next_number();
            let at = usize::try_from(number).unwrap_or_default() % up.len().max(1);
            if let Some(&id) = up.get(at) {
                self.world.write(id, None, number, bytes)?;
            }
            self.world.run_for(every)?;
        }
        Ok(())
    }

    /// Without faults, the leader must not change.
    fn try_calm(&mut self, draws: &mut Draws) -> Result<(), Failure> {
        let (before, since) = (self.world.leader_changes(), self.world.now());
        let every = draws.millis(20..=500);
        self.write_for(Duration::from_secs(20), every, 1_000)?;
        let changes = self.world.leader_changes() - before;
        if 0 < changes {
            return Err(self.broken(&format!("the leader changed {changes} times without faults")));
        }
        let is_unknown = |request: &&Request| {
            since <= request.asked && matches!(request.outcome, Some((_, Outcome::Unknown)))
        };
        let unknown = self.world.all_requests().iter().filter(is_unknown).count();
        if 0 < unknown {
            return Err(
                self.broken(&format!("{unknown} writes had an unknown outcome without faults"))
            );
        }
        Ok(())
    }

    /// Each entry is sent over the link once, with little overhead.
    fn try_slow_link(&mut self, draws: &mut Draws) -> Result<(), Failure> {
        let follower = self.other_than(self.leader()?, draws);
        self.world.stop(follower);
        let rate = draws.log_uniform(20_000..=200_000);
        let seconds = draws.within(2..=6);
        let missed = rate * seconds;
        let leader = self.leader()?;
        let committed = self.world.committed_index();
        let mut written = 0;
        while written < missed {
            let bytes = draws.within(500..=3_000);
            self.world.write(leader, None, 0, usize::try_from(bytes).unwrap_or_default())?;
            written += bytes;
            self.world.run_for(Duration::from_millis(1))?;
        }
        self.world.run_for(Duration::from_secs(2))?;
        for other in self.voters() {
            self.world.slow(other, follower, rate);
            self.world.slow(follower, other, rate);
        }
        let before = self.world.network.bytes_to(follower);
        self.world.start(follower)?;
        // Meanwhile, writes use a fifth of the link's bandwidth.
        let every = Duration::from_millis(1_000_000 / (rate / 5));
        let has_all = |world: &World| {
            world.status(follower).is_some_and(|s| s.applied == world.committed_index())
        };
        let end = self.world.now() + Duration::from_secs(4 * seconds + 5);
        while !has_all(&self.world) && self.world.now() < end {
            self.write_for(every, every, 1_000)?;
        }
        let needed = self.world.invariants.bytes_after(self.leader()?, committed);
        let needed = u64::try_from(needed).unwrap_or(u64::MAX / 4);
        let sent = self.world.network.bytes_to(follower) - before;
        if !has_all(&self.world) {
            return Err(self.broken(&format!(
                "{follower} did not catch up: it needed {needed} bytes and was sent {sent} at \
                 {rate} bytes/s"
            )));
        }
        if needed * 6 / 5 + 50_000 < sent {
            return Err(
                self.broken(&format!("{follower} needed {needed} bytes but was sent {sent}"))
            );
        }
        Ok(())
    }

    /// A follower catches up through a snapshot, although much more than `log_bytes_max` is written
    /// during the transfer.
    fn try_slow_snapshot(&mut self, draws: &mut Draws) -> Result<(), Failure> {
        /// Keys that no client uses.
        const KEYS: Range<u64> = 10_000..10_040;
        let follower = self.other_than(self.leader()?, draws);
        self.world.stop(follower);
        let leader = self.leader()?;
        for key in KEYS {
            self.world.write(leader, Some(key), key, 2_000)?;
            self.world.run_for(Duration::from_millis(5))?;
        }
        self.world.run_for(Duration::from_secs(2))?;
        let rate = draws.log_uniform(20_000..=100_000);
        for other in self.voters() {
            self.world.slow(other, follower, rate);
            self.world.slow(follower, other, rate);
        }
        self.world.start(follower)?;
        let start = self.world.now();
        // The writes use a fifth to a half of the bandwidth.
        let every = Duration::from_millis(1_000_000 / (rate / draws.within(2..=5)));
        // The follower has caught up once it is never more than a second behind.
        let mut committed = VecDeque::new();
        let (mut current_since, mut bytes) = (start, 0);
        while self.world.now() < current_since + Duration::from_secs(2) {
            self.write_for(every, every, 1_000)?;
            let now = self.world.now();
            committed.push_back((now, self.world.committed_index()));
            committed.retain(|&(at, _)| now < at + Duration::from_secs(1));
            let applied = self.world.status(follower).map(|status| status.applied);
            if applied < committed.front().map(|&(_, index)| index) {
                current_since = now;
            }
            // The leader removes the snapshot once its state machine has superseded it.
            bytes = self.world.snapshot_bytes(leader).max(bytes);
            if start + Duration::from_secs(4 * bytes / rate + 10) < current_since {
                return Err(self.broken(&format!(
                    "{follower} did not catch up through a snapshot of {bytes} bytes at {rate} \
                     bytes/s, with a write every {every:?}"
                )));
            }
        }
        Ok(())
    }

    /// A lost message must cause only a short delay, not a full election timeout.
    fn try_lossy_elections(&mut self, draws: &mut Draws) -> Result<(), Failure> {
        const ELECTIONS: u32 = 12;
        let loss = draws.within(150_000..=350_000);
        let mut without = Duration::ZERO;
        for _ in 0..ELECTIONS {
            let old = self.leader()?;
            let reliable = self.world.network().clone();
            self.world.set_network(NetworkSettings { loss, is_ordered: false, ..reliable.clone() });
            self.world.crash(old);
            without += self.time_without_leader()?;
            self.world.set_network(reliable);
            self.start_all_again()?;
        }
        let mean = without / ELECTIONS;
        if Duration::from_secs(4) < mean {
            let percent = loss / 10_000;
            return Err(self.broken(&format!(
                "{ELECTIONS} elections took {mean:?} on average with {percent}% message loss"
            )));
        }
        Ok(())
    }

    /// Measures the time until there is a leader.
    fn time_without_leader(&mut self) -> Result<Duration, Failure> {
        let since = self.world.now();
        if self.world.run_until(RECOVERY_LIMIT, |world| leader(world).is_some())? {
            return Ok(self.world.now() - since);
        }
        Err(self.broken(&format!(
            "no leader was elected within {RECOVERY_LIMIT:?} despite a connected quorum"
        )))
    }

    /// A leader that cannot replicate must yield to a node that can.
    fn try_large_packets_lost(&mut self, draws: &mut Draws) -> Result<(), Failure> {
        const BOUND: Duration = Duration::from_secs(20);
        let leader = self.leader()?;
        let directions = draws.within(1..=3);
        for other in self.voters() {
            if directions & 1 == 1 {
                self.world.narrow(leader, other);
            }
            if directions & 2 == 2 {
                self.world.narrow(other, leader);
            }
        }
        let bytes = usize::try_from(draws.within(1_500..=20_000)).unwrap_or_default();
        let why = format!("only large packets from {leader} were dropped");
        self.write_and_check_commits(3 * BOUND, BOUND, bytes, &why)
    }

    /// Writes for `time`, and checks that the gap between commits never exceeds `bound`.
    fn write_and_check_commits(
        &mut self,
        time: Duration,
        bound: Duration,
        bytes: usize,
        why: &str,
    ) -> Result<(), Failure> {
        let end = self.world.now() + time;
        let (mut committed, mut since) = (self.world.committed_index(), self.world.now());
        while self.world.now() < end {
            self.write_for(Duration::from_millis(200), Duration::from_millis(200), bytes)?;
            if committed < self.world.committed_index() {
                (committed, since) = (self.world.committed_index(), self.world.now());
            }
            if since + bound < self.world.now() {
                return Err(
                    self.broken(&format!("nothing was committed for {bound:?}, although {why}"))
                );
            }
        }
        Ok(())
    }

    /// A change that would leave the cluster without a quorum is rejected, even by a newly elected
    /// leader.
    fn try_needed_server_removed(&mut self, draws: &mut Draws) -> Result<(), Failure> {
        const BOUND: Duration = Duration::from_secs(10);
        let old = self.leader()?;
        let next = self.other_than(old, draws);
        let voters = self.voters();
        let others = voters.iter().copied().filter(|&id| id != old && id != next);
        for id in others.take((voters.len() - 1) / 2) {
            self.world.crash(id);
        }
        self.world.run_for(draws.millis(1..=5_000))?;
        self.world.transfer_leadership(old, Some(next))?;
        self.world.run_until(RECOVERY_LIMIT, |world| leader(world) == Some(next))?;
        let end = self.world.now() + Duration::from_secs(1);
        while self.world.now() < end {
            self.world.change_membership(next, ChangeSet::one(Change::Remove(old)))?;
            self.world.run_for(draws.millis(1..=100))?;
        }
        self.write_and_check_commits(
            2 * BOUND,
            BOUND,
            100,
            "a quorum was available before the change",
        )?;
        self.start_all_again()
    }

    /// A node that repeatedly loses leadership must not regain it immediately.
    fn try_flaky_server(&mut self, draws: &mut Draws) -> Result<(), Failure> {
        const CHANGES_MAX: u64 = 14;
        let voters = self.voters();
        let preferred = voters.iter().copied().max_by_key(|id| id.get() % 3);
        let Some(flaky) = preferred else { return Ok(()) };
        let before = self.world.leader_changes();
        let end = self.world.now() + Duration::from_secs(90);
        while self.world.now() < end {
            for &other in &voters {
                self.world.cut(flaky, other);
                self.world.cut(other, flaky);
            }
            self.world.run_for(draws.millis(1_500..=2_500))?;
            self.world.heal_all();
            self.world.run_for(draws.millis(2_000..=4_000))?;
        }
        let changes = self.world.leader_changes() - before;
        if CHANGES_MAX < changes {
            return Err(self.broken(&format!(
                "the leader changed {changes} times in 90 s because the preferred node {flaky} is \
                 unreliable"
            )));
        }
        Ok(())
    }

    /// A node whose state differs from a quorum's detects this, even without further writes. After
    /// it discards its state and restarts, it has the quorum's state.
    fn try_diverged(&mut self, draws: &mut Draws) -> Result<(), Failure> {
        const BOUND: Duration = Duration::from_secs(15);
        let leader = self.leader()?;
        let wrong = if draws.percent(50) { leader } else { self.other_than(leader, draws) };
        self.world.flip(wrong);
        self.write_for(draws.millis(1..=8_000), Duration::from_millis(100), 100)?;
        if !self.world.run_until(BOUND, |world| world.has_diverged(wrong))? {
            return Err(
                self.broken(&format!("{wrong} did not detect its divergence within {BOUND:?}"))
            );
        }
        self.world.discard_state(wrong)?;
        self.seen.diverged += 1;
        self.start_all_again()
    }

    /// A node can vote even if its disk is full.
    fn try_full_follower(&mut self, draws: &mut Draws) -> Result<(), Failure> {
        let leader = self.leader()?;
        let full = self.other_than(leader, draws);
        let disk = self.world.disk(full);
        disk.set_capacity(disk.used());
        let bytes = usize::try_from(draws.log_uniform(1_000..=20_000)).unwrap_or_default();
        self.write_for(draws.millis(500..=3_000), Duration::from_millis(100), bytes)?;
        // Leave a bare quorum, so that every remaining node is needed.
        let voters = self.voters();
        let mut may_die = (voters.len() - 1) / 2;
        self.world.crash(leader);
        for id in voters {
            if id != full && id != leader && 1 < may_die {
                may_die -= 1;
                self.world.crash(id);
            }
        }
        self.time_without_leader()?;
        self.world.disk(full).set_capacity(u64::MAX);
        self.start_all_again()
    }
}
