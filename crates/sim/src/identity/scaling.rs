//! A cluster with seeds grows beyond its voters, shrinks again, and fills its vacancies.

use std::time::Duration;

use kontiki::{
    Change, NodeId,
    unstable::lifecycle::standby::{Standby, voter_targets},
};

use super::{
    member::Member,
    world::{Checked, Kind, World},
};

/// Longer than any learner waits before it asks for a vacancy that no seed can fill.
const OBSERVATION: Duration = Duration::from_secs(10);

impl World {
    /// Returns the part of a starting member that asks for its promotion.
    pub(super) fn standby(&self, host: usize, member: &Member) -> Option<Standby> {
        let site = &self.sites[self.hosts[host].site];
        let target = site.voters.unwrap_or(*voter_targets(site.listed.len()).start());
        (site.kind == Kind::Seeds)
            .then(|| Standby::new(target, site.listed.clone(), member.local.id, &member.initial))
    }

    /// Lets a learner ask for a vacancy. If it does, its rivals check at the same instant, before they can
    /// know of its request.
    pub(super) fn request_promotion(&mut self, host: usize) {
        if self.poll_standby(host) {
            for rival in self.sites[self.hosts[host].site].hosts.clone() {
                if rival != host && self.poll_standby(rival) {
                    self.note(rival, "learners competed", "");
                }
            }
        }
    }

    /// Returns whether the member has requested its promotion.
    fn poll_standby(&mut self, host: usize) -> bool {
        let now = self.now;
        let Some(Member { standby: Some(standby), node, record, .. }) = self.member_mut(host)
        else {
            return false;
        };
        let Some(change) = standby.poll(now, node.core(), record) else { return false };
        self.note(host, "promotion requested", "");
        self.change_membership(host, change, Box::new(|_, _| {}));
        true
    }

    /// Returns how many voters the operator expects of a site.
    pub(super) fn intended_voters(&self, site: usize) -> usize {
        let site = &self.sites[site];
        match site.kind {
            Kind::Seeds => site.voters.unwrap_or(site.listed.len().max(3)).min(site.hosts.len()),
            Kind::Listed | Kind::Grown => site.hosts.len(),
        }
    }

    /// Returns the running hosts of the first site that consider themselves voters.
    pub(super) fn voting_hosts(&self) -> Vec<usize> {
        let votes = |member: &Member| member.local.membership.is_voter(member.local.id);
        let hosts = self.sites[0].hosts.iter().copied();
        hosts.filter(|host| self.member(*host).is_some_and(votes)).collect()
    }

    fn other_hosts(&self) -> Vec<usize> {
        let voters = self.voting_hosts();
        self.sites[0].hosts.iter().copied().filter(|host| !voters.contains(host)).collect()
    }

    fn id_of(&self, host: usize) -> NodeId {
        self.member(host).expect("the site has settled").local.id
    }

    /// Starts as many learners at once as there are voters, and stops all of them again.
    pub(super) fn scale(&mut self) -> Checked {
        let count = 2 * self.sites[0].listed.len().max(3);
        while self.sites[0].hosts.len() < count.min(8) {
            // Hosts that earlier episodes have retired still own their addresses.
            let host = self.new_host(0, &format!("scaled{}.site0:1", self.hosts.len()), "");
            self.sites[0].hosts.push(host);
            self.enable(host);
        }
        self.disturb(0)?;
        self.settle(0)?;
        let learners = self.other_hosts();
        self.note(learners[0], "cluster scaled up and down", "");
        learners.iter().for_each(|host| self.disable(*host));
        self.await_write(0)?;
        match self.draws.below(3) {
            0 => self.raise_target(),
            1 => self.demote_promoted(&learners),
            _ => self.replace_seed(&learners),
        }
    }

    /// All learners compete for one further seat.
    fn raise_target(&mut self) -> Checked {
        self.sites[0].voters = Some(self.intended_voters(0) + 1);
        for host in self.sites[0].hosts.clone() {
            self.note(host, "voter target raised", "");
            self.disable(host);
            self.enable(host);
        }
        self.disturb(0)?;
        self.settle(0)
    }

    /// Removes the member on `host`, and wipes it.
    fn retire(&mut self, host: usize) -> Checked {
        self.remove_member(self.id_of(host))?;
        // The last step of the change may still need it.
        self.run_for(Duration::from_secs(2))?;
        self.wipe(host);
        self.sites[0].hosts.retain(|other| *other != host);
        Ok(())
    }

    /// Removes a voter while the `learners` are down. Returns the one that takes its place when they
    /// return.
    fn fill_vacancy(&mut self, voter: usize, learners: &[usize]) -> Result<usize, String> {
        self.retire(voter)?;
        self.run_for(OBSERVATION)?;
        // A learner that is down must not have been promoted.
        self.await_write(0)?;
        learners.iter().for_each(|host| self.enable(*host));
        self.disturb(0)?;
        self.settle(0)?;
        let promoted = self.voting_hosts().into_iter().find(|host| learners.contains(host));
        let promoted = promoted.ok_or("no learner was promoted")?;
        self.note(promoted, "vacancy filled", "");
        Ok(promoted)
    }

    /// A seed returns as a learner, and takes its vote back.
    fn replace_seed(&mut self, learners: &[usize]) -> Checked {
        let seed = self.voting_hosts()[0];
        let promoted = self.fill_vacancy(seed, learners)?;
        self.join(seed)?;
        let is_seed = |host: usize| {
            self.sites[0].listed.iter().any(|listed| **listed == *self.hosts[host].address)
        };
        if !is_seed(seed) || is_seed(promoted) {
            return self.settle(0);
        }
        self.run_for(OBSERVATION)?;
        self.settle(0)?;
        if !self.voting_hosts().contains(&seed) {
            return Err("another node has kept the vote of a seed".to_owned());
        }
        self.note(seed, "seed preferred", "");
        Ok(())
    }

    /// A learner that was promoted and then demoted on request leaves the vacancy to the others.
    fn demote_promoted(&mut self, learners: &[usize]) -> Checked {
        let voter = *self.draws.pick(&self.voting_hosts());
        let demoted = self.fill_vacancy(voter, learners)?;
        let others = self.other_hosts();
        others.iter().for_each(|host| self.disable(*host));
        let id = self.id_of(demoted);
        self.reconfigure(0, |membership| {
            membership.voters().any(|voter| voter == id).then_some(Change::Demote(id))
        })?;
        self.note(demoted, "voter demoted", "");
        self.disturb(0)?;
        self.run_for(OBSERVATION)?;
        others.iter().for_each(|host| self.enable(*host));
        self.settle(0)?;
        if self.voting_hosts().contains(&demoted) {
            return Err(format!("{id} was promoted again after its demotion"));
        }
        Ok(())
    }
}
