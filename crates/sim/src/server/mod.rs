//! Simulates the etcd-compatible server: its request handlers, background tasks and state machine.
//!
//! They run on the nodes, disks and network of a [`World`], under the faults of a [`Scenario`].
//! Simulated clients use etcd's API, and every response is checked against the committed log.
//! `docs/internals/simulation.md` in the repository lists the checks.
//!
//! Requires the `server` feature.

mod bucket;
mod check;
mod client;
mod cluster;
mod coverage;
mod draw;
mod drills;
mod executor;
mod founding;
mod member;
mod memory;
mod methods;
mod replication;
mod resources;
mod simulation;
mod tolerance;
mod unequal_disks;
mod workload;

use std::{
    cell::RefCell,
    rc::Rc,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use kontiki::NodeId;

use crate::{
    Failure, Recorder, World,
    kernel::lock,
    scenario::{Scenario, Trial},
    swarm::{self, Options, Play, Progress, Report, Seen},
    world::node::Process,
};
use cluster::Phase;
use draw::Parameters;
use founding::Backup;
use memory::MemoryLimits;
use simulation::Simulation;

pub use coverage::Coverage;
pub use draw::draw;

/// How long a cluster serves clients before its backup is taken.
const TIME_BEFORE_BACKUP: Duration = Duration::from_secs(3);

/// A backstop for clients that hang. Each final check has its own, shorter deadline.
const FINISH_TIMEOUT: Duration = Duration::from_secs(300);

/// A backstop for the phase under load, which includes up to two recoveries.
const LOAD_TIMEOUT: Duration = Duration::from_secs(300);

/// The operator intervenes once a member has been outside the guarantee for this long.
const STUCK_TIMEOUT: Duration = Duration::from_secs(20);

/// The interval between checks for such a member.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The result of a run that passed all checks.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Summary {
    /// Counts of faults and Raft events.
    pub seen: Seen,
    /// Counts of server events.
    pub coverage: Coverage,
    /// A hash of all events, responses and final disk contents.
    pub digest: u64,
}

/// Runs the server scenario generated from `seed`.
///
/// # Errors
///
/// Returns an error if a check fails.
pub fn run(seed: u64) -> Result<Summary, Failure> {
    play(&draw(seed, &[]), Rc::default())
}

/// Like [`swarm::run_many`], for the server. Replay a failed scenario with [`swarm::play()`].
#[must_use]
pub fn run_many(options: &Options, progress: &(dyn Fn(Progress) + Sync)) -> (Report, Coverage) {
    let total = Mutex::new(Coverage::default());
    let report = swarm::run_seeds(options, progress, draw, &|scenario| {
        let summary = play(scenario, Rc::default())?;
        lock(&total).merge(&summary.coverage);
        Ok(summary.seen)
    });
    (report, total.into_inner().unwrap_or_else(PoisonError::into_inner))
}

pub(crate) fn play(
    scenario: &Scenario,
    recorder: Rc<RefCell<Recorder>>,
) -> Result<Summary, Failure> {
    let has_limits = scenario.trial == Trial::ServerMemory;
    let memory = has_limits.then(|| MemoryLimits::draw(scenario.setup.seed));
    let parameters = Parameters { memory, ..Parameters::of(&scenario.setup) };
    let backup = parameters.is_restored.then(|| take_backup(scenario, parameters)).transpose()?;
    let (mut world, simulation) = founding::found(scenario.setup.clone(), parameters, backup)?;
    world.set_recorder(recorder);
    simulation.start_clients(scenario.clients, scenario.trial);
    if scenario.trial.has_drills() {
        drills::disturb_connections(&mut world, scenario);
    }
    let mut play = Play::with_world(scenario, world);
    let mut connected = play.inject_faults()?;
    if parameters.scarcity.is_some() {
        finish_load(&mut play.world, &simulation, &connected)?;
        stop_full_removed(&mut play.world, &connected)?;
    } else if scenario.trial.has_drills() {
        drills::run(&mut play.world, &simulation)?;
        connected = play.world.choose_core(scenario.first, true);
    }
    simulation.cluster.phase.set(Phase::Recovering);
    play.check_liveness(&mut connected)?;
    simulation.start_final_checks(&play.world, &connected);
    wait_for_clients(&mut play.world, &simulation)?;
    if let Some(limits) = memory {
        memory::outgrow_smallest(&mut play.world, &simulation, limits)?;
    }
    if parameters.scarcity.is_some() {
        unequal_disks::fill_smallest(&mut play.world, &simulation)?;
    }
    let (seen, digest) = play.finish()?;
    Ok(Summary { seen, coverage: simulation.cluster.coverage(), digest })
}

/// Keeps all clients running until the operator has filled and recovered the disks of a stable
/// quorum. The faults of the other members are permanent, unless the quorum needs a snapshot.
fn finish_load(
    world: &mut World,
    simulation: &Simulation,
    connected: &[NodeId],
) -> Result<(), Failure> {
    simulation.set_healthy(world, connected);
    let cluster = &simulation.cluster;
    // A throttled link's fault lasts until its backlog has arrived.
    let stable_from = |world: &World| world.now().max(world.network.drained_at);
    cluster.stable_since.set(Some(stable_from(world)));
    let deadline = stable_from(world) + LOAD_TIMEOUT;
    let (mut lagging_for, mut is_reconnected) = (Duration::ZERO, false);
    let (mut overrun_for, mut reachable) = (Duration::ZERO, connected.to_vec());
    let mut membership_at = world.committed_membership().0;
    let mut connected = connected.to_vec();
    while !world.run_until(POLL_INTERVAL, |_| cluster.load.borrow().has_ended)? {
        if deadline < world.now() {
            return Err(world.failure("the operator did not finish recovering the disks"));
        }
        // A learner that was added during the faults may be promoted only now.
        let (at, membership) = world.committed_membership();
        connected.retain(|&id| !membership.has_removed(id));
        reachable.retain(|&id| !membership.has_removed(id));
        if std::mem::replace(&mut membership_at, at) != at {
            simulation.set_healthy(world, &connected);
        }
        let overrun = overrun_minority(world, &reachable);
        overrun_for = if overrun.is_empty() { Duration::ZERO } else { overrun_for + POLL_INTERVAL };
        // A member that is full while a quorum has space cannot reach the deletions in its log.
        // The manual resynchronizes it from an empty store.
        if STUCK_TIMEOUT <= overrun_for {
            overrun_for = Duration::ZERO;
            for id in overrun {
                world.discard_state(id)?;
                world.start(id)?;
            }
            cluster.stable_since.set(Some(stable_from(world)));
        }
        let is_lagging =
            needs_snapshot(world, &connected) || connected.iter().any(|&id| is_overrun(world, id));
        lagging_for = if is_lagging { lagging_for + POLL_INTERVAL } else { Duration::ZERO };
        // Known limits of the guarantee: a leader needs space for a copy of its store to send a
        // snapshot, and a member may have used up its reserve while it was outside the quorum. If
        // the quorum depends on such a member, only other members can commit a deletion.
        if STUCK_TIMEOUT <= lagging_for && !is_reconnected {
            is_reconnected = true;
            world.heal_all();
            world.start_all()?;
            reachable = world.node_ids().collect();
            cluster.stable_since.set(Some(stable_from(world)));
        }
        // The tombstones at the compact revision can leave the leader no space for a snapshot. The
        // manual compacts again.
        if 2 * STUCK_TIMEOUT <= lagging_for
            && needs_snapshot(world, &connected)
            && reachable.iter().any(|&id| leads_without_space(world, id))
        {
            lagging_for = Duration::ZERO;
            simulation.spawn(workload::compact_again);
        }
    }
    Ok(())
}

/// Stops the removed members that have no space for the entries or the snapshot with their removal.
fn stop_full_removed(world: &mut World, nodes: &[NodeId]) -> Result<(), Failure> {
    for &id in nodes {
        let is_stuck =
            |world: &World| world.is_unaware_of_removal(id) && lacks_space(world, id, nodes);
        if is_stuck(world) && !world.run_until(STUCK_TIMEOUT, |world| !is_stuck(world))? {
            world.stop(id);
        }
    }
    Ok(())
}

/// Returns the `nodes` that lack space, if the others are a quorum.
fn overrun_minority(world: &World, nodes: &[NodeId]) -> Vec<NodeId> {
    let (overrun, others): (Vec<_>, Vec<_>) =
        nodes.iter().partition(|&&id| lacks_space(world, id, nodes));
    if world.is_quorum(&others) { overrun } else { Vec::new() }
}

/// Whether a member has no space to flush, or to receive a snapshot that it needs from its `peers`.
fn lacks_space(world: &World, id: NodeId, peers: &[NodeId]) -> bool {
    let disk = world.disk(id);
    let free = disk.capacity().saturating_sub(disk.used()) + largest_file(disk, "part");
    let applied = world.node(id).process.as_ref().map(Process::applied);
    let sends_too_much = |&peer: &NodeId| {
        let Some(sender) = &world.node(peer).process else { return false };
        // A snapshot that is sent from the store has no file.
        let offered = sender.snapshots.newest().map_or(0, |info| info.bytes);
        let bytes = offered.max(largest_file(world.disk(peer), "snap"));
        applied < Some(sender.purge_asked) && free < bytes
    };
    is_overrun(world, id) || (applied.is_some() && peers.iter().any(sends_too_much))
}

/// Whether a member's store cannot flush for lack of space.
fn is_overrun(world: &World, id: NodeId) -> bool {
    let process = world.node(id).process.as_ref();
    let kv = process.and_then(|process| process.machine().kv.as_ref());
    kv.is_some_and(|kv| kv.store().is_full())
}

/// Whether a member leads, and has no space for a snapshot beside its reserve and as much headroom.
fn leads_without_space(world: &World, id: NodeId) -> bool {
    let disk = world.disk(id);
    let process = world.node(id).process.as_ref();
    let leader = process.filter(|it| it.node.status().soft_state.leader == Some(id));
    let kv = leader.and_then(|process| process.machine().kv.as_ref());
    kv.is_some_and(|kv| disk.capacity() / 4 * 3 < disk.used() + kv.store().size_bytes())
}

fn largest_file(disk: &crate::SimDisk, extension: &str) -> u64 {
    let files = disk.files().into_iter().filter(|it| it.extension() == Some(extension.as_ref()));
    files.map(|path| disk.content(&path).len() as u64).max().unwrap_or(0)
}

/// Whether one of `nodes` has not applied entries that another has purged.
fn needs_snapshot(world: &World, nodes: &[NodeId]) -> bool {
    let processes = || nodes.iter().filter_map(|&id| world.node(id).process.as_ref());
    processes().map(Process::applied).min() < processes().map(|it| it.purge_asked).max()
}

/// Runs the workload on a single fault-free member, and downloads a backup from it.
fn take_backup(scenario: &Scenario, parameters: Parameters) -> Result<Backup, Failure> {
    let setup = crate::Setup::new(!scenario.setup.seed, 1);
    // The limits are for the restored cluster. They can be smaller than the buffers of a backup.
    let parameters = Parameters { memory: None, ..parameters };
    let (mut world, simulation) = founding::found(setup, parameters, None)?;
    simulation.start_clients(1, Trial::Server);
    world.start_all()?;
    world.run_for(TIME_BEFORE_BACKUP)?;
    simulation.stop_clients();
    let backup = Rc::new(RefCell::new(None));
    let slot = Rc::clone(&backup);
    simulation.spawn(async move |client| {
        slot.replace(workload::back_up(&client).await);
    });
    wait_for_clients(&mut world, &simulation)?;
    backup.take().ok_or_else(|| world.failure("a healthy member did not serve a backup"))
}

fn wait_for_clients(world: &mut World, simulation: &Simulation) -> Result<(), Failure> {
    if world.run_until(FINISH_TIMEOUT, |_| !simulation.has_clients())? {
        return Ok(());
    }
    Err(world.failure("the clients did not finish after the faults ended"))
}
