//! Host configuration, and the assembly of a host's components.

use std::{
    any::TypeId,
    collections::BTreeMap,
    fmt, io,
    net::TcpListener,
    path::PathBuf,
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use kontiki_disk::{Disk, DiskLock, RealDisk};
use kontiki_log::{
    LogError, LogOptions,
    shared::{GroupId, HostId, HostIdentity, SharedLog, SharedOpened},
};
use kontiki_raft::{Config, Membership, NodeId, RestoreError, StoreId};
use tokio::sync::watch;

use super::handle::Shared;
#[cfg(feature = "tls")]
use crate::transport::tcp::Security;
use crate::{
    Compaction, StartError, StateMachine, Witness,
    clock::{Clock, MonotonicClock, lease_drift},
    multi::{
        Executor, FrameSink, Host, Machines, Network,
        engine::{Engine, Kinds, Setup},
        log_writer::LogWriter,
        metrics::log_sync_seconds,
        replica::{kind, quiescence::mix},
    },
    node_logic::{
        ERASE_AFTER,
        lifecycle::{lineage::cluster_hash, open::node_settings},
    },
    runtime::{event_loop::Runnable, handle_parts::Phase, mailbox::Mailbox},
    standalone::start::setting,
    storage::permissions,
    transport::{Streams, tcp::Connector},
};

/// Hosts exchange addresses at every tenth heartbeat, so a new host knows its peers after this many.
const CONNECT_HEARTBEATS: u32 = 30;

/// Configures and starts a [`Host`]. Created by [`Host::builder`].
#[must_use = "call `start` to run the host"]
pub struct HostBuilder {
    pub(crate) id: HostId,
    data_dir: Option<PathBuf>,
    pub(crate) listen: Option<String>,
    pub(crate) socket: Option<TcpListener>,
    pub(crate) advertise: Option<String>,
    pub(crate) peers: BTreeMap<HostId, String>,
    cluster_token: String,
    kinds: Kinds,
    /// The first invalid setting.
    problem: Option<String>,
    pub(crate) config: Config,
    compaction: Compaction,
    request_timeout: Option<Duration>,
    pub(crate) memory_budget: usize,
    log_bytes_max: u64,
    pub(crate) log_options: LogOptions,
    erase_after: Duration,
    pub(crate) apply_threads: Option<usize>,
    is_quiescence_enabled: bool,
    balances_leaders: bool,
    has_group_metrics: bool,
    requires_two_copies: bool,
    disk: Arc<dyn Disk>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) connector: Connector,
}

/// A host whose components are not running yet.
pub struct Assembled {
    /// The application's handle.
    pub host: Host,
    /// Takes the frames that arrive from other hosts.
    pub frames: FrameSink,
    /// The event loop's work. It never blocks.
    pub engine: Box<dyn Runnable + Send>,
    /// The log thread's work.
    pub log: Box<dyn Runnable + Send>,
    /// The preallocation thread's work.
    pub preallocator: Box<dyn Runnable + Send>,
    pub(crate) phase: watch::Sender<Phase>,
    /// The lock on the data directory, which `log` holds.
    pub(crate) lock: Weak<dyn DiskLock>,
    memory_bytes: Arc<AtomicUsize>,
}

impl Assembled {
    /// Returns [`HostStatus::memory_bytes`](crate::multi::HostStatus::memory_bytes) as of the engine's
    /// last turn.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes.load(Ordering::Relaxed)
    }
}

impl Host {
    /// Returns a builder for the host with this ID.
    pub fn builder(id: impl Into<HostId>) -> HostBuilder {
        HostBuilder {
            id: id.into(),
            data_dir: None,
            listen: None,
            socket: None,
            advertise: None,
            peers: BTreeMap::new(),
            cluster_token: String::new(),
            kinds: Kinds::new(),
            problem: None,
            config: Config::new(NodeId(1), 0),
            compaction: Compaction::default(),
            request_timeout: None,
            memory_budget: 256 << 20,
            log_bytes_max: 4 << 30,
            log_options: LogOptions::default(),
            erase_after: ERASE_AFTER,
            apply_threads: None,
            is_quiescence_enabled: true,
            balances_leaders: true,
            has_group_metrics: false,
            requires_two_copies: false,
            disk: Arc::new(RealDisk),
            clock: Arc::new(MonotonicClock::new()),
            connector: Connector::default(),
        }
        .witnesses_with(Machines::new(|_| Ok(Witness)))
    }
}

impl HostBuilder {
    /// Sets the data directory. Each host needs its own, and must keep it for as long as its ID is
    /// in use.
    ///
    /// A host that returns with an empty directory starts, and then [stops](crate::Host::stopped)
    /// once a peer has rejected it.
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.data_dir = Some(dir.into());
        self
    }

    /// Sets the addresses of other hosts. The list may include this host, and may change between
    /// starts. A new host needs the address of at least one existing host.
    pub fn peers(
        mut self,
        hosts: impl IntoIterator<Item = (impl Into<HostId>, impl Into<String>)>,
    ) -> Self {
        for (host, address) in hosts {
            let host = host.into();
            if self.peers.insert(host, address.into()).is_some() {
                self.problem.get_or_insert(format!("`peers` contains {host} twice"));
            }
        }
        self
    }

    /// Sets the listen address. Defaults to this host's address in [`peers`](Self::peers).
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.listen = Some(address.into());
        self
    }

    /// Accepts connections on a socket that is already bound. Overrides [`listen`](Self::listen).
    pub fn listener(mut self, socket: TcpListener) -> Self {
        self.socket = Some(socket);
        self
    }

    /// Sets the address that this host announces to its peers. Defaults to its address in
    /// [`peers`](Self::peers), or else to the listen address.
    pub fn advertise(mut self, address: impl Into<String>) -> Self {
        self.advertise = Some(address.into());
        self
    }

    /// Sets a token that all hosts must share. It keeps separate deployments from connecting to each
    /// other by mistake, and is not a secret.
    pub fn cluster_token(mut self, token: impl Into<String>) -> Self {
        self.cluster_token = token.into();
        self
    }

    /// Registers a kind of state machine. `open` is called for each replica of that kind, when it is
    /// created and whenever it is reopened. It may block.
    ///
    /// A persistent state machine also needs [`Machines::on_remove`].
    pub fn machines<S: StateMachine>(
        self,
        kind: &str,
        open: impl Fn(GroupId) -> io::Result<S> + Send + Sync + 'static,
    ) -> Self {
        self.machines_with(kind, Machines::new(open))
    }

    /// Like [`machines`](Self::machines), with further options.
    pub fn machines_with<S: StateMachine>(mut self, kind: &str, machines: Machines<S>) -> Self {
        if kind::is_witness(kind) {
            self.problem.get_or_insert(format!("the machine kind {kind:?} is reserved"));
        } else if TypeId::of::<S>() == TypeId::of::<Witness>() {
            self.problem.get_or_insert(format!("a witness needs no machines; remove {kind:?}"));
        } else if self.kinds.insert(kind.into(), Arc::new(machines)).is_some() {
            self.problem.get_or_insert(format!("the machine kind {kind:?} is registered twice"));
        }
        self
    }

    /// Replaces the callbacks for the witnesses of all groups.
    #[doc(hidden)] // public for the simulator
    pub fn witnesses_with(mut self, machines: Machines<Witness>) -> Self {
        self.kinds.insert(kind::WITNESS.into(), Arc::new(machines));
        self
    }

    /// Never acknowledges a command that only this host and a witness have stored. Set it on every
    /// host. See [`Builder::require_two_copies`](crate::Builder::require_two_copies).
    pub fn require_two_copies(mut self) -> Self {
        self.requires_two_copies = true;
        self
    }

    /// Sets the memory for the commands and log entries of all groups. Defaults to 256 MiB.
    ///
    /// Above it, groups lose their caches, and those that use much memory reject proposals with
    /// [`Busy`](crate::Rejection::Busy). Reserves for the other groups can raise the usage to twice
    /// the budget. State machines are not counted.
    ///
    /// The following memory is bounded separately, regardless of the number of groups:
    ///
    /// | Memory | Bound | By default |
    /// | --- | --- | --- |
    /// | Request queues | Half of the budget, and at least two entries of the maximum size | 128 MiB |
    /// | Each receive queue, and the control send queue | A sixteenth of the budget, from 4 to 64 MiB, plus one message | 24 MiB |
    /// | Entries that wait for one peer | 1.5 times that limit, plus 1 MiB and two messages | 41 MiB |
    /// | Snapshot chunks | In each direction, 4 MiB per transfer plus up to 12 MiB | 88 MiB |
    ///
    /// A host also holds up to four captured snapshots. It transfers up to eight in each direction,
    /// and four per peer.
    pub fn memory_budget(mut self, bytes: usize) -> Self {
        self.memory_budget = bytes;
        self
    }

    /// Sets the approximate size limit of the shared log. As it is approached, the groups with the
    /// largest logs purge, and a replica that cannot purge stops accepting entries. Defaults to
    /// 4 GiB.
    ///
    /// The log can briefly reach one and a half times this size. Its segments are at most an eighth
    /// of it, whatever [`log_options`](Self::log_options) sets.
    ///
    /// Two preallocated segments, up to four [purged ones](LogOptions::segment_bytes) and the
    /// snapshots come on top. On a smaller disk, the limit is
    /// three quarters of the space outside the reserve. The reserve is three segments plus an
    /// eighth of the disk, where that eighth is at most 128 MiB.
    ///
    /// For a replica move, allow at least twice the bytes that the host's groups write while its
    /// snapshot is created, transferred and restored. With less, the move repeats until the writes
    /// slow down.
    ///
    /// Other groups' writes do not purge the entries that a reachable replica needs to catch up,
    /// unless the disk is full or the live entries of all groups exceed five eighths of the limit.
    pub fn log_bytes_max(mut self, bytes: u64) -> Self {
        self.log_bytes_max = bytes;
        self
    }

    /// Sets the number of threads that run state machines. Defaults to the number of CPUs, but at
    /// least 4 and at most 8. Slow state machines use at most half of them. Snapshots and opening
    /// replicas have their own threads.
    ///
    /// A state machine counts as slow only after a batch of 50 ms or more. If as many become slow
    /// at once as there are threads, they delay all groups for one batch.
    /// [`StateMachine::is_brief`] has no effect on a host.
    pub fn apply_threads(mut self, count: usize) -> Self {
        self.apply_threads = Some(count);
        self
    }

    /// Sets whether idle groups suspend their heartbeats. Defaults to `true`. A group does so only
    /// if all of its reachable hosts allow it.
    ///
    /// A request wakes its group without an election, but `status`, `read_stale` and `snapshot_now`
    /// do not wake it. A quiescent group still elects a new leader if the leader's host or replica
    /// fails.
    pub fn quiescence(mut self, is_enabled: bool) -> Self {
        self.is_quiescence_enabled = is_enabled;
        self
    }

    /// Sets whether this host exchanges leadership with its peers, so that each leads a similar
    /// number of groups. Defaults to `true`. Disable it on all hosts if the application places
    /// leaders itself. A host with an election [priority](Config::priority) never takes part.
    ///
    /// Balancing counts leaders, not requests, and never moves a replica. A transfer delays the
    /// group's writes for about two round trips, and ends its [`Leadership`](crate::Leadership).
    pub fn leader_balancing(mut self, is_enabled: bool) -> Self {
        self.balances_leaders = is_enabled;
        self
    }

    /// Also reports the metrics of each replica, with a `group` label. This adds about 30 series per
    /// group, so use it only with few groups.
    pub fn group_metrics(mut self) -> Self {
        self.has_group_metrics = true;
        self
    }

    /// Modifies the timeouts and limits of all groups. Use the same timeouts on all hosts.
    pub fn tune(mut self, change: impl FnOnce(&mut Config)) -> Self {
        change(&mut self.config);
        self
    }

    /// Sets each group's snapshot threshold and log retention.
    pub fn compaction(mut self, compaction: Compaction) -> Self {
        self.config.log_keep_bytes = compaction.keep_bytes;
        self.config.log_bytes_max = compaction.slow_follower_bytes_max;
        self.compaction = compaction;
        self
    }

    /// Enables leader leases. See [`Builder::lease_reads`](crate::Builder::lease_reads).
    pub fn lease_reads(mut self, drift_ppm_max: u32) -> Self {
        self.config.clock_drift_ppm_max = lease_drift(drift_ppm_max);
        self
    }

    /// Sets the request timeout. See [`Builder::request_timeout`](crate::Builder::request_timeout).
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.request_timeout = Some(timeout);
        self
    }

    /// Sets the options of the shared log. Segments are at least 64 KiB.
    pub fn log_options(mut self, options: LogOptions) -> Self {
        self.log_options = options;
        self
    }

    /// Sets how long the log must be idle before it erases the old contents of recycled segments.
    #[doc(hidden)] // public for the simulator
    pub fn erase_after(mut self, delay: Duration) -> Self {
        self.erase_after = delay;
        self
    }

    /// Sets the file system implementation for the data directory.
    pub fn disk(mut self, disk: Arc<dyn Disk>) -> Self {
        self.disk = disk;
        self
    }

    /// Replaces the default monotonic clock.
    pub fn clock(mut self, clock: impl Clock) -> Self {
        self.clock = Arc::new(clock);
        self
    }

    /// Enables mutual TLS between hosts. Requires the `tls` feature.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: kontiki_tls::Tls) -> Self {
        self.connector.set_security(Security::Tls(tls));
        self
    }

    /// Authenticates and encrypts the connections between hosts with a shared secret. See
    /// [`Builder::secret`](crate::Builder::secret). Requires the `tls` feature.
    #[cfg(feature = "tls")]
    pub fn secret(mut self, secret: kontiki_tls::Secret) -> Self {
        self.connector.set_security(Security::Secret(secret));
        self
    }

    /// Connects to other hosts over the application's own streams, and binds no port. See
    /// [`Builder::streams`](crate::Builder::streams).
    pub fn streams(mut self, streams: Streams) -> Self {
        self.connector.set_streams(streams);
        self
    }

    /// Accepts unauthenticated hosts from beyond loopback. Without it, such a host needs a secret or TLS.
    /// See [`Builder::trust_network`](crate::Builder::trust_network).
    pub fn trust_network(mut self) -> Self {
        self.connector.trust_network();
        self
    }

    pub(crate) fn cluster(&self) -> u64 {
        cluster_hash(&Membership::default(), &self.cluster_token)
    }

    pub(crate) fn validate(&mut self) -> Result<PathBuf, StartError> {
        let mut config = self.config.clone();
        config.id = NodeId(1);
        config.validate().map_err(|error| StartError::Restore(RestoreError::Config(error)))?;
        if self.apply_threads.is_some_and(|count| count < 2) {
            return Err(setting("`apply_threads` must be at least 2"));
        }
        if self.memory_budget == 0 {
            return Err(setting("`memory_budget` must not be 0"));
        }
        self.problem.take().map_or(Ok(()), |problem| Err(setting(problem)))?;
        self.data_dir
            .clone()
            .ok_or_else(|| setting("a host requires a data directory; set `data_dir`"))
    }

    /// Opens the log and connects the components. May block. `seed` must differ on every start.
    ///
    /// # Errors
    ///
    /// See [`start`](Self::start).
    #[doc(hidden)] // public for the simulator
    pub fn assemble(
        mut self,
        seed: u64,
        network: Box<dyn Network>,
        executor: Box<dyn Executor>,
    ) -> Result<Assembled, StartError> {
        let (log, opened) = self.open_log(seed)?;
        let (inbox, requests) = (Mailbox::default(), Mailbox::default());
        let (phase, phase_receiver) = watch::channel(Phase::Running);
        let (kinds, directory) = (Arc::new(self.kinds), Arc::default());
        let settings = node_settings(&self.config, self.request_timeout, self.compaction, true);
        let host = Host(Arc::new(Shared {
            id: self.id,
            inbox: inbox.clone(),
            directory: Arc::clone(&directory),
            kinds: Arc::clone(&kinds),
            phase: phase_receiver,
            clock: Arc::clone(&self.clock),
            poll_interval: self.config.heartbeat_interval,
            request_timeout: settings.request_timeout,
            connected_at: self.clock.now() + self.config.heartbeat_interval * CONNECT_HEARTBEATS,
        }));
        let lock = Arc::downgrade(log.directory_lock());
        let mailboxes = (requests.clone(), inbox.clone());
        let (recycling_gate, syncs) = (log.recycling_gate(), log_sync_seconds(self.id));
        let (writer, preallocator) =
            LogWriter::new(log, Arc::clone(&self.clock), mailboxes, syncs, self.erase_after);
        let address = self.advertise.as_ref().or(self.peers.get(&self.id));
        let memory_bytes = Arc::default();
        let balances_leaders = self.balances_leaders && self.config.priority == 0;
        let setup = Setup {
            settings,
            config: self.config,
            address: address.map_or("", String::as_str).into(),
            peers: self.peers,
            memory_budget: self.memory_budget,
            memory_bytes: Arc::clone(&memory_bytes),
            balances_leaders,
            is_quiescence_enabled: self.is_quiescence_enabled,
            has_group_metrics: self.has_group_metrics,
            requires_two_copies: self.requires_two_copies,
            kinds,
            clock: self.clock,
            seed,
            inbox: inbox.clone(),
            log: requests,
            recycling_gate,
            directory,
        };
        Ok(Assembled {
            host,
            frames: FrameSink(inbox),
            engine: Box::new(Engine::new(setup, opened, (network, executor), phase.clone())),
            log: Box::new(writer),
            preallocator: Box::new(preallocator),
            phase,
            lock,
            memory_bytes,
        })
    }

    fn open_log(&mut self, seed: u64) -> Result<(SharedLog, SharedOpened), StartError> {
        let dir = self.validate()?;
        let store = StoreId(mix(seed));
        let identity = HostIdentity { cluster: self.cluster(), host: self.id, store };
        let disk = Arc::clone(&self.disk);
        permissions::restrict_host(&*disk, &dir);
        let (log, opened) =
            SharedLog::open(disk, &dir, identity, &self.log_options, self.log_bytes_max)
                .map_err(|error| StartError::Log(error.into()))?;
        for error in &opened.corruption {
            let (path, offset, what) = match error {
                LogError::Damaged { path, offset, what, .. } => (path, *offset, what.clone()),
                error => (&dir, 0, error.to_string()),
            };
            tracing::error!(
                file = %path.display(), offset, what, affected_groups = opened.damaged.len(),
                "shared log corruption detected; the affected replicas are repaired from their peers",
            );
        }
        Ok((log, opened))
    }
}

impl fmt::Debug for HostBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostBuilder")
            .field("id", &self.id)
            .field("data_dir", &self.data_dir)
            .field("peers", &self.peers)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for Assembled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Assembled").field("host", &self.host).finish_non_exhaustive()
    }
}
