//! Charges the memory of each connection to the member's [budget](crate::memory).
//!
//! Clients share what the data leaves. Each kind of charge stops at a different distance from that
//! limit, so that a member that is full of watchers can still send their events, and one that is full of
//! responses can still delete keys. The distances are fractions of
//! [`client_bytes_min`](super::MemoryBudget::client_bytes_min):
//!
//! ```text
//!   │ streams and watchers │ connections and renewals │ large messages │ small requests │
//!                         1/2                        3/8              1/4               0
//! ```
//!
//! Only a connection that holds little for a purpose can go that far, so one client cannot starve the others.
//!
//! Some memory is in use before it can be refused, and the data can grow into what clients have
//! borrowed. [`Clients::evict`] then closes the connections that hold the most.

use std::{
    cmp::Reverse,
    future::poll_fn,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
};

use tokio::time;

use super::{Account, Clients, Share, lock};

/// A connection that holds more than this for one purpose is heavy.
const LIGHT_BYTES_MAX: u64 = 256 << 10;

/// Larger charges are counted at this size, so that their sum cannot overflow.
const CHARGE_BYTES_MAX: u64 = 1 << 40;

/// How often the first waiter looks for free memory. Releasing memory thus needs no wakeup.
const RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// The kernel's memory for a socket. The cgroup counts it, but the process does not.
const SOCKET_BYTES: u64 = 4 << 10;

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

/// The bytes that are charged for each [`Purpose`].
#[derive(Debug, Default)]
pub(super) struct Totals([AtomicU64; Purpose::Request as usize + 1]);

impl Totals {
    fn of(&self, purpose: Purpose) -> u64 {
        self.0[purpose as usize].load(Relaxed)
    }

    /// The part that is not released until a client decides so.
    fn lasting(&self) -> u64 {
        self.of(Purpose::Stream) + self.of(Purpose::Session)
    }
}

/// Memory that is charged to a connection until this is dropped.
#[derive(Debug)]
pub(crate) struct Kept {
    pub(super) account: Arc<Account>,
    /// The memory may not be allocated yet, so a measurement of the process may miss it.
    is_reserved: bool,
    bytes: u64,
    purpose: Purpose,
}

impl Clients {
    /// The charges of all connections, by their names in metrics.
    pub(crate) fn charges(&self) -> [(&'static str, u64); 4] {
        [
            ("connections", self.totals.of(Purpose::Session)),
            ("streams", self.totals.of(Purpose::Stream)),
            ("requests", self.totals.of(Purpose::Request)),
            ("messages", self.totals.of(Purpose::Small) + self.totals.of(Purpose::Large)),
        ]
    }

    pub(crate) fn evictions(&self) -> u64 {
        self.evictions.load(Relaxed)
    }

    pub(crate) fn socket_bytes(&self) -> u64 {
        lock(&self.open).len() as u64 * SOCKET_BYTES
    }

    /// Whether an idle connection should make room for a new one. This begins before connections are
    /// evicted for their size, by a margin for those that are still closing.
    pub(crate) fn is_crowded(&self) -> bool {
        self.memory.client_bytes_less(7) < self.totals.lasting()
    }

    fn lasting_excess_bytes(&self) -> u64 {
        self.totals.lasting().saturating_sub(self.memory.client_bytes_less(6))
    }

    /// How much clients must give back, so that the budget holds and small requests find memory.
    pub(crate) fn excess_bytes(&self) -> u64 {
        let overdrawn =
            self.memory.allocated_client_bytes().saturating_sub(self.memory.client_bytes_max());
        overdrawn.max(self.lasting_excess_bytes())
    }

    /// Evicts the largest connections that together hold `excess` bytes, counting those that are already closing.
    pub(crate) fn evict(&self, excess: u64) {
        // If streams take the memory, ending a request in progress would not help.
        let is_lasting = excess / 2 < self.lasting_excess_bytes();
        let held =
            |account: &Account| if is_lasting { account.totals.lasting() } else { account.bytes() };
        // An account locks the table when it is dropped, so none may be dropped under the lock.
        let mut accounts: Vec<_> = lock(&self.open).values().filter_map(Weak::upgrade).collect();
        accounts.sort_by_cached_key(|account| {
            Reverse((account.is_evicted.load(Relaxed), held(account)))
        });
        let mut freed = 0;
        for account in accounts {
            if excess <= freed {
                break;
            }
            freed += held(&account);
            if !account.is_evicted.swap(true, Relaxed) {
                self.evictions.fetch_add(1, Relaxed);
                account.task.wake();
            }
        }
    }

    /// An empty reservation that belongs to no connection, and so cannot be evicted.
    pub(crate) fn background(self: &Arc<Self>) -> Kept {
        let share = self.share();
        lock(&self.open).remove(&share.account.id);
        share.empty(Purpose::Small)
    }
}

impl Account {
    fn bytes(&self) -> u64 {
        self.totals.0.iter().map(|bytes| bytes.load(Relaxed)).sum()
    }

    /// The limit on all clients, up to which this one can charge `more` bytes for `purpose`.
    fn total_max(&self, purpose: Purpose, more: u64) -> u64 {
        let Clients { memory, totals, .. } = &*self.clients;
        let may_last = |sixteenths| totals.lasting() + more <= memory.client_bytes_less(sixteenths);
        memory.client_bytes_less(match (purpose, self.is_heavy(purpose)) {
            (Purpose::Stream, _) | (Purpose::Session, true) if may_last(8) => 4,
            // Large messages in flight must not keep a client from connecting.
            (Purpose::Session, false) if may_last(6) => 2,
            (Purpose::Stream | Purpose::Session, _) => return 0,
            // Requests must leave the memory that they need in order to end.
            (Purpose::Request, true) => 6,
            (Purpose::Large, _) | (Purpose::Small, true) => 4,
            (Purpose::Small | Purpose::Request, false) => 0,
        })
    }

    fn is_heavy(&self, purpose: Purpose) -> bool {
        LIGHT_BYTES_MAX < self.totals.of(purpose)
    }
}

impl Share {
    /// An empty charge. Only messages are charged long before they are allocated.
    fn empty(&self, purpose: Purpose) -> Kept {
        let is_reserved = matches!(purpose, Purpose::Small | Purpose::Large);
        Kept { account: Arc::clone(&self.account), is_reserved, bytes: 0, purpose }
    }

    /// Charges state that lasts as long as the client wants, such as a watcher. Returns `None` if it
    /// would take the memory that requests and responses need.
    pub(crate) fn try_keep(&self, bytes: usize) -> Option<Kept> {
        self.try_charge(Purpose::Stream, bytes)
    }

    /// Charges memory that no pool limits, unless it does not fit.
    pub(crate) fn try_charge(&self, purpose: Purpose, bytes: usize) -> Option<Kept> {
        let mut kept = self.empty(purpose);
        if kept.try_resize(bytes) {
            return Some(kept);
        }
        self.account.clients.shortages.fetch_add(1, Relaxed);
        self.account.clients.or_short(None)
    }

    /// Charges memory that is already in use. See [`Kept::resize`].
    pub(crate) fn charge_used(&self, purpose: Purpose, bytes: usize) -> Kept {
        let mut kept = self.empty(purpose);
        kept.set_allocated();
        kept.resize(bytes);
        kept
    }

    /// Waits for the memory. Returns `None` at once if it exceeds what the data leaves.
    pub(super) async fn charge(&self, purpose: Purpose, bytes: usize) -> Option<Kept> {
        let Clients { memory, waiters, .. } = &*self.account.clients;
        let mut kept = self.empty(purpose);
        if kept.try_resize(bytes) {
            return Some(kept);
        }
        if memory.client_bytes_less(4) < counted(bytes) {
            return None;
        }
        let is_large = purpose != Purpose::Small || self.account.is_heavy(purpose);
        let _first = waiters[usize::from(is_large)].lock().await;
        while !kept.try_resize(bytes) {
            time::sleep(RETRY_INTERVAL).await;
        }
        Some(kept)
    }

    /// Everything that is charged to this connection.
    pub(crate) fn charged_bytes(&self) -> u64 {
        self.account.bytes()
    }

    /// Completes when the connection must be closed to free its memory.
    pub(crate) async fn evicted(&self) {
        poll_fn(|cx| {
            self.account.task.register(cx.waker());
            if self.account.is_evicted.load(Relaxed) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        lock(&self.clients.open).remove(&self.id);
    }
}

impl Kept {
    pub(crate) fn bytes(&self) -> usize {
        usize::try_from(self.bytes).unwrap_or(usize::MAX)
    }

    /// Changes the size. Returns `false`, and changes nothing, if an increase does not fit.
    pub(crate) fn try_resize(&mut self, bytes: usize) -> bool {
        let bytes = counted(bytes);
        match bytes.saturating_sub(self.bytes) {
            0 => self.resize_within(bytes, u64::MAX),
            more => self.resize_within(bytes, self.account.total_max(self.purpose, more)),
        }
    }

    /// Changes the size of memory that is already in use. If an increase does not fit, the largest
    /// borrower is closed.
    pub(crate) fn resize(&mut self, bytes: usize) {
        self.resize_within(counted(bytes), u64::MAX);
    }

    fn resize_within(&mut self, bytes: u64, total_max: u64) -> bool {
        let Account { clients, totals, .. } = &*self.account;
        if bytes != self.bytes
            && clients.memory.try_recharge(self.bytes, bytes, self.is_reserved, total_max)
        {
            for Totals(totals) in [totals, &clients.totals] {
                // The sums wrap around if this is a decrease.
                totals[self.purpose as usize].fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
            }
            self.bytes = bytes;
        }
        self.bytes == bytes
    }

    /// From now on, a measurement of the process includes this memory.
    pub(super) fn set_allocated(&mut self) {
        if std::mem::take(&mut self.is_reserved) && self.bytes != 0 {
            self.account.clients.memory.on_allocated(self.bytes);
        }
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.resize(0);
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
        memory::{MemoryBudget, clients::SMALL_BYTES_MAX},
        status::Refusal,
    };

    const MIB: usize = 1 << 20;

    fn budget(spare: u64) -> (Arc<MemoryBudget>, Arc<Clients>) {
        let memory = MemoryBudget::with_spare(spare);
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
        let evicted = || {
            budget.evict(budget.excess_bytes());
            shares.each_ref().map(|(share, _)| is_evicted(share))
        };
        assert_eq!(evicted(), [false; 3]);
        // The budget is not overdrawn yet, but nothing would be left for small requests.
        memory.set_data_bytes(memory.capacity_bytes() - (64 << 20));
        assert_eq!(evicted(), [false, true, false]);
        assert_eq!(evicted(), [false, true, false], "its memory counts as free");
    }

    #[test]
    fn a_writer_is_not_evicted_for_the_streams_of_others() {
        let (memory, budget) = budget(100);
        let writer = budget.share();
        let _request = writer.try_take(2 * MIB).unwrap();
        let _sessions: Vec<_> = iter::from_fn(|| budget.share().try_keep(MIB)).collect();
        memory.set_data_bytes(memory.data_bytes() + (10 << 20));
        budget.evict(budget.excess_bytes());
        assert_eq!((budget.evictions(), is_evicted(&writer)), (8, false));
    }

    #[test]
    fn unread_responses_delay_no_request_while_there_is_room() {
        let (_, budget) = budget(150);
        let response = bytes::Bytes::from(vec![7; MIB]);
        let respond = |share: Share| Some(share.hold(response.clone(), share.try_take(MIB)?));
        assert_eq!(Vec::from_iter(iter::from_fn(|| respond(budget.share()))).len(), 166);
    }

    #[tokio::test(start_paused = true)]
    async fn a_disabled_budget_rejects_nothing() {
        let budget = Clients::with_bytes(512 * MIB);
        let share = budget.share();
        let _kept = [(); 3].map(|()| share.try_keep(usize::MAX).unwrap());
        assert!(share.take(usize::MAX).await.is_ok());
        budget.evict(budget.excess_bytes());
        assert!(!is_evicted(&share));
    }
}
