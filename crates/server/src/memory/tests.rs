//! Tests of the budget against a model of the process.

use std::time::Duration;

use futures_util::FutureExt as _;
use kontiki_store::{Store, StoreOptions};

use super::{
    clients::{Clients, Kept, Purpose, Share},
    *,
};
use crate::environment::{BoxFuture, Completion, Env, Environment};

const MIB: u64 = 1 << 20;

/// A process whose allocator returns one mebibyte per wait.
#[derive(Debug, Default)]
struct Process {
    live: AtomicU64,
    retained: AtomicU64,
    waits: AtomicU64,
}

impl Environment for Process {
    fn now(&self) -> Duration {
        Duration::ZERO
    }

    fn unix_time(&self) -> Duration {
        Duration::ZERO
    }

    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        unreachable!("the accounting runs no tasks")
    }

    fn yield_now(&self) -> BoxFuture<'static, ()> {
        unreachable!("the accounting runs no tasks")
    }

    fn spawn(&self, _: BoxFuture<'static, ()>) {}

    fn spawn_blocking(&self, _: Box<dyn FnOnce() -> Completion + Send>) {}

    fn parallelism(&self) -> usize {
        1
    }

    fn fill_random(&self, _: &mut [u8]) {}

    fn unreclaimable_bytes(&self) -> Option<u64> {
        Some((self.live.load(Relaxed) + self.retained.load(Relaxed)) * MIB)
    }

    fn wait_for_allocator(&self) {
        let retained = self.retained.load(Relaxed);
        self.retained.store(retained.saturating_sub(1), Relaxed);
        self.waits.fetch_add(1, Relaxed);
    }
}

#[test]
fn writes_wait_for_retained_memory_but_only_once_for_memory_in_use() {
    let process = Arc::new(Process::default());
    let env: Env = process.clone();
    let store = Store::in_memory(StoreOptions::default()).unwrap();
    let budget = MemoryBudget::open(Limits::new(Some(256 * MIB), None, None), &store, true);
    let waits = |live, retained| {
        process.live.store(live, Relaxed);
        process.retained.store(retained, Relaxed);
        (0..8).for_each(|_| budget.pace(&env, MIB));
        process.waits.swap(0, Relaxed)
    };
    assert_eq!(waits(200, 24), 0);
    assert_eq!(waits(200, 30), 6);
    assert_eq!(waits(230, 0), 15);
    assert_eq!(waits(232, 0), 0);
    assert_eq!(waits(232, 5), 3);
}

impl MemoryBudget {
    /// A limit of 256 MiB, of which the data leaves `spare` MiB. Clients get 16 MiB more.
    pub(crate) fn with_spare(spare: u64) -> Arc<Self> {
        let budget = Self::new(Limits::new(Some(256 * MIB), None, None));
        budget.set_data_bytes(budget.capacity_bytes() - spare * MIB);
        budget
    }

    pub(crate) fn set_data_bytes(&self, bytes: u64) {
        self.check_pressure(&self.change(|ledger| ledger.data = bytes));
    }
}

#[test]
fn resident_memory_takes_the_cache_but_does_not_fill_the_store() {
    let budget = MemoryBudget::with_spare(96);
    budget.correct(250 * MIB, 0);
    assert!(!budget.is_full());
    assert_eq!(budget.cache_bytes_max(&budget.ledger()), 0);
    budget.correct(112 * MIB, 0);
    assert_eq!(budget.cache_bytes_max(&budget.ledger()), 96 * MIB);
}

#[test]
fn deleted_data_is_free_only_after_a_measurement() {
    let budget = MemoryBudget::with_spare(0);
    budget.correct(208 * MIB, 0);
    budget.set_data_bytes(100 * MIB);
    assert_eq!((budget.is_full(), budget.used_bytes()), (false, 192 * MIB));
    budget.correct(166 * MIB, 0);
    assert_eq!(budget.used_bytes(), 150 * MIB);
}

#[test]
fn a_reservation_counts_once_before_and_after_it_is_allocated() {
    let budget = MemoryBudget::with_spare(192);
    let _reserved = Clients::new(&budget).share().try_charge(Purpose::Large, 100 << 20).unwrap();
    for allocated in [0, 50, 100] {
        budget.correct((16 + allocated) * MIB, 0);
        assert_eq!(budget.used_bytes(), 100 * MIB);
    }
}

/// Keys and sessions take a random part of what they are counted for. The process is measured only on request.
#[test]
fn clients_are_refused_only_near_the_limit_and_never_exceed_it() {
    for seed in 0..50 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let budget = MemoryBudget::with_spare(192);
        let clients = Clients::new(&budget);
        let key_bytes = rng.u64(MIB / 4..=MIB);
        let session_bytes = rng.u64(MIB / 4..MIB * 5 / 4);
        let mut keys = 0;
        let mut sessions: Vec<(Share, Kept)> = Vec::new();
        let mut refusals = 0;
        budget.correct(8 * MIB, 0);
        for step in 0..3_000 {
            let resident = 8 * MIB + keys * key_bytes + sessions.len() as u64 * session_bytes;
            assert!(resident < 232 * MIB, "seed {seed}: {resident} bytes");
            let evictions = clients.evictions();
            if budget.pressure.notified().now_or_never().is_some() {
                budget.correct(resident, 0);
                clients.evict(clients.excess_bytes());
            }
            let mut wanted = sessions.len();
            if evictions < clients.evictions() {
                sessions.retain(|(share, _)| share.evicted().now_or_never().is_none());
            }
            if step % 1_400 == 0 {
                wanted = rng.usize(..=sessions.len());
                sessions.truncate(wanted);
            } else if rng.u8(..10) == 0 && !budget.is_full() {
                keys += 1;
                budget.set_data_bytes(keys * MIB);
            } else {
                let share = clients.share();
                wanted += 1;
                sessions.extend(share.try_keep(1 << 20).map(|kept| (share, kept)));
            }
            refusals += wanted - sessions.len();
            assert!(
                wanted == sessions.len() || 192 * MIB < resident,
                "seed {seed}: {resident} bytes"
            );
        }
        assert!(0 < refusals, "seed {seed} does not reach the limit");
    }
}
