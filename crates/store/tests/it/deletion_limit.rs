//! The limit on the tombstones of one command.

use kontiki_disk::sim::SimDisk;
use kontiki_store::{
    LeaseCommand, PutRequest, Request, RequestOp, Store, StoreCommand, StoreError,
};

use crate::support::{apply_batch, delete, observed::ObservedState, put, small::open, store, txn};

/// The tombstone of a key of [`leased`].
const TOMBSTONE_BYTES: u64 = 52 + 3;

fn apply(store: &Store, command: StoreCommand, bytes_max: u64) -> Result<(), StoreError> {
    let index = store.applied().0 + 1;
    let outcomes = store.apply_limited(&[(index, 1, command)], (index, 1), |_| Some(bytes_max));
    outcomes.unwrap().remove(0).map(drop)
}

/// Returns a store whose keys `k10` to `k19` are attached to lease 7.
fn leased() -> Store {
    let store = store();
    apply(&store, StoreCommand::Lease(LeaseCommand::Grant { id: 7, ttl: 9 }), 0).unwrap();
    let keys: Vec<String> = (10..20).map(|n| format!("k{n}")).collect();
    apply_batch(&store, &|key| Request::Put(PutRequest { lease: 7, ..put(key, "v") }), &keys);
    store
}

#[test]
fn a_deletion_above_its_limit_changes_nothing() {
    let overlapping = [("k10", "k17"), ("k13", "l")]
        .map(|(key, end)| RequestOp::DeleteRange(delete(key, end)))
        .to_vec();
    let nested = txn(vec![RequestOp::Txn(txn(overlapping))]);
    for command in [
        StoreCommand::Request(Request::DeleteRange(delete("k", "l"))),
        StoreCommand::Bounded(Request::Txn(nested)),
        StoreCommand::Lease(LeaseCommand::Revoke { id: 7 }),
    ] {
        let (store, needed) = (leased(), 10 * TOMBSTONE_BYTES);
        assert!(command.may_delete_many());
        assert_eq!((store.deletion_bytes(&command), store.deletable_bytes()), (needed, needed));
        let error = apply(&store, command.clone(), needed - 1).unwrap_err();
        assert!(matches!(error, StoreError::DeletionTooLarge { bytes, .. } if bytes == needed));
        assert_eq!((store.key_count(), store.revision(), store.leases().len()), (10, 11, 1));
        apply(&store, command, needed).unwrap();
        assert_eq!((store.key_count(), store.revision()), (0, 12));
    }
}

#[test]
fn a_single_key_can_always_be_deleted() {
    let (store, command) = (leased(), Request::DeleteRange(delete("k10", "")));
    assert!(!StoreCommand::Request(command.clone()).may_delete_many());
    apply(&store, StoreCommand::Request(command), 0).unwrap();
    assert_eq!(store.key_count(), 9);
}

#[test]
fn an_expiry_above_its_limit_spans_revisions() {
    let store = leased();
    let expire = StoreCommand::Lease(LeaseCommand::Expire { leases: vec![(7, 1)] });
    for (limit, keys, leases) in [(4, 6, 1), (0, 5, 1), (5, 0, 0)] {
        apply(&store, expire.clone(), limit * TOMBSTONE_BYTES).unwrap();
        assert_eq!((store.key_count(), store.leases().len()), (keys, leases));
    }
    assert_eq!(store.revision(), 14);
}

#[test]
fn a_partly_expired_lease_can_be_neither_renewed_nor_used() {
    let store = leased();
    let expire = StoreCommand::Lease(LeaseCommand::Expire { leases: vec![(7, 1)] });
    apply(&store, expire.clone(), 4 * TOMBSTONE_BYTES).unwrap();
    apply(&store, StoreCommand::Lease(LeaseCommand::Renew { ids: vec![7] }), 0).unwrap();
    let attach = StoreCommand::Request(Request::Put(PutRequest { lease: 7, ..put("a", "v") }));
    assert!(matches!(apply(&store, attach.clone(), 0), Err(StoreError::LeaseNotFound)));
    apply(&store, expire, 6 * TOMBSTONE_BYTES).unwrap();
    assert_eq!((store.key_count(), store.leases().len()), (0, 0));

    // Its ID can be used again.
    apply(&store, StoreCommand::Lease(LeaseCommand::Grant { id: 7, ttl: 9 }), 0).unwrap();
    apply(&store, attach, 0).unwrap();
}

#[test]
fn a_lease_that_fits_the_limit_expires_in_one_revision() {
    let store = leased();
    apply(&store, StoreCommand::Lease(LeaseCommand::Grant { id: 8, ttl: 9 }), 0).unwrap();
    let granted_at = store.applied().0;
    apply_batch(
        &store,
        &|key| Request::Put(PutRequest { lease: 8, ..put(key, "v") }),
        &["k20".into()],
    );
    let expire =
        StoreCommand::Lease(LeaseCommand::Expire { leases: vec![(8, granted_at), (7, 1)] });
    for keys in [10, 0] {
        apply(&store, expire.clone(), 10 * TOMBSTONE_BYTES).unwrap();
        assert_eq!(store.key_count(), keys);
    }
}

#[test]
fn a_large_deletion_between_other_commands_survives_a_restart() {
    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    let keys: Vec<String> = (0..50).map(|n| format!("k{n}{}", "x".repeat(100_000))).collect();
    apply_batch(&store, &|key| Request::Put(put(key, "v")), &keys);
    let command = |key: &str| match key {
        "k" => Request::DeleteRange(delete("k", "l")),
        _ => Request::Put(put(key, "v")),
    };
    apply_batch(&store, &command, &["a", "k", "z"].map(String::from));
    let expected = ObservedState::of(&store).unwrap();
    drop(store);
    let store = open(&disk).unwrap();
    assert_eq!((store.key_count(), ObservedState::of(&store).unwrap()), (2, expected));
}
