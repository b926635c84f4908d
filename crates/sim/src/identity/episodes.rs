//! The events in the life of a site. Each starts and ends with a healthy cluster.

use std::{mem, sync::Arc, time::Duration};

use kontiki::{Bytes, Change, ForceRequest, force_single_member};

use super::{
    database::Database,
    operator::RECOVERY_SECONDS,
    world::{Checked, Kind, Site, Standing, Volume, World, data_dir, log_options},
};

const EPISODES: u64 = 3;

/// How many seconds an impostor may serve once its peers can reach it.
pub(super) const FENCE_SECONDS: u64 = 5;

impl World {
    pub(super) fn play(&mut self) -> Checked {
        self.begin()?;
        for _ in 0..EPISODES {
            let hosts = self.sites[0].hosts.clone();
            let host = *self.draws.pick(&hosts);
            match (self.draws.below(21), self.sites[0].kind) {
                (18.., _) => self.maintain(host)?,
                (17, _) => self.hang_disk(host)?,
                (12, _) => self.swap_addresses()?,
                (13, _) => self.mistype_address(host)?,
                (14..=16, Kind::Seeds) => self.clone_image()?,
                (14..=16, Kind::Listed) => self.start_leftover()?,
                (14..=16, Kind::Grown) => self.roll_back_founder()?,
                (0, _) => self.recreate()?,
                (1, _) => self.copy_disk(host)?,
                (2, _) => self.move_host(host)?,
                (3, _) => self.swap_database(host)?,
                (4 | 5, _) => self.rebuild(host)?,
                (6, Kind::Seeds) if hosts.len() < 5 => self.grow()?,
                (6, Kind::Listed | Kind::Grown) => self.make_lineage_partial(host)?,
                (7 | 8, Kind::Seeds) => self.wipe_while_bootstrapping()?,
                (7, Kind::Listed) => self.leave_survivor()?,
                (7..=9, Kind::Grown) => self.wipe_founder()?,
                (_, Kind::Seeds) => self.replace_itself(host)?,
                (_, Kind::Grown) if host == hosts[0] => self.wipe_founder()?,
                (_, Kind::Listed | Kind::Grown) => self.replace(host)?,
            }
            self.settle(0)?;
        }
        if self.draws.percent(50) {
            match self.sites[0].kind {
                Kind::Seeds | Kind::Listed => self.wipe_founders()?,
                Kind::Grown if self.draws.percent(50) => self.wipe_founder_beside_peers()?,
                Kind::Grown => self.grow_library_founder()?,
            }
            self.settle(0)?;
        }
        if self.sites[0].kind == Kind::Seeds && self.draws.percent(50) {
            self.scale()?;
        }
        self.settle(1)?;
        self.await_calm()
    }

    /// Starts a cluster of three in the first site, and one in the second.
    pub(super) fn begin(&mut self) -> Checked {
        for site in 0..2 {
            let kind = *self.draws.pick(&[Kind::Seeds, Kind::Listed, Kind::Grown]);
            let names = (0..3).map(|number| format!("n{number}.site{site}:1"));
            let listed = names.take(if kind == Kind::Grown { 1 } else { 3 }).collect::<Vec<_>>();
            self.sites.push(Site {
                kind,
                hosts: Vec::new(),
                listed: listed.clone(),
                family: 0,
                is_rebuilt: false,
                voters: None,
            });
            let token = if site == 1 && self.draws.percent(25) { "other" } else { "" };
            self.sites[site].hosts =
                listed.iter().map(|name| self.new_host(site, name, token)).collect();
        }
        // The second site is a bystander, which the stale names of the first lead to.
        self.bootstrap(1)?;
        self.bootstrap(0)?;
        if self.sites[0].kind == Kind::Grown {
            self.grow()?;
            self.grow()?;
        }
        Ok(())
    }

    /// Wipes all hosts of a site for a new cluster with the same settings. Returns those that are
    /// listed in the settings.
    pub(super) fn reset(&mut self, site: usize) -> Vec<usize> {
        self.sites[site].family = self.next_serial();
        self.sites[site].is_rebuilt = false;
        for host in self.sites[site].hosts.clone() {
            self.wipe(host);
            self.hosts[host].joins = false;
        }
        self.sites[site].hosts[..self.sites[site].listed.len()].to_vec()
    }

    pub(super) fn bootstrap(&mut self, site: usize) -> Checked {
        let founders = self.reset(site);
        let others = self.sites[site].hosts.split_off(founders.len());
        founders.into_iter().for_each(|host| self.enable(host));
        self.disturb(site)?;
        self.settle(site)?;
        others.into_iter().try_for_each(|host| self.join(host))
    }

    fn grow(&mut self) -> Checked {
        let host = self.new_host(0, &format!("n{}.site0:1", self.sites[0].hosts.len()), "");
        self.note(host, "cluster grown", "");
        self.join(host)
    }

    pub(super) fn join(&mut self, host: usize) -> Checked {
        self.sites[0].hosts.push(host);
        match self.sites[0].kind {
            Kind::Seeds => self.enable(host),
            Kind::Listed | Kind::Grown => self.add_member(host)?,
        }
        self.disturb(0)?;
        self.settle(0)
    }

    fn recreate(&mut self) -> Checked {
        self.note(self.sites[0].hosts[0], "cluster recreated", "");
        self.bootstrap(0)
    }

    /// The lowest seed loses its disk while the others are still learning of its cluster.
    fn wipe_while_bootstrapping(&mut self) -> Checked {
        let seeds = self.reset(0);
        let others = self.sites[0].hosts.split_off(seeds.len());
        self.is_slow = true;
        seeds.iter().for_each(|host| self.enable(*host));
        // A slow network may need many attempts for two good rounds.
        self.run_until(20 * RECOVERY_SECONDS, |world| {
            world
                .member(seeds[0])
                .map(drop)
                .ok_or("the lowest seed has not bootstrapped".to_owned())
        })?;
        let pause = self.draws.millis(0..=1_500);
        self.run_for(pause)?;
        self.note(seeds[0], "seed wiped while bootstrapping", "");
        // Responses that are in flight stay slow.
        self.is_slow = self.draws.percent(25);
        self.wipe(seeds[0]);
        self.enable(seeds[0]);
        self.run_for(Duration::from_secs(2))?;
        self.is_slow = false;
        self.settle(0)?;
        others.into_iter().try_for_each(|host| self.join(host))
    }

    fn replace_itself(&mut self, host: usize) -> Checked {
        for _ in 0..self.draws.within(1..=2) {
            if self.draws.percent(30) {
                self.note(host, "log lost", "");
                self.disable(host);
                let serial = self.next_serial();
                let volume = &mut self.hosts[host].volume;
                let files =
                    volume.disk.files().into_iter().filter(|path| !path.ends_with("lineage"));
                let has_log = volume.identity().is_some();
                files.for_each(|path| volume.disk.lose(&path));
                volume.database = Database::default();
                volume.serial = if has_log { serial } else { volume.serial };
            } else {
                self.note(host, "node with seeds wiped", "");
                self.wipe(host);
            }
            self.enable(host);
            self.disturb(0)?;
        }
        Ok(())
    }

    /// Restarts a host on an empty disk with its original settings. Whatever it bootstraps is a
    /// cluster of its own.
    pub(super) fn restart_wiped(&mut self, host: usize, standing: Standing) {
        self.wipe(host);
        self.hosts[host].joins = false;
        self.hosts[host].volume.family = self.next_serial();
        self.hosts[host].volume.standing = standing;
        self.enable(host);
    }

    pub(super) fn replace(&mut self, host: usize) -> Checked {
        self.note(host, "member wiped", "");
        self.restart_wiped(host, Standing::Impostor);
        self.disturb(0)?;
        self.run_for(Duration::from_secs(2))?;
        self.await_stop(host)?;
        self.wipe(host);
        self.add_member(host)?;
        self.disturb(0)
    }

    fn wipe_founder(&mut self) -> Checked {
        let host = self.sites[0].hosts[0];
        // A rebuilt cluster does not know the token, so it claims the address anyway.
        let is_distinct = !self.sites[0].is_rebuilt && self.draws.percent(25);
        if is_distinct {
            self.note(host, "separate cluster started at a member's address", "");
            self.hosts[host].token = "separate";
        } else {
            self.note(host, "sole founder wiped", "");
        }
        self.restart_wiped(
            host,
            if is_distinct { Standing::Legitimate } else { Standing::Impostor },
        );
        self.disturb(0)?;
        if !is_distinct {
            self.await_fence(host)?;
        }
        self.run_for(Duration::from_secs(3))?;
        self.hosts[host].token = "";
        self.wipe(host);
        self.add_member(host)
    }

    pub(super) fn await_fence(&mut self, host: usize) -> Checked {
        self.run_until(FENCE_SECONDS, |world| {
            let host = &world.hosts[host];
            if host.volume.is_fenced {
                Ok(())
            } else {
                Err(format!("{} is not fenced", host.address))
            }
        })
    }

    /// Starts a second process on a copy of a running member's disk.
    fn copy_disk(&mut self, host: usize) -> Checked {
        let variant = self.draws.below(3);
        // Peers notice a second process only while the first keeps sending to them, as a leader does.
        let host = if variant == 2 { self.leader(0).unwrap_or(host) } else { host };
        let is_unannounced = variant == 2 && self.leader(0) == Some(host);
        let address =
            if is_unannounced { Arc::clone(&self.hosts[host].address) } else { "copy:1".into() };
        let copy = self.new_host(0, &address, "");
        let original = &self.hosts[host].volume;
        let standing = if is_unannounced { Standing::Impostor } else { Standing::Barred };
        self.hosts[copy].volume = Volume { standing, ..original.fork() };
        self.disable(copy);
        if variant == 0 {
            self.note(host, "disk copied into another scope", "");
            self.hosts[copy].scope.current = Some("drill".to_owned());
            self.disable(host);
            self.enable(copy);
            self.disturb(0)?;
            self.run_for(Duration::from_secs(3))?;
            self.enable(host);
        } else {
            self.note(host, "disk copied beside its original", "");
            self.enable(copy);
            self.await_fence(copy)?;
            // The fence must outlast the evidence.
            self.disable(host);
            self.run_for(Duration::from_secs(3))?;
            self.enable(host);
        }
        self.wipe(copy);
        self.hosts[copy].address = "unused:1".into();
        Ok(())
    }

    /// Moves a member to another address and scope, and back.
    fn move_host(&mut self, host: usize) -> Checked {
        self.note(host, "member moved", "");
        let id = self.member(host).expect("the site has settled").local.id;
        let home = (Arc::clone(&self.hosts[host].address), self.hosts[host].scope.current.clone());
        for (address, scope) in [("away:1".into(), Some("away".to_owned())), home] {
            self.disable(host);
            let moved = &mut self.hosts[host];
            moved.address = Arc::clone(&address);
            moved.scope.previous = mem::replace(&mut moved.scope.current, scope);
            self.enable(host);
            self.disturb(0)?;
            // A member with seeds updates its own address.
            let is_manual = self.sites[0].kind != Kind::Seeds;
            self.reconfigure(0, |membership| {
                let is_outdated = is_manual && membership.member(id)?.address != address;
                is_outdated.then(|| Change::Update {
                    id,
                    address: Arc::clone(&address),
                    context: Bytes::new(),
                })
            })?;
            self.settle(0)?;
        }
        self.hosts[host].scope.previous = None;
        Ok(())
    }

    fn swap_database(&mut self, host: usize) -> Checked {
        self.note(host, "database swapped", "");
        self.disable(host);
        let mut foreign = self.hosts[self.sites[1].hosts[0]].volume.database.clone();
        let own = &mut self.hosts[host].volume.database;
        foreign.applied = foreign.applied.min(own.applied);
        foreign.is_foreign = true;
        let own = mem::replace(own, foreign);
        self.enable(host);
        self.run_for(Duration::from_secs(2))?;
        self.disable(host);
        self.hosts[host].volume.database = own;
        self.enable(host);
        Ok(())
    }

    /// Rebuilds the cluster from the disk of `survivor`, at the first host's address. The former
    /// peers keep calling that address for a while.
    pub(super) fn rebuild(&mut self, survivor: usize) -> Checked {
        self.note(survivor, "cluster rebuilt", "");
        let hosts = self.sites[0].hosts.clone();
        self.disable(survivor);
        self.disable(hosts[0]);
        if let Ok([one, other]) = self.hosts.get_disjoint_mut([survivor, hosts[0]]) {
            mem::swap(&mut one.volume, &mut other.volume);
        }
        let family = self.next_serial();
        let first = &mut self.hosts[hosts[0]];
        let request = ForceRequest {
            cluster: self.draws.bits(),
            address: Some(Arc::clone(&first.address)),
            accept_loss: false,
            applied: None,
            log: log_options(self.draws.bits()),
        };
        force_single_member(&first.volume.disk(), data_dir(), &request)
            .map_err(|error| format!("cannot rebuild: {error}"))?;
        first.volume.family = family;
        self.checker
            .acknowledged
            .insert(family, first.volume.database.values.iter().copied().collect());
        self.sites[0].family = family;
        self.sites[0].is_rebuilt = true;
        self.enable(hosts[0]);
        self.disturb(0)?;
        self.run_for(Duration::from_secs(2))?;
        let others = self.sites[0].hosts.split_off(1);
        others.iter().for_each(|host| self.wipe(*host));
        self.settle(0)?;
        others.into_iter().try_for_each(|host| self.join(host))
    }

    /// Gives one member the lineage that clusters have stored since they had a member without one.
    fn make_lineage_partial(&mut self, host: usize) -> Checked {
        self.note(host, "lineage made partial", "");
        if let Some(member) = self.member_mut(host) {
            member.record.lineage.is_partial = true;
        }
        // A crash must not lose it before it is saved.
        self.settle(0)?;
        self.disturb(0)
    }

    /// A member of an earlier cluster meets a member of its successor, and neither knows the other's
    /// store ID.
    fn leave_survivor(&mut self) -> Checked {
        let hosts = self.reset(0);
        self.note(hosts[1], "member of an earlier cluster left running", "");
        self.run_pair(hosts[0], hosts[1])?;
        self.hosts[hosts[1]].is_cut_off = true;
        self.sites[0].family = self.next_serial();
        self.wipe(hosts[0]);
        self.wipe(hosts[2]);
        self.run_pair(hosts[0], hosts[2])?;
        self.disable(hosts[0]);
        self.hosts[hosts[1]].is_cut_off = false;
        self.run_for(Duration::from_secs(5))?;
        self.bootstrap(0)
    }

    /// Bootstraps a cluster from two of three initial members, and waits until both have stored their
    /// lineage.
    pub(super) fn run_pair(&mut self, one: usize, other: usize) -> Checked {
        for host in [one, other] {
            self.hosts[host].founds_by_majority = true;
            self.enable(host);
        }
        self.run_until(RECOVERY_SECONDS, |world| {
            let has_lineage =
                |host| world.member(host).is_some_and(|it| it.saved.lineage.id.is_some());
            if has_lineage(one) && has_lineage(other) {
                Ok(())
            } else {
                Err("two founders have no lineage".to_owned())
            }
        })?;
        self.hosts[one].founds_by_majority = false;
        self.hosts[other].founds_by_majority = false;
        Ok(())
    }
}
