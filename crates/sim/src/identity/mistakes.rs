//! Operators' mistakes with disks and addresses. Each is checked in both directions: a side that is
//! provably stale stops, any other conflict is reported, and the healthy members are undisturbed.

use std::{mem, sync::Arc, time::Duration};

use kontiki::{Bytes, Change, NodeId};

use super::{
    episodes::FENCE_SECONDS,
    operator::RECOVERY_SECONDS,
    world::{Checked, Kind, Standing, Volume, World},
};

/// How many seconds an alarm may outlast its cause.
const ALARM_SECONDS: u64 = 15;

impl World {
    /// The cluster is recreated while one member is off. That member then starts with its old disk.
    pub(super) fn start_leftover(&mut self) -> Checked {
        self.bootstrap(0)?;
        let mut hosts = self.sites[0].hosts.clone();
        let host = hosts.remove(usize::try_from(self.draws.below(3)).expect("it is below 3"));
        self.note(host, "leftover disk started", "");
        if self.draws.percent(30) {
            // The leftover disk records that an ID of the next cluster was removed.
            self.wipe(hosts[0]);
            self.add_member(hosts[0])?;
            self.settle(0)?;
        }
        self.disable(host);
        let leftover = self.hosts[host].volume.fork();
        if self.draws.percent(50) {
            // The new cluster knows another disk in its place, so the rejections are mutual.
            self.bootstrap(0)?;
            self.disable(host);
        } else {
            self.reset(0);
            self.run_pair(hosts[0], hosts[1])?;
        }
        self.await_write(0)?;
        self.run_for(Duration::from_secs(3))?;
        self.await_write(0)?;

        self.hosts[host].volume = leftover;
        self.sites[0].hosts = hosts.clone();
        self.enable(host);
        self.hold_leader(0, FENCE_SECONDS)?;
        for &node in hosts.iter().chain([&host]) {
            if self.disputed_peer(node).is_none() {
                return Err(format!("{} does not report the conflict", self.hosts[node].address));
            }
        }
        // A healthy member that restarts meets the leftover before it has a leader.
        self.disturb(0)?;
        self.await_write(0)?;
        self.wipe(host);
        self.sites[0].hosts.push(host);
        self.sites[0].hosts.sort_unstable();
        self.add_member(host)
    }

    /// The founder's disk is reverted to a snapshot from the time when it was the only voter.
    pub(super) fn roll_back_founder(&mut self) -> Checked {
        let founder = self.reset(0)[0];
        let mut others = self.sites[0].hosts.split_off(1).into_iter();
        self.enable(founder);
        self.settle(0)?;
        let mut snapshot = self.hosts[founder].volume.fork();
        let second = others.next().expect("the site has grown");
        self.sites[0].hosts.push(second);
        self.hosts[second].is_cut_off = true;
        self.add_member(second)?;
        let lists_learner = self.draws.percent(50);
        if lists_learner {
            // The snapshot lists a learner, to which the founder will send conflicting entries.
            snapshot = self.hosts[founder].volume.fork();
        }
        self.hosts[second].is_cut_off = false;
        self.settle(0)?;
        // One of two voters cannot elect a leader that would reveal the rollback.
        if self.draws.percent(70) {
            others.by_ref().try_for_each(|host| self.join(host))?;
        }

        self.note(founder, "founder rolled back", "");
        let id = self.member(founder).expect("the site has settled").local.id;
        self.disable(founder);
        // Nobody dials a removed member, so it makes contact only if it knows a peer.
        let is_removed = lists_learner && 2 < self.sites[0].hosts.len() && self.draws.percent(50);
        if is_removed {
            self.note(founder, "rolled-back founder removed", "");
            self.remove_member(id)?;
        }
        let snapshot = Volume { standing: Standing::RolledBack, ..snapshot };
        let latest = mem::replace(&mut self.hosts[founder].volume, snapshot);
        self.hosts[founder].is_cut_off = true;
        // Each start increases its term, which may end up below, at or above that of its peers.
        for _ in 0..self.draws.within(1..=4) {
            self.disable(founder);
            self.enable(founder);
            let pause = self.draws.millis(0..=1_500);
            self.run_for(pause)?;
        }
        self.hosts[founder].is_cut_off = false;
        self.await_fence(founder)?;
        if is_removed {
            self.wipe(founder);
            self.add_member(founder)?;
        } else {
            self.disable(founder);
            self.hosts[founder].volume = latest;
            self.enable(founder);
        }
        self.settle(0)?;
        others.try_for_each(|host| self.join(host))
    }

    /// All seeds start from an image on which a node has run. One of them is then reimaged.
    pub(super) fn clone_image(&mut self) -> Checked {
        let seeds = self.reset(0);
        let others = self.sites[0].hosts.split_off(seeds.len());
        let model = *self.draws.pick(&seeds);
        self.note(model, "seeds cloned from an image", "");
        self.enable(model);
        self.run_for(Duration::from_secs(1))?;
        self.disable(model);
        let image = self.hosts[model].volume.fork();
        seeds.iter().for_each(|host| self.reimage(*host, &image));
        self.disturb(0)?;
        self.settle(0)?;
        let victim = *self.draws.pick(&seeds);
        self.reimage(victim, &image);
        self.disturb(0)?;
        self.settle(0)?;
        others.into_iter().try_for_each(|host| self.join(host))
    }

    fn reimage(&mut self, host: usize, image: &Volume) {
        self.disable(host);
        self.hosts[host].volume = Volume { serial: self.next_serial(), ..image.fork() };
        self.enable(host);
    }

    /// A member's address is updated to that of a node of the other site.
    pub(super) fn mistype_address(&mut self, host: usize) -> Checked {
        self.note(host, "address mistyped", "");
        let id = self.member(host).expect("the site has settled").local.id;
        // It is down for its move, and would otherwise correct the address if it has seeds.
        self.disable(host);
        let wrong = Arc::clone(&self.hosts[self.sites[1].hosts[0]].address);
        self.update_address(id, &wrong)?;
        self.hold_leader(1, FENCE_SECONDS)?;
        self.update_address(id, &Arc::clone(&self.hosts[host].address))?;
        self.enable(host);
        Ok(())
    }

    fn update_address(&mut self, id: NodeId, address: &Arc<str>) -> Checked {
        self.reconfigure(0, |membership| {
            let update = Change::Update { id, address: Arc::clone(address), context: Bytes::new() };
            (membership.member(id)?.address != *address).then_some(update)
        })
    }

    /// Two or three members take each other's addresses, and later return to their own.
    pub(super) fn swap_addresses(&mut self) -> Checked {
        let count = *self.draws.pick(&[2, 3]);
        let all = self.sites[0].hosts.clone();
        let hosts = &all[all.len() - count..];
        self.note(hosts[0], "addresses swapped", "");
        let own: Vec<_> = hosts.iter().map(|host| Arc::clone(&self.hosts[*host].address)).collect();
        for shift in [1, 0] {
            for (position, &host) in hosts.iter().enumerate() {
                self.disable(host);
                self.hosts[host].address = Arc::clone(&own[(position + shift) % count]);
            }
            hosts.iter().for_each(|host| self.enable(*host));
            self.disturb(0)?;
            self.await_write(0)?;
            self.run_until(RECOVERY_SECONDS, |world| {
                all.iter().try_for_each(|host| world.check_connected(*host))
            })?;
        }
        Ok(())
    }

    /// Waits for the stop of a wiped member that has started, if a member rejects its store ID.
    pub(super) fn await_stop(&mut self, host: usize) -> Checked {
        if self.sites[0].kind != Kind::Listed || self.hosts[host].volume.identity().is_none() {
            return Ok(());
        }
        self.await_write(0)?;
        self.run_until(FENCE_SECONDS, |world| {
            // Members that have all been replaced have other IDs than those that it dials.
            let is_ignored = world.member(host).is_some() && world.disputed_peer(host).is_none();
            if world.hosts[host].volume.was_stopped || is_ignored {
                Ok(())
            } else {
                Err(format!("{} has not stopped", world.hosts[host].address))
            }
        })
    }

    /// Checks that all alarms end, and that the leaders stay once the faults are over.
    pub(super) fn await_calm(&mut self) -> Checked {
        // A late handshake of a stale node is a new cause.
        let in_flight = self.delayed_until.max(self.now) - self.now;
        self.run_for(in_flight.max(Duration::from_secs(2)))?;
        self.run_until(ALARM_SECONDS, |world| {
            let mut hosts = 0..world.hosts.len();
            hosts.find(|host| world.disputed_peer(*host).is_some()).map_or(Ok(()), |host| {
                Err(format!("{} still reports a conflict", world.hosts[host].address))
            })
        })?;
        self.hold_leader(0, 3)
    }

    pub(super) fn disputed_peer(&self, host: usize) -> Option<NodeId> {
        self.member(host)?.node.disputed_peer(self.now)
    }
}
