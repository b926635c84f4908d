//! Connects the members and the clients to the world's event loop.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use kontiki::Fault;
use kontiki_raft::{Bytes, Entry, Index, NodeId};
use kontiki_server::simulation::{Environment as _, Machine, Storage};
use kontiki_store::Store;
use tempfile::TempDir;

use super::{
    bucket::Bucket,
    check::Model,
    client::{Client, USERS},
    cluster::{Cluster, Load, Phase},
    draw::Parameters,
    executor::{Executor, Scheduler},
    founding,
    member::Member,
    memory::MemoryCharge,
    replication::ServerMachine,
    tolerance::ToleranceMonitor,
    workload,
};
use crate::{
    Dice, Draws, Failure, Stream, World,
    scenario::{Trial, What},
    world::{
        Checked,
        application::{Application, ApplicationMachine, OpenedStore},
        data_dir,
        node::NodeEvent,
    },
};

/// More rounds than this without time advancing are a busy loop.
const ROUNDS_MAX: u32 = 10_000;

pub(super) struct Simulation {
    pub(super) cluster: Rc<Cluster>,
    pub(super) tolerance: RefCell<ToleranceMonitor>,
    dice: Dice,
    time: Arc<AtomicU64>,
    clients: RefCell<Executor>,
    client_count: Cell<u64>,
    /// The times for which a wakeup is in the world's event queue.
    wakeups: RefCell<BTreeSet<u64>>,
    /// Each node's count of store rollbacks at its last start.
    rollbacks: RefCell<BTreeMap<NodeId, u64>>,
    /// Members that must restart with an empty store to make space for a snapshot.
    outgrown: RefCell<BTreeSet<NodeId>>,
    /// Members that restart with an empty store for lack of memory, and the snapshot that they need.
    resuming: RefCell<BTreeMap<NodeId, Index>>,
    /// The data directory in the members' configuration.
    scratch: TempDir,
}

impl fmt::Debug for Simulation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulation").finish_non_exhaustive()
    }
}

impl Simulation {
    pub(super) fn new(
        world: &World,
        parameters: Parameters,
        model: Model,
        scratch: TempDir,
    ) -> Self {
        let time = Arc::default();
        let scheduler = Scheduler::new(
            Arc::clone(&time),
            Draws::new(world.dice, Stream::Task, 0),
            0,
            parameters,
        );
        let bucket = parameters.has_archive.then(|| {
            Bucket::new(Draws::new(world.dice, Stream::Task, 2), scheduler.clone(), parameters)
        });
        Self {
            clients: RefCell::new(Executor::new(scheduler.clone())),
            cluster: Rc::new(Cluster::new(parameters, scheduler, model, bucket)),
            tolerance: RefCell::default(),
            dice: world.dice,
            time,
            client_count: Cell::new(0),
            wakeups: RefCell::default(),
            rollbacks: RefCell::default(),
            outgrown: RefCell::default(),
            resuming: RefCell::default(),
            scratch,
        }
    }

    pub(super) fn spawn(&self, task: impl AsyncFnOnce(Client) + 'static) {
        let number = self.client_count.replace(self.client_count.get() + 1);
        let client =
            Client::new(Rc::clone(&self.cluster), Draws::new(self.dice, Stream::Client, number));
        self.clients.borrow_mut().spawn(None, Box::pin(async move { task(client).await }));
    }

    /// Starts the workload. `count` scales the number of clients.
    pub(super) fn start_clients(&self, count: u64, trial: Trial) {
        self.spawn(workload::administer);
        // Without a second copy, this client's writes fail while leases can still be renewed.
        if trial != Trial::ServerTwoCopies {
            self.spawn(workload::detect_outages);
        }
        if matches!(trial, Trial::ServerWitness | Trial::ServerTwoCopies) {
            self.spawn(workload::add_witness);
        }
        if self.cluster.bucket.is_some() {
            self.spawn(workload::check_archive);
        }
        if self.cluster.parameters.is_maintenance {
            (0..count.min(2)).for_each(|_| self.spawn(workload::import));
            return self.spawn(workload::interfere);
        }
        if let Some(scarcity) = self.cluster.parameters.scarcity {
            self.start_heavy_clients(scarcity.watchers);
        }
        self.spawn(workload::observe);
        for _ in 0..count {
            self.spawn(workload::read_and_write);
            self.spawn(workload::contend);
            self.spawn(workload::hold_leases);
            self.spawn(workload::watch);
            self.spawn(workload::scan_anonymously);
        }
        if self.cluster.parameters.has_revoked_watchers {
            for user in USERS {
                self.spawn(async move |client| {
                    workload::watch_after_revocation(client, user).await;
                });
            }
        }
    }

    fn start_heavy_clients(&self, watchers: u64) {
        self.spawn(workload::exhaust_and_recover);
        self.spawn(workload::list_lightly);
        self.start_bulk_writers();
        for number in 0..workload::READERS {
            self.spawn(async move |client| workload::read_bulk(client, number).await);
        }
        (0..watchers).for_each(|_| self.spawn(workload::resume_watch));
    }

    fn start_bulk_writers(&self) {
        for number in 0..workload::WRITERS_MAX {
            self.spawn(async move |client| workload::write_bulk(client, number).await);
        }
    }

    /// Starts only the clients that fill the disks, and the operator who recovers them.
    pub(super) fn start_filling(&self) {
        self.cluster.load.send_replace(Load::default());
        self.spawn(workload::exhaust_and_recover);
        self.start_bulk_writers();
    }

    pub(super) fn stop_clients(&self) {
        self.clients.borrow_mut().clear();
    }

    pub(super) fn has_clients(&self) -> bool {
        !self.clients.borrow().is_empty()
    }

    /// Calls `read` with the state machine of a member. Returns the default if it is not running.
    pub(super) fn with_machine<T: Default>(&self, id: NodeId, read: fn(&Machine) -> T) -> T {
        let members = self.cluster.members.borrow();
        members.get(&id).map(|member| read(&member.server.machine)).unwrap_or_default()
    }

    /// Records the intact data voters among the `connected` nodes.
    pub(super) fn set_healthy(&self, world: &World, connected: &[NodeId]) {
        let (_, membership) = world.committed_membership();
        let is_healthy =
            |id: &NodeId| connected.contains(id) && world.is_up(*id) && !world.is_damaged(*id);
        self.cluster.healthy.replace(membership.data_voters().filter(is_healthy).collect());
    }

    pub(super) fn start_final_checks(&self, world: &World, connected: &[NodeId]) {
        self.set_healthy(world, connected);
        // Both checks need writes.
        if !world.lacks_second_copy() {
            for &id in &*self.cluster.healthy.borrow() {
                self.spawn(async move |client| workload::probe(client, id).await);
            }
            self.spawn(workload::await_expiry);
        }
        self.cluster.phase.set(Phase::Recovered);
    }

    fn update_floor(&self, world: &World, id: NodeId, store: &Store) {
        let mut floors = self.cluster.floors.borrow_mut();
        let floor = floors.entry(id).or_default();
        let (applied, rollbacks) = (Index(store.applied().0), world.node(id).store_rollbacks);
        let was_rolled_back = self.rollbacks.borrow_mut().insert(id, rollbacks) != Some(rollbacks);
        if applied == Index::ZERO {
            *floor = world.committed_index();
        } else if was_rolled_back {
            // A member cannot tell a store that has lost its tail from one that is merely stale.
            *floor = applied.min(*floor);
        }
    }

    /// Checks the members' memory, and that a blocked one keeps its store.
    fn observe_memory(&self) -> Checked {
        let Some(limits) = self.cluster.parameters.memory else { return Ok(()) };
        for (&id, member) in &*self.cluster.members.borrow() {
            let (peak, bytes_max) = (member.server.charge.peak(), limits.charge_max(id));
            if bytes_max < peak {
                return Err(format!("{id} exceeded its memory limit: {peak} of {bytes_max} bytes"));
            }
            if member.server.machine.fresh_snapshot_from().is_some() {
                return Err(format!(
                    "{id} deletes its store before it has a snapshot, although both fit its disk"
                ));
            }
        }
        Ok(())
    }

    /// Runs the clients and each member once. Returns whether any task ran.
    fn run_round(&self, world: &mut World) -> Result<bool, Failure> {
        let mut has_run = self.clients.borrow_mut().run();
        self.cluster.notes.borrow_mut().drain(..).for_each(|note| world.note(note));
        if let Some(violation) = self.cluster.violation.take() {
            return Err(world.failure(violation));
        }
        for member in self.cluster.members.borrow_mut().values_mut() {
            has_run |= member.poll(world, &self.cluster.model)?;
        }
        Ok(has_run)
    }

    fn schedule_wakeup(&self, world: &mut World) {
        let members = self.cluster.members.borrow();
        let running = members.iter().filter(|(id, _)| !world.is_paused(**id));
        let schedulers =
            running.map(|(_, member)| &member.server.scheduler).chain([&self.cluster.scheduler]);
        let mut wakeups = self.wakeups.borrow_mut();
        while wakeups.first().is_some_and(|at| *at <= world.now) {
            wakeups.pop_first();
        }
        if let Some(at) = schedulers.filter_map(Scheduler::next_timer).min()
            && wakeups.insert(at)
        {
            world.schedule(at, NodeId(1), NodeEvent::WAKEUP);
        }
    }
}

/// Does what a server does when a received snapshot fits only in place of its store.
fn restart_with_empty_store(world: &mut World, id: NodeId) -> Result<(), Failure> {
    if !world.is_up(id) {
        return Ok(());
    }
    world.stop(id);
    // If this fails, the member starts with its old store and tries again.
    let opened = world.open_kv_on(id, Arc::clone(world.disk(id)));
    if opened.is_ok_and(|kv| kv.store().clear().is_ok()) {
        world.node_mut(id).kv_durable = Index::ZERO;
    }
    world.start(id)
}

impl Application for Simulation {
    fn set_time(&self, now: u64) {
        self.time.store(now, Ordering::Relaxed);
    }

    fn open(
        &self,
        world: &World,
        id: NodeId,
        store: Option<OpenedStore>,
    ) -> io::Result<Box<dyn ApplicationMachine>> {
        let OpenedStore { store, was_quarantined } = store.expect("server runs use a store");
        self.update_floor(world, id, &store);
        let (node, parameters) = (world.node(id), self.cluster.parameters);
        let rng = Draws::new(self.dice, Stream::Task, id.get() << 32 | node.incarnations);
        let scheduler =
            Scheduler::new(Arc::clone(&self.time), rng, world.setup.clock_drift, parameters)
                .with_disk(Arc::clone(&node.disk))
                .with_wall_clock(self.cluster.wall_clock_error(id));
        let mut config = founding::config(&world.setup, id, self.scratch.path());
        config.cache_bytes = Some(world.setup.store.value_cache_bytes);
        let mut options = founding::options(parameters);
        options.requires_two_copies = world.requires_two_copies;
        options.memory_limit_bytes = parameters.memory.map(|limits| limits.of(id));
        options.archive = self.cluster.bucket.as_ref().map(|it| it.options.clone());
        let genesis = node.genesis.clone().unwrap_or_default();
        let charge = Arc::new(MemoryCharge::new(&store));
        let storage = Storage {
            node: id,
            genesis,
            disk: node.disk.clone(),
            dir: data_dir(id),
            store,
            was_quarantined,
        };
        let machine =
            Arc::new(Machine::open(Arc::new(scheduler.clone()), &config, &options, storage)?);
        if let Some(first) = self.resuming.borrow_mut().remove(&id) {
            machine.await_snapshot(first);
        }
        Ok(Box::new(ServerMachine { machine, scheduler, charge, replies: Arc::default() }))
    }

    fn on_start(&self, world: &World, id: NodeId) {
        if world.is_witness(id) {
            return; // it serves no clients
        }
        let error = self.cluster.wall_clock_error(id).load(Ordering::Relaxed);
        if error != 0 && world.committed_membership().1.data_voters().eq([id]) {
            self.cluster.misdated_starts.borrow_mut().push((self.cluster.scheduler.now(), error));
        }
        let member = Member::start(world, id, self.cluster.parameters.scarcity);
        if let Some(bucket) = &self.cluster.bucket {
            let archive = bucket.archive(Some(member.server.scheduler.clone()));
            member.handlers.start_archive(archive, bucket.options.clone(), bucket.object_bytes);
        }
        self.cluster.members.borrow_mut().insert(id, member);
    }

    fn on_stop(&self, id: NodeId) {
        self.cluster.members.borrow_mut().remove(&id);
    }

    fn on_commit(&self, entry: &Entry) -> Checked {
        self.cluster.model.borrow_mut().commit(entry, self.cluster.scheduler.now())
    }

    fn is_unique(&self, command: &Bytes) -> bool {
        Machine::is_unique(command)
    }

    fn audit(&self, id: NodeId, store: &Store) -> Checked {
        self.cluster.model.borrow().check_store(id, store)
    }

    fn on_fault(&self, id: NodeId, fault: &Fault) -> bool {
        let is_outgrown = Machine::needs_empty_store(fault);
        self.outgrown.borrow_mut().extend(is_outgrown.then_some(id));
        self.resuming
            .borrow_mut()
            .extend(Machine::received_snapshot(fault).map(|first| (id, first)));
        is_outgrown
    }

    fn poll(&self, world: &mut World) -> Result<(), Failure> {
        self.observe_memory().map_err(|violation| world.failure(violation))?;
        for id in self.outgrown.take() {
            restart_with_empty_store(world, id)?;
        }
        self.cluster.members.borrow_mut().retain(|_, member| member.observe(world));
        let checked =
            self.tolerance.borrow_mut().check(world, &mut self.cluster.model.borrow_mut().coverage);
        checked.map_err(|violation| world.failure(violation))?;
        for _ in 0..ROUNDS_MAX {
            if !self.run_round(world)? {
                self.schedule_wakeup(world);
                return Ok(());
            }
        }
        Err(world.failure("a task is busy-looping without yielding"))
    }

    fn change_members(&self, via: NodeId, what: What, member: NodeId, arg: u64) -> bool {
        self.spawn(async move |client| {
            workload::change_members(client, via, what, member, arg).await;
        });
        true
    }

    fn upgrade(&self, _: NodeId) -> bool {
        false
    }
}
