//! Two of three founders lose their disks, and start again beside the third.

use std::time::Duration;

use super::{
    episodes::FENCE_SECONDS,
    mistakes::ALARM_SECONDS,
    operator::RECOVERY_SECONDS,
    world::{Checked, World},
};

impl World {
    /// The wiped founders must wait and say why, until the operator has chosen a side.
    pub(super) fn wipe_majority(&mut self) -> Checked {
        // The members must have the IDs and the cluster ID that follow from the settings.
        self.bootstrap(0)?;
        let mut wiped = self.sites[0].hosts.clone();
        let survivor = wiped.remove(usize::try_from(self.draws.below(3)).expect("it is below 3"));
        self.note(survivor, "majority wiped beside a survivor", "");
        let family = self.next_serial();
        for &host in &wiped {
            self.wipe(host);
            self.hosts[host].volume.family = family;
        }
        // A survivor that still knows a leader would stop them.
        self.run_for(Duration::from_secs(FENCE_SECONDS))?;
        self.start_rejected(wiped[0])?;
        self.start_rejected(wiped[1])?;
        self.hold_waiting(&wiped, FENCE_SECONDS)?;
        if self.draws.percent(50) {
            self.note(survivor, "survivor silent", "");
            self.disable(survivor);
            self.hold_waiting(&wiped, ALARM_SECONDS)?;
            self.enable(survivor);
        }
        if self.draws.percent(50) {
            self.bootstrap_without(survivor, &wiped)
        } else {
            wiped.iter().for_each(|host| self.wipe(*host));
            self.rebuild(survivor)
        }
    }

    /// Starts a founder as the library does, and waits until it has met the survivor.
    fn start_rejected(&mut self, host: usize) -> Checked {
        self.hosts[host].skips_discovery = true;
        self.enable(host);
        self.run_until(RECOVERY_SECONDS, |world| {
            let is_rejected = world.member(host).is_some_and(|member| member.rejections.has_any());
            is_rejected.then_some(()).ok_or("a wiped founder is not rejected".to_owned())
        })?;
        self.hosts[host].skips_discovery = false;
        Ok(())
    }

    fn hold_waiting(&mut self, wiped: &[usize], seconds: u64) -> Checked {
        self.run_for(Duration::from_secs(seconds))?;
        for &host in wiped {
            let rejected_by = self.member(host).and_then(|member| member.node.rejected_by());
            if rejected_by.is_none() || self.disputed_peer(host) != rejected_by {
                return Err(format!("{} does not report why it waits", self.hosts[host].address));
            }
        }
        Ok(())
    }

    /// Follows the procedure for a deliberate bootstrap. The survivor then returns as a leftover node.
    fn bootstrap_without(&mut self, survivor: usize, founders: &[usize]) -> Checked {
        self.note(survivor, "cluster bootstrapped without the survivor", "");
        self.disable(survivor);
        founders.iter().for_each(|host| self.disable(*host));
        self.sites[0].family = self.hosts[founders[0]].volume.family;
        founders.iter().for_each(|host| self.enable(*host));
        self.await_write(0)?;
        self.enable(survivor);
        // They meet it again before they have a leader.
        founders.iter().for_each(|host| self.exit(*host));
        self.await_write(0)?;
        self.wipe(survivor);
        self.add_member(survivor)
    }
}
