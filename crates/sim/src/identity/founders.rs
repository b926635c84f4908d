//! Founders lose their disks, and start again with their usual settings. None may acknowledge a write
//! on an empty state.

use std::{sync::Arc, time::Duration};

use kontiki::{Bytes, Change, ChangeSet, NodeId, ProposeError};

use super::{
    episodes::FENCE_SECONDS,
    member::Changed,
    operator::RECOVERY_SECONDS,
    world::{Checked, Kind, Standing, World},
};

/// What the founders with data do while the wiped ones start.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Survivors {
    Running,
    Down,
    Partitioned,
    /// They start at about the time of the first election.
    Late,
}

impl World {
    /// Wipes any founders but one of a cluster of two to five.
    pub(super) fn wipe_founders(&mut self) -> Checked {
        let count = *self.draws.pick(&[2, 3, 3, 3, 4, 5]);
        let mut survivors = self.bootstrap_with(count)?;
        let mut wiped = Vec::new();
        while wiped.is_empty() || (1 < survivors.len() && self.draws.percent(80)) {
            let host = *self.draws.pick(&survivors);
            survivors.retain(|survivor| *survivor != host);
            wiped.push(host);
        }
        let (state, event) = *self.draws.pick(&[
            (Survivors::Running, "founders wiped beside survivors"),
            (Survivors::Down, "founders wiped, survivors down"),
            (Survivors::Partitioned, "founders wiped, survivors partitioned"),
            (Survivors::Late, "founders wiped, survivors late"),
        ]);
        self.note(survivors[0], event, &format!("{} of {count}", wiped.len()));
        self.wipe_all(&wiped, survivors.len() < wiped.len());
        // A survivor that still knows a leader would stop them.
        self.run_for(Duration::from_secs(FENCE_SECONDS))?;
        self.start_wiped(&wiped, &survivors, state)?;
        if wiped.len() < survivors.len() {
            self.replace_wiped(&wiped)
        } else if self.draws.percent(50) {
            wiped.iter().for_each(|host| self.wipe(*host));
            self.rebuild(survivors[0])
        } else {
            self.note(survivors[0], "survivors wiped for a new cluster", "");
            self.bootstrap(0)
        }
    }

    /// Recreates the first site with `count` founders, and returns them.
    fn bootstrap_with(&mut self, count: usize) -> Result<Vec<usize>, String> {
        self.reset(0);
        while self.sites[0].hosts.len() < count {
            let address = format!("n{}.site0:1", self.sites[0].hosts.len());
            let host = self.new_host(0, &address, "");
            self.sites[0].hosts.push(host);
        }
        self.sites[0].hosts.truncate(count);
        let founders = self.sites[0].hosts.clone();
        self.sites[0].listed =
            founders.iter().map(|host| self.hosts[*host].address.to_string()).collect();
        self.bootstrap(0)?;
        Ok(founders)
    }

    fn wipe_all(&mut self, wiped: &[usize], is_majority: bool) {
        let family = self.next_serial();
        self.checker.empty_families.insert(family);
        for &host in wiped {
            self.wipe(host);
            // A node with seeds may replace its former self, and never starts another cluster.
            if self.sites[0].kind == Kind::Listed {
                self.hosts[host].is_library = self.draws.percent(50);
                self.hosts[host].volume.family = family;
                // To a majority, the survivors may be left from an earlier cluster, so it must not stop.
                self.hosts[host].volume.standing =
                    if is_majority { Standing::Legitimate } else { Standing::Impostor };
            }
        }
    }

    fn start_wiped(&mut self, wiped: &[usize], survivors: &[usize], state: Survivors) -> Checked {
        for &host in survivors {
            match state {
                Survivors::Running => {}
                Survivors::Partitioned => self.hosts[host].is_cut_off = true,
                Survivors::Down | Survivors::Late => self.disable(host),
            }
        }
        for &host in wiped {
            self.enable(host);
            let pause = self.draws.millis(0..=1_000);
            self.run_for(pause)?;
        }
        if matches!(state, Survivors::Down | Survivors::Partitioned) {
            self.run_for(Duration::from_secs(FENCE_SECONDS))?;
            self.await_reason(wiped, survivors)?;
        }
        for &host in survivors {
            let pause = self.draws.millis(0..=2_000);
            self.run_for(pause)?;
            self.hosts[host].is_cut_off = false;
            self.enable(host);
        }
        self.run_for(Duration::from_secs(FENCE_SECONDS))
    }

    /// Waits until each wiped founder with a list of members names exactly the survivors.
    fn await_reason(&mut self, wiped: &[usize], survivors: &[usize]) -> Checked {
        if self.sites[0].kind != Kind::Listed {
            return Ok(());
        }
        let founders = (1..).map(NodeId).zip(&self.sites[0].hosts);
        let expected: Vec<NodeId> =
            founders.filter(|(_, host)| survivors.contains(host)).map(|(id, _)| id).collect();
        wiped.iter().try_for_each(|&host| {
            self.run_until(RECOVERY_SECONDS, |world| {
                let awaited =
                    world.member(host).map(|member| member.node.core().awaited_founders());
                if awaited == Some(&expected) {
                    return Ok(());
                }
                Err(format!("{} waits for {awaited:?}", world.hosts[host].address))
            })
        })
    }

    /// The survivors have a quorum. Nodes with seeds need no operator.
    fn replace_wiped(&mut self, wiped: &[usize]) -> Checked {
        if self.sites[0].kind == Kind::Seeds {
            return Ok(());
        }
        wiped.iter().for_each(|host| self.wipe(*host));
        wiped.iter().try_for_each(|host| self.add_member(*host))
    }

    /// The first server of a cluster that has grown is wiped, while its peers can reach it.
    pub(super) fn wipe_founder_beside_peers(&mut self) -> Checked {
        let host = self.sites[0].hosts[0];
        self.note(host, "sole founder wiped beside its peers", "");
        self.disable(host);
        let pause = self.draws.millis(0..=5_000);
        self.run_for(pause)?;
        self.restart_wiped(host, Standing::Impostor);
        self.checker.empty_families.insert(self.hosts[host].volume.family);
        self.await_fence(host)?;
        self.wipe(host);
        self.add_member(host)
    }

    /// A library node that lists only itself adds no member until it is configured to join. After that, a
    /// loss of its disk starts no cluster, even without a peer.
    pub(super) fn grow_library_founder(&mut self) -> Checked {
        let founder = self.reset(0)[0];
        let others = self.sites[0].hosts.split_off(1);
        self.hosts[founder].is_library = true;
        self.enable(founder);
        self.settle(0)?;
        let address = Arc::clone(&self.hosts[others[0]].address);
        let add = Change::AddLearner { address, context: Bytes::new(), auto_promote: true };
        let check = move |world: &mut Self, result: Option<Changed>| match result {
            Some(Err(ProposeError::SoleFounder)) => world.note(founder, "growth refused", ""),
            other => {
                world.checker.fail(format!("a sole founder has not refused to grow: {other:?}"));
            }
        };
        self.change_membership(founder, ChangeSet::one(add), Box::new(check));
        self.settle(0)?;

        self.hosts[founder].joins = true;
        self.exit(founder);
        others.into_iter().try_for_each(|host| self.join(host))?;
        self.wipe(founder);
        self.hosts[founder].volume.family = self.next_serial();
        self.checker.empty_families.insert(self.hosts[founder].volume.family);
        self.hosts[founder].is_cut_off = true;
        self.enable(founder);
        self.run_for(Duration::from_secs(FENCE_SECONDS))?;
        self.hosts[founder].is_cut_off = false;
        self.wipe(founder);
        self.add_member(founder)
    }
}
