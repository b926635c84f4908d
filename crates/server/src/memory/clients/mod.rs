//! The memory of clients.
//!
//! Each connection has an [`account`], through which all of its memory counts against the member's
//! [`MemoryBudget`]. Only that budget finds memory to be short.
//!
//! Messages also take turns, within the [`Limits`] of their connection, their user and the member.
//! Small ones have their own part of the last two, so they never wait for large ones.

mod account;
mod intake;
mod pool;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{self, Instant},
};

use super::{Limits, MemoryBudget, limits::MESSAGE_BYTES_MAX, lock};
use crate::status::Refusal;
use account::Totals;
use intake::Intake;
use pool::{Pool, UNIT_BYTES};

pub(crate) use account::{Kept, Purpose};
pub(crate) use intake::Admission;

/// Charges up to this size use the small pool.
pub(crate) const SMALL_BYTES_MAX: usize = 2 << 20;

/// Small messages get this fraction of a limit.
const SMALL_DIVISOR: usize = 4;

/// One stream message takes at most this fraction of its connection's limit.
const STREAM_DIVISOR: usize = 4;

/// A stream message is sent once this much of it fits the member's memory.
const STREAM_START_BYTES: usize = 1 << 20;

/// The response size limit is never lower than this, which is the most that a write can return.
const RESPONSE_BYTES_MIN: usize = 256 << 20;

/// How long a request waits for memory before it is rejected.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// When memory is short, a connection is closed if its responses make no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// How often such a connection checks for a shortage. It is well below [`WAIT_TIMEOUT`].
const SHORTAGE_INTERVAL: Duration = Duration::from_millis(500);

/// Distinguishes open connections.
pub(crate) type ConnectionId = usize;

/// All clients of a server.
#[derive(Debug)]
pub(crate) struct Clients {
    memory: Arc<MemoryBudget>,
    totals: Totals,
    next_id: AtomicUsize,
    open: Mutex<BTreeMap<ConnectionId, Weak<Account>>>,
    /// The queues of those that wait for memory: the small messages of light connections, and the rest.
    waiters: [tokio::sync::Mutex<()>; 2],
    pools: Pools,
    /// Finished responses that have left `pools`, so that slow readers delay nobody while there is room.
    unread: Pool,
    /// See [`intake`].
    backlog: Pool,
    /// When memory was last requested and not available.
    short_at: Mutex<Option<Instant>>,
    shortages: AtomicU64,
    evictions: AtomicU64,
}

/// The limits for small and for large messages, of a server or of one user.
#[derive(Debug)]
struct Pools {
    small: Pool,
    large: Pool,
}

impl Pools {
    fn new(bytes: usize) -> Self {
        let pools = Self { small: Pool::new(0), large: Pool::new(0) };
        pools.resize(bytes);
        pools
    }

    fn resize(&self, bytes: usize) {
        self.small.resize(bytes / SMALL_DIVISOR);
        self.large.resize(bytes - bytes / SMALL_DIVISOR);
    }

    fn of(&self, purpose: Purpose) -> &Pool {
        if purpose == Purpose::Small { &self.small } else { &self.large }
    }
}

/// One connection's share of the budget.
#[derive(Clone, Debug)]
pub(crate) struct Share {
    account: Arc<Account>,
    /// The limits of the authenticated user.
    user: Option<Arc<Pools>>,
}

/// A user's limits over all connections, created on first use.
#[derive(Clone, Debug, Default)]
pub(crate) struct UserMemory(Arc<OnceLock<Arc<Pools>>>);

/// The memory of one connection.
#[derive(Debug)]
struct Account {
    id: ConnectionId,
    clients: Arc<Clients>,
    /// The limits when it was opened.
    limits: Limits,
    totals: Totals,
    is_evicted: AtomicBool,
    /// The connection's task checks at every turn, where a `Notify` would take a lock.
    task: AtomicWaker,
    pool: Pool,
    intake: Intake,
    /// The number of responses that are not fully sent.
    responses: AtomicUsize,
    /// When the client last read something.
    progress_at: Mutex<Instant>,
    /// When it last reached its own limit, which does not affect other connections.
    short_at: Mutex<Option<Instant>>,
}

/// The memory of a message, which is released on drop.
#[derive(Debug)]
pub(crate) struct Charge {
    /// Its parts of the limits of the member, the user and the connection.
    permits: [Option<OwnedSemaphorePermit>; 3],
    memory: Kept,
}

impl Clients {
    pub(crate) fn new(memory: &Arc<MemoryBudget>) -> Arc<Self> {
        let clients = Self {
            memory: Arc::clone(memory),
            totals: Totals::default(),
            next_id: AtomicUsize::new(0),
            open: Mutex::default(),
            waiters: Default::default(),
            pools: Pools::new(0),
            unread: Pool::new(0),
            backlog: Pool::new(0),
            short_at: Mutex::default(),
            shortages: AtomicU64::new(0),
            evictions: AtomicU64::new(0),
        };
        clients.follow_limits();
        Arc::new(clients)
    }

    /// Clients without a budget, which process `message_bytes` at once.
    pub(crate) fn with_bytes(message_bytes: usize) -> Arc<Self> {
        Self::new(&MemoryBudget::new(Limits { limit_bytes: None, cache_bytes: 0, message_bytes }))
    }

    /// Sizes the pools of the member. See [`Pool::resize`].
    pub(crate) fn follow_limits(&self) {
        let Limits { limit_bytes, message_bytes, .. } = self.memory.ledger().limits;
        // Messages that only wait cause no further allocations, so a budget alone can limit them.
        let total = if limit_bytes.is_some() { MESSAGE_BYTES_MAX } else { message_bytes };
        self.pools.resize(message_bytes);
        self.unread.resize(total - message_bytes);
        self.backlog.resize(total / 2);
    }

    /// The size of the requests and responses in flight.
    pub(crate) fn message_bytes(&self) -> usize {
        self.pools.small.used_bytes() + self.pools.large.used_bytes() + self.unread.used_bytes()
    }

    /// The size at which further ones wait.
    pub(crate) fn message_bytes_max(&self) -> usize {
        self.pools.small.bytes() + self.pools.large.bytes() + self.unread.used_bytes()
    }

    /// How often a client has found no memory, and had to wait or was refused.
    pub(crate) fn shortages(&self) -> u64 {
        self.shortages.load(Ordering::Relaxed)
    }

    /// Records a shortage if something was not `taken`.
    fn or_short<T>(&self, taken: Option<T>) -> Option<T> {
        if taken.is_none() {
            *lock(&self.short_at) = Some(Instant::now());
        }
        taken
    }

    /// The share of a new connection.
    pub(crate) fn share(self: &Arc<Self>) -> Share {
        let limits = self.memory.ledger().limits;
        let account = Arc::new(Account {
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            clients: Arc::clone(self),
            limits,
            totals: Totals::default(),
            is_evicted: AtomicBool::new(false),
            task: AtomicWaker::new(),
            pool: Pool::new(limits.connection_bytes()),
            intake: Intake::new(limits),
            responses: AtomicUsize::new(0),
            progress_at: Mutex::new(Instant::now()),
            short_at: Mutex::default(),
        });
        lock(&self.open).insert(account.id, Arc::downgrade(&account));
        Share { account, user: None }
    }
}

impl Share {
    /// A share of no budget, for a listener that has its own limits.
    pub(crate) fn detached() -> Self {
        Clients::with_bytes(0).share()
    }

    /// Returns a share that is also within a user's limits.
    pub(crate) fn of_user(&self, memory: &UserMemory) -> Self {
        let user = memory.0.get_or_init(|| Arc::new(Pools::new(self.account.limits.user_bytes())));
        Self { user: Some(Arc::clone(user)), ..self.clone() }
    }

    /// An ID that is unique among open connections.
    pub(crate) fn connection_id(&self) -> ConnectionId {
        self.account.id
    }

    /// The largest charge that the member's memory can back right now. A small charge may have to wait.
    pub(crate) fn chargeable_bytes_max(&self) -> usize {
        let memory = &self.account.clients.memory;
        let free = memory.client_bytes_less(4).saturating_sub(memory.client_bytes());
        usize::try_from(free).unwrap_or(usize::MAX).max(SMALL_BYTES_MAX)
    }

    /// The size limit for the response to a read.
    pub(crate) fn response_bytes_max(&self) -> usize {
        self.account.limits.message_bytes.max(RESPONSE_BYTES_MIN)
    }

    /// Reserves memory, waiting if necessary. A request for more than the pool reserves the entire
    /// pool, and its full size of the member's memory.
    ///
    /// # Errors
    ///
    /// On timeout, or if the data leaves less memory than that.
    pub(crate) async fn take(&self, bytes: usize) -> Result<Charge, Refusal> {
        // The common case needs no timer. Waiters are served first, so this is fair.
        if let Some(charge) = self.try_take(bytes) {
            return Ok(charge);
        }
        let Account { clients, pool, .. } = &*self.account;
        let purpose = purpose(bytes);
        // Acquire the narrowest limit first, so that a blocked connection holds no global memory.
        let taken = time::timeout(WAIT_TIMEOUT, async {
            let own = pool.take(bytes).await;
            let user = match &self.user {
                Some(user) => Some(user.of(purpose).take(bytes.min(pool.bytes())).await),
                None => None,
            };
            let all = clients.pools.of(purpose).take(bytes).await;
            let memory = self.charge(purpose, bytes).await?;
            Some(Charge { permits: [Some(all), user, Some(own)], memory })
        });
        taken.await.ok().flatten().ok_or(Refusal::TooManyRequests)
    }

    /// Like [`take`](Self::take), but returns `None` instead of waiting.
    pub(crate) fn try_take(&self, bytes: usize) -> Option<Charge> {
        self.try_take_of(purpose(bytes), bytes, bytes)
    }

    /// Like [`try_take`](Self::try_take), for a stream message that is already encoded. It uses the large
    /// pool, so that slow streams cannot starve small requests.
    ///
    /// The charge is capped. Holding back an oversized message frees no memory, and charging all of it
    /// would block every other stream, or never succeed.
    pub(crate) fn try_take_for_stream(&self, bytes: usize) -> Option<Charge> {
        let capped = bytes.min(self.account.pool.bytes() / STREAM_DIVISOR);
        let mut charge = self.try_take_of(Purpose::Large, capped, bytes.min(STREAM_START_BYTES))?;
        charge.memory.resize(bytes);
        Some(charge)
    }

    /// Takes `bytes` from the pools, and `memory_bytes` from the member's memory.
    fn try_take_of(&self, purpose: Purpose, bytes: usize, memory_bytes: usize) -> Option<Charge> {
        let Account { clients, pool, short_at, .. } = &*self.account;
        let Some(own) = pool.try_take(bytes) else {
            *lock(short_at) = Some(Instant::now());
            return None;
        };
        let user = match &self.user {
            Some(user) => {
                Some(clients.or_short(user.of(purpose).try_take(bytes.min(pool.bytes())))?)
            }
            None => None,
        };
        let mut all = clients.pools.of(purpose).try_take(bytes);
        // While unread responses can leave the pool, closing their connections would not help.
        if all.is_none()
            && clients.unread.bytes()
                < clients.unread.used_bytes() + self.account.limits.message_bytes
        {
            all = clients.or_short(all);
        }
        let permits = [Some(all?), user, Some(own)];
        Some(Charge { permits, memory: self.try_charge(purpose, memory_bytes)? })
    }

    /// Keeps `charge` until the last byte of a response is dropped.
    pub(crate) fn hold(&self, response: Bytes, mut charge: Charge) -> Bytes {
        charge.shrink(response.len());
        charge.memory.set_allocated();
        let unread = &self.account.clients.unread;
        if response.len() <= unread.bytes()
            && let Some(permit) = unread.try_take(response.len())
        {
            charge.permits[0] = Some(permit);
        }
        self.account.moved();
        self.account.responses.fetch_add(1, Ordering::Relaxed);
        Bytes::from_owner(Held { response, charge })
    }

    /// Holds a response that must be sent even if no memory is free. The stall timeout applies either way.
    pub(crate) fn hold_required(&self, response: Bytes) -> Bytes {
        let charge = self.try_take(response.len()).unwrap_or_else(|| Charge {
            permits: [None, None, None],
            memory: self.charge_used(Purpose::Large, response.len()),
        });
        self.hold(response, charge)
    }

    /// Records that the client has read something.
    pub(crate) fn moved(&self) {
        if 0 < self.account.responses.load(Ordering::Relaxed) {
            self.account.moved();
        }
    }

    /// Completes once the client has read nothing for `timeout`, counting from now.
    pub(crate) async fn quiet(&self, timeout: Duration) {
        let began = Instant::now();
        loop {
            let idle = lock(&self.account.progress_at).max(began).elapsed();
            if timeout <= idle {
                return;
            }
            time::sleep(timeout - idle).await;
        }
    }

    /// Completes once pending responses have made no progress for [`STALL_TIMEOUT`], and memory is
    /// short. Without a shortage, the client may take as long as it needs. Socket buffers can hide
    /// the progress of a slow reader for many minutes.
    pub(crate) async fn stalled(&self) {
        loop {
            let progress_at = *lock(&self.account.progress_at);
            let left = STALL_TIMEOUT.saturating_sub(progress_at.elapsed());
            let is_waiting = 0 < self.account.responses.load(Ordering::Relaxed);
            // A response that found no memory begins just after the shortage.
            let is_recent = |at: Instant| progress_at <= at + STALL_TIMEOUT;
            let shortage_at =
                lock(&self.account.clients.short_at).max(*lock(&self.account.short_at));
            if is_waiting && left.is_zero() && shortage_at.is_some_and(is_recent) {
                return;
            }
            time::sleep(if is_waiting { left.max(SHORTAGE_INTERVAL) } else { STALL_TIMEOUT }).await;
        }
    }
}

impl Account {
    fn moved(&self) {
        *lock(&self.progress_at) = Instant::now();
    }
}

impl Charge {
    /// Releases everything above `bytes`.
    pub(crate) fn shrink(&mut self, bytes: usize) {
        for permit in self.permits.iter_mut().flatten() {
            let more = permit.num_permits().saturating_sub(bytes.div_ceil(UNIT_BYTES).max(1));
            drop(permit.split(more));
        }
        self.memory.resize(bytes.min(self.memory.bytes()));
    }
}

/// A response that is being sent.
struct Held {
    response: Bytes,
    charge: Charge,
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.response
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.charge.memory.account.moved();
        self.charge.memory.account.responses.fetch_sub(1, Ordering::Relaxed);
    }
}

fn purpose(message_bytes: usize) -> Purpose {
    if message_bytes <= SMALL_BYTES_MAX { Purpose::Small } else { Purpose::Large }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// A budget of 80 MiB: 20 for the small pool, and 20 per connection.
    fn budget() -> Arc<Clients> {
        Clients::with_bytes(80 * MIB)
    }

    #[tokio::test]
    async fn a_response_holds_its_memory_until_its_last_chunk_is_sent() {
        let budget = budget();
        let share = budget.share();
        let charge = share.take(10 * MIB).await.unwrap();
        assert_eq!((budget.message_bytes_max(), budget.message_bytes()), (80 * MIB, 10 * MIB));
        let mut response = share.hold(Bytes::from(vec![7; 4 * MIB]), charge);
        assert_eq!(budget.message_bytes(), 4 * MIB, "the charge shrinks to the response size");
        let last = response.split_off(4 * MIB - 1);
        drop(response);
        assert_eq!(budget.message_bytes(), 4 * MIB);
        drop(last);
        assert_eq!(budget.message_bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn large_requests_leave_capacity_for_other_connections() {
        let budget = budget();
        let greedy: Vec<Share> = (0..4).map(|_| budget.share()).collect();
        let mut taken = Vec::new();
        for share in &greedy[..3] {
            taken.push(share.take(20 * MIB).await.unwrap());
            assert!(share.try_take(1).is_none(), "the connection is at its limit");
        }
        let refused = greedy[3].take(20 * MIB).await.unwrap_err();
        assert_eq!(refused, Refusal::TooManyRequests);
        assert!(greedy[3].take(SMALL_BYTES_MAX).await.is_ok());
        drop(taken);
        assert!(greedy[3].take(20 * MIB).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn streams_leave_capacity_for_small_requests() {
        let budget = budget();
        let watchers: Vec<Share> = (0..100).map(|_| budget.share()).collect();
        let held: Vec<_> =
            watchers.iter().filter_map(|share| share.try_take_for_stream(MIB)).collect();
        assert_eq!(held.len(), 60, "streams fill the large pool only");
        assert!(budget.share().take(SMALL_BYTES_MAX).await.is_ok());
    }

    #[test]
    fn a_stream_message_larger_than_the_pool_is_admitted_on_a_busy_connection() {
        let share = budget().share().of_user(&UserMemory::default());
        let _other = share.try_take_for_stream(MIB).unwrap();
        let _oversized = share.try_take_for_stream(410 * MIB).unwrap();
        assert!(share.try_take_for_stream(MIB).is_some() && share.try_take(MIB).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_over_budget_is_subject_to_the_stall_timeout() {
        let share = budget().share();
        let _all = share.take(usize::MAX).await.unwrap();
        let _response = share.hold_required(Bytes::from(vec![7; MIB]));
        assert!(time::timeout(STALL_TIMEOUT * 2, share.stalled()).await.is_ok());
    }

    /// The limit applies across connections.
    #[tokio::test(start_paused = true)]
    async fn a_user_leaves_capacity_for_other_users() {
        let (budget, ann, bob) = (budget(), UserMemory::default(), UserMemory::default());
        let connections: Vec<Share> = (0..4).map(|_| budget.share()).collect();
        let of_ann: Vec<Share> = connections.iter().map(|share| share.of_user(&ann)).collect();
        let _taken =
            (of_ann[0].take(20 * MIB).await.unwrap(), of_ann[1].take(10 * MIB).await.unwrap());
        assert_eq!(of_ann[2].take(3 * MIB).await.unwrap_err(), Refusal::TooManyRequests);
        let _small: Vec<_> = std::iter::from_fn(|| of_ann[2].try_take(MIB)).collect();
        assert!(of_ann[3].try_take(1).is_none());
        assert_eq!(budget.message_bytes(), 40 * MIB);
        assert!(connections[3].of_user(&bob).take(20 * MIB).await.is_ok());
        assert!(connections[3].of_user(&bob).take(MIB).await.is_ok());
    }

    /// All API servers of a Kubernetes cluster are one user.
    #[tokio::test(start_paused = true)]
    async fn small_requests_of_a_user_do_not_wait_for_large_ones() {
        let (budget, ann) = (budget(), UserMemory::default());
        let connect = || budget.share().of_user(&ann);
        let _lists: Vec<_> = std::iter::from_fn(|| connect().try_take(10 * MIB)).collect();
        assert!(connect().take(SMALL_BYTES_MAX).await.is_ok());
    }

    /// Otherwise the request could never succeed.
    #[tokio::test]
    async fn a_request_larger_than_the_budget_gets_the_whole_budget() {
        let budget = budget();
        let charge = budget.share().take(usize::MAX).await.unwrap();
        assert_eq!(budget.message_bytes(), 60 * MIB);
        assert!(budget.share().try_take(3 * MIB).is_none());
        drop(charge);
        assert_eq!(budget.message_bytes(), 0);
    }

    /// Shutdown waits for a client that is reading a large response.
    #[tokio::test(start_paused = true)]
    async fn a_client_that_reads_its_responses_is_not_idle() {
        let share = budget().share();
        let charge = share.take(MIB).await.unwrap();
        let _response = share.hold(Bytes::from(vec![7; MIB]), charge);
        time::sleep(Duration::from_secs(60)).await;
        let mut quiet = std::pin::pin!(share.quiet(Duration::from_secs(2)));
        for _ in 0..5 {
            assert!(time::timeout(Duration::from_secs(1), &mut quiet).await.is_err());
            share.moved();
        }
        assert!(time::timeout(Duration::from_secs(3), quiet).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_read_is_stalled_only_if_memory_is_short() {
        let share = budget().share();
        let is_stalled = async |timeout| time::timeout(timeout, share.stalled()).await.is_ok();
        assert!(!is_stalled(STALL_TIMEOUT * 5).await, "no response is pending");
        let charge = share.take(MIB).await.unwrap();
        let response = share.hold(Bytes::from(vec![7; MIB]), charge);
        assert!(!is_stalled(STALL_TIMEOUT * 100).await, "no other request needs the memory");
        let other = share.account.clients.share();
        let _limit: Vec<_> = std::iter::from_fn(|| other.try_take(10 * MIB)).collect();
        assert!(!is_stalled(STALL_TIMEOUT).await, "another connection has reached only its limit");
        assert!(share.try_take(usize::MAX).is_none());
        assert!(is_stalled(Duration::ZERO).await);
        share.moved();
        assert!(!is_stalled(STALL_TIMEOUT * 3 / 4).await);
        assert!(is_stalled(STALL_TIMEOUT).await);
        drop(response);
    }
}
