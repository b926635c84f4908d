//! Stops and removals beside slow and hung voters. Each is checked in both directions: an approved one
//! leaves a cluster that serves, and one that needs no impaired voter is approved.

use std::{cell::RefCell, rc::Rc, time::Duration};

use kontiki::{Change, ChangeSet, NodeId, ProposeError};

use super::{
    network::Respond,
    operator::RECOVERY_SECONDS,
    world::{Checked, Kind, World},
};

/// Clients notice such syncs, but elections do not.
const TOLERABLE_SYNC: Duration = Duration::from_millis(300);

/// The outcome of one request to remove a member.
enum Removal {
    /// A leader has appended it.
    Approved,
    /// It must never take effect.
    Refused,
    /// It is still in flight, so a leader may approve it once the disks work.
    Undecided(ProposeError),
}

impl World {
    /// The disk of a voter hangs. That is no evidence against anybody, and the others keep serving.
    pub(super) fn hang_disk(&mut self, host: usize) -> Checked {
        self.note(host, "disk hung", "");
        self.hosts[host].is_disk_hung = true;
        let duration = self.draws.millis(1_000..=20_000);
        self.run_for(duration)?;
        self.await_write(0)?;
        self.hosts[host].is_disk_hung = false;
        self.run_turns(host);
        Ok(())
    }

    /// Impairs up to two disks, and then tries to stop or remove the voter on `target`.
    pub(super) fn maintain(&mut self, target: usize) -> Checked {
        let hosts = self.sites[0].hosts.clone();
        let voters = self.voting_hosts();
        let target = if voters.contains(&target) { target } else { voters[0] };
        let id = self.member(target).expect("the site has settled").local.id;
        // Without writes, only probes reveal a slow disk.
        self.is_quiet = self.draws.percent(50);
        for _ in 0..self.draws.below(3) {
            let host = *self.draws.pick(&hosts);
            self.impair(host);
        }
        // The members need two syncs to judge a disk, and may then replace their leader.
        let pause = self.draws.millis(12_000..=16_000);
        self.run_for(pause)?;

        let others = voters.iter().filter(|&&host| host != target);
        let working = others.filter(|&&host| self.has_working_disk(host)).count();
        if self.draws.percent(50) {
            self.try_stop(target, id, voters.len() / 2 < working)
        } else {
            self.try_removal(target, id, voters.len() / 2 < working)
        }
    }

    fn impair(&mut self, host: usize) {
        match self.draws.below(4) {
            0 => self.hosts[host].sync_time = TOLERABLE_SYNC,
            1 => self.hosts[host].is_disk_hung = true,
            _ => self.hosts[host].sync_time = self.draws.millis(1_700..=3_000),
        }
        let impaired = &self.hosts[host];
        let detail = format!("{:?}, hung: {}", impaired.sync_time, impaired.is_disk_hung);
        self.note(host, "disk impaired", &detail);
    }

    fn has_working_disk(&self, host: usize) -> bool {
        !self.hosts[host].is_disk_hung && self.hosts[host].sync_time <= TOLERABLE_SYNC
    }

    fn end_impairments(&mut self) -> Checked {
        self.is_quiet = false;
        let mut longest = Duration::ZERO;
        for host in self.sites[0].hosts.clone() {
            self.hosts[host].is_disk_hung = false;
            longest = longest.max(std::mem::take(&mut self.hosts[host].sync_time));
            self.run_turns(host);
        }
        // A sync that has started keeps its duration.
        self.run_for(longest)
    }

    /// Asks any member whether the voter may stop. `is_spare` says whether the other working ones are a quorum.
    fn try_stop(&mut self, target: usize, id: NodeId, is_spare: bool) -> Checked {
        let observer = *self.draws.pick(&self.sites[0].hosts);
        let health =
            self.await_response(|world, respond| world.request_health(observer, respond))?;
        let health = health.ok_or("a member does not report the cluster's health")?;
        let is_approved = health.member(id).is_some_and(|member| member.is_safe_to_stop);
        if is_approved != is_spare {
            return Err(format!(
                "{id} is safe to stop: {is_spare}, but a member reports {health:?}"
            ));
        }
        if is_approved {
            self.note(target, "stop approved", "");
            self.serve_without(target)?;
            self.enable(target);
        } else {
            self.note(target, "stop refused", "");
        }
        self.end_impairments()
    }

    fn try_removal(&mut self, target: usize, id: NodeId, is_spare: bool) -> Checked {
        let removal = match self.leader(0) {
            _ if is_spare => Removal::Approved,
            Some(leader) => self.request_removal(leader, id)?,
            None => Removal::Refused,
        };
        self.complete_removal(target, id, removal)
    }

    /// A follower requests its own removal just after its links have failed.
    pub(super) fn play_lost_removal(&mut self) -> Checked {
        self.begin()?;
        let leader = self.leader(0);
        let follower = self.voting_hosts().into_iter().find(|&host| Some(host) != leader);
        let follower = follower.expect("the site has three voters");
        let id = self.member(follower).expect("the site has settled").local.id;
        self.hosts[follower].is_cut_off = true;
        let removal = self.request_removal(follower, id)?;
        self.hosts[follower].is_cut_off = false;
        self.complete_removal(follower, id, removal)?;
        self.settle(0)
    }

    fn complete_removal(&mut self, target: usize, id: NodeId, removal: Removal) -> Checked {
        match removal {
            Removal::Refused => {
                self.note(target, "removal refused", "");
                return self.end_impairments();
            }
            Removal::Undecided(error) => {
                self.note(target, "removal undecided", &error.to_string());
                self.end_impairments()?;
            }
            Removal::Approved => self.note(target, "removal approved", ""),
        }
        self.remove_member(id)?;
        self.serve_without(target)?;
        self.end_impairments()?;
        if self.sites[0].kind == Kind::Listed {
            // It returns with an empty disk and the settings of a founder.
            return self.replace(target);
        }
        self.wipe(target);
        if self.sites[0].kind == Kind::Seeds {
            self.enable(target);
            return Ok(());
        }
        self.add_member(target)
    }

    fn request_removal(&mut self, via: usize, id: NodeId) -> Result<Removal, String> {
        let change = ChangeSet::one(Change::Remove(id));
        let result =
            self.await_response(|world, respond| world.change_membership(via, change, respond))?;
        // The request may time out on slow disks, so the logs decide.
        let mut members = self.sites[0].hosts.iter().filter_map(|host| self.member(*host));
        let is_appended =
            members.any(|member| member.node.status().membership.voters().all(|voter| voter != id));
        Ok(match result {
            Some(Err(ProposeError::Rejected(_))) => Removal::Refused,
            Some(Err(error)) if !is_appended => Removal::Undecided(error),
            _ => Removal::Approved,
        })
    }

    fn serve_without(&mut self, host: usize) -> Checked {
        self.disable(host);
        self.is_quiet = false;
        self.await_write(0)
    }

    fn await_response<T: 'static>(
        &mut self,
        request: impl FnOnce(&mut Self, Respond<T>),
    ) -> Result<Option<T>, String> {
        let slot = Rc::new(RefCell::new(None));
        let sender = Rc::clone(&slot);
        request(self, Box::new(move |_, response| *sender.borrow_mut() = Some(response)));
        self.run_until(RECOVERY_SECONDS, |_| {
            slot.borrow().as_ref().map(drop).ok_or("a request has no response".to_owned())
        })?;
        Ok(slot.take().flatten())
    }
}
