//! The trials of fast failover and of witnesses.

use std::time::Duration;

use kontiki_raft::Redundancy;

use super::{Play, RECOVERY_LIMIT, leader};
use crate::{Draws, Failure, Outcome};

const WRITE_INTERVAL: Duration = Duration::from_millis(5);

impl Play {
    /// False evidence at one follower is harmless, and true evidence ends an outage quickly.
    pub(super) fn try_failover(&mut self, draws: &mut Draws) -> Result<(), Failure> {
        const BOUND: Duration = Duration::from_millis(600);
        // A node rejects votes for an election timeout after its start.
        self.world.run_for(Duration::from_secs(2))?;
        let (old, before) = (self.leader()?, self.world.leader_changes());
        let follower = self.other_than(old, draws);
        for _ in 0..10 {
            self.world.report_exit(follower, old, 0);
            self.write_for(WRITE_INTERVAL, draws.millis(1..=200), 100)?;
        }
        if before < self.world.leader_changes() {
            return Err(self.broken(&format!("false evidence at {follower} deposed {old}")));
        }
        self.world.run_for(BOUND)?;

        let first = self.world.requests.next_number();
        self.write_for(10 * WRITE_INTERVAL, WRITE_INTERVAL, 100)?;
        // The evidence follows the leader's last message, as it does on a TCP connection.
        self.world.crash(old);
        self.write_for(3 * WRITE_INTERVAL, WRITE_INTERVAL, 100)?;
        for id in self.voters() {
            self.world.report_exit(id, old, draws.below(10_000_000));
        }
        let is_fast = self.world.allows_fast_failover(old)
            && self.world.setup.config.clock_drift_ppm_max == 0;
        let outage = self.time_without_leader()?;
        if is_fast != (outage < BOUND) {
            let expected = if is_fast { "fast failover" } else { "an election timeout" };
            return Err(self.broken(&format!("expected {expected}, but it took {outage:?}")));
        }
        self.world.run_for(Duration::from_secs(2))?;
        let has_failed = |&number: &u64| {
            self.world.request(number).is_some_and(|it| {
                it.node != old
                    && !self.world.is_witness(it.node)
                    && (self.world.is_unique(number) || it.committed.is_none())
                    && !matches!(it.outcome, Some((_, Outcome::Applied(_))))
            })
        };
        let failed = (first..self.world.requests.next_number()).find(has_failed);
        if let Some(number) = failed.filter(|_| is_fast && !self.world.requires_two_copies) {
            let request = self.world.request(number);
            return Err(self.broken(&format!("a survivor failed write #{number}: {request:?}")));
        }
        self.start_all_again()
    }

    /// Writes continue without any one member, and have two copies again after its return.
    pub(super) fn try_witness(&mut self, draws: &mut Draws) -> Result<(), Failure> {
        const BOUND: Duration = Duration::from_secs(8);
        self.try_failover(draws)?;
        self.await_redundancy()?;
        let voters = self.voters();
        let (victim, leader) = (*draws.pick(&voters), self.leader()?);
        match draws.below(4) {
            0 => self.world.crash(victim),
            1 => self.world.pause(victim),
            2 => self.world.narrow(leader, victim),
            _ => voters.iter().for_each(|&other| self.world.cut(victim, other)),
        }
        if self.world.requires_two_copies {
            self.write_for(BOUND / 2, 20 * WRITE_INTERVAL, 2_000)?;
        } else {
            let why = format!("only {victim} has failed");
            self.write_and_check_commits(BOUND * 5 / 4, BOUND, 2_000, &why)?;
        }
        self.world.heal_all();
        self.world.resume(victim)?;
        self.world.start(victim)?;
        self.await_redundancy()?;
        self.start_all_again()
    }

    /// Writes until the leader has reported full redundancy for a second.
    fn await_redundancy(&mut self) -> Result<(), Failure> {
        let (start, mut since) = (self.world.now(), self.world.now());
        while self.world.now() < since + Duration::from_secs(1) {
            self.write_for(WRITE_INTERVAL, 4 * WRITE_INTERVAL, 100)?;
            let redundancy = leader(&self.world).and_then(|id| self.world.redundancy(id));
            if redundancy != Some(Redundancy::default()) {
                since = self.world.now();
            }
            if start + RECOVERY_LIMIT < since {
                return Err(self.broken(&format!("redundancy was not restored: {redundancy:?}")));
            }
        }
        Ok(())
    }
}
