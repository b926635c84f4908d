//! The memory budget for requests and responses in flight.
//!
//! The budget is global, with a limit per connection and per user. Memory is released when the
//! bytes are sent or the connection closes. Small requests have a separate pool, also within a
//! user's limit, so they never wait for large ones.
//!
//! These pools are upper limits. Every charge also counts against the member's [`MemoryBudget`],
//! together with the lasting state of connections and streams: see [`account`].

mod account;
mod intake;

use std::{
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{self, Instant},
};

use crate::{
    memory::{self, MemoryBudget},
    status::Refusal,
};
use account::{Account, Accounts};
use intake::Intake;

pub(crate) use account::{Kept, Purpose};
pub(crate) use intake::{Admission, Reservation};

/// Charges up to this size use the small pool.
pub(crate) const SMALL_BYTES_MAX: usize = 2 << 20;

/// The small pool and each connection's limit are a quarter of the budget.
const PARTS: usize = 4;

/// A user's limit over all connections, in quarters.
const USER_PARTS: usize = 2;

/// One stream message is charged at most this fraction of the budget.
const STREAM_PARTS: usize = 16;

/// A stream message is sent once this much of it fits the member's memory.
const STREAM_START_BYTES: usize = 1 << 20;

/// The response size limit is never lower than this, which is the most that a write can return.
const RESPONSE_BYTES_MIN: usize = 256 << 20;

/// The size of one permit. Permit counts have 32 bits.
const UNIT_BYTES: usize = 1 << 10;

/// How long a request waits for memory before it is rejected.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// When memory is short, a connection is closed if its responses make no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// How often such a connection checks for a shortage. It is well below [`WAIT_TIMEOUT`].
const SHORTAGE_INTERVAL: Duration = Duration::from_millis(500);

/// Distinguishes open connections.
pub(crate) type ConnectionId = usize;

/// The budget of a server.
#[derive(Debug)]
pub(crate) struct Clients {
    bytes_max: usize,
    pools: Pools,
    /// Not part of `bytes_max`. See [`intake`].
    backlog: Arc<Semaphore>,
    accounts: Arc<Accounts>,
    shortage: Shortage,
}

/// The limits for small and for large charges, of a server or of one user.
#[derive(Debug)]
struct Pools {
    small: Arc<Semaphore>,
    large: Arc<Semaphore>,
}

impl Pools {
    fn new(bytes_max: usize) -> Self {
        let small = bytes_max / PARTS;
        Self {
            small: Arc::new(Semaphore::new(small / UNIT_BYTES)),
            large: Arc::new(Semaphore::new((bytes_max - small) / UNIT_BYTES)),
        }
    }

    fn pool(&self, is_small: bool) -> Arc<Semaphore> {
        Arc::clone(if is_small { &self.small } else { &self.large })
    }
}

/// When memory was last requested and not available.
#[derive(Debug, Default)]
struct Shortage(Mutex<Option<Instant>>);

impl Shortage {
    fn at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Acquires `units` from `pool`, or records that they are not available.
    fn try_acquire(&self, pool: Arc<Semaphore>, units: u32) -> Option<OwnedSemaphorePermit> {
        pool.try_acquire_many_owned(units).inspect_err(|_| self.record()).ok()
    }

    fn record(&self) {
        *self.at() = Some(Instant::now());
    }
}

/// One connection's share of the budget.
#[derive(Clone, Debug)]
pub(crate) struct Share {
    account: Arc<Account>,
    budget: Arc<Clients>,
    own: Arc<Semaphore>,
    /// The authenticated user's budget.
    user: Option<Arc<Pools>>,
    responses: Arc<PendingResponses>,
    intake: Arc<Intake>,
}

/// A user's budget over all connections, created on first use.
#[derive(Clone, Debug, Default)]
pub(crate) struct UserMemory(Arc<OnceLock<Arc<Pools>>>);

/// Tracks the responses of a connection that are not fully sent.
#[derive(Debug)]
struct PendingResponses {
    count: AtomicUsize,
    /// When the client last read something.
    progress_at: Mutex<Instant>,
    /// A connection that reaches its own limit does not affect other connections.
    shortage: Shortage,
}

/// Reserved memory, which is released on drop.
#[derive(Debug)]
pub(crate) struct Charge {
    all: OwnedSemaphorePermit,
    own: OwnedSemaphorePermit,
    user: Option<OwnedSemaphorePermit>,
    memory: Kept,
}

impl Clients {
    /// Sizes the budget from the available memory.
    pub(crate) fn new(memory: &Arc<MemoryBudget>) -> Arc<Self> {
        Self::with_memory(memory::detection::client_bytes_max(memory.limit()), Arc::clone(memory))
    }

    /// A budget that only its pools limit.
    pub(crate) fn with_bytes(bytes_max: usize) -> Arc<Self> {
        Self::with_memory(bytes_max, MemoryBudget::new(None))
    }

    fn with_memory(bytes_max: usize, memory: Arc<MemoryBudget>) -> Arc<Self> {
        Arc::new(Self {
            bytes_max,
            pools: Pools::new(bytes_max),
            backlog: intake::backlog_pool(bytes_max),
            accounts: Accounts::new(memory),
            shortage: Shortage::default(),
        })
    }

    pub(crate) fn accounts(&self) -> &Accounts {
        &self.accounts
    }

    /// Returns the total and the reserved bytes.
    pub(crate) fn usage(&self) -> (usize, usize) {
        let free = self.pools.small.available_permits() + self.pools.large.available_permits();
        (self.bytes_max, self.bytes_max.saturating_sub(free * UNIT_BYTES))
    }

    /// The share of a new connection.
    pub(crate) fn share(self: &Arc<Self>) -> Share {
        let own = Arc::new(Semaphore::new(self.bytes_max / PARTS / UNIT_BYTES));
        let responses = PendingResponses {
            count: AtomicUsize::new(0),
            progress_at: Mutex::new(Instant::now()),
            shortage: Shortage::default(),
        };
        Share {
            account: self.accounts.open(),
            budget: Arc::clone(self),
            own,
            user: None,
            responses: Arc::new(responses),
            intake: Arc::new(Intake::new(self.bytes_max)),
        }
    }
}

impl Share {
    /// A share of no budget, for a listener that has its own limits.
    pub(crate) fn detached() -> Self {
        Clients::with_bytes(0).share()
    }

    /// Returns a share that also charges a user's budget.
    pub(crate) fn of_user(&self, memory: &UserMemory) -> Self {
        let bytes_max = self.budget.bytes_max / PARTS * USER_PARTS;
        let user = memory.0.get_or_init(|| Arc::new(Pools::new(bytes_max)));
        Self { user: Some(Arc::clone(user)), ..self.clone() }
    }

    /// An ID that is unique among open connections.
    pub(crate) fn connection_id(&self) -> ConnectionId {
        self.account.id
    }

    /// Charges state that lasts as long as the client wants, such as a watcher. Returns `None` if it
    /// would take the memory that requests and responses need.
    pub(crate) fn try_keep(&self, bytes: usize) -> Option<Kept> {
        self.try_charge(Purpose::Stream, bytes)
    }

    /// Charges memory that no pool limits, unless it does not fit.
    pub(crate) fn try_charge(&self, purpose: Purpose, bytes: usize) -> Option<Kept> {
        let kept = self.account.try_charge(purpose, bytes);
        if kept.is_none() {
            self.budget.shortage.record();
        }
        kept
    }

    /// Charges memory that is already in use. See [`Kept::resize`].
    pub(crate) fn charge_used(&self, purpose: Purpose, bytes: usize) -> Kept {
        let mut kept = self.account.empty(purpose);
        kept.resize(bytes);
        kept
    }

    /// Everything that is charged to this connection.
    pub(crate) fn charged_bytes(&self) -> u64 {
        self.account.bytes()
    }

    /// Completes when the connection must be closed to free its memory.
    pub(crate) async fn evicted(&self) {
        self.account.evicted().await;
    }

    /// The largest charge that the member's memory can back right now. A small charge may have to wait.
    pub(crate) fn chargeable_bytes_max(&self) -> usize {
        let free = self.budget.accounts.free_bytes(Purpose::Large, true);
        usize::try_from(free).unwrap_or(usize::MAX).max(SMALL_BYTES_MAX)
    }

    /// The size limit for the response to a read.
    pub(crate) fn response_bytes_max(&self) -> usize {
        self.budget.bytes_max.max(RESPONSE_BYTES_MIN)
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
        let is_small = bytes <= SMALL_BYTES_MAX;
        let all_max = self.budget.bytes_max / PARTS * if is_small { 1 } else { 3 };
        let (own_units, all_units) = (self.own_units(bytes), units(bytes.min(all_max)));
        // Acquire the narrowest limit first, so that a blocked connection holds no global memory.
        let taken = time::timeout(WAIT_TIMEOUT, async {
            let own = Arc::clone(&self.own).acquire_many_owned(own_units).await.ok()?;
            // The connection's limit never exceeds the user's.
            let user = match &self.user {
                Some(user) => Some(user.pool(is_small).acquire_many_owned(own_units).await.ok()?),
                None => None,
            };
            let all = self.budget.pools.pool(is_small).acquire_many_owned(all_units).await.ok()?;
            let memory = self.account.charge(purpose(is_small), bytes).await?;
            Some(Charge { all, own, user, memory })
        });
        taken.await.ok().flatten().ok_or(Refusal::TooManyRequests)
    }

    /// Like [`take`](Self::take), but returns `None` instead of waiting.
    pub(crate) fn try_take(&self, bytes: usize) -> Option<Charge> {
        self.try_take_of(bytes <= SMALL_BYTES_MAX, bytes, bytes)
    }

    /// Like [`try_take`](Self::try_take), for a stream message that is already encoded. It uses the large
    /// pool, so that slow streams cannot starve small requests.
    ///
    /// The charge is capped. Holding back an oversized message frees no memory, and charging all of it
    /// would block every other stream, or never succeed.
    pub(crate) fn try_take_for_stream(&self, bytes: usize) -> Option<Charge> {
        let capped = bytes.min(self.budget.bytes_max / STREAM_PARTS);
        let mut charge = self.try_take_of(false, capped, bytes.min(STREAM_START_BYTES))?;
        charge.memory.resize(bytes);
        Some(charge)
    }

    /// Takes `bytes` from the pools, and `memory_bytes` from the member's memory.
    fn try_take_of(&self, is_small: bool, bytes: usize, memory_bytes: usize) -> Option<Charge> {
        let (own_units, shared) = (self.own_units(bytes), &self.budget.shortage);
        let own = self.responses.shortage.try_acquire(Arc::clone(&self.own), own_units)?;
        let user = match &self.user {
            Some(user) => Some(shared.try_acquire(user.pool(is_small), own_units)?),
            None => None,
        };
        let all = shared.try_acquire(self.budget.pools.pool(is_small), units(bytes))?;
        let memory = self.try_charge(purpose(is_small), memory_bytes)?;
        Some(Charge { all, own, user, memory })
    }

    fn own_units(&self, bytes: usize) -> u32 {
        units(bytes.min(self.budget.bytes_max / PARTS))
    }

    /// Keeps `charge` until the last byte of a response is dropped.
    pub(crate) fn hold(&self, response: Bytes, mut charge: Charge) -> Bytes {
        charge.shrink(response.len());
        self.track(response, Backing::Pooled { _charge: charge })
    }

    /// Holds a response that must be sent even if no memory is free. The stall timeout applies either way.
    pub(crate) fn hold_required(&self, response: Bytes) -> Bytes {
        let backing = match self.try_take(response.len()) {
            Some(_charge) => Backing::Pooled { _charge },
            None => Backing::Unpooled { _memory: self.charge_used(Purpose::Large, response.len()) },
        };
        self.track(response, backing)
    }

    fn track(&self, response: Bytes, backing: Backing) -> Bytes {
        self.responses.moved();
        self.responses.count.fetch_add(1, Ordering::Relaxed);
        Bytes::from_owner(Held {
            response,
            _backing: backing,
            responses: Arc::clone(&self.responses),
        })
    }

    /// Records that the client has read something.
    pub(crate) fn moved(&self) {
        if 0 < self.responses.count.load(Ordering::Relaxed) {
            self.responses.moved();
        }
    }

    /// Completes once the client has read nothing for `timeout`, counting from now.
    pub(crate) async fn quiet(&self, timeout: Duration) {
        let began = Instant::now();
        loop {
            let idle = self.responses.progress_at().max(began).elapsed();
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
            let progress_at = self.responses.progress_at();
            let left = STALL_TIMEOUT.saturating_sub(progress_at.elapsed());
            let is_waiting = 0 < self.responses.count.load(Ordering::Relaxed);
            // A response that found no memory begins just after the shortage.
            let is_recent = |at: Instant| progress_at <= at + STALL_TIMEOUT;
            let shortage_at = self.budget.shortage.at().max(*self.responses.shortage.at());
            if is_waiting && left.is_zero() && shortage_at.is_some_and(is_recent) {
                return;
            }
            time::sleep(if is_waiting { left.max(SHORTAGE_INTERVAL) } else { STALL_TIMEOUT }).await;
        }
    }
}

impl PendingResponses {
    fn progress_at(&self) -> Instant {
        *self.progress_at.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn moved(&self) {
        *self.progress_at.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }
}

impl Charge {
    /// Releases everything above `bytes`.
    pub(crate) fn shrink(&mut self, bytes: usize) {
        for permit in [&mut self.all, &mut self.own].into_iter().chain(&mut self.user) {
            let more = permit.num_permits().saturating_sub(bytes.div_ceil(UNIT_BYTES).max(1));
            drop(permit.split(more));
        }
        self.memory.resize(bytes.min(self.memory.bytes()));
    }
}

/// A response that is being sent.
struct Held {
    response: Bytes,
    _backing: Backing,
    responses: Arc<PendingResponses>,
}

/// The charge for a response.
enum Backing {
    Pooled {
        _charge: Charge,
    },
    /// The pools were full, but the response had to be sent.
    Unpooled {
        _memory: Kept,
    },
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.response
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.responses.moved();
        self.responses.count.fetch_sub(1, Ordering::Relaxed);
    }
}

fn purpose(is_small: bool) -> Purpose {
    if is_small { Purpose::Small } else { Purpose::Large }
}

fn units(bytes: usize) -> u32 {
    u32::try_from(bytes / UNIT_BYTES).unwrap_or(u32::MAX).max(1)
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
        assert_eq!(budget.usage(), (80 * MIB, 10 * MIB));
        let mut response = share.hold(Bytes::from(vec![7; 4 * MIB]), charge);
        assert_eq!(budget.usage().1, 4 * MIB, "the charge shrinks to the response size");
        let last = response.split_off(4 * MIB - 1);
        drop(response);
        assert_eq!(budget.usage().1, 4 * MIB);
        drop(last);
        assert_eq!(budget.usage().1, 0);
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
        assert_eq!(budget.usage().1, 40 * MIB);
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
        assert_eq!(budget.usage().1, 60 * MIB);
        assert!(budget.share().try_take(3 * MIB).is_none());
        drop(charge);
        assert_eq!(budget.usage().1, 0);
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
        let other = share.budget.share();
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
