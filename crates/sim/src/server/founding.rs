//! Creates a cluster, either empty or from a backup.

use std::{error::Error, fs, path::Path, rc::Rc, sync::Arc, time::Duration};

use kontiki::{Bytes, Disk, EntryId, Membership, NodeId};
use kontiki_raft::{Entry, Payload};
use kontiki_server::{
    Password, Restore, ServerConfig, ServerOptions,
    simulation::{self, Machine, Storage},
};
use kontiki_store::{Store, StoreOptions};

use super::{
    bucket::Objects,
    check::{Model, State},
    draw::Parameters,
    executor::Scheduler,
    simulation::Simulation,
};
use crate::{Draws, Failure, MachineKind, Setup, SimDisk, Stream, World, world::data_dir};

type Fallible<T> = Result<T, Box<dyn Error>>;

pub(crate) struct Backup {
    pub(super) file: Bytes,
    /// The states that the cluster went through during the download. The file holds one of them.
    pub(super) states: Vec<State>,
    /// The cluster's archive, which the restored one shares.
    pub(super) archive: Objects,
}

pub(super) fn config(setup: &Setup, id: NodeId, dir: &Path) -> ServerConfig {
    let peer_url = |id: NodeId| format!("http://{id}:2380");
    let founders: Vec<_> =
        (1..=setup.nodes).map(NodeId).map(|id| format!("{id}={}", peer_url(id))).collect();
    ServerConfig {
        name: id.to_string(),
        data_dir: dir.to_owned(),
        initial_cluster: founders.join(","),
        initial_advertise_peer_urls: vec![peer_url(id)],
        advertise_client_urls: vec![format!("http://{id}:2379")],
        election_timeout: setup.config.election_timeout,
        lease_reads_drift_ppm: setup.config.clock_drift_ppm_max,
        log_segment_bytes: 1 << 20,
        ..ServerConfig::default()
    }
}

pub(super) fn options(parameters: Parameters) -> ServerOptions {
    let mut options = ServerOptions::default();
    options.bcrypt_cost = Some(4);
    options.root_password = parameters.root_password.and_then(|text| Password::new(text).ok());
    options.auth_token_ttl = Some(parameters.token_ttl);
    options.watch_progress_notify_interval = Some(Duration::from_secs(2));
    options.quota_bytes = parameters.scarcity.and_then(|it| it.quota_bytes);
    options
}

/// Returns a world whose nodes run the server. No process is started yet.
pub(super) fn found(
    setup: Setup,
    parameters: Parameters,
    backup: Option<Backup>,
) -> Result<(World, Rc<Simulation>), Failure> {
    let mut setup =
        Setup { machine: MachineKind::Store, watchers: 0, lease_holders: 0, lockers: 0, ..setup };
    if let Some(scarcity) = parameters.scarcity {
        scarcity.configure(&mut setup);
    }
    try_found(setup, parameters, backup).map_err(|error| {
        let what = format!("cannot create the cluster: {}", kontiki::with_causes(&*error));
        Failure { what, at: Duration::ZERO, events: Vec::new() }
    })
}

fn try_found(
    setup: Setup,
    parameters: Parameters,
    backup: Option<Backup>,
) -> Fallible<(World, Rc<Simulation>)> {
    let scratch = tempfile::tempdir()?;
    let config = config(&setup, NodeId(1), &scratch.path().join("restored"));
    let store_options = StoreOptions {
        background: false,
        pending_bytes_max: usize::MAX,
        ..StoreOptions::default()
    };
    let reference = Arc::new(Store::in_memory(store_options)?);
    let mut world = if let Some(backup) = &backup {
        let path = scratch.path().join("backup.db");
        fs::write(&path, &backup.file)?;
        let (genesis, restored) = simulation::restore(&Restore::new(path, config.clone()))?;
        let mut world = World::with_genesis(setup, &genesis);
        install(&mut world, &restored, &reference)?;
        world
    } else {
        let founders = (1..=setup.nodes).map(NodeId).map(|id| (id, format!("{id}:2380")));
        World::with_genesis(setup, &Membership::of_voters(founders))
    };
    if let Some(scarcity) = parameters.scarcity {
        world.disk_capacity = scarcity.disk_bytes;
        world.node_ids().for_each(|id| world.disk(id).set_capacity(scarcity.disk_bytes));
    }
    let (node, genesis) = (NodeId(1), world.committed_membership().1.clone());
    let disk = Arc::new(SimDisk::new());
    disk.make_dirs(&data_dir(node));
    let storage = Storage {
        node,
        genesis: genesis.clone(),
        disk,
        dir: data_dir(node),
        store: Arc::clone(&reference),
        was_quarantined: false,
    };
    let env =
        Scheduler::new(Arc::default(), Draws::new(world.dice, Stream::Task, 1), 0, parameters);
    let machine = Machine::open(Arc::new(env), &config, &options(parameters), storage)?;
    let mut model = Model::new(machine, reference, genesis, world.setup.clock_drift)?;
    if let Some(backup) = &backup {
        model.on_restored(&backup.states)?;
    }
    let simulation = Rc::new(Simulation::new(&world, parameters, model, scratch));
    if let Some((bucket, backup)) = simulation.cluster.bucket.as_ref().zip(backup) {
        bucket.inherit(backup.archive);
    }
    world.application = Some(simulation.clone());
    Ok((world, simulation))
}

/// Copies a restored store to the simulated disks, and starts their logs after it.
fn install(world: &mut World, restored: &Store, reference: &Store) -> Fallible<()> {
    let (index, term) = restored.applied();
    let mut snapshot = Vec::new();
    restored.snapshot()?.write_to(&mut snapshot)?;
    reference.restore((index, term), &mut &snapshot[..])?;
    for id in world.node_ids() {
        let disk = Arc::clone(world.disk(id));
        let identity = world.identity_request(id, 0);
        let (log_disk, options): (Arc<dyn Disk>, _) = (disk.clone(), world.setup.log.clone());
        kontiki::storage::begin_after(
            &log_disk,
            &data_dir(id),
            &identity,
            EntryId::new(index, term),
            options,
        )?;
        let kv = world.open_kv_on(id, disk)?;
        kv.store().restore((index, term), &mut &snapshot[..])?;
        kv.store().finish()?;
    }
    // For the Raft checkers, the restored state stands for a purged prefix of no-op entries.
    for index in 1..=index {
        let entry = Entry::new(EntryId::new(index, term), Payload::Blank);
        world.model.commit(&entry)?;
        world.commit_times.push(0);
        world.invariants.assume_purged(entry);
    }
    Ok(())
}
