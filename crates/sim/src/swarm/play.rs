//! Runs a scenario: the safety phase injects faults, and the liveness phase ends them for a quorum.

use std::time::Duration;

use kontiki_raft::{EntryId, Index, NodeId};

use super::{
    Seen,
    backups::BackupClient,
    batches::BatchLoad,
    clients::{Client, leader},
    failover::FailoverLoad,
    members::NO_MEMBERSHIP,
};
use crate::{
    check::requests::Outcome,
    report::trace::Failure,
    scenario::{LEADER, Scenario, Step, Trial, What},
    world::{World, network::NetworkSettings},
};

/// A scenario in progress.
pub(crate) struct Play {
    pub(crate) world: World,
    pub(super) seen: Seen,
    pub(super) scenario: Scenario,
    pub(super) clients: Vec<Client>,
    backups: Option<BackupClient>,
    failover: Option<FailoverLoad>,
    batches: Option<BatchLoad>,
    /// The nodes with a scheduled disk failure.
    failing: Vec<NodeId>,
    /// The entry of the last committed membership that was observed.
    pub(super) membership_at: EntryId,
    /// The number of addresses assigned to joining servers.
    pub(super) addresses: u64,
    /// The time of the last membership change request.
    pub(super) last_change: Duration,
}

impl Play {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let clients = (1..=scenario.clients).map(|client| Client::new(scenario.setup.seed, client));
        let new = if scenario.trial.has_witness() { World::with_witness } else { World::new };
        Self {
            clients: clients.collect(),
            backups: BackupClient::of(scenario),
            ..Self::with_world(scenario, new(scenario.setup.clone()))
        }
    }

    /// Prepares to run a scenario on an existing cluster, without the built-in clients.
    pub(crate) fn with_world(scenario: &Scenario, mut world: World) -> Self {
        world.has_failover = scenario.trial.has_failover();
        world.requires_two_copies =
            matches!(scenario.trial, Trial::TwoCopies | Trial::ServerTwoCopies);
        world.yields_when_slow = scenario.trial.is_server();
        world.applies_early =
            scenario.trial.is_server() || (world.has_failover && scenario.setup.seed % 4 < 2);
        Self {
            failover: world.has_failover.then(|| FailoverLoad::new(scenario.setup.seed)),
            batches: (scenario.trial == Trial::Batches)
                .then(|| BatchLoad::new(scenario.setup.seed)),
            world,
            seen: Seen::default(),
            clients: Vec::new(),
            backups: None,
            scenario: scenario.clone(),
            failing: Vec::new(),
            membership_at: NO_MEMBERSHIP,
            addresses: 0,
            last_change: Duration::ZERO,
        }
    }

    /// Runs all phases. Returns the event counts and the digest of the run.
    pub(super) fn run(mut self) -> Result<(Seen, u64), Failure> {
        let mut core = self.inject_faults()?;
        self.check_liveness(&mut core)?;
        match self.scenario.trial {
            Trial::Restore => self.try_restore(&core)?,
            _ => self.check_bounds()?,
        }
        self.finish_upgrade()?;
        self.world.check_linearizable().map_err(|error| self.world.failure(error.to_string()))?;
        self.finish()
    }

    /// Runs all steps, and then ends the faults for a quorum. Returns the nodes of that quorum.
    pub(crate) fn inject_faults(&mut self) -> Result<Vec<NodeId>, Failure> {
        self.world.start_all()?;
        for step in self.scenario.steps.clone() {
            self.run_until(step.at)?;
            self.stop_failed_nodes();
            self.run_step(step)?;
            self.world.poll_application()?;
        }
        self.run_until(self.scenario.end)?;
        self.failover = None;
        self.batches = None;
        self.end_faults()
    }

    /// Audits the disks. Returns the event counts and the digest of the run.
    pub(crate) fn finish(mut self) -> Result<(Seen, u64), Failure> {
        self.world.audit_disks()?;
        self.world.digest_disks();
        self.count();
        Ok((self.seen, self.world.digest()))
    }

    pub(super) fn run_until(&mut self, end: Duration) -> Result<(), Failure> {
        while self.world.now() < end {
            self.set_up()?;
            for client in &mut self.clients {
                client.act(&mut self.world)?;
            }
            if let Some(backups) = &mut self.backups {
                backups.act(&mut self.world)?;
            }
            if let Some(failover) = &mut self.failover {
                failover.act(&mut self.world)?;
            }
            if let Some(batches) = &mut self.batches {
                batches.act(&mut self.world)?;
            }
            self.poll_versions()?;
            self.world.poll_watchers()?;
            self.world.poll_lease_clients()?;
            self.world.poll_lock_clients()?;
            // The batches advance time, possibly beyond `end`.
            let step = Duration::from_millis(5).min(end.saturating_sub(self.world.now()));
            self.world.run_for(step)?;
        }
        Ok(())
    }

    // ------------------------------------------------------------------------- faults

    /// Maps a step's argument to a node.
    fn node(&self, arg: u64) -> NodeId {
        let count = u64::try_from(self.world.node_ids().count()).unwrap_or(1).max(1);
        let any = NodeId((arg.wrapping_sub(1)) % count + 1);
        if arg == LEADER { leader(&self.world).unwrap_or(NodeId(1)) } else { any }
    }

    fn run_step(&mut self, step: Step) -> Result<(), Failure> {
        let [first, second] = step.args;
        let id = self.node(first);
        match step.what {
            What::Crash => self.crash(id),
            What::CrashAll => self.world.node_ids().for_each(|id| self.crash(id)),
            What::Kill => self.kill(id),
            What::Start => self.world.start(id)?,
            What::StartAll => {
                for id in self.world.node_ids() {
                    self.world.start(id)?;
                    self.world.resume(id)?;
                }
            }
            What::Pause | What::Suspend | What::Jump => self.disturb_time(step.what, id, second),
            What::Resume => self.world.resume(id)?,
            What::Cut | What::Isolate | What::Mute | What::Deafen | What::Split | What::Bridge => {
                self.partition(step.what, id, step.args);
            }
            What::Narrow | What::Slow => self.degrade_links(step.what, id, second),
            What::Heal => {
                for other in self.world.node_ids() {
                    self.world.heal(id, other);
                    self.world.heal(other, id);
                }
            }
            What::HealAll => self.world.heal_all(),
            What::Loss => {
                self.seen.storms += 1;
                let settings = NetworkSettings { loss: first, ..self.world.network().clone() };
                self.world.set_network(settings);
            }
            What::Upgrade | What::Downgrade => {
                self.change_version(id, step.what == What::Upgrade)?;
            }
            What::Transfer => self.transfer((first != 0).then_some(id))?,
            What::DiskFails | What::DiskFull | What::DiskSpace | What::Stall => {
                self.inject_disk_fault(step.what, id, second);
            }
            What::Rot
            | What::RotInChange
            | What::RotAtEnd
            | What::BackUp
            | What::SetBack
            | What::Destroy => {
                self.alter_disk(step.what, id, second)?;
            }
            What::Snapshot => self.world.make_snapshot(id)?,
            What::AddLearner
            | What::Promote
            | What::Demote
            | What::Remove
            | What::Replace
            | What::Update => {
                // The change must be decided before the faults end. Otherwise, it could remove a
                // server that the liveness phase needs for its quorum.
                let decided = step.at + self.world.setup.request_timeout + Duration::from_secs(2);
                if decided < self.scenario.end {
                    self.change_members(step.what, first)?;
                }
            }
        }
        Ok(())
    }

    /// Pauses a process, suspends a machine or advances its clock.
    fn disturb_time(&mut self, what: What, id: NodeId, millis: u64) {
        match what {
            What::Pause => {
                self.seen.pauses += 1;
                self.world.pause(id);
            }
            What::Suspend => {
                self.seen.suspensions += 1;
                self.world.suspend(id);
            }
            _ => {
                self.seen.clock_jumps += 1;
                self.world.jump_clock(id, Duration::from_millis(millis));
            }
        }
    }

    fn transfer(&mut self, to: Option<NodeId>) -> Result<(), Failure> {
        let Some(leader) = leader(&self.world) else { return Ok(()) };
        self.seen.transfers += 1;
        self.world.transfer_leadership(leader, to)
    }

    fn partition(&mut self, what: What, id: NodeId, [first, second]: [u64; 2]) {
        let side = |bits: u64, other: NodeId| (bits >> (other.get() % 64)) & 1 == 1;
        let is_one_way = matches!(what, What::Cut | What::Mute | What::Deafen);
        self.seen.one_way_cuts += u64::from(is_one_way);
        self.seen.cuts += u64::from(!is_one_way);
        let other_end = self.node(second);
        let bits = if what == What::Split { first } else { second };
        for from in self.world.node_ids() {
            for to in self.world.node_ids() {
                let is_cut = match what {
                    What::Cut => from == id && to == other_end,
                    What::Isolate => (from == id) != (to == id),
                    What::Mute => from == id,
                    What::Deafen => to == id,
                    What::Bridge => from != id && to != id && side(bits, from) != side(bits, to),
                    _ => side(bits, from) != side(bits, to),
                };
                if is_cut {
                    self.world.cut(from, to);
                }
            }
        }
    }

    /// Limits the bandwidth or the packet size of a node's links.
    fn degrade_links(&mut self, what: What, id: NodeId, arg: u64) {
        let is_narrow = what == What::Narrow;
        self.seen.narrow_links += u64::from(is_narrow);
        self.seen.slow_links += u64::from(!is_narrow);
        for other in self.world.node_ids() {
            if !is_narrow {
                self.world.slow(id, other, arg);
                self.world.slow(other, id, arg);
                continue;
            }
            if arg & 1 == 1 {
                self.world.narrow(id, other);
            }
            if arg & 2 == 2 {
                self.world.narrow(other, id);
            }
        }
    }

    fn crash(&mut self, id: NodeId) {
        if self.world.is_up(id) {
            self.seen.crashes += 1;
            self.world.crash(id);
            if self.world.can_lose(id) && !self.is_changing() {
                self.seen.damaged += u64::from(self.world.lose_torn(id));
            }
        }
        self.failing.retain(|&other| other != id);
    }

    pub(super) fn kill(&mut self, id: NodeId) {
        // A pending disk fault must not hit the next process during recovery.
        if self.failing.contains(&id) {
            return self.crash(id);
        }
        if self.world.is_up(id) {
            self.seen.kills += 1;
            self.world.stop(id);
        }
    }

    fn inject_disk_fault(&mut self, what: What, id: NodeId, arg: u64) {
        if what == What::DiskSpace {
            for id in self.world.node_ids() {
                self.world.disk(id).set_capacity(self.world.disk_capacity);
            }
        }
        if !self.world.is_up(id) || self.failing.contains(&id) {
            return;
        }
        let disk = self.world.disk(id);
        match what {
            What::DiskFails => {
                disk.fail_at(disk.ops() + 1 + arg, kontiki_disk::sim::Fault::Io);
                self.failing.push(id);
            }
            What::DiskFull => disk.set_capacity(self.world.disk_capacity.min(disk.used() + arg)),
            What::Stall => {
                self.seen.stalls += 1;
                self.world.stall(id, Duration::from_millis(arg));
            }
            _ => {}
        }
    }

    /// Corrupts, backs up, rolls back or destroys a disk.
    fn alter_disk(&mut self, what: What, id: NodeId, random: u64) -> Result<(), Failure> {
        match what {
            What::Rot => self.rot(id, random, self.world.can_lose(id) && !self.is_changing()),
            What::RotInChange => self.rot(id, random, self.world.can_lose_in_change(id)),
            What::RotAtEnd if self.world.can_lose(id) && !self.is_changing() => {
                self.crash(id);
                self.seen.damaged += u64::from(self.world.rot_at_end(id, random));
            }
            What::BackUp => self.world.back_up(id),
            What::SetBack if self.world.can_roll_back(id) => {
                self.seen.set_back += 1;
                self.crash(id);
                self.world.roll_back(id);
                self.world.start(id)?;
            }
            What::Destroy => self.destroy(id),
            _ => {}
        }
        Ok(())
    }

    /// Flips a bit on a disk, if the cluster can tolerate the loss of its data.
    fn rot(&mut self, id: NodeId, random: u64, can_lose: bool) {
        if self.world.is_set_up(id) && can_lose {
            self.crash(id);
            self.seen.damaged += u64::from(self.world.rot(id, random));
        }
    }

    fn destroy(&mut self, id: NodeId) {
        if self.world.is_set_up(id) && self.world.can_lose(id) && !self.is_changing() {
            self.crash(id);
            self.seen.destroyed += 1;
            self.world.destroy(id);
        }
    }

    /// Ends the processes whose disk has failed, as a real server would exit.
    fn stop_failed_nodes(&mut self) {
        for id in self.world.node_ids() {
            if self.world.has_failed(id) {
                self.seen.disk_failures += 1;
                // Either the machine crashes, or only the process exits. In the second case, the
                // next process may read data that never reached the disk (fsyncgate).
                self.failing.retain(|&other| other != id);
                if (self.world.event_count() + id.get()).is_multiple_of(2) {
                    self.crash(id);
                } else {
                    self.kill(id);
                }
            }
        }
    }

    // ------------------------------------------------------------------------ liveness

    /// Ends the faults for a quorum. Depending on the scenario, the other nodes are healthy, down
    /// or partitioned.
    fn end_faults(&mut self) -> Result<Vec<NodeId>, Failure> {
        self.stop_failed_nodes();
        for &id in &self.failing.clone() {
            self.crash(id);
        }
        self.world.set_network(NetworkSettings::reliable());
        self.world.setup.slow_reads = 0;
        self.world.heal_all();
        for id in self.world.node_ids() {
            self.world.disk(id).set_capacity(self.world.disk_capacity);
            self.world.end_stall(id);
            self.world.resume(id)?;
        }
        self.set_up()?;
        let core = self.world.choose_core(self.scenario.first, self.scenario.rest == 0);
        for id in self.world.node_ids() {
            if core.contains(&id) {
                self.world.start(id)?;
            } else if self.scenario.rest == 2 {
                self.world.start(id)?;
                for other in self.world.node_ids() {
                    self.world.cut(id, other);
                    self.world.cut(other, id);
                }
            } else {
                self.crash(id);
            }
        }
        Ok(core)
    }

    /// Checks that a retrying client is served in bounded time, and that the nodes in `core` catch
    /// up.
    pub(crate) fn check_liveness(&mut self, core: &mut Vec<NodeId>) -> Result<(), Failure> {
        const WIDEN_INTERVAL: Duration = Duration::from_secs(3);
        let mut deadline = RecoveryDeadline::new(&self.world);
        for is_read in [false, true] {
            loop {
                self.widen(core)?;
                // A change in flight may have removed the node that received the last request.
                let Some(id) = self.world.any_member(core) else { return Ok(()) };
                let number = if is_read || self.world.lacks_second_copy() {
                    self.world.read(id, 0)?
                } else {
                    let value = self.world.requests.next_number();
                    // An application owns the store, so the write must not touch a key.
                    self.world.write(id, self.world.application.is_none().then_some(0), value, 0)?
                };
                let outcome = |world: &World| world.request(number)?.outcome.clone();
                let has_outcome = |world: &World| outcome(world).is_some();
                self.world.run_until(Duration::from_secs(3), has_outcome)?;
                match outcome(&self.world) {
                    Some((_, Outcome::Applied(_) | Outcome::Read(_))) => break,
                    other if deadline.has_passed(&self.world, &[id]) => {
                        return Err(self.world.failure(format!(
                            "{id} is still unavailable after the faults ended: {other:?}; {}",
                            self.world.describe(core)
                        )));
                    }
                    _ => self.world.run_for(Duration::from_millis(50))?,
                }
                self.set_up()?;
            }
        }
        let mut deadline = RecoveryDeadline::new(&self.world);
        while !self.world.run_until(WIDEN_INTERVAL, |world| is_caught_up(world, core))? {
            let count = core.len();
            self.widen(core)?;
            if count < core.len() {
                deadline = RecoveryDeadline::new(&self.world);
            }
            if deadline.has_passed(&self.world, core) {
                let states = self.world.describe(core);
                return Err(self.world.failure(format!("some nodes did not catch up: {states}")));
            }
        }
        // Every pending request must complete by its deadline.
        self.world.run_for(Duration::from_secs(9))?;
        self.world.finish_leases()?;
        self.world.finish_watchers()
    }

    /// Adds nodes to `core` if a change that was in flight when it was chosen requires a different
    /// quorum.
    fn widen(&mut self, core: &mut Vec<NodeId>) -> Result<(), Failure> {
        let is_blocked = self.world.invariants.is_blocked_by_learner(core)
            || self.world.invariants.is_blocked_by_witness(core);
        let needed = self.world.choose_core(self.scenario.first, is_blocked);
        if needed.iter().all(|id| core.contains(id)) || (self.world.is_quorum(core) && !is_blocked)
        {
            return Ok(());
        }
        for id in needed {
            if !core.contains(&id) {
                core.push(id);
            }
            self.world.start(id)?;
        }
        for &from in &*core {
            for &to in &*core {
                self.world.heal(from, to);
            }
        }
        Ok(())
    }

    fn count(&mut self) {
        let (seen, world) = (&mut self.seen, &self.world);
        seen.worlds += 1;
        seen.virtual_millis += u64::try_from(world.now().as_millis()).unwrap_or_default();
        seen.leader_changes += world.leader_changes();
        seen.truncations += world.truncations();
        seen.torn_records += world.lost_records();
        seen.stored_reads += world.stored_reads;
        seen.slow_reads += world.slow_reads;
        seen.refused_messages += world.refused_messages;
        seen.purges += world.purges;
        seen.full_disks += world.full_disks;
        seen.leases += world.leases;
        seen.repeats += world.model.repeats();
        seen.damaged_restarts += world.invariants.damaged_restarts;
        seen.repairs += world.invariants.repairs;
        seen.told_lost += world.invariants.told_lost;
        seen.membership_changes += world.invariants.membership_changes;
        seen.joint_changes += world.invariants.joint_changes;
        seen.snapshots_made += world.snapshots.made;
        seen.snapshots_sent += world.snapshots.sent;
        seen.snapshots_broken += world.snapshots.broken;
        seen.snapshots_resumed += world.snapshots.resumed;
        seen.chunks_damaged += world.snapshots.damaged;
        seen.snapshots_installed += world.snapshots.installed;
        seen.given_back += world.given_back;
        seen.store_flushes += world.store_flushes;
        seen.store_audits += world.store_audits;
        seen.damaged_stores += world.damaged_stores;
        seen.recycled_restarts += world.recycled_restarts;
        seen.lost_states += world.lost_states;
        #[cfg(feature = "store")]
        {
            seen.watched_events += world.watchers.counts.events;
            seen.watched_history += world.watchers.counts.read_on;
            seen.watchers_moved += world.watchers.counts.moved;
            seen.watchers_refused += world.watchers.counts.refused;
        }
        seen.expired_leases += world.expired_leases;
        seen.revoked_leases += world.model.revoked_leases();
        seen.locks += world.model.locks();
        seen.upgrades += world.versions.upgrades;
        seen.downgrades += world.versions.downgrades;
        seen.newer_commands += world.versions.newer_commands;
        seen.lease_reads += self.clients.iter().map(|client| client.lease_reads).sum::<u64>();
        for request in world.all_requests() {
            match &request.outcome {
                Some((_, Outcome::Applied(_))) => seen.acknowledged += 1,
                Some((_, Outcome::Read(_))) => seen.reads += 1,
                Some((_, Outcome::Changed(_) | Outcome::Opened(_) | Outcome::Stale)) => {}
                Some((_, Outcome::Rejected(_))) => seen.rejected += 1,
                Some((_, Outcome::Superseded)) => seen.superseded += 1,
                Some((_, Outcome::Unknown | Outcome::Gone)) | None => {
                    seen.unknown += 1;
                    seen.lost_writes += u64::from(request.committed.is_none());
                }
            }
        }
    }
}

/// The deadline for recovery after the faults end. With only one small message in flight, a long
/// log takes a long time to replicate, so the deadline is extended while nodes make progress.
struct RecoveryDeadline {
    end: Duration,
    last_end: Duration,
    applied: Index,
}

impl RecoveryDeadline {
    /// Allows for one or two elections with timeouts of up to two seconds, slow disks and a
    /// snapshot.
    const LIMIT: Duration = Duration::from_secs(30);
    const CATCH_UP_LIMIT: Duration = Duration::from_secs(300);
    /// The number of newly applied entries that counts as progress and extends the deadline.
    const ENTRIES_MIN: u64 = 100;

    fn new(world: &World) -> Self {
        let now = world.now();
        let (end, last_end) = (now + Self::LIMIT, now + Self::CATCH_UP_LIMIT);
        Self { end, last_end, applied: Index::ZERO }
    }

    /// Whether the deadline has passed. Extends it first if the slowest member in `core` has made
    /// progress.
    fn has_passed(&mut self, world: &World, core: &[NodeId]) -> bool {
        let (_, membership) = world.committed_membership();
        let members = core.iter().filter(|&&id| membership.member(id).is_some());
        let applied = members.filter_map(|&id| Some(world.status(id)?.applied)).min();
        let applied = applied.unwrap_or_default();
        if self.applied.get() + Self::ENTRIES_MIN <= applied.get() {
            self.end = (world.now() + Self::LIMIT).min(self.last_end);
            self.applied = applied;
        }
        self.end <= world.now()
    }
}

fn is_caught_up(world: &World, core: &[NodeId]) -> bool {
    let (_, membership) = world.committed_membership();
    let counts = |id| membership.member(id).is_some() && !world.is_dead(id);
    // A node that has lost data is only guaranteed to be readmitted if every voter is reachable.
    let can_repair = membership.voters().all(|id| core.contains(&id) && world.is_up(id));
    core.iter().all(|&id| !world.is_unaware_of_removal(id))
        && core.iter().filter(|&&id| counts(id)).all(|&id| {
            world.status(id).is_some_and(|status| status.applied == world.committed_index())
                && (!can_repair || !world.is_damaged(id))
        })
}
