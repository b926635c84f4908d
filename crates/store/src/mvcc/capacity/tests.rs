//! Commands near the segment size limit, which these tests lower from 4 GiB.

use bytes::Bytes;

use super::*;
use crate::{
    CompactRequest, LeaseCommand, MetadataCommand, Request, Store, StoreCommand, StoreOptions,
    TxnRequest,
};

const SEGMENT_BYTES_MAX: u64 = 4000;

fn store(segment_bytes: u64) -> Store {
    let options = StoreOptions {
        background: false,
        segment_bytes,
        checkpoint_bytes: 5000,
        ..StoreOptions::default()
    };
    let store = Store::in_memory(options).unwrap();
    store.shared().state.write().limits = WriteLimits {
        segment_bytes: SEGMENT_BYTES_MAX,
        copied_bytes: 1000,
        deletion_bytes: u64::MAX,
    };
    store
}

/// Applies a batch and checks the limit. Returns which commands were too large.
fn apply(store: &Store, commands: &[StoreCommand]) -> Vec<bool> {
    let indexed = (store.applied().0 + 1..).zip(commands);
    let batch: Vec<_> = indexed.map(|(index, command)| (index, 1, command.clone())).collect();
    let results = store.apply_commands(&batch, (batch.last().unwrap().0, 1)).unwrap();
    store.flush().unwrap();
    loop {
        for (_, usage) in store.shared().state.read().segments.iter() {
            assert!(usage.header.generation != 0 || usage.end <= SEGMENT_BYTES_MAX, "{usage:?}");
        }
        if !store.compact_step().unwrap() {
            break;
        }
    }
    results.iter().map(|result| matches!(result, Err(StoreError::WriteTooLarge))).collect()
}

fn key(n: usize) -> Bytes {
    format!("{n:048}").into()
}

fn put(n: usize, len: usize, lease: i64) -> RequestOp {
    let value = vec![b'v'; len].into();
    RequestOp::Put(PutRequest { key: key(n), value, lease, ..PutRequest::default() })
}

fn copy(n: usize) -> RequestOp {
    RequestOp::Put(PutRequest { key: key(n), ignore_value: true, ..PutRequest::default() })
}

fn delete(from: usize, to: usize) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key(from), range_end: key(to), prev_kv: false }
}

fn txn(ops: impl IntoIterator<Item = RequestOp>) -> TxnRequest {
    TxnRequest { success: ops.into_iter().collect(), ..TxnRequest::default() }
}

fn command(ops: impl IntoIterator<Item = RequestOp>) -> StoreCommand {
    StoreCommand::Request(Request::Txn(txn(ops)))
}

fn fill(store: &Store, keys: usize, len: usize, lease: i64) {
    apply(store, &(0..keys).map(|n| command([put(n, len, lease)])).collect::<Vec<_>>());
}

#[test]
fn only_bounded_transactions_limit_copied_bytes() {
    let store = store(1000);
    fill(&store, 3, 500, 0);
    let request =
        |keys| Request::Txn(txn([put(9, 1, 0), RequestOp::Txn(txn((0..keys).map(copy)))]));
    let bounded = |keys| StoreCommand::decode(&request(keys).encode_bounded()).unwrap();
    assert_eq!(bounded(3), StoreCommand::Bounded(request(3)));
    assert!(bounded(3).needs_space());
    let before = store.quick_hash();
    assert_eq!(apply(&store, &[bounded(3)]), [true]);
    assert_eq!(store.quick_hash(), before);
    assert_eq!(apply(&store, &[bounded(2), StoreCommand::Request(request(3))]), [false, false]);
}

#[test]
fn commands_larger_than_a_segment_change_nothing() {
    let store = store(1000);
    apply(&store, &[StoreCommand::Lease(LeaseCommand::Grant { id: 1, ttl: 5 })]);
    fill(&store, 50, 100, 1);
    let before = store.quick_hash();
    let commands = [
        command((0..20).map(copy)),
        StoreCommand::Request(Request::DeleteRange(delete(0, 50))),
        StoreCommand::Lease(LeaseCommand::Revoke { id: 1 }),
        StoreCommand::Metadata(MetadataCommand::new(vec![(key(0), Some(vec![0; 4000].into()))])),
    ];
    assert_eq!(apply(&store, &commands), [true; 4]);
    assert_eq!(store.quick_hash(), before);

    let expire = [StoreCommand::Lease(LeaseCommand::Expire { leases: vec![(1, 1)] })];
    apply(&store, &expire);
    assert_eq!((store.key_count(), store.leases().len()), (13, 1), "expiry proceeds in steps");
    apply(&store, &expire);
    assert_eq!((store.key_count(), store.leases().len()), (0, 0));
}

#[test]
fn overlapping_operations_are_sized_exactly() {
    let store = store(1000);
    fill(&store, 20, 10, 0);
    let delete = |from, to| RequestOp::DeleteRange(delete(from, to));
    let ops =
        [copy(0), put(1, 70, 0), copy(1), put(30, 5, 0), delete(0, 9), put(2, 1, 0), delete(0, 40)];
    let size = store.shared().state.read().write_size(ops.iter().filter_map(WriteOp::of));
    let before = store.size_in_use_bytes();
    apply(&store, &[command(ops)]);
    assert_eq!((size.records, size.copied), (store.size_in_use_bytes() - before, 80));
}

#[test]
fn tombstones_that_compaction_retains_do_not_count_toward_the_quota() {
    let store = store(1000);
    let compact = || {
        let request = CompactRequest { revision: store.revision(), physical: false };
        apply(&store, &[StoreCommand::Request(Request::Compact(request))]);
        (store.size_in_use_bytes(), store.quota_usage_bytes())
    };
    let record_bytes = tombstone_bytes(&key(0));
    fill(&store, 20, 0, 0);
    assert_eq!(compact(), (20 * record_bytes, 20 * record_bytes));
    apply(&store, &[command([RequestOp::DeleteRange(delete(0, 18))])]);
    assert_eq!(compact(), (20 * record_bytes, 2 * record_bytes));
    apply(&store, &[command([put(0, 0, 0)])]);
    assert_eq!(compact(), (3 * record_bytes, 3 * record_bytes));
}

#[test]
fn results_do_not_depend_on_batching_or_segment_size() {
    let commands: Vec<_> = (0..600_u16)
        .map(|step| {
            let (n, id) = (usize::from(step), i64::from(step));
            match step % 7 {
                0 => command((0..=n % 5).map(copy)),
                1 => StoreCommand::Lease(LeaseCommand::Grant { id, ttl: 5 }),
                2 => StoreCommand::Lease(LeaseCommand::Renew { ids: (0..id).collect() }),
                3 => {
                    let value = (n % 4 != 0).then(|| vec![0; n].into());
                    StoreCommand::Metadata(MetadataCommand::new(vec![(key(n % 3), value)]))
                }
                4 => {
                    let compact = CompactRequest { revision: id / 8, physical: false };
                    StoreCommand::Request(Request::Compact(compact))
                }
                _ => command([put(n % 5, n * 37 % 1100, 0)]),
            }
        })
        .collect();
    let run = |batch, segment_bytes| {
        let store = store(segment_bytes);
        let rejected: Vec<_> = commands.chunks(batch).flat_map(|it| apply(&store, it)).collect();
        let (before, mut snapshot) = (store.quick_hash(), Vec::new());
        store.snapshot().unwrap().write_to(&mut snapshot).unwrap();
        store.restore(store.applied(), &mut &snapshot[..]).unwrap();
        assert_eq!(store.quick_hash().tables, before.tables);
        (rejected, before, store.hash_kv(0).unwrap())
    };
    let expected = run(1, 500);
    assert!(expected.0.contains(&true));
    assert_eq!(run(600, 500), expected);
    assert_eq!(run(13, 1 << 20), expected);
}
