//! What an operator does to a site, and the faults that accompany it.

use std::{sync::Arc, time::Duration};

use kontiki::{
    Bytes, Change, ChangeSet, Membership, NodeId, Role, unstable::lifecycle::record::Scope,
};

use super::{
    database::Database,
    peers::Link,
    world::{Checked, Host, Standing, Volume, World},
};
use crate::SimDisk;

/// How many seconds a site may need to recover once the faults have ended.
pub(super) const RECOVERY_SECONDS: u64 = 30;

impl World {
    fn empty_volume(&mut self, family: u64) -> Volume {
        Volume {
            disk: SimDisk::with_seed(self.draws.bits()),
            database: Database::default(),
            family,
            serial: self.next_serial(),
            standing: Standing::Legitimate,
            is_fenced: false,
            was_stopped: false,
        }
    }

    /// Adds a stopped host with an empty disk. It is not yet one of the site's hosts.
    pub(super) fn new_host(&mut self, site: usize, address: &str, token: &'static str) -> usize {
        let volume = self.empty_volume(self.sites[site].family);
        self.hosts.push(Host {
            site,
            address: address.into(),
            token,
            scope: Scope { current: Some(format!("site {site}")), previous: None },
            joins: false,
            is_library: false,
            founds_by_majority: false,
            is_cut_off: false,
            is_disk_hung: false,
            sync_time: Duration::ZERO,
            is_enabled: false,
            volume,
            process: None,
        });
        self.hosts.len() - 1
    }

    /// Stops a host, and gives it an empty disk that is meant for the site's current cluster.
    pub(super) fn wipe(&mut self, host: usize) {
        self.disable(host);
        self.hosts[host].volume = self.empty_volume(self.sites[self.hosts[host].site].family);
    }

    /// Injects faults into a site for a few seconds, and ends them.
    pub(super) fn disturb(&mut self, site: usize) -> Checked {
        let hosts = self.sites[site].hosts.clone();
        let foreign = self.sites[1 - site].hosts.clone();
        self.is_slow |= self.draws.percent(40);
        let stale_percent = *self.draws.pick(&[0, 50, 100]);
        for &host in &hosts {
            if self.draws.percent(stale_percent) {
                let target = *self.draws.pick(&foreign);
                self.stale_names.insert(Arc::clone(&self.hosts[host].address), target);
            }
            self.hosts[host].is_cut_off = self.draws.percent(15);
            // The next few operations are often those that write an identity.
            if self.draws.percent(20) {
                let disk = &self.hosts[host].volume.disk;
                disk.halt_after(disk.ops() + self.draws.below(40));
            }
        }
        for _ in 0..self.draws.within(1..=4) {
            let pause = self.draws.millis(100..=3_000);
            self.run_for(pause)?;
            if self.draws.percent(30) {
                let victim = *self.draws.pick(&hosts);
                self.note(victim, "power loss", "");
                self.exit(victim);
            }
        }
        self.is_slow = false;
        self.stale_names.clear();
        for host in hosts {
            self.hosts[host].is_cut_off = false;
            let disk = &self.hosts[host].volume.disk;
            if disk.is_halted() {
                self.exit(host);
            } else {
                disk.halt_after(u64::MAX);
            }
        }
        Ok(())
    }

    pub(super) fn leader(&self, site: usize) -> Option<usize> {
        let leads = |host: &usize| {
            let is_current = self.hosts[*host].volume.family == self.sites[site].family;
            let role = self.member(*host).map(|it| it.node.status().soft_state.role);
            is_current && role == Some(Role::Leader)
        };
        self.sites[site].hosts.iter().copied().find(leads)
    }

    /// Requests the change that `plan` returns, until it returns none.
    pub(super) fn reconfigure(
        &mut self,
        site: usize,
        plan: impl Fn(&Membership) -> Option<Change>,
    ) -> Checked {
        self.run_until(RECOVERY_SECONDS, |world| {
            let leader = world.leader(site).ok_or("there is no leader to change the membership")?;
            let status = world.member(leader).expect("a leader serves").node.status();
            let is_committed = status.membership_at.index <= status.commit_index;
            let expect = Some(status.last);
            match plan(status.membership) {
                None if is_committed => return Ok(()),
                None => {}
                Some(change) => {
                    let change = ChangeSet { expect, ..ChangeSet::one(change) };
                    world.change_membership(leader, change, Box::new(|_, _| {}));
                }
            }
            Err("the operator's membership change is not committed".to_owned())
        })
    }

    /// Adds a member for a stopped host with an empty disk, in the place of any at its address, and
    /// starts the host.
    pub(super) fn add_member(&mut self, host: usize) -> Checked {
        let site = self.hosts[host].site;
        let address = Arc::clone(&self.hosts[host].address);
        self.reconfigure(site, |membership| {
            let mut here = membership.members.iter().filter(|it| it.address == address);
            let address = Arc::clone(&address);
            let context = Bytes::new();
            match here.next_back() {
                None => Some(Change::AddLearner { address, context, auto_promote: true }),
                Some(old) if membership.is_voter(old.id) => {
                    Some(Change::Replace { old: old.id, address, context })
                }
                Some(_) => None,
            }
        })?;
        self.hosts[host].joins = true;
        self.enable(host);
        Ok(())
    }

    /// Removes a member of the first site.
    pub(super) fn remove_member(&mut self, id: NodeId) -> Checked {
        self.reconfigure(0, |membership| membership.member(id).map(|_| Change::Remove(id)))
    }

    /// Waits until the site's hosts are its only members, have the intended number of voters, accept
    /// writes, and have lost none.
    pub(super) fn settle(&mut self, site: usize) -> Checked {
        let family = self.sites[site].family;
        let earlier = self.checker.acknowledged.entry(family).or_default().len();
        self.run_until(RECOVERY_SECONDS, |world| {
            let values = world.checker.acknowledged[&family].get(..=earlier);
            let values = values.ok_or(format!("site {site} accepts no writes"))?;
            world.sites[site].hosts.iter().try_for_each(|host| world.check_settled(*host, values))
        })?;
        self.run_for(Duration::ZERO)
    }

    /// Checks that the hosts of a site keep their leader and their term for some seconds.
    pub(super) fn hold_leader(&mut self, site: usize, seconds: u64) -> Checked {
        let state = |world: &Self| {
            let members = world.sites[site].hosts.iter().filter_map(|host| world.member(*host));
            members.map(|member| member.node.status().soft_state).collect::<Vec<_>>()
        };
        let before = state(self);
        self.run_for(Duration::from_secs(seconds))?;
        let after = state(self);
        if before != after {
            return Err(format!("without a fault, {before:?} has become {after:?}"));
        }
        Ok(())
    }

    pub(super) fn check_connected(&self, host: usize) -> Checked {
        let address = &self.hosts[host].address;
        let member = self.member(host).ok_or(format!("{address} does not serve"))?;
        let is_connected =
            |id| id == member.local.id || matches!(member.links.get(&id), Some(Link::Connected(_)));
        if !member.local.membership.voters().all(is_connected) {
            return Err(format!("{address} is not connected to all peers"));
        }
        Ok(())
    }

    /// Waits until a site has acknowledged another write.
    pub(super) fn await_write(&mut self, site: usize) -> Checked {
        let family = self.sites[site].family;
        // Values increase, and a write that is in flight says nothing about the present.
        let earlier = self.next_serial();
        self.run_until(RECOVERY_SECONDS, |world| {
            let values = world.checker.acknowledged.entry(family).or_default();
            let has_more = values.iter().any(|&value| earlier < value);
            has_more.then_some(()).ok_or(format!("site {site} accepts no writes"))
        })
    }

    fn check_settled(&self, host: usize, values: &[u64]) -> Checked {
        let Host { site, address, volume, .. } = &self.hosts[host];
        let member = self.member(host).ok_or(format!("{address} does not serve"))?;
        let membership = &member.local.membership;
        let count = self.sites[*site].hosts.len();
        let own = membership.member(member.local.id).filter(|it| it.address == *address);
        let voters = self.intended_voters(*site);
        let is_complete =
            membership.members.len() == count && membership.voters().count() == voters;
        if own.is_none() || !is_complete || membership.is_joint() {
            return Err(format!("{address} has the membership {membership:?}"));
        }
        self.check_connected(host)?;
        if let Some(lost) = values.iter().find(|value| !volume.database.values.contains(value)) {
            return Err(format!("{address} lacks the acknowledged value {lost}"));
        }
        if member.saved != member.record {
            return Err(format!("{address} has not saved its lineage"));
        }
        self.checker.check_own_sessions(&self.hosts[host], &member.record)
    }
}
