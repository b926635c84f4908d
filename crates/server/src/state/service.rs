//! The context that the request handlers and background tasks of one member share.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use kontiki::{ProposeError, Rejection, health::SoftState};
use kontiki_store::{Outcome, ReadBounds, Store, StoreError};
use tokio::sync::{Semaphore, watch};

use crate::{
    config::settings::Settings,
    environment::{Env, Replication},
    memory::{
        MemoryBudget,
        clients::{Charge, Clients, ConnectionId, SMALL_BYTES_MAX, Share},
    },
    net::{
        connections::Connections,
        grpc::{self, Delivery},
        handshakes::Handshakes,
        member_client::MemberClient,
    },
    proto::etcdserverpb as pb,
    shutdown::Shutdown,
    state::{
        archive::ArchiveTracker,
        auth::{AuthStore, Guard},
        lanes::{Lane, Lanes, NO_CONNECTION, Slot},
        leases::{LeaseClock, renewals::Renewals},
        machine::{KvMachine, Reply, Signals, command, restrictions::Restrictions},
        members::MemberRegistry,
        proposals::{
            admission::WriteWindow,
            bulk_writes::BulkWrites,
            deadline::{self, Deadline},
            failover::Failover,
        },
        readiness::Readiness,
        wakeups::Wakeups,
    },
    status::{Failure, Refusal},
    storage::reserve::{InFlightBytes, Reserve},
    telemetry::{Telemetry, trace},
};

/// The threshold for a slow read barrier. It matches etcd's read index retry interval.
const SLOW_READ: Duration = Duration::from_millis(500);

/// Raft may time out this much before a request's deadline, because it has its own clock.
const DEADLINE_SLACK: Duration = Duration::from_millis(20);

/// A response is briefly in memory twice: as read, and encoded.
const RESPONSE_COPIES: usize = 2;

/// The size limit for a response in the quick lane.
const SMALL_READ_BYTES: usize = SMALL_BYTES_MAX / RESPONSE_COPIES;

/// A large read gets this fraction of its size in addition, for concurrent writes.
const HEADROOM_DIVISOR: usize = 8;

/// A response that can be streamed is buffered only if its charge is at most this fraction of the
/// free memory. The value cache then need not make room for it.
const BUFFERED_DIVISOR: usize = 4;

/// The size of the pieces of a streamed response: this fraction of the free memory, within bounds.
const PIECE_DIVISOR: usize = 8;
const PIECE_BYTES_MIN: usize = 64 << 10;
const PIECE_BYTES_MAX: usize = 1 << 20;

/// The retry interval of a stream while the memory budget is exhausted.
pub(crate) const MEMORY_INTERVAL: Duration = Duration::from_millis(50);

/// A stream that gets no memory for this long ends, so that its client can continue elsewhere.
pub(crate) const MEMORY_TIMEOUT: Duration = Duration::from_secs(60);

/// The events that wait for watchers may take this fraction of the memory reserve, up to a maximum.
const EVENTS_DIVISOR: u64 = 16;
const EVENT_BYTES_MAX: usize = 64 << 20;

/// The first attempt of a read, and the size up to which it is repeated with more memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadPlan {
    lane: Lane,
    first_bytes: usize,
    bytes_max: usize,
}

/// Why a charged read has failed.
#[derive(Debug)]
pub(crate) enum ReadFailure {
    /// The response needs `bytes`, which exceeds the limit of its [`ReadPlan`].
    TooLarge {
        bytes: usize,
    },
    /// Its memory did not become free in time.
    NoMemory,
    Store(StoreError),
    Other(Failure),
}

impl From<ReadFailure> for Failure {
    fn from(failure: ReadFailure) -> Self {
        match failure {
            ReadFailure::TooLarge { .. } => StoreError::TooLarge.into(),
            ReadFailure::NoMemory => Refusal::TooManyRequests.into(),
            ReadFailure::Store(error) => error.into(),
            ReadFailure::Other(failure) => failure,
        }
    }
}

/// The size of the next piece of a streamed response.
pub(crate) fn piece_bytes(share: &Share) -> usize {
    (share.chargeable_bytes_max() / PIECE_DIVISOR).clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX)
}

/// The largest response that can be read with a charge of `bytes`.
fn readable_within(bytes: usize) -> usize {
    bytes / RESPONSE_COPIES / (HEADROOM_DIVISOR + 1) * HEADROOM_DIVISOR
}

/// The memory for events that wait for watchers. No larger revision is held in memory.
pub(crate) fn event_bytes_max(memory: &MemoryBudget) -> usize {
    let bytes = usize::try_from(memory.reserve_bytes() / EVENTS_DIVISOR).unwrap_or(usize::MAX);
    bytes.min(EVENT_BYTES_MAX)
}

/// The shared state of one member.
pub(crate) struct Service {
    pub(crate) raft: Arc<dyn Replication<Reply>>,
    soft_state: watch::Receiver<SoftState>,
    pub(crate) store: Arc<Store>,
    pub(crate) registry: Arc<MemberRegistry>,
    pub(crate) settings: Settings,
    pub(crate) env: Env,
    started_at: Duration,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) restrictions: watch::Receiver<Restrictions>,
    pub(crate) shutdown: Shutdown,
    pub(crate) telemetry: Arc<Telemetry>,
    pub(crate) signals: Arc<Signals>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) handshakes: Handshakes,
    pub(crate) member_client: MemberClient,
    pub(crate) clients: Arc<Clients>,
    pub(crate) memory: Arc<MemoryBudget>,
    pub(crate) leases: Arc<LeaseClock>,
    pub(crate) auth: Arc<AuthStore>,
    pub(crate) renewals: Renewals,
    pub(crate) wakeups: Arc<Wakeups>,
    pub(crate) in_flight: InFlightBytes,
    pub(crate) reserve: Arc<Reserve>,
    pub(crate) archive: Option<Arc<ArchiveTracker>>,
    pub(super) write_window: WriteWindow,
    pub(super) bulk_writes: Arc<BulkWrites>,
    pub(super) failover: Failover,
    lanes: Lanes,
    bcrypt_slots: Arc<Semaphore>,
    /// Backups are prepared one at a time, which bounds their memory.
    pub(crate) backup_slot: Arc<Semaphore>,
    /// Hashes of the whole history cannot be canceled, so they run one at a time.
    pub(crate) hash_slot: Arc<Semaphore>,
}

impl fmt::Debug for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Service").field("member", &self.registry.me()).finish_non_exhaustive()
    }
}

impl Service {
    pub(crate) fn new(
        machine: KvMachine,
        raft: Arc<dyn Replication<Reply>>,
        env: Env,
        settings: Settings,
        shutdown: Shutdown,
    ) -> Self {
        let restrictions = machine.restrictions.subscribe();
        machine.store.limit_watch_memory(event_bytes_max(&machine.memory));
        let KvMachine { store, registry, signals, leases, auth, applied, readiness, .. } = machine;
        Self {
            soft_state: raft.watch(),
            started_at: env.now(),
            readiness,
            restrictions,
            // One CPU is left for everything else.
            bcrypt_slots: Arc::new(Semaphore::new(env.parallelism().saturating_sub(1).max(1))),
            telemetry: Arc::new(Telemetry::new(&settings.timing, applied, raft.clone())),
            member_client: MemberClient::new(settings.http.member_tls.clone()),
            raft,
            store,
            registry,
            settings,
            env,
            shutdown,
            signals,
            connections: Arc::new(Connections::new()),
            handshakes: Handshakes::new(),
            clients: Clients::new(&machine.memory),
            memory: machine.memory,
            leases,
            auth,
            renewals: Renewals::default(),
            wakeups: Arc::default(),
            in_flight: InFlightBytes::default(),
            reserve: machine.reserve,
            archive: machine.archive,
            write_window: WriteWindow::default(),
            bulk_writes: machine.bulk_writes,
            backup_slot: Arc::new(Semaphore::new(1)),
            hash_slot: Arc::new(Semaphore::new(1)),
            lanes: Lanes::default(),
            failover: Failover::new(),
        }
    }

    /// Replicates an unconditional store command, and waits until this member has applied it.
    pub(crate) async fn propose(&self, command: Vec<u8>) -> Result<Outcome, Failure> {
        Ok(self.try_propose(command).await?.expect("an unconditional command is never stale"))
    }

    /// Replicates a store command if all `guards` hold. Otherwise returns `None`.
    pub(crate) async fn propose_guarded(
        &self,
        guards: &[Guard],
        command: &[u8],
    ) -> Result<Option<Outcome>, Failure> {
        self.try_propose(command::guarded(guards, command)).await
    }

    /// Replicates a command. Returns `None` if it was [stale](Reply::Stale).
    pub(crate) async fn try_propose(&self, command: Vec<u8>) -> Result<Option<Outcome>, Failure> {
        let meters = &self.telemetry.meters;
        let pending = meters.proposal();
        let proposal = self.propose_in_turn(self.make_unique(command));
        let (proposed, _) = trace::waiting(true, proposal, |applied| applied.at.index).await;
        pending.answered();
        let applied = proposed.inspect_err(|_| meters.proposal_failed());
        match applied.map_err(|error| self.failure_of(error))?.response {
            Reply::Store(outcome) => Ok(Some(outcome?)),
            Reply::Stale => Ok(None),
            Reply::Rejected(status) => Err(status.into()),
            Reply::Done => unreachable!("the command involves the store"),
        }
    }

    /// Reports a proposal that ends at its request's deadline like any other expired request.
    fn failure_of(&self, error: ProposeError) -> Failure {
        let remaining = Deadline::current().remaining(&self.env);
        let is_expired = remaining.is_some_and(|remaining| remaining <= DEADLINE_SLACK);
        // A full disk is no timeout, and the caller raises an alarm for it.
        if is_expired && !matches!(error, ProposeError::Rejected(Rejection::NoSpace)) {
            return deadline::exceeded().into();
        }
        error.into()
    }

    /// Returns whether the log's disk hangs. Requests may still succeed, because this member applies
    /// entries early, so health checks must ask.
    pub(crate) async fn is_disk_hung(&self) -> bool {
        self.raft.status().await.is_ok_and(|status| status.is_disk_hung)
    }

    /// Waits until a read from the local store is linearizable.
    pub(crate) async fn read_barrier(&self) -> Result<(), Failure> {
        let barrier = self.raft.read_barrier_with(self.settings.read_mode);
        let (barrier, took) = trace::waiting(false, barrier, |index| *index).await;
        if SLOW_READ <= took {
            self.telemetry.meters.read_slow();
        }
        // The state machine skips entries after a failure, so the barrier proves nothing.
        if self.readiness.has_failed() {
            return Err(self.readiness.failure());
        }
        barrier.map(drop).map_err(|error| {
            self.telemetry.meters.read_failed();
            error.into()
        })
    }

    /// Waits, up to the request timeout, until this member has a state to answer from. A local read
    /// does not wait for a repair, so that its client tries another member at once.
    pub(crate) async fn wait_for_state(&self, is_local: bool) -> Result<(), Failure> {
        let fails_at_once =
            self.readiness.has_failed() || (is_local && self.readiness.is_repairing());
        if !fails_at_once {
            tokio::select! {
                biased;
                () = self.readiness.wait_until_ready() => {}
                () = self.shutdown.wait() => return Err(Refusal::Stopped.into()),
                () = self.env.sleep(self.settings.timing.request_timeout) => {}
            }
        }
        self.readiness.check_state()
    }

    pub(crate) fn uptime(&self) -> Duration {
        self.env.now().saturating_sub(self.started_at)
    }

    /// Gives a restarted member time to apply the auth changes that it missed, before it serves its
    /// local state. Without a quorum, only requests just after the start are delayed.
    pub(crate) async fn wait_after_restart(&self) {
        let timing = self.settings.timing;
        for period in [2 * timing.election_timeout, timing.request_timeout] {
            let left = (self.started_at + period).saturating_sub(self.env.now());
            if !left.is_zero() {
                self.env.timeout(left, self.readiness.wait_until_ready()).await;
            }
            if self.soft_state().leader.is_none() {
                return;
            }
        }
    }

    /// Hashes or verifies a password. This has its own queue, so that logins do not delay reads.
    pub(crate) async fn run_bcrypt<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let hashed = trace::hashing(async {
            let slot = Arc::clone(&self.bcrypt_slots).acquire_owned().await;
            self.env.run_blocking_with(slot, work).await
        });
        Ok(hashed.await.ok_or(Refusal::Stopped)?)
    }

    /// Signals a fatal store error from a read, which Raft would not see, and returns the result.
    pub(crate) fn report_corruption<T>(
        &self,
        answer: Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        if let Err(StoreError::Fatal(fatal)) = &answer {
            self.signals.store_fault.send_replace(Some(fatal.clone()));
        }
        answer
    }

    /// All alarms of all members, automatic and manual.
    pub(crate) fn alarms(&self) -> Vec<pb::AlarmMember> {
        let mut alarms = self.registry.alarms();
        let restrictions = self.restrictions.borrow();
        alarms.retain(|alarm| !restrictions.alarms.contains(alarm));
        alarms.extend(&restrictions.alarms);
        alarms
    }

    /// This member's view of its role, the term and the leader.
    pub(crate) fn soft_state(&self) -> SoftState {
        *self.soft_state.borrow()
    }

    /// Subscribes to changes of the [`soft_state`](Self::soft_state).
    pub(crate) fn watch_soft_state(&self) -> watch::Receiver<SoftState> {
        self.soft_state.clone()
    }

    /// Builds a response header.
    pub(crate) fn header(&self, revision: i64) -> pb::ResponseHeader {
        self.registry.header(self.soft_state(), revision)
    }

    /// The size limit for a response that must be in memory as a whole.
    pub(crate) fn buffered_bytes_max(&self, share: &Share) -> usize {
        // Connections and small requests keep a part of the clients' minimum.
        let bytes = self.memory.client_bytes_less(4);
        let bytes = readable_within(usize::try_from(bytes).unwrap_or(usize::MAX));
        bytes.min(share.response_bytes_max())
    }

    /// Plans the read of a response. With [`Delivery::Pieces`], the caller streams one that is too large.
    pub(crate) fn plan_read(&self, share: &Share, delivery: Delivery) -> ReadPlan {
        let mut bytes_max = self.buffered_bytes_max(share);
        if delivery == Delivery::Pieces {
            let charge = share.chargeable_bytes_max() / BUFFERED_DIVISOR;
            bytes_max = bytes_max.min(readable_within(charge));
        }
        ReadPlan { lane: Lane::Quick, first_bytes: SMALL_READ_BYTES, bytes_max }
    }

    /// Reads one encoded message and an additional value. The message is charged until it is sent.
    pub(crate) async fn read_frame<M: grpc::IntoFrame, T: Send + 'static>(
        self: &Arc<Self>,
        share: &Share,
        read: impl Fn(&Self, ReadBounds<'_>) -> Result<(M, T), StoreError> + Clone + Send + 'static,
    ) -> Result<(Bytes, T), Failure> {
        let encode = move |service: &Self, bounds: ReadBounds<'_>| {
            read(service, bounds).map(|(message, beside)| (message.into_frame(), beside))
        };
        let plan = self.plan_read(share, Delivery::Whole);
        let ((frame, beside), charge) = self.read_charged(share, plan, encode).await?;
        Ok((share.hold(frame?, charge), beside))
    }

    /// Reads about `bytes` of a streamed response. It waits longer for memory than a request does,
    /// because the response cannot be rejected any more.
    pub(crate) async fn read_piece<T: Send + 'static>(
        self: &Arc<Self>,
        share: &Share,
        bytes: usize,
        read: impl Fn(&Self, ReadBounds<'_>) -> Result<T, StoreError> + Clone + Send + 'static,
    ) -> Result<(T, Charge), ReadFailure> {
        // A piece ends after the value that fills it.
        let first_bytes = bytes + bytes / 4;
        let plan =
            ReadPlan { lane: Lane::Bulk, first_bytes, bytes_max: self.buffered_bytes_max(share) };
        let deadline = self.env.now() + MEMORY_TIMEOUT;
        loop {
            match self.read_charged(share, plan, read.clone()).await {
                Err(ReadFailure::NoMemory) if self.env.now() < deadline => {}
                result => return result,
            }
            self.env.sleep(MEMORY_INTERVAL).await;
        }
    }

    /// Serves a read that may be large or slow. A large result is sized from the index, and the read
    /// waits until twice that much memory is available.
    pub(crate) async fn read_charged<T: Send + 'static>(
        self: &Arc<Self>,
        share: &Share,
        plan: ReadPlan,
        read: impl Fn(&Self, ReadBounds<'_>) -> Result<T, StoreError> + Clone + Send + 'static,
    ) -> Result<(T, Charge), ReadFailure> {
        let mut lane = plan.lane;
        let mut bytes_max = plan.first_bytes;
        loop {
            let bytes = bytes_max.saturating_mul(RESPONSE_COPIES);
            let acquired = self.acquire_with_memory(lane, share, bytes).await;
            let (slot, charge) = acquired.map_err(|_| ReadFailure::NoMemory)?;
            let read = read.clone();
            let work = move |service: &Self, is_wanted: &dyn Fn() -> bool| {
                if SMALL_BYTES_MAX < bytes {
                    service.memory.wait_for_cache(&service.env, &service.store);
                }
                let answer =
                    read(service, ReadBounds { bytes_max, is_wanted: &lane.limit(is_wanted) });
                Ok(service.report_corruption(answer).map(|answer| (answer, charge)))
            };
            match self.run_in(slot, work).await.map_err(ReadFailure::Other)? {
                Ok(charged) => return Ok(charged),
                Err(StoreError::Unwanted) => {}
                Err(StoreError::NeedsRoom { bytes }) if plan.bytes_max < bytes => {
                    return Err(ReadFailure::TooLarge { bytes });
                }
                Err(StoreError::NeedsRoom { bytes }) => {
                    bytes_max = bytes.saturating_add(bytes / HEADROOM_DIVISOR);
                }
                Err(error) => return Err(ReadFailure::Store(error)),
            }
            lane = Lane::Bulk;
        }
    }

    /// Acquires a slot and memory. A read holds no slot while it waits for memory. It also holds no
    /// memory while it waits for a slot, unless it has already waited for that memory.
    async fn acquire_with_memory(
        &self,
        lane: Lane,
        share: &Share,
        bytes: usize,
    ) -> Result<(Slot, Charge), Refusal> {
        let acquire = || trace::working(self.lanes.acquire(lane, share.connection_id()));
        let slot = acquire().await;
        // A slow read prefers the large pool, to leave the small one to quick requests.
        let preferred = if lane == Lane::Bulk { bytes.max(SMALL_BYTES_MAX + 1) } else { bytes };
        if let Some(charge) = share.try_take(preferred).or_else(|| share.try_take(bytes)) {
            return Ok((slot, charge));
        }
        drop(slot);
        let charge = share.take(bytes).await?;
        Ok((acquire().await, charge))
    }

    /// Runs a store read whose result is small, but which may need much memory while it runs.
    pub(crate) async fn run_read<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl Fn(&Self, ReadBounds<'_>) -> Result<T, StoreError> + Clone + Send + 'static,
    ) -> Result<T, Failure> {
        let first = read.clone();
        let work = move |service: &Self, is_wanted: &dyn Fn() -> bool| {
            let is_wanted = &Lane::Quick.limit(is_wanted);
            let answer = first(service, ReadBounds { bytes_max: SMALL_READ_BYTES, is_wanted });
            Ok(service.report_corruption(answer))
        };
        match self.run_blocking(work).await? {
            Err(StoreError::Unwanted | StoreError::NeedsRoom { .. }) => {}
            answer => return Ok(answer?),
        }
        let share = self.clients.share();
        let plan = ReadPlan { lane: Lane::Bulk, ..self.plan_read(&share, Delivery::Whole) };
        Ok(self.read_charged(&share, plan, read).await?.0)
    }

    /// Like [`run_on`](Self::run_on), for short work that is not attributed to a connection.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self, &dyn Fn() -> bool) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        self.run_on(Lane::Quick, NO_CONNECTION, work).await
    }

    /// Runs blocking work off the network thread, so that heartbeats are not delayed. `work` receives
    /// a callback that returns `false` once the request is cancelled.
    pub(crate) async fn run_on<T: Send + 'static>(
        self: &Arc<Self>,
        lane: Lane,
        connection: ConnectionId,
        work: impl FnOnce(&Self, &dyn Fn() -> bool) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let slot = trace::working(self.lanes.acquire(lane, connection)).await;
        self.run_in(slot, work).await
    }

    async fn run_in<T: Send + 'static>(
        self: &Arc<Self>,
        slot: Slot,
        work: impl FnOnce(&Self, &dyn Fn() -> bool) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let service = Arc::clone(self);
        let waiting = Arc::new(()); // dropped with this future
        let wanted = Arc::downgrade(&waiting);
        let work = move || work(&service, &|| 0 < wanted.strong_count());
        let answer = trace::working(self.env.run_blocking_with(slot, work)).await;
        drop(waiting);
        answer.unwrap_or_else(|| Err(Refusal::Stopped.into()))
    }
}
