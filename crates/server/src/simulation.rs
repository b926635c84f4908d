//! Runs the request handlers, background tasks and state machine without sockets or threads.
//!
//! This is the interface to `kontiki-sim`. It is not part of the stable API.

use std::{
    collections::BTreeMap,
    error::Error,
    fmt, io,
    path::PathBuf,
    pin::pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use kontiki::{Disk, Fault, Index, Membership, NodeId, StateMachine};
use kontiki_store::{ScrubCursor, Store, StoreOptions};
use prost::Message;
use tokio::sync::{mpsc, watch};

use crate::{
    ArchiveOptions, Restore, ServerConfig, ServerOptions,
    api::{access::Caller, deadline::Retry, routes},
    archive::{Archive, RestorePoint},
    config::settings::Settings,
    memory::clients::{Clients, Share},
    net::grpc::{self, Body, Call, ResponseReceiver},
    proto::StreamingRpc,
    shutdown::Shutdown,
    state::{
        auth::{AuthTable, Tokens, text},
        machine::KvMachine,
        members::MemberRegistry,
        proposals::deadline::Deadline,
        readiness::Readiness,
        service::Service,
    },
    status::Failure,
    storage::{
        data_dir,
        repair::{self, NeedsStoreSpace},
        reserve::Reserve,
        sizing::Sizing,
    },
    tasks,
};

pub use crate::{
    archive::destination::Destination,
    environment::{BoxFuture, Completion, Environment, NodeInfo, Replication},
    state::machine::Reply,
};
pub use tonic::{Code, Status};

/// The memory for requests. It must not depend on the host, and must suffice for the simulated
/// clients, because waiting for memory needs a tokio runtime.
const BUDGET_BYTES: usize = 512 << 20;

/// The limits that the server derives from the capacity of its disk.
#[derive(Clone, Copy, Debug)]
pub struct DiskLimits {
    pub log_segment_bytes: u64,
    pub log_bytes_max: u64,
    pub purge_entries_min: u64,
    pub store_segment_bytes: u64,
}

impl DiskLimits {
    /// Unlike in production, segments have no minimum size, because simulated disks are tiny.
    pub fn new(capacity: u64, config: &ServerConfig) -> Self {
        let Sizing {
            log_segment_bytes, log_bytes_max, purge_entries_min, store_segment_bytes, ..
        } = Sizing::new(capacity, 1, config);
        Self { log_segment_bytes, log_bytes_max, purge_entries_min, store_segment_bytes }
    }
}

/// The data directory of a member.
#[derive(Debug)]
pub struct Storage {
    pub node: NodeId,
    /// The membership that the directory was created with.
    pub genesis: Membership,
    pub disk: Arc<dyn Disk>,
    pub dir: PathBuf,
    pub store: Arc<Store>,
    /// The store is empty because its predecessor was corrupt.
    pub was_quarantined: bool,
}

/// The state machine of a member.
#[derive(Debug)]
pub struct Machine {
    inner: KvMachine,
    env: Arc<dyn Environment>,
    settings: Settings,
}

impl Machine {
    pub fn open(
        env: Arc<dyn Environment>,
        config: &ServerConfig,
        options: &ServerOptions,
        storage: Storage,
    ) -> io::Result<Self> {
        let Storage { node, genesis, disk, dir, store, was_quarantined } = storage;
        let registry = MemberRegistry::new(&[], &config.initial_cluster_token, &config.name, false);
        registry.limit_level(options.feature_level_max.unwrap_or(u64::MAX));
        registry.recall(node, &genesis);
        registry.set_client_urls(config.advertise_client_urls.clone());
        let readiness = Readiness::open(Arc::clone(&disk), dir.clone(), &store)?;
        if was_quarantined {
            readiness.begin_repair();
        }
        // Neither default may come from the host.
        let cache_bytes = config.cache_bytes.or(Some(StoreOptions::default().value_cache_bytes));
        let memory_limit_bytes = options.memory_limit_bytes.or(Some(0));
        let settings = Settings::new(
            &ServerConfig { cache_bytes, ..config.clone() },
            &ServerOptions { memory_limit_bytes, ..options.clone() },
        );
        let tokens = Tokens::new(options).map_err(io::Error::other)?;
        let reserve = Reserve::new(disk, dir, options);
        let inner = KvMachine::new(&env, &settings, store, registry, readiness, reserve, tokens);
        Ok(Self { inner, env, settings })
    }

    /// Returns another handle to the same state.
    pub fn state_machine(&self) -> impl StateMachine<Response = Reply> + use<> {
        self.inner.clone()
    }

    pub fn needs_no_space(command: &Bytes) -> bool {
        KvMachine::needs_no_space(command)
    }

    pub fn needs_durable_log(command: &Bytes) -> bool {
        KvMachine::needs_durable_log(command)
    }

    pub fn allows_single_copy(command: &Bytes) -> bool {
        KvMachine::allows_single_copy(command)
    }

    pub fn is_unique(command: &Bytes) -> bool {
        KvMachine::is_unique(command)
    }

    /// Whether `command` is the empty transaction that releases the write window.
    pub fn is_barrier(command: &Bytes) -> bool {
        *command == crate::state::proposals::admission::barrier()
    }

    /// Whether `command` changes only the records of continuous backup.
    pub fn is_archive_record(command: &Bytes) -> bool {
        crate::state::machine::command::is_archive_record(command)
    }

    /// Whether the member must restart with an empty store, to make space for a snapshot.
    pub fn needs_empty_store(fault: &Fault) -> bool {
        let Fault::Restore { source, .. } = fault else { return false };
        source.get_ref().is_some_and(|source| source.is::<NeedsStoreSpace>())
    }

    /// If `fault` says that a blocked member has received its snapshot, the argument for
    /// [`await_snapshot`](Self::await_snapshot).
    pub fn received_snapshot(fault: &Fault) -> Option<Index> {
        repair::received_snapshot(fault)
    }

    pub fn is_removed(&self) -> bool {
        self.inner.registry.is_removed()
    }

    /// Whether the member has found corruption in its store.
    pub fn has_found_corruption(&self) -> bool {
        self.inner.signals.store_fault.borrow().is_some() || self.inner.store.corruption().is_some()
    }

    /// Whether the member has decided to stop and quarantine its store.
    pub fn is_repair_due(&self) -> bool {
        self.inner.signals.repair.borrow().is_some()
    }

    pub fn is_memory_full(&self) -> bool {
        self.inner.memory.is_full()
    }

    pub fn is_out_of_memory(&self) -> bool {
        self.inner.readiness.is_out_of_memory()
    }

    /// If the member must restart with an empty store for lack of memory, the argument for
    /// [`await_snapshot`](Self::await_snapshot).
    pub fn fresh_snapshot_from(&self) -> Option<Index> {
        repair::fresh_snapshot_from(&self.inner.signals.repair.borrow().as_ref()?.damage)
    }

    /// Skips all entries until a snapshot from `first` on is installed.
    pub fn await_snapshot(&self, first: Index) {
        self.inner.await_snapshot(first);
    }

    /// The hash of the keys, if the member is ready and accepts writes.
    pub fn served_hash(&self) -> Option<u64> {
        (self.is_ready() && !self.inner.is_storage_full())
            .then(|| self.inner.store.quick_hash().state)
    }

    /// Verifies the whole store at once, as the scrub does in the course of a day.
    pub fn scrub(&self) {
        if let Err(damage) = self.inner.store.scrub(&mut ScrubCursor::default(), u64::MAX) {
            self.inner.signals.store_fault.send_replace(Some(damage));
        }
    }

    /// Lists the sizes of the store, for a failure message.
    pub fn describe_store(&self) -> String {
        let store = &self.inner.store;
        format!(
            "a store of {} bytes ({} in use, {} unflushed) at revision {}, compacted to {}",
            store.size_bytes(),
            store.size_in_use_bytes(),
            store.unflushed_bytes(),
            store.revision(),
            store.compact_revision()
        )
    }

    pub fn is_ready(&self) -> bool {
        self.inner.readiness.is_ready()
    }

    /// Starts the background tasks on a node that has just recovered.
    pub fn serve(&self, raft: Arc<dyn Replication<Reply>>, status: &kontiki::Status) -> Handlers {
        self.inner.on_node_started(status.identity.id, status.identity.cluster, status);
        let (running, shutdown) = Shutdown::channel();
        let (env, settings) = (Arc::clone(&self.env), self.settings.clone());
        let mut service = Service::new(self.inner.clone(), raft, env, settings, shutdown);
        service.clients = Clients::with_bytes(BUDGET_BYTES);
        let service = Arc::new(service);
        tasks::essential(&service, None).into_iter().for_each(|task| self.env.spawn(task));
        self.env.spawn(Box::pin(tasks::space::run(Arc::clone(&service))));
        Handlers { service, connections: Mutex::default(), _running: running }
    }
}

/// The request handlers of a running member.
#[derive(Debug)]
pub struct Handlers {
    service: Arc<Service>,
    connections: Mutex<BTreeMap<u64, Arc<Share>>>,
    _running: watch::Sender<bool>,
}

impl Handlers {
    /// Starts continuous backup, with objects of about `object_bytes`.
    pub fn start_archive(&self, archive: Archive, options: ArchiveOptions, object_bytes: usize) {
        let setup = tasks::archive::Setup { archive, options, object_bytes, origin: None };
        self.service.env.spawn(Box::pin(tasks::archive::run(Arc::clone(&self.service), setup)));
    }

    /// Returns the timeline and the revision that this member reports as verified, and the point's age.
    #[must_use]
    pub fn verified_point(&self) -> Option<(String, i64, Duration)> {
        let tracker = self.service.archive.as_ref()?;
        let age = tracker.ages().1?;
        let health = tracker.health.borrow();
        Some((health.timeline.clone(), health.verified.revision, age))
    }

    /// Begins an RPC on the connection with the given number, or on a new one. Returns the client's
    /// end and the task that serves it. Only a unary RPC can have a `timeout`.
    pub fn call(
        &self,
        connection: Option<u64>,
        path: &'static str,
        token: Option<&str>,
        common_name: Option<&str>,
        timeout: Option<Duration>,
        request: Bytes,
    ) -> (Rpc, BoxFuture<'static, ()>) {
        let caller = Caller {
            token: token.map(Into::into),
            common_name: common_name.map(Into::into),
            ..Caller::default()
        };
        let service = Arc::clone(&self.service);
        let connect = || Arc::new(service.clients.share());
        let mut connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        let share = connection
            .map_or_else(connect, |it| Arc::clone(connections.entry(it).or_insert_with(connect)));
        let (requests, received) = mpsc::unbounded_channel();
        let (sender, responses) = grpc::answers();
        let rpc = Rpc { requests, responses, frames: Bytes::new() };
        if let Some(method) = StreamingRpc::from_path(path) {
            rpc.send(request);
            let client = routes::Client { service, caller, share, needs_leader: false };
            return (
                rpc,
                Box::pin(client.stream(method, path.to_owned(), Call::Channel(received), sender)),
            );
        }
        let deadline = Deadline::after(&service.env, timeout);
        let task = async move {
            let handler = async {
                let (rpc, call) = (routes::unary_rpc(path)?, Call::Messages(vec![request]));
                let retry = Retry::of(rpc, deadline, &service.env);
                let result = {
                    let handler = pin!(routes::unary(&service, &caller, &share, rpc, call));
                    deadline.run(&service.env, handler).await
                };
                retry.report(&service.env, result).await
            };
            let response = tokio::select! {
                biased;
                () = sender.closed() => return,
                response = handler => response,
            };
            drop(sender.send(response.map_err(|Failure(status)| status).and_then(frame_of)).await);
        };
        (rpc, Box::pin(task))
    }
}

fn frame_of(response: grpc::Response) -> Result<Bytes, Status> {
    match response.into_parts() {
        (_, Body::Message(frame)) => Ok(frame),
        (head, _) => Err(Status::from_header_map(&head.headers)
            .expect("a response without a message has a status")),
    }
}

/// The client's end of an RPC. Dropping it cancels the RPC.
pub struct Rpc {
    requests: mpsc::UnboundedSender<Bytes>,
    responses: ResponseReceiver,
    frames: Bytes,
}

impl fmt::Debug for Rpc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rpc").finish_non_exhaustive()
    }
}

impl Rpc {
    /// Sends an encoded message. If the RPC has ended, [`receive`](Self::receive) reports why.
    pub fn send(&self, message: Bytes) {
        drop(self.requests.send(message));
    }

    /// Returns the next response, or `None` if the RPC has ended without an error. Cancel safe.
    pub async fn receive<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        loop {
            if let Some(frame) = grpc::split_frame(&mut self.frames) {
                let message = M::decode(&frame[grpc::HEADER_LEN..]);
                return Ok(Some(message.expect("the server encodes valid messages")));
            }
            let Some(frames) = self.responses.recv().await else { return Ok(None) };
            self.frames = frames?;
        }
    }
}

/// Restores a backup into a real directory. Returns the new cluster's membership and its store.
pub fn restore(restore: &Restore) -> Result<(Membership, Store), Box<dyn Error>> {
    restore.run()?;
    let dir = &restore.config.data_dir;
    let identity = data_dir::identity(dir)?.ok_or("the restored directory has no identity")?;
    let options = StoreOptions { background: false, ..StoreOptions::default() };
    Ok((identity.genesis, Store::open(&data_dir::store_dir(dir), options)?))
}

/// Returns a member's context after a rebuild as the cluster `cluster`.
pub fn rebuilt_context(context: &Bytes, cluster: u64) -> Bytes {
    crate::state::members::of_cluster(context, cluster)
}

/// Opens an unencrypted archive on a simulated destination.
pub fn archive(destination: Arc<dyn Destination>) -> Archive {
    Archive { destination, key: None }
}

/// Returns whether authentication is enabled at a restore point, and the names of its users and roles.
pub fn auth_of(point: &RestorePoint) -> io::Result<(bool, Vec<String>, Vec<String>)> {
    let AuthTable { is_enabled, users, roles, secret, .. } = AuthTable::of_point(point)?;
    if !secret.is_empty() {
        return Err(io::Error::other("the archive contains the signing key"));
    }
    Ok((
        is_enabled,
        users.iter().map(|it| text(&it.name)).collect(),
        roles.iter().map(|it| text(&it.name)).collect(),
    ))
}
