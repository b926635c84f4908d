//! Checks leases against a reference model, across compaction, restarts and snapshots.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use kontiki_disk::MemoryDisk;

use super::*;
use crate::{CompactRequest, Outcome, Request, Store, StoreCommand, StoreOptions};

fn options() -> StoreOptions {
    StoreOptions {
        background: false,
        segment_bytes: 2 << 10,
        checkpoint_bytes: 6 << 10,
        value_cache_bytes: 0,
        secret: 1,
        ..StoreOptions::default()
    }
}

struct Harness {
    disk: Arc<MemoryDisk>,
    store: Store,
    index: u64,
    seed: u64,
}

impl Harness {
    fn new(seed: u64) -> Self {
        let disk = Arc::new(MemoryDisk::default());
        let store = Store::open_on(Arc::clone(&disk) as _, Path::new("/s"), options()).unwrap();
        Self { disk, store, index: 0, seed }
    }

    fn below(&mut self, below: u64) -> u64 {
        self.seed =
            self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963);
        (self.seed >> 33) % below
    }

    fn apply(&mut self, command: StoreCommand) -> Result<Outcome, StoreError> {
        self.index += 1;
        let at = (self.index, 1);
        self.store.apply_commands(&[(at.0, at.1, command)], at).unwrap().remove(0)
    }

    fn lease(&mut self, command: &LeaseCommand) -> Result<LeaseResponse, StoreError> {
        // Round-trip the command through the log encoding.
        let command = StoreCommand::decode(&command.encode()).unwrap();
        self.apply(command).map(|outcome| match outcome {
            Outcome::Lease(response) => response,
            other => panic!("{other:?}"),
        })
    }

    fn put(&mut self, key: &str, lease: i64) -> Result<Outcome, StoreError> {
        let put = PutRequest { key: key.to_owned().into(), lease, ..PutRequest::default() };
        self.apply(StoreCommand::Request(Request::Put(put)))
    }

    /// All leases with their keys.
    fn found(&self) -> BTreeMap<i64, (i64, u64, Vec<Bytes>)> {
        let leases = self.store.leases().into_iter();
        leases.map(|it| (it.id, (it.ttl, it.renewed_at, self.store.lease_keys(it.id)))).collect()
    }

    fn reopen(&mut self) {
        let fresh = Store::in_memory(options()).unwrap();
        std::mem::replace(&mut self.store, fresh).close().unwrap();
        let disk = Arc::clone(&self.disk) as _;
        self.store = Store::open_on(disk, Path::new("/s"), options()).unwrap();
        assert_eq!(self.store.applied().0, self.index);
    }

    fn restore(&mut self) {
        let mut snapshot = Vec::new();
        self.store.snapshot().unwrap().write_to(&mut snapshot).unwrap();
        self.store.restore((self.index, 1), &mut &snapshot[..]).unwrap();
    }
}

#[test]
fn leases_survive_compaction_restarts_and_restores() {
    let mut restarts = 0;
    for seed in 0..30 {
        let mut env = Harness::new(seed);
        let mut reference: BTreeMap<i64, (i64, u64, Vec<Bytes>)> = BTreeMap::new();
        for _ in 0..500 {
            let id = i64::try_from(env.below(8)).unwrap() + 1;
            let known = reference.get(&id).cloned();
            match env.below(16) {
                0..=2 => {
                    let granted = env.lease(&LeaseCommand::Grant { id, ttl: id * 10 });
                    assert_eq!(granted.is_ok(), known.is_none());
                    reference.entry(id).or_insert((id * 10, env.index, Vec::new()));
                }
                3 => {
                    let revoked = env.lease(&LeaseCommand::Revoke { id });
                    assert_eq!(revoked.is_ok(), reference.remove(&id).is_some());
                }
                4 => {
                    let renewed = env.lease(&LeaseCommand::Renew { ids: vec![id, 99] }).unwrap();
                    let LeaseResponse::Renewed { ttls, .. } = renewed else { panic!() };
                    assert_eq!(ttls, [known.map(|it| it.0), None]);
                    if let Some(it) = reference.get_mut(&id) {
                        it.1 = env.index;
                    }
                }
                5 => {
                    // Half of the expiry commands are stale.
                    let staleness = env.below(2);
                    let renewed_at = known.map_or(0, |it| it.1).saturating_sub(staleness);
                    let revision = env.store.revision();
                    env.lease(&LeaseCommand::Expire { leases: vec![(id, renewed_at)] }).unwrap();
                    if staleness == 0 {
                        let keys = reference.remove(&id).map_or(0, |it| it.2.len());
                        assert_eq!(env.store.revision(), revision + i64::from(0 < keys));
                    }
                }
                6 if env.below(4) == 0 => {
                    env.reopen();
                    restarts += 1;
                }
                7 if env.below(4) == 0 => env.restore(),
                8 => {
                    let revision = env.store.revision();
                    let compact = CompactRequest { revision, physical: false };
                    drop(env.apply(StoreCommand::Request(Request::Compact(compact))));
                }
                9 => {
                    env.store.flush().unwrap();
                    while env.store.compact_step().unwrap() {}
                }
                _ => {
                    let key = format!("key-{}", env.below(20));
                    let lease = if env.below(3) == 0 { 0 } else { id };
                    if env.put(&key, lease).is_ok() {
                        let key = Bytes::from(key);
                        reference.values_mut().for_each(|it| it.2.retain(|other| *other != key));
                        if let Some(it) = reference.get_mut(&lease) {
                            it.2.push(key);
                            it.2.sort();
                        }
                    } else {
                        assert!(lease != 0 && known.is_none());
                    }
                }
            }
            assert_eq!(env.found(), reference, "seed {seed}, command {}", env.index);
        }
        env.reopen();
        assert_eq!(env.found(), reference, "seed {seed}, final state");
    }
    assert!(0 < restarts);
}

/// All keys of a lease are deleted in one revision, and watchers see them together.
#[test]
fn the_keys_of_a_lease_are_deleted_in_one_revision() {
    let mut env = Harness::new(1);
    env.lease(&LeaseCommand::Grant { id: 7, ttl: 10 }).unwrap();
    for key in ["b", "a", "c"] {
        env.put(key, 7).unwrap();
    }
    env.put("c", 0).unwrap(); // not attached to the lease
    let stream = env.store.open_watch_stream(Arc::new(|| {}));
    let all = crate::WatchRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
    env.store.watch(&stream, &all).unwrap();
    let revision = env.store.revision();
    env.lease(&LeaseCommand::Revoke { id: 7 }).unwrap();
    let Some(crate::Told::Events(_, events)) = stream.take(1 << 20) else { panic!() };
    let received: Vec<_> =
        events.iter().map(|it| (it.kv.key.clone(), it.kv.mod_revision)).collect();
    assert_eq!(received, [("a".into(), revision + 1), ("b".into(), revision + 1)]);
}

/// A checkpoint rewrites all leases, which must not trigger another checkpoint.
#[test]
fn many_leases_do_not_cause_endless_checkpoints() {
    let options =
        StoreOptions { background: false, checkpoint_bytes: 500, ..StoreOptions::default() };
    let store = Store::in_memory(options).unwrap();
    let grant = |id| StoreCommand::Lease(LeaseCommand::Grant { id, ttl: 10 });
    let leases: Vec<_> = (1..=100_i64).map(|id| (id.unsigned_abs(), 1, grant(id))).collect();
    store.apply_commands(&leases, (100, 1)).unwrap();
    let put =
        PutRequest { key: "k".into(), value: vec![b'v'; 5_000].into(), ..PutRequest::default() };
    store.apply(&[(101, 1, Request::Put(put))], (101, 1)).unwrap();
    store.flush().unwrap();
    let steps = (0..1_000).take_while(|_| store.compact_step().unwrap()).count();
    assert!(0 < steps && steps < 1_000, "maintenance is not done after {steps} steps");
}

/// Every segment starts with all leases. If they fill it, that must not trigger another segment
/// immediately.
#[test]
fn many_leases_do_not_cause_a_segment_per_command() {
    let options = StoreOptions { background: false, segment_bytes: 300, ..StoreOptions::default() };
    let store = Store::in_memory(options).unwrap();
    let grant = |id| StoreCommand::Lease(LeaseCommand::Grant { id, ttl: 10 });
    let leases: Vec<_> = (1..=100_i64).map(|id| (id.unsigned_abs(), 1, grant(id))).collect();
    store.apply_commands(&leases, (100, 1)).unwrap();
    let truncate_and_sync = || {
        store.flush().unwrap();
        while store.compact_step().unwrap() {}
        store.shared().flushed.lock().since_checkpoint
    };
    truncate_and_sync();
    let written = truncate_and_sync();
    assert_eq!(truncate_and_sync(), written, "nothing was applied");
    for index in 101..=200 {
        let key = Bytes::from(index.to_string());
        let put = PutRequest { key, value: "v".into(), ..PutRequest::default() };
        store.apply(&[(index, 1, Request::Put(put))], (index, 1)).unwrap();
    }
    let leases = 100 * LEASE_ENTRY_BYTES as u64;
    assert!(
        truncate_and_sync() < written + 20 * leases,
        "all leases are written with each command"
    );
}
