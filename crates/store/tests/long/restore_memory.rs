//! A restore needs no more memory than the state that it ends with.

use kontiki_store::{LeaseCommand, PutRequest, Request, RestoreError, Store, StoreCommand};

use crate::support::{apply_batch, apply_compact, apply_delete, apply_put, delete, put, store};

fn create(store: &Store, prefix: &str, count: usize, lease: i64) {
    // Names that differ early share no prefix, so that few keys take much memory.
    let keys: Vec<String> = (0..count).map(|n| format!("{prefix}/{n}/{:1000}", "")).collect();
    apply_batch(store, &|key| Request::Put(PutRequest { lease, ..put(key, "v") }), &keys);
}

/// Compacts without removing anything from the segments.
fn compact(store: &Store) {
    apply_compact(store, apply_put(store, "last", "")).unwrap();
}

fn restore(source: &Store, target: &Store, bytes_max: u64) -> Result<(), RestoreError> {
    let mut bytes = Vec::new();
    source.snapshot().unwrap().write_to(&mut bytes).unwrap();
    target.restore_within(source.applied(), &mut &bytes[..], bytes_max)?;
    assert_eq!(target.hash_kv(0).unwrap(), source.hash_kv(0).unwrap());
    assert!(target.memory_bytes() <= bytes_max);
    Ok(())
}

fn needed_bytes(source: &Store) -> u64 {
    let target = store();
    restore(source, &target, u64::MAX).unwrap();
    target.memory_bytes()
}

#[test]
fn a_state_above_the_limit_is_rejected_and_the_old_one_remains() {
    for (lease, is_compacted) in [(0, false), (0, true), (1, false)] {
        let source = store();
        let grant = StoreCommand::Lease(LeaseCommand::Grant { id: 1, ttl: 9 });
        source.apply_commands(&[(1, 1, grant)], (1, 1)).unwrap();
        create(&source, "k", 500, lease);
        if is_compacted {
            compact(&source);
        }
        let needed = needed_bytes(&source);
        let target = store();
        apply_put(&target, "old", "state");
        let old = target.hash_kv(0).unwrap();
        for bytes_max in [0, needed / 2, needed - 1] {
            let rejected = restore(&source, &target, bytes_max);
            assert!(matches!(rejected, Err(RestoreError::NeedsMemory { .. })), "{rejected:?}");
            assert_eq!(target.hash_kv(0).unwrap(), old);
        }
        restore(&source, &target, needed).unwrap();
    }
}

#[test]
fn compacted_history_and_deleted_keys_do_not_count() {
    let source = store();
    for prefix in ["a", "c", "e"] {
        create(&source, prefix, 100, 0);
    }
    create(&source, "b", 6_000, 0);
    create(&source, "d", 6_000, 0);
    create(&source, "c", 100, 0);
    assert!(12 << 20 < source.memory_bytes());
    apply_delete(&source, delete("b", "c"));
    apply_delete(&source, delete("d", "e"));
    compact(&source);
    create(&source, "e", 200, 0);
    apply_delete(&source, delete("a/1", "a/2"));
    let target = store();
    restore(&source, &target, 1 << 20).unwrap();
    assert_eq!(target.key_count(), source.key_count());
}
