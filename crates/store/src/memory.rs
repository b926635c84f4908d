//! The memory that a store uses, and how much a command adds to it.

use std::sync::atomic::Ordering;

use parking_lot::RwLockWriteGuard;

use crate::{
    api::request::{PutRequest, Request, RequestOp},
    leases::LeaseCommand,
    mvcc::state::State,
    store::{Store, StoreCommand},
};

/// A new key in the index, excluding its name. It includes the leaf's unused capacity.
const KEY_BYTES: u64 = 112;

/// A key in the table of its lease, excluding its name.
pub(crate) const LEASED_KEY_BYTES: usize = 96;

/// A lease in its table, in a listing of that table, and in a [`LeaseExpiry`](crate::LeaseExpiry).
const LEASE_BYTES: u64 = 320;

/// A metadata record in its table, excluding its key and value.
const RECORD_BYTES: u64 = 160;

/// A metadata record is in its table, in a listing of that table, and decoded by its user.
const RECORD_COPIES: u64 = 4;

/// The smallest allocation, and the granularity of small ones.
const ALIGN_BYTES: usize = 16;

/// Larger allocations take whole pages instead of a size class.
const CLASS_BYTES_MAX: usize = 512 << 10;
const PAGE_BYTES: usize = 4 << 10;

/// The memory that an allocation of `bytes` takes. Common allocators round it up to one of four size
/// classes per power of two.
pub(crate) fn allocated(bytes: usize) -> usize {
    match bytes {
        0 => 0,
        1..=CLASS_BYTES_MAX => bytes.next_multiple_of(((1 << bytes.ilog2()) / 4).max(ALIGN_BYTES)),
        _ => bytes.next_multiple_of(PAGE_BYTES),
    }
}

impl State {
    /// See [`Store::memory_bytes`].
    pub(crate) fn memory_bytes(&self) -> u64 {
        let tables = &self.tables;
        (self.index.memory_bytes() + self.leases.memory_bytes()) as u64
            + tables.leases().len() as u64 * LEASE_BYTES
            + tables.metadata().len() as u64 * RECORD_BYTES
            + tables.metadata_bytes() as u64 * RECORD_COPIES
    }
}

impl Store {
    /// Returns the memory that keys, history, leases and metadata can take. Keys count in full, although
    /// they usually share their prefixes. Deleting keys does not increase it, and compaction releases
    /// it. It excludes the [value cache](Self::cached_bytes) and
    /// the [unflushed frames](Self::unflushed_bytes). Does not block.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        self.shared().stats.memory_bytes.load(Ordering::Relaxed)
    }

    /// Returns the memory that cached values take. It exceeds the limit of the cache by at most an
    /// eighth. Does not block.
    #[must_use]
    pub fn cached_bytes(&self) -> usize {
        self.shared().stats.cached_bytes.load(Ordering::Relaxed)
    }

    /// Replaces [`StoreOptions::value_cache_bytes`](crate::StoreOptions::value_cache_bytes), and
    /// blocks until the cache is within the new limit. Reads and writes continue meanwhile.
    pub fn resize_cache(&self, bytes_max: usize) {
        let shared = self.shared();
        let mut state = shared.state.write();
        state.index.set_cache_limit(bytes_max);
        // Two rounds evict even values that were read just before. Later reads must not prolong this.
        let mut calls_left = 2 * state.index.evictions_per_round();
        while state.index.is_cache_over_limit() && 0 < calls_left {
            state.index.evict();
            calls_left -= 1;
            shared.stats.update_memory(&state);
            RwLockWriteGuard::bump(&mut state);
        }
        shared.stats.update_memory(&state);
    }

    /// Returns the number of leases.
    #[must_use]
    pub fn lease_count(&self) -> usize {
        self.shared().state.read().tables.leases().len()
    }

    /// Returns the number of keys that are attached to a lease, and their total length.
    #[must_use]
    pub fn lease_key_sizes(&self, id: i64) -> (usize, usize) {
        let shared = self.shared();
        let state = shared.state.read();
        state.leases.keys_of(id).fold((0, 0), |(count, bytes), key| (count + 1, bytes + key.len()))
    }

    /// Estimates how much applying `command` adds to [`memory_bytes`](Self::memory_bytes). Assumes
    /// that every put creates a key with no common prefix, and that a transaction takes its larger
    /// branch.
    #[must_use]
    pub fn memory_growth_bytes(command: &StoreCommand) -> u64 {
        match (command, command.request()) {
            (_, Some(Request::Put(put))) => put_growth(put),
            (_, Some(Request::Txn(txn))) => txn.cost_max(&|op| match op {
                RequestOp::Put(put) => put_growth(put),
                _ => 0,
            }),
            (StoreCommand::Lease(LeaseCommand::Grant { .. }), _) => LEASE_BYTES,
            (StoreCommand::Import(import), _) => {
                import.events.iter().map(|event| key_growth(&event.key, event.lease != 0)).sum()
            }
            (StoreCommand::Metadata(command), _) => {
                let records = command.changes().iter().filter_map(|(key, value)| {
                    value.as_ref().map(|value| (key.len() + value.len()) as u64)
                });
                records.map(|bytes| RECORD_BYTES + RECORD_COPIES * bytes).sum()
            }
            _ => 0,
        }
    }
}

fn put_growth(put: &PutRequest) -> u64 {
    key_growth(&put.key, put.lease != 0)
}

fn key_growth(key: &[u8], has_lease: bool) -> u64 {
    let name = allocated(key.len());
    // The index also stores the lease's ID, in an allocation of its own.
    let leased = if has_lease { 2 * LEASED_KEY_BYTES + name } else { 0 };
    KEY_BYTES + (name + name / 4 + leased) as u64
}

#[cfg(test)]
mod tests {
    use super::allocated;
    use crate::{PutRequest, Request, Store, StoreOptions};

    #[test]
    fn keys_share_their_prefixes() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut random = |len: usize| (0..len).map(|_| rng.lowercase()).collect::<String>();
        let mut pods = Vec::new();
        for namespace in 0..100 {
            for _ in 0..20 {
                let set =
                    format!("/registry/pods/team-{namespace:04}/{}-{}", random(16), random(10));
                pods.extend((0..10).map(|_| format!("{set}-{}", random(5))));
            }
        }
        rng.shuffle(&mut pods);
        let numbered = (0..20_000).map(|n| format!("k/{n:098}")).collect();
        for (keys, bytes_max) in [(pods, 125), (numbered, 90)] {
            let options = StoreOptions { background: false, ..StoreOptions::default() };
            let store = Store::in_memory(options).unwrap();
            let put =
                |key: &String| PutRequest { key: key.clone().into(), ..PutRequest::default() };
            let batch: Vec<_> =
                (1..).zip(&keys).map(|(index, key)| (index, 1, Request::Put(put(key)))).collect();
            store.apply(&batch, (batch.len() as u64, 1)).unwrap();
            let per_key = store.shared().state.read().index.allocated_bytes() / keys.len();
            assert!((72..=bytes_max).contains(&per_key), "{per_key} bytes for {}", keys[0]);
        }
    }

    #[test]
    fn allocations_are_rounded_to_size_classes() {
        let sizes = [0, 1, 16, 17, 100, 129, 1024, 1025, 4600, (1 << 20) + 1];
        let expected = [0, 16, 16, 32, 112, 160, 1024, 1280, 5120, (1 << 20) + 4096];
        assert_eq!(sizes.map(allocated), expected);
    }
}
