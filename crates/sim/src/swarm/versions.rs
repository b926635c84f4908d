//! The simulated operator that upgrades servers one at a time and downgrades some again.

use std::time::Duration;

use kontiki_raft::NodeId;

use super::play::Play;
use crate::{report::trace::Failure, scenario::Trial};

/// The size that a change of one member is charged against the limit on queued requests.
const CHANGE_BYTES: usize = 1024;

impl Play {
    /// Runs the servers' version announcements in mixed-version scenarios.
    pub(super) fn poll_versions(&mut self) -> Result<(), Failure> {
        if self.scenario.setup.has_versions && self.world.application.is_none() {
            self.world.poll_versions()
        } else {
            Ok(())
        }
    }

    /// Installs the other version on a node, and restarts the node if it is running.
    pub(super) fn change_version(&mut self, id: NodeId, is_upgrade: bool) -> Result<(), Failure> {
        let was_up = self.world.is_up(id);
        let is_changed = match &self.world.application {
            Some(application) => is_upgrade && application.upgrade(id),
            None => self.world.install(id, is_upgrade),
        };
        if is_changed && was_up {
            self.kill(id);
            self.world.start(id)?;
        }
        Ok(())
    }

    /// Checks that upgrading the last server raises the feature level automatically, and that newer
    /// commands are then used.
    pub(super) fn finish_upgrade(&mut self) -> Result<(), Failure> {
        const LIMIT: Duration = Duration::from_secs(30);
        let (setup, trial) = (&self.scenario.setup, self.scenario.trial);
        let queue_bytes = setup.config.uncommitted_bytes_max;
        // A trial leaves its faults in place.
        if !setup.has_versions || self.scenario.rest != 0 || trial != Trial::None {
            return Ok(());
        }
        self.set_up()?;
        let serves = |id| self.world.is_set_up(id) && self.world.is_up(id);
        let (_, membership) = self.world.committed_membership();
        let is_intact =
            membership.members.iter().all(|m| serves(m.id) && !self.world.is_damaged(m.id));
        // A change of all members also cannot succeed if the request queue is too small for it.
        if !is_intact || queue_bytes < CHANGE_BYTES * membership.members.len() {
            return Ok(());
        }
        for id in self.world.node_ids() {
            self.change_version(id, true)?;
        }
        let end = self.world.now() + LIMIT;
        while !self.world.has_risen() {
            if end < self.world.now() {
                let states = self.world.describe_versions();
                let what =
                    format!("the feature level did not increase after the upgrade: {states}");
                return Err(self.world.failure(what));
            }
            self.set_up()?;
            self.world.poll_versions()?;
            self.world.run_for(Duration::from_millis(5))?;
        }
        self.world.run_for(Duration::from_secs(9)) // let pending requests complete
    }
}
