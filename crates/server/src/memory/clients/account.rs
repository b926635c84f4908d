//! Charges the memory of each connection to the member's [`MemoryBudget`].
//!
//! Clients share what the data leaves. Each kind of charge stops at a different distance from that
//! limit, so that a member that is full of watchers can still send their events, and one that is full of
//! responses can still delete keys. The distances are fractions of
//! [`client_bytes_min`](MemoryBudget::client_bytes_min):
//!
//! ```text
//!   │ streams and watchers │ connections and renewals │ large messages │ small requests │
//!                         1/2                        3/8              1/4               0
//! ```
//!
//! Only a connection that holds little for a purpose can go that far, so one client cannot starve the others.
//!
//! Some memory is in use before it can be refused, and the data can grow into what clients have
//! borrowed. [`Accounts::reclaim`] then closes the connections that hold the most.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    future::poll_fn,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
};

use futures_util::task::AtomicWaker;
use tokio::{sync::Notify, time};

use super::ConnectionId;
use crate::memory::{ClientMemory, MemoryBudget};

/// A connection that holds more than this for one purpose is heavy.
const LIGHT_BYTES_MAX: u64 = 256 << 10;

/// Larger charges are counted at this size, so that their sum cannot overflow.
const CHARGE_BYTES_MAX: u64 = 1 << 40;

/// How often the first waiter looks for free memory. Releasing memory thus needs no wakeup.
const RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// How often the growth of the data is compared with what clients hold.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Requests in flight get this long to end a small overdraft.
const GRACE_TIME: Duration = Duration::from_millis(200);

/// What memory is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// State that lasts as long as the client wants: streams, watchers and lock waiters.
    Stream,
    /// Lasting state that every client needs: its connection and its lease renewals.
    Session,
    /// A large message, or data that waits in a buffer.
    Large,
    /// A small message.
    Small,
    /// The state of a request that ends without the client's help.
    Request,
}

const PURPOSES: usize = Purpose::Request as usize + 1;

impl Purpose {
    fn is_lasting(self) -> bool {
        matches!(self, Self::Stream | Self::Session)
    }
}

/// The accounts of all connections.
#[derive(Debug)]
pub(crate) struct Accounts {
    memory: Arc<MemoryBudget>,
    /// The part of the clients' memory that is not released until a client decides so.
    lasting_bytes: AtomicU64,
    next_id: AtomicUsize,
    open: Mutex<BTreeMap<ConnectionId, Weak<Account>>>,
    /// Notified when a charge has exceeded the limit.
    overdrawn: Notify,
    /// The queues of those that wait for memory.
    small_waiters: tokio::sync::Mutex<()>,
    large_waiters: tokio::sync::Mutex<()>,
}

/// The memory of one connection.
#[derive(Debug)]
pub(super) struct Account {
    pub(super) id: ConnectionId,
    all: Arc<Accounts>,
    /// Indexed by [`Purpose`].
    bytes: [AtomicU64; PURPOSES],
    is_evicted: AtomicBool,
    /// The connection's task checks at every turn, where a [`Notify`] would take a lock.
    task: AtomicWaker,
}

/// Memory that is charged to a connection until this is dropped.
#[derive(Debug)]
pub(crate) struct Kept {
    account: Arc<Account>,
    memory: ClientMemory,
    bytes: u64,
    purpose: Purpose,
}

impl Accounts {
    pub(super) fn new(memory: Arc<MemoryBudget>) -> Arc<Self> {
        Arc::new(Self {
            memory,
            lasting_bytes: AtomicU64::new(0),
            next_id: AtomicUsize::new(0),
            open: Mutex::default(),
            overdrawn: Notify::new(),
            small_waiters: tokio::sync::Mutex::default(),
            large_waiters: tokio::sync::Mutex::default(),
        })
    }

    pub(super) fn open(self: &Arc<Self>) -> Arc<Account> {
        let account = Arc::new(Account {
            id: self.next_id.fetch_add(1, Relaxed),
            all: Arc::clone(self),
            bytes: Default::default(),
            is_evicted: AtomicBool::new(false),
            task: AtomicWaker::new(),
        });
        self.table().insert(account.id, Arc::downgrade(&account));
        account
    }

    fn table(&self) -> MutexGuard<'_, BTreeMap<ConnectionId, Weak<Account>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The clients' limit, less this many sixteenths of their minimum.
    fn limit_less(&self, sixteenths: u64) -> u64 {
        self.memory.client_bytes_max() - self.memory.client_bytes_min() / 16 * sixteenths
    }

    /// How much more a connection can charge for `purpose`.
    pub(super) fn free_bytes(&self, purpose: Purpose, is_heavy: bool) -> u64 {
        let total = |left| self.limit_less(left).saturating_sub(self.memory.client_bytes());
        let lasting = |left| self.limit_less(left).saturating_sub(self.lasting_bytes.load(Relaxed));
        match (purpose, is_heavy) {
            (Purpose::Stream, _) | (Purpose::Session, true) => lasting(8).min(total(4)),
            // Large messages in flight must not keep a client from connecting.
            (Purpose::Session, false) => lasting(6).min(total(2)),
            // Requests must leave the memory that they need in order to end.
            (Purpose::Request, true) => total(6),
            (Purpose::Large, _) | (Purpose::Small, true) => total(4),
            (Purpose::Small | Purpose::Request, false) => total(0),
        }
    }

    /// Whether an idle connection should make room for a new one. This begins before connections are
    /// evicted for their size, by a margin for those that are still closing.
    pub(crate) fn is_crowded(&self) -> bool {
        self.limit_less(7) < self.lasting_bytes.load(Relaxed)
    }

    /// How much clients must give back, so that the budget holds and small requests find memory.
    fn excess_bytes(&self) -> u64 {
        let lasting = self.lasting_bytes.load(Relaxed).saturating_sub(self.limit_less(6));
        lasting.max(self.memory.overdrawn_bytes())
    }

    /// Closes the largest borrowers whenever clients hold too much. Never completes.
    pub(crate) async fn reclaim(&self) {
        if self.memory.limit().is_none() {
            return std::future::pending().await;
        }
        let tolerated = self.memory.client_bytes_min() / 4;
        let mut short_since = None;
        loop {
            let excess = self.excess_bytes();
            short_since = (0 < excess).then(|| short_since.unwrap_or_else(time::Instant::now));
            if tolerated < excess || short_since.is_some_and(|at| GRACE_TIME <= at.elapsed()) {
                self.evict_largest(excess);
            }
            let _timed_out = time::timeout(CHECK_INTERVAL, self.overdrawn.notified()).await;
        }
    }

    /// Evicts connections that together hold `excess` bytes, counting those that are already closing.
    fn evict_largest(&self, excess: u64) {
        // An account locks the table when it is dropped, so none may be dropped under the lock.
        let mut accounts: Vec<_> = self.table().values().filter_map(Weak::upgrade).collect();
        accounts.sort_by_cached_key(|it| Reverse((it.is_evicted.load(Relaxed), it.bytes())));
        let mut freed = 0;
        for account in accounts {
            if excess <= freed {
                break;
            }
            freed += account.bytes();
            if !account.is_evicted.swap(true, Relaxed) {
                account.task.wake();
            }
        }
    }
}

impl Account {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.iter().map(|bytes| bytes.load(Relaxed)).sum()
    }

    /// An empty charge.
    pub(super) fn empty(self: &Arc<Self>, purpose: Purpose) -> Kept {
        let memory = self.all.memory.try_charge(0).expect("an empty charge always fits");
        Kept { account: Arc::clone(self), memory, bytes: 0, purpose }
    }

    pub(super) fn try_charge(self: &Arc<Self>, purpose: Purpose, bytes: usize) -> Option<Kept> {
        let mut kept = self.empty(purpose);
        kept.try_resize(bytes).then_some(kept)
    }

    /// Waits for the memory. Returns `None` at once if it exceeds what the data leaves.
    pub(super) async fn charge(self: &Arc<Self>, purpose: Purpose, bytes: usize) -> Option<Kept> {
        let mut kept = self.empty(purpose);
        if kept.try_resize(bytes) {
            return Some(kept);
        }
        if self.all.limit_less(4) < counted(bytes) {
            return None;
        }
        let _first = if purpose == Purpose::Small && !self.is_heavy(purpose) {
            self.all.small_waiters.lock().await
        } else {
            self.all.large_waiters.lock().await
        };
        while !kept.try_resize(bytes) {
            time::sleep(RETRY_INTERVAL).await;
        }
        Some(kept)
    }

    fn is_heavy(&self, purpose: Purpose) -> bool {
        LIGHT_BYTES_MAX < self.bytes[purpose as usize].load(Relaxed)
    }

    /// Completes when the connection must be closed to free its memory.
    pub(super) async fn evicted(&self) {
        poll_fn(|cx| {
            self.task.register(cx.waker());
            if self.is_evicted.load(Relaxed) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.all.table().remove(&self.id);
    }
}

impl Kept {
    pub(crate) fn bytes(&self) -> usize {
        usize::try_from(self.bytes).unwrap_or(usize::MAX)
    }

    /// Changes the size. Returns `false`, and changes nothing, if an increase does not fit.
    pub(crate) fn try_resize(&mut self, bytes: usize) -> bool {
        let (account, bytes) = (&self.account, counted(bytes));
        if bytes == self.bytes {
            return true;
        }
        let fits = bytes < self.bytes
            || bytes - self.bytes
                <= account.all.free_bytes(self.purpose, account.is_heavy(self.purpose));
        let is_resized = fits && self.memory.try_resize(bytes);
        if is_resized {
            self.record(bytes);
        }
        is_resized
    }

    /// Changes the size of memory that is already in use. If an increase does not fit, the largest
    /// borrower is closed.
    pub(crate) fn resize(&mut self, bytes: usize) {
        let (before, bytes) = (self.bytes, counted(bytes));
        if before == bytes {
            return;
        }
        self.memory.resize(bytes);
        self.record(bytes);
        if before < bytes && 0 < self.account.all.excess_bytes() {
            self.account.all.overdrawn.notify_one();
        }
    }

    fn record(&mut self, bytes: u64) {
        // The sums wrap around if this is a decrease.
        let change = bytes.wrapping_sub(self.bytes);
        self.bytes = bytes;
        self.account.bytes[self.purpose as usize].fetch_add(change, Relaxed);
        if self.purpose.is_lasting() {
            self.account.all.lasting_bytes.fetch_add(change, Relaxed);
        }
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.record(0);
    }
}

fn counted(bytes: usize) -> u64 {
    u64::try_from(bytes).unwrap_or(u64::MAX).min(CHARGE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use std::iter;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::{
        memory::clients::{Clients, SMALL_BYTES_MAX, Share},
        status::Refusal,
    };

    const MIB: usize = 1 << 20;

    /// A limit of 256 MiB, of which the data leaves `spare` MiB. Clients get 16 MiB more.
    fn budget(spare: u64) -> (Arc<MemoryBudget>, Arc<Clients>) {
        let memory = MemoryBudget::new(Some(256 << 20));
        memory.set_data_bytes(memory.capacity_bytes() - (spare << 20));
        let budget = Clients::new(&memory);
        (memory, budget)
    }

    fn fill(share: &Share, purpose: Purpose) -> Vec<Kept> {
        iter::from_fn(|| share.try_charge(purpose, 64 << 10)).collect()
    }

    fn is_evicted(share: &Share) -> bool {
        share.evicted().now_or_never().is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn every_kind_of_charge_counts_until_it_is_dropped() {
        let (memory, budget) = budget(100);
        let share = budget.share();
        let mut charge = share.take(10 * MIB).await.unwrap();
        charge.shrink(4 * MIB);
        let response = share.hold_required(vec![7; MIB].into());
        let held = (charge, response, share.reserve(2 * MIB), share.try_keep(8 * MIB));
        assert_eq!((memory.client_bytes(), share.charged_bytes()), (15 << 20, 15 << 20));
        drop(held);
        assert_eq!((memory.client_bytes(), share.charged_bytes()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn each_purpose_leaves_memory_for_the_more_urgent_ones() {
        let (_, budget) = budget(0);
        let greedy = budget.share();
        let purposes = [Purpose::Stream, Purpose::Session, Purpose::Large, Purpose::Small];
        let held = purposes.map(|purpose| fill(&greedy, purpose));
        assert_eq!(held.each_ref().map(Vec::len), [128, 5, 59, 5], "in units of 64 KiB");
        assert_eq!(fill(&greedy, Purpose::Request).len(), 5);
        assert!(budget.share().try_charge(Purpose::Session, 64 << 10).is_some());
        assert!(budget.share().try_take(SMALL_BYTES_MAX).is_some());
        assert_eq!(greedy.reserve(MIB).unwrap_err(), Refusal::TooManyRequests);
    }

    #[tokio::test(start_paused = true)]
    async fn events_are_sent_when_watchers_have_filled_the_memory() {
        let (_, budget) = budget(0);
        let share = budget.share();
        let _watchers = fill(&share, Purpose::Stream);
        let connect = || budget.share().try_charge(Purpose::Session, 64 << 10);
        let _connections: Vec<_> = iter::from_fn(connect).collect();
        assert!(share.try_take_for_stream(10 * MIB).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_waits_only_for_memory_that_can_become_free() {
        let (_, budget) = budget(20);
        let share = budget.share();
        assert_eq!(share.chargeable_bytes_max(), 32 * MIB);
        assert_eq!(
            share.take(33 * MIB).now_or_never().unwrap().unwrap_err(),
            Refusal::TooManyRequests
        );
        let watchers = share.try_keep(20 * MIB).unwrap();
        assert_eq!(share.chargeable_bytes_max(), 12 * MIB);
        assert_eq!(share.take(13 * MIB).await.unwrap_err(), Refusal::TooManyRequests);
        let release = async {
            time::sleep(Duration::from_secs(1)).await;
            drop(watchers);
        };
        assert!(tokio::join!(share.take(13 * MIB), release).0.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn the_largest_borrower_is_evicted_when_the_data_needs_its_memory() {
        let (memory, budget) = budget(100);
        let shares = [10, 50, 20].map(|mib| (budget.share(), mib));
        let _kept = shares.each_ref().map(|(share, mib)| share.try_keep(mib * MIB).unwrap());
        let evicted = async || {
            time::timeout(Duration::from_secs(1), budget.accounts().reclaim()).await.unwrap_err();
            shares.each_ref().map(|(share, _)| is_evicted(share))
        };
        assert_eq!(evicted().await, [false; 3]);
        // The budget is not overdrawn yet, but nothing would be left for small requests.
        memory.set_data_bytes(memory.capacity_bytes() - (64 << 20));
        assert_eq!(evicted().await, [false, true, false]);
        assert_eq!(evicted().await, [false, true, false], "its memory counts as free");
    }

    #[tokio::test(start_paused = true)]
    async fn a_disabled_budget_rejects_nothing() {
        let budget = Clients::new(&MemoryBudget::new(None));
        let share = budget.share();
        let _kept = [(); 3].map(|()| share.try_keep(usize::MAX).unwrap());
        assert!(share.take(usize::MAX).await.is_ok());
        time::timeout(Duration::from_secs(1), budget.accounts().reclaim()).await.unwrap_err();
        assert!(!is_evicted(&share));
    }
}
