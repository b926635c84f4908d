//! Node configuration, including pluggable storage, transport and clock.

use std::{fmt, net::TcpListener, path::PathBuf, sync::Arc, time::Duration};

use kontiki_disk::{Disk, RealDisk};
use kontiki_log::LogOptions;
use kontiki_raft::{Config, NodeId};

use crate::{
    Clock, Compaction, Isolation, LogStore, Raft, SessionLimits, SessionResponse, StateMachine,
    Transport, runtime::clock::lease_drift, storage::snapshots::SessionCodec,
    transport::tcp::Encryption,
};

/// Everything that a node is told before it starts. Made by [`Raft::builder`].
#[must_use = "call `start` to run the node"]
pub struct Builder<S: StateMachine> {
    pub(crate) config: Config,
    pub(crate) machine: S,
    pub(crate) data_dir: Option<PathBuf>,
    pub(crate) listen: Option<String>,
    pub(crate) bootstrap: Vec<(u64, String)>,
    pub(crate) join: Option<Vec<String>>,
    pub(crate) advertise: Option<String>,
    pub(crate) cluster_token: String,
    pub(crate) request_timeout: Option<Duration>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) log_options: LogOptions,
    pub(crate) log_store: Option<Box<dyn LogStore>>,
    /// `None` selects the TCP transport.
    pub(crate) transport: Option<Box<dyn Transport>>,
    pub(crate) socket: Option<TcpListener>,
    pub(crate) encryption: Encryption,
    pub(crate) isolation: Option<Isolation>,
    pub(crate) clock: Option<Arc<dyn Clock>>,
    pub(crate) compaction: Compaction,
    pub(crate) sessions: Option<SessionCodec<S::Response>>,
    pub(crate) session_limits: SessionLimits,
    pub(crate) group: Option<Arc<str>>,
}

impl<S: StateMachine> Raft<S> {
    /// Starts to describe the node `id`, which replicates `machine`.
    pub fn builder(id: u64, machine: S) -> Builder<S> {
        Builder {
            config: Config::new(NodeId(id), 0),
            machine,
            data_dir: None,
            listen: None,
            bootstrap: Vec::new(),
            join: None,
            advertise: None,
            cluster_token: String::new(),
            request_timeout: None,
            disk: Arc::new(RealDisk),
            log_options: LogOptions::default(),
            log_store: None,
            transport: None,
            socket: None,
            encryption: Encryption::default(),
            isolation: None,
            clock: None,
            compaction: Compaction::default(),
            sessions: None,
            session_limits: SessionLimits::default(),
            group: None,
        }
    }
}

impl<S: StateMachine> Raft<S> {
    /// Starts to describe a node that is to join a cluster: it has no id yet. Where the others are
    /// is said with [`Builder::join`].
    pub fn joiner(machine: S) -> Builder<S> {
        Self::builder(0, machine)
    }
}

impl<S: StateMachine> Builder<S> {
    /// Where the node keeps its data. Each node has a directory of its own, and it must survive
    /// for as long as the node is a member.
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.data_dir = Some(dir.into());
        self
    }

    /// Where the node listens for its peers. If this is not said, at its own address in
    /// [`bootstrap`](Self::bootstrap).
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.listen = Some(address.into());
        self
    }

    /// Listens for the peers on this socket, which is bound already: for programs that are given
    /// their sockets, and for tests that let the system choose a port before any node knows it.
    /// Takes the place of [`listen`](Self::listen) and of [`transport`](Self::transport).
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

    /// The first members, with the addresses under which they reach each other. The same on
    /// every one of them and at every start: it makes the identity of the cluster, and nodes
    /// of different clusters refuse each other.
    pub fn bootstrap<A: Into<String>>(
        mut self,
        voters: impl IntoIterator<Item = (u64, A)>,
    ) -> Self {
        self.bootstrap = voters.into_iter().map(|(id, address)| (id, address.into())).collect();
        self
    }

    /// Joins a cluster that exists, instead of making one. `peers` are addresses of some of its
    /// members; a node with a data directory needs them only if others have moved while it was down.
    /// The node has to be a member already, or to become one within a minute: see
    /// [`Raft::change_membership`]. The cluster knows it by the address where it listens, or that of
    /// [`advertise`](Self::advertise), and gives it its id.
    pub fn join<A: Into<String>>(mut self, peers: impl IntoIterator<Item = A>) -> Self {
        self.join = Some(peers.into_iter().map(Into::into).collect());
        self
    }

    /// The address by which the members know a node that joins, if it is not the one where it
    /// listens. One that has moved is found there, too, though the membership has its old address
    /// still: by those that it can reach itself.
    pub fn advertise(mut self, address: impl Into<String>) -> Self {
        self.advertise = Some(address.into());
        self
    }

    /// Tells two clusters apart that would have the same members at the same addresses.
    pub fn cluster_token(mut self, token: impl Into<String>) -> Self {
        self.cluster_token = token.into();
        self
    }

    /// Changes the times and bounds of the protocol.
    pub fn tune(mut self, change: impl FnOnce(&mut Config)) -> Self {
        change(&mut self.config);
        self
    }

    /// When the state machine is saved, and how much of the log is kept.
    pub fn compaction(mut self, compaction: Compaction) -> Self {
        self.config.log_keep_bytes = compaction.keep_bytes;
        self.config.log_bytes_max = compaction.slow_follower_bytes_max;
        self.compaction = compaction;
        self
    }

    /// Keeps client sessions, so that [`Raft::session`] can be used: commands that are applied
    /// exactly once, however often they are tried. To be said on every node, before the first
    /// session is opened on any.
    ///
    /// For state machines in memory only: the table of sessions is a part of every snapshot, and
    /// one that keeps its state on disk would have to keep the table in the same transaction.
    pub fn sessions(mut self) -> Self
    where
        S::Response: SessionResponse,
    {
        self.sessions = Some(SessionCodec::new());
        self
    }

    /// How much the table of client sessions remembers. The table is a part of the replicated state,
    /// so say the same on every node that bootstraps, and never anything else: such nodes with
    /// different limits refuse each other, and one that bootstrapped with others refuses to start. A
    /// node that joins has the limits of the cluster, whatever is said here.
    pub fn session_limits(mut self, limits: SessionLimits) -> Self {
        self.session_limits = limits;
        self
    }

    /// Names the group of nodes that this one belongs to, for programs that run several groups.
    /// What the node logs is then in a span `kontiki` with the field `group`, and each of its
    /// figures has the label `group`.
    pub fn group(mut self, name: impl Into<Arc<str>>) -> Self {
        self.group = Some(name.into());
        self
    }

    /// Lets [`ReadMode::Lease`](crate::ReadMode::Lease) do without a round of messages while the
    /// leader holds a lease. The clocks of the cluster must not drift apart faster than by
    /// `drift_ppm_max` millionths. Less than 100,000 counts as that, since Linux lets a time service
    /// correct a clock by a tenth; it leaves 0.82 of the lease. Virtual machines that are paused
    /// without noticing break it. Where clocks do drift faster a read may be stale. 0 is no lease.
    pub fn lease_reads(mut self, drift_ppm_max: u32) -> Self {
        self.config.clock_drift_ppm_max = lease_drift(drift_ppm_max);
        self
    }

    /// Who should lead if all else is equal: the higher, the sooner. Never part of a vote.
    pub fn priority(mut self, priority: u8) -> Self {
        self.config.priority = priority;
        self
    }

    /// Proposals, changes of members and read barriers are answered within this time; the closure of
    /// a read begins to wait for the state machine within it. Five seconds and two election
    /// timeouts, if this is not said: long enough to find a new leader.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.request_timeout = Some(timeout);
        self
    }

    /// How the log keeps its files.
    pub fn log_options(mut self, options: LogOptions) -> Self {
        self.log_options = options;
        self
    }

    /// The file system under the data directory.
    pub fn disk(mut self, disk: Arc<dyn Disk>) -> Self {
        self.disk = disk;
        self
    }

    /// Keeps the log elsewhere than in segment files in the data directory. A data directory is
    /// then needed only to remember the peers.
    pub fn log_store(mut self, log: impl LogStore) -> Self {
        self.log_store = Some(Box::new(log));
        self
    }

    /// Reaches the peers by other means than TCP.
    pub fn transport(mut self, transport: impl Transport) -> Self {
        self.transport = Some(Box::new(transport));
        self
    }

    /// Has a switch that cuts this node off from its peers, for demonstrations and tests.
    pub fn isolation(mut self, isolation: &Isolation) -> Self {
        self.isolation = Some(isolation.clone());
        self
    }

    /// Encrypts the connections of the default transport, and lets in nobody but nodes with a
    /// certificate. Needs the feature `tls`.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: kontiki_tls::Tls) -> Self {
        self.encryption.tls = Some(tls);
        self
    }

    /// Takes the time from elsewhere.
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
