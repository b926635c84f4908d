//! [`Trial::Restore`]: takes backups while faults are injected, restores one into a new cluster,
//! and runs the scenario again on that cluster.

use std::time::Duration;

use kontiki_raft::{Index, NodeId};

use super::{Seen, clients::Client, play::Play};
use crate::{
    kernel::{Dice, Draws, Stream},
    report::trace::Failure,
    scenario::{Scenario, Step, Trial, What},
    world::{World, network::NetworkSettings},
};

/// The time that a healthy cluster may take to complete a backup or to add a member.
const LIMIT: Duration = Duration::from_secs(120);

/// Distinguishes the restored cluster's clients, which open their own sessions.
const FIRST_CLIENT: u64 = 101;

/// Requests backups on random nodes.
pub(super) struct BackupClient {
    draws: Draws,
    wake: Duration,
}

impl BackupClient {
    /// Returns the client of a scenario that takes backups.
    pub(super) fn of(scenario: &Scenario) -> Option<Self> {
        let draws = Draws::new(Dice::new(scenario.setup.seed), Stream::Bounds, 1);
        (scenario.trial == Trial::Restore).then_some(Self { draws, wake: Duration::ZERO })
    }

    pub(super) fn act(&mut self, world: &mut World) -> Result<(), Failure> {
        if world.now() < self.wake {
            return Ok(());
        }
        self.wake = world.now() + self.draws.millis(20..=1_000);
        let id = *self.draws.pick(&world.node_ids().collect::<Vec<_>>());
        world.begin_backup(id, Duration::from_micros(self.draws.log_uniform(1..=2_000_000)))
    }
}

impl Play {
    /// Checks that the recovered cluster completes a backup, then restores any of its backups.
    pub(super) fn try_restore(&mut self, core: &[NodeId]) -> Result<(), Failure> {
        let (before, end) = (self.world.backups.len(), self.world.now() + LIMIT);
        while self.world.backups.len() == before {
            let Some(id) = self.world.any_member(core) else { return Ok(()) };
            if end < self.world.now() {
                return Err(self.world.failure(format!("{id} does not complete a backup")));
            }
            self.world.begin_backup(id, Duration::ZERO)?;
            self.world.run_for(Duration::from_millis(500))?;
        }
        let mut draws = Draws::new(Dice::new(self.scenario.setup.seed), Stream::Bounds, 0);
        let restored = self.run_restored(&mut draws).map_err(|failure| Failure {
            what: format!("in the restored cluster: {}", failure.what),
            ..failure
        });
        let (seen, digest) = restored?;
        self.seen = self.seen.and(Seen { worlds: 0, trials: 1, ..seen });
        self.world.recorder.borrow_mut().bytes(&digest.to_le_bytes());
        Ok(())
    }

    fn run_restored(&self, draws: &mut Draws) -> Result<(Seen, u64), Failure> {
        let backup = draws.pick(&self.world.backups);
        let world = self.world.successor(self.scenario.setup.clone(), backup.info.last);
        let mut world = world.map_err(|broken| self.world.failure(broken))?;
        world.restore(backup, draws).map_err(|broken| world.failure(broken))?;
        let mut play = Self::with_world(&self.scenario, world);
        let clients = (FIRST_CLIENT..).take(self.clients.len());
        play.clients =
            clients.map(|client| Client::new(self.scenario.setup.seed, client)).collect();
        play.add_second_member(backup.info.last.index)?;

        // Repeat the faults, and add a third member among them.
        let (now, Scenario { steps, end, .. }) = (play.world.now(), &mut play.scenario);
        steps.insert(0, Step { at: Duration::ZERO, what: What::AddLearner, args: [1, 0] });
        steps.iter_mut().for_each(|step| step.at += now);
        *end += now;
        let mut core = play.inject_faults()?;
        play.check_liveness(&mut core)?;
        let checked = play.world.assert_restore_is_not_repeated(backup);
        checked.map_err(|broken| play.world.failure(broken))?;
        play.finish()
    }

    /// Starts the founder, and waits until a new member has received the state at `restored`.
    fn add_second_member(&mut self, restored: Index) -> Result<(), Failure> {
        self.world.set_network(NetworkSettings::reliable());
        self.world.start_all()?;
        let has_state = |world: &World| {
            let mut joined = world.node_ids().skip(1).filter_map(|id| world.status(id));
            joined.any(|status| restored <= status.applied)
        };
        while !has_state(&self.world) {
            if LIMIT < self.world.now() {
                let states = self.world.describe(&self.world.node_ids().collect::<Vec<_>>());
                return Err(self.world.failure(format!("no new member got the state: {states}")));
            }
            self.run_until(self.world.now() + Duration::from_secs(2))?;
            if self.world.node_ids().count() == 1 {
                self.change_members(What::AddLearner, 1)?;
            }
        }
        self.world.set_network(self.scenario.setup.network.clone());
        Ok(())
    }
}
