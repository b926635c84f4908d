//! Node configuration, including pluggable storage, transport and clock.

use std::{
    fmt, io,
    net::TcpListener,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use kontiki_disk::{Disk, RealDisk};
use kontiki_log::LogOptions;
use kontiki_raft::{Bytes, Config, NodeId};

#[cfg(feature = "tls")]
use crate::transport::tcp::Security;
use crate::{
    Compaction, LogStore, Raft, StateMachine,
    backup::{Source, StateKind, import},
    clock::{Clock, lease_drift},
    machine::{
        sessions::{SessionLimits, SessionResponse},
        snapshots::SessionCodec,
    },
    node_logic::lifecycle::{rebuild::Order, record::Scope},
    runtime::handle_parts::Adapter,
    transport::{Streams, Transport, isolation::Isolation, tcp::Connector},
};

type FoundingCheck = Box<dyn FnOnce() -> Result<(), String> + Send + Sync>;

/// Configures and starts a node. Created by [`Raft::builder`] or [`Raft::joiner`].
#[must_use = "call `start` to run the node"]
pub struct Builder<S: StateMachine> {
    pub(crate) config: Config,
    pub(crate) machine: S,
    pub(crate) data_dir: Option<PathBuf>,
    pub(crate) listen: Option<String>,
    pub(crate) also_listen: Vec<String>,
    pub(crate) bootstrap: Vec<(u64, String)>,
    pub(crate) bootstrap_witness: Option<u64>,
    pub(crate) bootstraps_once: bool,
    pub(crate) is_witness: bool,
    pub(crate) requires_two_copies: bool,
    pub(crate) yields_when_slow: bool,
    pub(crate) applies_early: bool,
    pub(crate) apply_before: Option<u64>,
    /// Whether the node reads `KONTIKI_APPLY_BEFORE`, and logs which entry it cannot apply.
    pub(crate) is_database: bool,
    /// Whether the node reads `KONTIKI_REBUILD` and `KONTIKI_RESTORE`.
    pub(crate) reads_recovery_variables: bool,
    pub(crate) rebuild: Option<Order>,
    pub(crate) join: Option<Vec<String>>,
    pub(crate) seeds: Option<Vec<String>>,
    pub(crate) voters: Option<usize>,
    pub(crate) learner_timeout: Duration,
    pub(crate) scope: Scope,
    pub(crate) advertise: Option<String>,
    pub(crate) context: Option<Bytes>,
    pub(crate) cluster_token: String,
    pub(crate) request_timeout: Option<Duration>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) log_options: LogOptions,
    pub(crate) log_store: Option<Box<dyn LogStore>>,
    /// `None` selects the TCP transport.
    pub(crate) transport: Option<Box<dyn Transport>>,
    pub(crate) socket: Option<TcpListener>,
    pub(crate) connector: Connector,
    pub(crate) snapshot_buffer_bytes: Option<usize>,
    pub(crate) isolation: Option<Isolation>,
    pub(crate) clock: Option<Arc<dyn Clock>>,
    pub(crate) compaction: Compaction,
    pub(crate) has_strict_log_limit: bool,
    pub(crate) has_disk_reserve: bool,
    pub(crate) sessions: Option<SessionCodec<S::Response>>,
    pub(crate) session_limits: SessionLimits,
    pub(crate) group: Option<Arc<str>>,
    pub(crate) application: Arc<str>,
    pub(crate) backup: Option<Source>,
    pub(crate) founding_check: Option<FoundingCheck>,
    /// State that an adapter shares between the node's handles.
    pub(crate) extension: Option<Arc<dyn Adapter>>,
    /// Tells an adapter the ID that a node has obtained from its seeds.
    pub(crate) on_identified: fn(&mut S, NodeId),
    /// Starts an adapter's background work.
    pub(crate) on_start: fn(&Raft<S>),
}

impl<S: StateMachine> Raft<S> {
    /// Returns a builder for node `id`, which replicates `machine`.
    pub fn builder(id: u64, machine: S) -> Builder<S> {
        S::configure(Builder {
            config: Config::new(NodeId(id), 0),
            machine,
            data_dir: None,
            listen: None,
            also_listen: Vec::new(),
            bootstrap: Vec::new(),
            bootstrap_witness: None,
            bootstraps_once: false,
            is_witness: false,
            requires_two_copies: false,
            yields_when_slow: false,
            applies_early: false,
            apply_before: None,
            is_database: false,
            reads_recovery_variables: false,
            rebuild: None,
            join: None,
            seeds: None,
            voters: None,
            learner_timeout: Duration::from_mins(1),
            scope: Scope::default(),
            advertise: None,
            context: None,
            cluster_token: String::new(),
            request_timeout: None,
            disk: Arc::new(RealDisk),
            log_options: LogOptions::default(),
            log_store: None,
            transport: None,
            socket: None,
            connector: Connector::default(),
            snapshot_buffer_bytes: None,
            isolation: None,
            clock: None,
            compaction: Compaction::default(),
            has_strict_log_limit: false,
            has_disk_reserve: true,
            sessions: None,
            session_limits: SessionLimits::default(),
            group: None,
            application: Arc::default(),
            backup: None,
            founding_check: None,
            extension: None,
            on_identified: |_, _| {},
            on_start: |_| {},
        })
    }
}

impl<S: StateMachine> Raft<S> {
    /// Returns a builder for a node whose ID is assigned by its cluster. Pass the peer addresses to
    /// [`Builder::seeds`] or [`Builder::join`].
    pub fn joiner(machine: S) -> Builder<S> {
        Self::builder(0, machine)
    }
}

impl<S: StateMachine> Builder<S> {
    /// Sets the data directory. Each node needs its own, and must keep it for as long as the node
    /// is a member.
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.data_dir = Some(dir.into());
        self
    }

    /// Sets the listen address for peer connections. Defaults to this node's address in
    /// [`bootstrap`](Self::bootstrap).
    ///
    /// Unless every address of the node resolves to loopback, it needs a [`secret`](Self::secret),
    /// [`tls`](Self::tls) or [`trust_network`](Self::trust_network).
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.listen = Some(address.into());
        self
    }

    /// Adds a further listen address for peer connections, such as one on another network
    /// interface. Ignored with a custom [`transport`](Self::transport).
    pub fn also_listen(mut self, address: impl Into<String>) -> Self {
        self.also_listen.push(address.into());
        self
    }

    /// Accepts peer connections on a socket that is already bound. Use this for socket activation,
    /// or in tests that let the operating system choose the ports. Overrides
    /// [`listen`](Self::listen) and [`transport`](Self::transport).
    ///
    /// ```
    /// use std::net::TcpListener;
    ///
    /// use kontiki::{Builder, StateMachine};
    ///
    /// fn three<S: StateMachine>(make: impl Fn(u64) -> Builder<S>) -> std::io::Result<()> {
    ///     let mut sockets = Vec::new();
    ///     for id in 1..=3 {
    ///         sockets.push((id, TcpListener::bind("127.0.0.1:0")?));
    ///     }
    ///     let mut members = Vec::new();
    ///     for (id, socket) in &sockets {
    ///         members.push((*id, socket.local_addr()?.to_string()));
    ///     }
    ///     for (id, socket) in sockets {
    ///         let builder = make(id).bootstrap(members.clone()).listener(socket);
    /// #       drop(builder);
    ///     }
    ///     Ok(())
    /// }
    /// ```
    pub fn listener(mut self, socket: TcpListener) -> Self {
        if let Ok(address) = socket.local_addr() {
            self.listen = Some(address.to_string());
        }
        self.socket = Some(socket);
        self.transport = None;
        self
    }

    /// Lets the node bootstrap a cluster, join it, or replace its own lost data, as needed. Give every
    /// node the same addresses for its whole life, and create it with [`Raft::joiner`].
    ///
    /// | The data directory is | The seeds report | The node |
    /// | --- | --- | --- |
    /// | In use | | Restarts |
    /// | Empty | That all of them are empty | Bootstraps a cluster of the seeds |
    /// | Empty | A cluster without this address | Joins it as a learner, and votes if it lacks [`voters`](Self::voters) |
    /// | Empty | A cluster with this address | Replaces that member, under a new ID |
    ///
    /// Otherwise, [`start`](Self::start) waits without a time limit and logs the reason. No second
    /// cluster is bootstrapped while any seed has its data, so list at least three seeds. Each must
    /// be listed as it [advertises](Self::advertise) itself.
    ///
    /// Any node that has the [secret](Self::secret) and the [token](Self::cluster_token) can join.
    /// Seeds require the default transport.
    ///
    /// ```
    /// use kontiki::{Raft, StartError, StateMachine, tls::Secret};
    ///
    /// async fn start<S: StateMachine>(machine: S, address: &str, secret: Secret) -> Result<Raft<S>, StartError> {
    ///     let seeds = ["10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"];
    ///     let node = Raft::joiner(machine).data_dir("/var/lib/myapp").secret(secret);
    ///     node.listen(address).seeds(seeds).start().await
    /// }
    /// ```
    ///
    /// A node that is not a seed needs one running seed to join. A cluster that was started with
    /// `bootstrap`, restored or rebuilt can switch to seeds at any restart.
    ///
    /// If all seeds lose their data, they bootstrap a new cluster, even if other members still have
    /// theirs. A single seed does so whenever it is empty, so it
    /// [adds no member](crate::guides::membership#grow-from-one-node).
    ///
    /// You can take a machine image of a node that has waited for its seeds, provided that it never
    /// becomes a member.
    #[doc(alias("discovery", "retry_join", "bootstrap_expect"))]
    pub fn seeds<A: Into<String>>(mut self, seeds: impl IntoIterator<Item = A>) -> Self {
        self.seeds = Some(seeds.into_iter().map(Into::into).collect());
        self
    }

    /// Sets how many data nodes of a cluster with [`seeds`](Self::seeds) vote. Give every node the same
    /// number. The default and the minimum is the number of seeds, but at least three. The maximum is seven.
    ///
    /// Further nodes are learners. They serve reads and forward writes, and stopping them never costs
    /// the quorum. While the cluster has fewer voters, a learner that has caught up is promoted. A seed
    /// takes the vote of a node that is not one. A voter that is down still counts until it is removed.
    ///
    /// A witness does not count, and always votes. [`Raft::change_membership`] can exceed the number, and
    /// a node that it has demoted stays a learner. Lowering the number demotes no member.
    #[doc(alias("voter_target", "non_voter", "standby", "read_replica"))]
    pub fn voters(mut self, count: usize) -> Self {
        self.voters = Some(count);
        self
    }

    /// Sets how long this node, as the leader, waits for a learner that does not respond. The default is
    /// one minute, and each new leader counts from its election.
    ///
    /// The cluster then keeps no log for that learner, and a typed application or a database moves to a
    /// new version without it. The learner stays a member, and catches up when it returns. If its program
    /// is too old by then, it stops with an error that asks for an upgrade.
    pub fn learner_timeout(mut self, timeout: Duration) -> Self {
        self.learner_timeout = timeout;
        self
    }

    /// Names the environment that the data directory belongs to, such as a Kubernetes namespace. Use
    /// a value that is not copied with the disk. An empty name sets no scope.
    ///
    /// The first start with a scope records it. A start with another one, or with none, then fails
    /// with [`StartError::Scope`](crate::StartError::Scope), so that a copy of the disk cannot
    /// take the place of the original. [`force_single_member`](crate::force_single_member) clears it.
    pub fn scope(mut self, name: impl Into<String>) -> Self {
        self.scope.current = Some(name.into()).filter(|name| !name.is_empty());
        self
    }

    /// Lets a data directory of the scope `name` move to the current [`scope`](Self::scope). Set it
    /// only when the nodes in the previous scope are stopped for good.
    ///
    /// Each node needs this setting for one start. Without a current scope, it clears the recorded
    /// one.
    pub fn previous_scope(mut self, name: impl Into<String>) -> Self {
        self.scope.previous = Some(name.into());
        self
    }

    /// Sets the initial voters and their peer addresses.
    ///
    /// The list must be identical on all of these nodes and on every start. The cluster ID is
    /// derived from it, and nodes with different cluster IDs reject each other.
    ///
    /// A new cluster elects no leader until all of these nodes run. A node that lists only itself
    /// bootstraps a new cluster whenever its data is lost, so it
    /// [adds no member](crate::guides::membership#grow-from-one-node).
    ///
    /// With the TCP transport, an address can list alternatives, as in `a:7001,b:7001`. Peers use
    /// whichever they can reach. Such a node must call [`listen`](Self::listen), and its peers must
    /// run version 0.1.2 or later.
    #[doc(alias = "initial_cluster")]
    pub fn bootstrap<A: Into<String>>(
        mut self,
        voters: impl IntoIterator<Item = (u64, A)>,
    ) -> Self {
        self.bootstrap = voters.into_iter().map(|(id, address)| (id, address.into())).collect();
        self
    }

    /// Declares that only this start may bootstrap a cluster, so that a node that lists only itself in
    /// [`bootstrap`](Self::bootstrap) or [`seeds`](Self::seeds) can add members.
    ///
    /// Call it from a command that an operator runs once, such as `myapp init`, and use
    /// [`join`](Self::join) or three seeds for every other start. **If a supervisor repeats this start
    /// after a loss of the disk, the node acknowledges writes in a second, empty cluster.**
    #[doc(alias("init", "initialize"))]
    pub fn bootstrap_once(mut self) -> Self {
        self.bootstraps_once = true;
        self
    }

    /// Makes the voter `id` in [`bootstrap`](Self::bootstrap) a witness, which starts with
    /// [`Raft::witness`]. Like that list, this must be identical on all initial members and on every
    /// start.
    pub fn bootstrap_witness(mut self, id: u64) -> Self {
        self.bootstrap_witness = Some(id);
        if self.is_witness {
            self.config.id = NodeId(id);
        }
        self
    }

    /// Never acknowledges a command that only one data node and a witness have stored. Set it on every
    /// data node.
    ///
    /// Proposals wait for a data node that is slow. While the other data node is down, proposals fail with
    /// [`NoQuorum`](crate::Rejection::NoQuorum). Those that were in flight when it failed have an
    /// unknown outcome. Reads and membership changes still work.
    ///
    /// A slow data node counts as down once it has made no progress for about five seconds. If the
    /// disk of either data node is full, proposals that need space fail with
    /// [`NoSpace`](crate::Rejection::NoSpace).
    pub fn require_two_copies(mut self) -> Self {
        self.requires_two_copies = true;
        self
    }

    /// Joins an existing cluster. `peers` lists the addresses of some of its members. After the
    /// first start, the list is only used to find members that moved while this node was down.
    ///
    /// Add the node with [`Raft::change_membership`] before it starts, or within one minute
    /// afterwards. The cluster identifies the node by its [`advertise`](Self::advertise) or listen
    /// address, and assigns its ID.
    pub fn join<A: Into<String>>(mut self, peers: impl IntoIterator<Item = A>) -> Self {
        self.join = Some(peers.into_iter().map(Into::into).collect());
        self
    }

    /// Bootstraps a new cluster from a backup that [`Raft::backup`] wrote. [`start`](Self::start)
    /// verifies the whole backup before it writes anything.
    ///
    /// With [`seeds`](Self::seeds), it works like [`restore_file`](Self::restore_file). Otherwise,
    /// [`bootstrap`](Self::bootstrap) must list only this node. Restart it with [`join`](Self::join)
    /// instead of both settings, and add the other nodes; they receive the state by snapshot. The cluster
    /// gets a random ID, so it rejects the members and the numbered commands of every other cluster.
    ///
    /// The data directory, the log and a persistent state machine must be empty. If they were
    /// restored from this backup before, the node starts with its current data. If a restore is
    /// interrupted, repeat it.
    ///
    /// ```
    /// use std::fs::File;
    ///
    /// use kontiki::{Raft, StateMachine};
    ///
    /// async fn restore<S: StateMachine>(machine: S) -> Result<Raft<S>, Box<dyn std::error::Error>> {
    ///     let builder = Raft::builder(1, machine).data_dir("data").bootstrap([(1, "127.0.0.1:7001")]);
    ///     Ok(builder.restore(File::open("1042.backup")?).start().await?)
    /// }
    /// ```
    ///
    /// The membership and the members' contexts are not restored. The new cluster reuses the
    /// indexes and terms that the old one assigned after the backup. If another system uses them as
    /// IDs or fencing tokens, qualify them with the cluster ID.
    ///
    /// Keep the file `restored` in the data directory, because it maps the `bootstrap` list to the
    /// random cluster ID. A custom log needs a data directory or a
    /// [`snapshot_disk`](LogStore::snapshot_disk), and should implement [`LogStore::identity`].
    /// Otherwise, a log in use is rejected only after the restore has begun.
    #[doc(alias("import", "from_backup"))]
    pub fn restore(mut self, backup: impl io::Read + io::Seek + Send + 'static) -> Self {
        self.backup = Some(Source::Open(Box::new(backup)));
        self
    }

    /// Bootstraps a new cluster from the backup at `path`, unless the cluster exists. See
    /// [`restore`](Self::restore).
    ///
    /// With [`seeds`](Self::seeds), use this setting on every node. If all seeds are empty, the first in
    /// sorted order restores the file, and the others receive its data. [`start`](Self::start) returns
    /// once a majority of them has it. An empty node that finds a cluster joins it instead.
    ///
    /// A node fails to start with [`BackupError::OtherOrigin`](crate::backup::BackupError::OtherOrigin)
    /// if its cluster began with other contents, or with none. Give every seed a copy of the same file, so
    /// that none serves the data of a rehearsal. Each start reads the whole file for this check. It is
    /// skipped if the file is missing, or if version 0.1.5 or earlier has created the cluster. The setting
    /// can therefore stay.
    ///
    /// Remove it before you change the seeds. With this setting, every start waits until the
    /// cluster has as many voters as a majority of the listed seeds.
    ///
    /// The node of a typed application or a database also reads the environment variable
    /// `KONTIKI_RESTORE`, unless that is empty. Its value is `PATH@sha256:CHECKSUM`, and replaces this
    /// setting and any import. Only the node that restores the file needs it. Every node fails to start
    /// unless its cluster began with that checksum. The variable affects every such node in the process.
    #[doc(alias = "KONTIKI_RESTORE")]
    pub fn restore_file(mut self, path: impl Into<PathBuf>) -> Self {
        let open = Box::new(|path: &Path, _: &Path, _: &str| {
            let named = |error: io::Error| {
                io::Error::new(error.kind(), format!("{}: {error}", path.display()))
            };
            std::fs::File::open(path).map_err(named)
        });
        self.backup = Some(Source::File { path: path.into(), has_wal: false, open });
        self
    }

    /// Bootstraps a new cluster from an existing state, unless the cluster exists. The file at `path`
    /// holds the bytes that [`StateMachine::restore`] reads. Use this to move from another Raft library.
    ///
    /// The rules of [`restore_file`](Self::restore_file) apply, and a persistent state machine must be
    /// empty. The file has no checksum, so `restore` should detect that it is truncated. The first seed
    /// needs disk space for two more copies of it.
    ///
    /// `start` fails for a typed application, whose snapshots have the library's own format. A database
    /// has `import` instead.
    #[doc(alias("migrate", "install_snapshot"))]
    pub fn import_snapshot(mut self, path: impl Into<PathBuf>) -> Self {
        let kind =
            StateKind::of(self.extension.is_some(), self.machine.durable_applied().is_some());
        let open = Box::new(move |path: &Path, dir: &Path, application: &str| {
            import::of_snapshot(path, kind, dir, application)
        });
        self.backup = Some(Source::File { path: path.into(), has_wal: false, open });
        self
    }

    /// Names the application in this node's backups. [`restore`](Self::restore) rejects a backup
    /// with another name, even if the state machine could decode it. The default is empty.
    pub fn application_name(mut self, name: impl Into<Arc<str>>) -> Self {
        self.application = name.into();
        self
    }

    /// Sets the peer address of a joining node, if it differs from the listen address.
    ///
    /// The node also announces this address when it connects to a peer. A node that has moved is
    /// therefore reachable by those peers even if the membership still has its old address.
    ///
    /// Before it announces a new address, the node probes the old one for up to two seconds. If its
    /// data directory is running there, the node is [fenced](crate::Fence::Copy) as a copy.
    ///
    /// No membership change can take an address that another member has. To record that two members
    /// have exchanged their addresses, first update one of them to an unused address.
    pub fn advertise(mut self, address: impl Into<String>) -> Self {
        self.advertise = Some(address.into());
        self
    }

    /// Sets this member's [context](crate::Member::metadata), such as the application's own ID for the
    /// node, or its client address. Every member can read it in [`Status::membership`](crate::Status).
    ///
    /// The node proposes it as a membership change, whenever the membership has another one. That needs a
    /// quorum, and [`start`](Self::start) does not wait for it. Until then, the context is empty, or that
    /// of the member that this one replaces. Without this call, the node leaves its context alone.
    ///
    /// The context may have up to 4 KiB. The library does not check that it is unique. A witness
    /// rejects this setting, so set its context with [`Change::Update`](crate::Change::Update).
    #[doc(alias("metadata", "node_info"))]
    pub fn context(mut self, context: impl Into<Bytes>) -> Self {
        self.context = Some(context.into());
        self
    }

    /// Sets a token that distinguishes clusters with the same initial members and addresses.
    ///
    /// Members keep dialing the address of a former member until they learn of its removal, and can
    /// [fence](crate::Fence::Wiped) an unrelated single-node cluster there. Another token prevents
    /// that, unless their cluster was restored, rebuilt, or bootstrapped with several members or by
    /// version 0.1.2 or earlier. Use another address then.
    pub fn cluster_token(mut self, token: impl Into<String>) -> Self {
        self.cluster_token = token.into();
        self
    }

    /// Modifies the protocol's timeouts and limits.
    ///
    /// By default, the heartbeat interval is 100 ms and the election timeout is one second. Use the
    /// same timeouts on all members.
    ///
    /// ```rust
    /// use std::time::Duration;
    ///
    /// use kontiki::{Builder, StateMachine};
    ///
    /// fn for_high_latency<S: StateMachine>(builder: Builder<S>) -> Builder<S> {
    ///     builder.tune(|config| {
    ///         config.heartbeat_interval = Duration::from_millis(250);
    ///         config.election_timeout = Duration::from_millis(2500);
    ///     })
    /// }
    /// ```
    #[doc(alias("config", "configure"))]
    pub fn tune(mut self, change: impl FnOnce(&mut Config)) -> Self {
        change(&mut self.config);
        self
    }

    /// Sets the snapshot threshold and log retention.
    ///
    /// ```rust
    /// use kontiki::{Builder, Compaction, Raft, SnapshotError, StateMachine};
    ///
    /// fn snapshot_often<S: StateMachine>(builder: Builder<S>) -> Builder<S> {
    ///     builder.compaction(Compaction { snapshot_after_bytes: 8 << 20, ..Compaction::default() })
    /// }
    ///
    /// async fn snapshot<S: StateMachine>(raft: &Raft<S>) -> Result<(), SnapshotError> {
    ///     println!("created a snapshot at {}", raft.snapshot_now().await?.last);
    ///     Ok(())
    /// }
    /// ```
    pub fn compaction(mut self, compaction: Compaction) -> Self {
        self.config.log_keep_bytes = compaction.keep_bytes;
        self.config.log_bytes_max = compaction.slow_follower_bytes_max;
        self.compaction = compaction;
        self
    }

    /// Enforces [`Compaction::slow_follower_bytes_max`] even while a follower catches up through a
    /// snapshot. This needs less disk space, but the follower never catches up if more than that
    /// limit is written during each transfer.
    pub fn strict_log_limit(mut self) -> Self {
        self.has_strict_log_limit = true;
        self
    }

    /// Disables the disk reserve, for an application that manages the disk's space itself.
    ///
    /// By default, a node on a small disk purges its log early, and rejects proposals while it still
    /// has space for a snapshot and for commands that [free space](StateMachine::needs_no_space).
    /// Without the reserve, only the [`compaction`](Self::compaction) settings limit the log, and
    /// the node writes until the disk is full.
    ///
    /// The reserve is two log segments plus an eighth of the disk, where that eighth is at most 128
    /// MiB. On a disk below 32 MiB, lower the segment size with [`log_options`](Self::log_options).
    pub fn without_disk_reserve(mut self) -> Self {
        self.has_disk_reserve = false;
        self
    }

    /// Limits the memory for the parts of an incoming snapshot that are not on disk yet. A transfer
    /// delivers at most this much per round trip. Default: 16 MiB.
    ///
    /// The value is rounded down to whole MiB, and clamped to between 4 and 16 MiB. It has no
    /// effect on a host's groups, or with a custom [`transport`](Self::transport).
    pub fn snapshot_buffer_bytes(mut self, bytes: usize) -> Self {
        self.snapshot_buffer_bytes = Some(bytes);
        self
    }

    /// Enables client sessions, which deduplicate retried commands. See [`Raft::session`]. Enable
    /// them on every node before the first session is opened.
    ///
    /// For an in-memory state machine, the session table is stored in snapshots. A persistent one
    /// must implement [`StateMachine::load_sessions`] and [`StateMachine::apply_with_sessions`].
    ///
    /// When the cached responses exceed their limit, the leader evicts sessions through the log, so a
    /// later release of your program may change the size of the responses.
    #[doc(alias = "logged_evictions")]
    pub fn sessions(mut self) -> Self
    where
        S::Response: SessionResponse,
    {
        self.sessions.get_or_insert_with(SessionCodec::new);
        self
    }

    /// Sets the capacity of the session table.
    ///
    /// The table is replicated state, so all bootstrap nodes must use the same limits and never
    /// change them. Bootstrap nodes with different limits reject each other, and a node fails to
    /// start if its limits have changed. A joining node ignores this setting and uses the cluster's
    /// limits.
    pub fn session_limits(mut self, limits: SessionLimits) -> Self {
        self.session_limits = limits;
        self
    }

    /// Names this node's Raft group, for processes that run several groups. Log events are emitted
    /// in a `kontiki` span with a `group` field, and metrics get a `group` label.
    pub fn group(mut self, name: impl Into<Arc<str>>) -> Self {
        self.group = Some(name.into());
        self
    }

    /// Enables leader leases, so that [`ReadMode::Lease`](crate::ReadMode::Lease) reads skip the
    /// heartbeat round while the leader holds a lease.
    ///
    /// `drift_ppm_max` bounds the clock drift between nodes, in parts per million. 0 disables
    /// leases. Other values are raised to at least 100,000, because Linux lets a time service slew
    /// the clock by 10%. That bound leaves 82% of the lease duration usable.
    ///
    /// Reads can be stale if the drift exceeds the bound, or if a virtual machine is paused and its
    /// clock does not account for the pause.
    ///
    /// If a leader with leases crashes, its followers wait for an election timeout instead of electing
    /// a successor at once.
    ///
    /// Without a valid lease, a read falls back to the heartbeat round.
    ///
    /// ```rust
    /// use kontiki::{Builder, Raft, ReadError, ReadMode, StateMachine};
    ///
    /// fn enable_leases<S: StateMachine>(builder: Builder<S>) -> Builder<S> {
    ///     builder.lease_reads(100_000)
    /// }
    ///
    /// async fn lease_barrier<S: StateMachine>(raft: &Raft<S>) -> Result<(), ReadError> {
    ///     raft.read_barrier_with(ReadMode::Lease).await?;
    ///     Ok(())
    /// }
    /// ```
    pub fn lease_reads(mut self, drift_ppm_max: u32) -> Self {
        self.config.clock_drift_ppm_max = lease_drift(drift_ppm_max);
        self
    }

    /// Sets the election priority. A node with a higher priority campaigns sooner. Priority never
    /// affects how nodes vote.
    ///
    /// A leader transfers its leadership to a healthy node with a higher priority, at most once per
    /// ten election timeouts. The election after a leader's exit ignores priorities, so such a
    /// transfer may follow it.
    pub fn priority(mut self, priority: u8) -> Self {
        self.config.priority = priority;
        self
    }

    /// Transfers this node's leadership if its disk or its links make commits much slower than they
    /// would be under another leader. Set it on every data node. It has no effect on a host's groups.
    ///
    /// It does so once a peer would have committed three times as fast, and 50 ms faster, for five
    /// election timeouts and at least five seconds. It needs health reports from all voters. A
    /// higher [priority](Self::priority) outweighs slow links, but not a slow disk.
    ///
    /// A leader tolerates a slower disk if it [applies entries early](Self::apply_early) or has a
    /// witness. With a witness, a slow disk never causes a transfer if [two
    /// copies](Self::require_two_copies) are required.
    pub fn yield_when_slow(mut self) -> Self {
        self.yields_when_slow = true;
        self
    }

    /// Applies committed entries without waiting for this node's disk while that is slow, so that it
    /// delays neither proposals nor reads here. Set it on every data node.
    ///
    /// It has no effect on a host's groups, or on a persistent state machine that does not implement
    /// [`follow_log`](StateMachine::follow_log). See [Slow disks](crate::guides::state_machines#slow-disks).
    ///
    /// A disk counts as slow while a sync takes at least a tenth of the heartbeat interval. The
    /// node still waits for it:
    ///
    /// - after a leader change, until it has stored the new term;
    /// - at a membership change, and before a snapshot or a shutdown;
    /// - while the disk is full, or the log is corrupt;
    /// - once [`Config::inflight_bytes_max`] are unsynced.
    ///
    /// A crash can take entries that were applied early off this node, until the leader sends them
    /// again. A stale read here can then return an older state than before the crash, and a forced
    /// recovery from this node lacks them.
    pub fn apply_early(mut self) -> Self {
        self.applies_early = true;
        self
    }

    /// Applies only the entries below `index`, so that you can take a backup from before an entry that
    /// hangs or stops every node. Follow the [procedure](crate::guides::recovery#an-entry-stops-every-node),
    /// because a wrong index can lose acknowledged writes.
    ///
    /// The node votes and replicates as usual. While it runs, it installs no snapshot with entry `index`.
    /// Once it has applied the entry before that:
    ///
    /// - Writes and linearizable reads time out. Stale reads work.
    /// - [`Raft::health`] reports it as [stalled](crate::health::Problem::StateStalled).
    /// - [`Raft::backup`] needs no read barrier. It fails if this node, or a member that it can reach,
    ///   has applied entry `index`.
    ///
    /// The setting is not stored, and no entry is removed. After a restart without it, the node applies
    /// the remaining entries, including those of the writes that have timed out.
    ///
    /// Without this call, the node of a database (`db::Persistent`) reads the index from the environment
    /// variable `KONTIKI_APPLY_BEFORE`, unless that is empty. The variable affects every such node in
    /// the process, and no other state machine. Neither affects a witness or a host's groups.
    ///
    /// [`start`](Self::start) fails if the index is not a positive integer, or if the node would restore
    /// a backup.
    #[doc(alias("KONTIKI_APPLY_BEFORE", "poison"))]
    pub fn apply_before(mut self, index: u64) -> Self {
        self.apply_before = Some(index);
        self
    }

    /// Sets the timeout for proposals, membership changes and read barriers. For a closure read, it
    /// covers the time until the closure is queued for the state machine.
    ///
    /// The default is five seconds plus two election timeouts, which allows for a leader election.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.request_timeout = Some(timeout);
        self
    }

    /// Sets the options of the default file-based log.
    pub fn log_options(mut self, options: LogOptions) -> Self {
        self.log_options = options;
        self
    }

    /// Sets the file system implementation for the data directory.
    pub fn disk(mut self, disk: Arc<dyn Disk>) -> Self {
        self.disk = disk;
        self
    }

    /// Replaces the default log with a custom implementation. The data directory then holds only
    /// snapshots and the identities of this node and its peers. Without one, the node has no
    /// snapshots and its log grows without bound, unless the log provides a
    /// [`snapshot_disk`](LogStore::snapshot_disk).
    pub fn log_store(mut self, log: impl LogStore) -> Self {
        self.log_store = Some(Box::new(log));
        self
    }

    /// Replaces the default TCP transport with a custom implementation, which must authenticate its
    /// peers itself.
    pub fn transport(mut self, transport: impl Transport) -> Self {
        self.transport = Some(Box::new(transport));
        self
    }

    /// Runs the default transport over the application's own streams, such as those of a shared port.
    /// Seeds, identity checks, secrets and TLS work as they do over TCP. Without a secret or TLS, the
    /// node needs [`trust_network`](Self::trust_network), because it cannot see who can connect.
    ///
    /// The node binds no port, except for [`also_listen`](Self::also_listen). Its address is still the
    /// `host:port` that peers pass to their hook. Set it with [`advertise`](Self::advertise),
    /// [`listen`](Self::listen) or [`bootstrap`](Self::bootstrap).
    pub fn streams(mut self, streams: Streams) -> Self {
        self.connector.set_streams(streams);
        self
    }

    /// Enables mutual TLS on the default transport. Peers must present a trusted certificate.
    /// Requires the `tls` feature.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: kontiki_tls::Tls) -> Self {
        self.connector.set_security(Security::Tls(tls));
        self
    }

    /// Authenticates and encrypts peer connections with a shared secret instead of certificates. A node
    /// without it can neither join, vote nor read. Requires the `tls` feature and the default transport.
    ///
    /// The [guide](crate::guides::peer_connections) explains how to enable and rotate it in a running
    /// cluster.
    #[cfg(feature = "tls")]
    pub fn secret(mut self, secret: kontiki_tls::Secret) -> Self {
        self.connector.set_security(Security::Secret(secret));
        self
    }

    /// Accepts unauthenticated peers from beyond loopback. **Anyone who can connect can then read all
    /// data and act as a member.** Use it only if a firewall, a VPN or a service mesh keeps everyone
    /// else out.
    ///
    /// Without it, such a node fails to start unless it has a [`secret`](Self::secret) or mutual
    /// [`tls`](Self::tls). It does not disable either of them.
    #[doc(alias("insecure", "plaintext"))]
    pub fn trust_network(mut self) -> Self {
        self.connector.trust_network();
        self
    }

    /// Replaces the default monotonic clock.
    pub fn clock(mut self, clock: impl Clock) -> Self {
        self.clock = Some(Arc::new(clock));
        self
    }
}

impl<S: StateMachine> fmt::Debug for Builder<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder")
            .field("id", &self.config.id)
            .field("data_dir", &self.data_dir)
            .field("listen", &self.listen)
            .field("bootstrap", &self.bootstrap)
            .finish_non_exhaustive()
    }
}
