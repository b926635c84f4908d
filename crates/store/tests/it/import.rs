//! Events with explicit revisions, and the reset that precedes them.

use std::ops::ControlFlow;

use kontiki_store::{
    ImportCommand, KeyValue, LeaseCommand, PutRequest, Request, Store, StoreCommand, StoreError,
    StoreOptions,
};

fn options() -> StoreOptions {
    StoreOptions { background: false, ..StoreOptions::default() }
}

fn apply(store: &Store, command: StoreCommand) -> Result<(), StoreError> {
    let at = (store.applied().0 + 1, 1);
    store.apply_commands(&[(at.0, at.1, command)], at).unwrap().remove(0).map(drop)
}

fn import(store: &Store, events: &[KeyValue], compacts: bool) -> Result<(), StoreError> {
    let mut command = ImportCommand::default();
    (command.events, command.compacts) = (events.to_vec(), compacts);
    apply(store, StoreCommand::Import(command))
}

fn event(key: &'static str, create_revision: i64, mod_revision: i64, version: i64) -> KeyValue {
    KeyValue { key: key.into(), create_revision, mod_revision, version, ..KeyValue::default() }
}

fn history(store: &Store) -> Vec<(Vec<u8>, i64, i64, i64)> {
    let mut all = Vec::new();
    let scanned = store.scan_events(store.compact_revision(), &mut |it| {
        all.push((it.key.to_vec(), it.create_revision, it.mod_revision, it.version));
        ControlFlow::Continue(())
    });
    scanned.unwrap();
    all
}

#[test]
fn a_revision_continues_after_a_restart_and_a_snapshot() {
    let events =
        [event("a", 3, 7, 2), event("b", 9, 9, 1), event("gone", 0, 9, 0), event("c", 4, 9, 5)];
    let whole = Store::in_memory(options()).unwrap();
    import(&whole, &events, false).unwrap();
    let expected =
        events.iter().map(|it| (it.key.to_vec(), it.create_revision, it.mod_revision, it.version));
    assert!(expected.eq(history(&whole)));

    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), options()).unwrap();
    import(&store, &events[..2], false).unwrap();
    store.close().unwrap();
    let store = Store::open(dir.path(), options()).unwrap();
    import(&store, &events[1..3], false).unwrap();
    let (copy, mut snapshot) = (Store::in_memory(options()).unwrap(), Vec::new());
    store.snapshot().unwrap().write_to(&mut snapshot).unwrap();
    copy.restore(store.applied(), &mut &snapshot[..]).unwrap();
    import(&copy, &events[1..], false).unwrap();
    assert_eq!(history(&copy), history(&whole));
    assert_eq!(copy.hash_kv(0).unwrap(), whole.hash_kv(0).unwrap());
}

/// Every sequence that one transaction can produce for a key, interrupted at every position and
/// then repeated from its start.
#[test]
fn a_key_is_deleted_and_put_in_one_revision() {
    let (delete, put) = (event("a", 0, 9, 0), event("a", 9, 9, 1));
    let import = |store: &Store, events: &[(&KeyValue, bool)], compacts| {
        let mut command = ImportCommand::default();
        (command.events, command.follows_deletion) =
            events.iter().map(|(event, follows)| ((*event).clone(), *follows)).unzip();
        command.compacts = compacts;
        apply(store, StoreCommand::Import(command)).unwrap();
    };
    for events in [
        &[(&delete, false), (&put, true)][..],
        &[(&delete, false), (&put, true), (&delete, true)],
        &[(&put, false), (&delete, false)],
    ] {
        for (interrupted_at, batch) in (0..=events.len()).flat_map(|at| [(at, 1), (at, 3)]) {
            let store = Store::in_memory(options()).unwrap();
            import(&store, &events[..interrupted_at], false);
            events.chunks(batch).for_each(|events| import(&store, events, false));
            let versions = history(&store).into_iter().map(|it| it.3);
            assert!(versions.eq(events.iter().map(|it| it.0.version)), "{:?}", history(&store));

            import(&store, &[], true);
            let keys = store.key_count();
            import(&store, events, false);
            assert_eq!(store.key_count(), keys);
        }
    }
}

/// A log entry of the previous release must have the same result when it is replayed.
#[test]
fn a_command_without_follows_deletion_skips_a_put_after_a_deletion() {
    let store = Store::in_memory(options()).unwrap();
    import(&store, &[event("a", 0, 9, 0), event("a", 9, 9, 1)], false).unwrap();
    assert_eq!(history(&store), [(b"a".to_vec(), 0, 9, 0)]);
}

#[test]
fn an_invalid_event_rejects_the_whole_command() {
    let store = Store::in_memory(options()).unwrap();
    import(&store, &[event("a", 5, 5, 1)], true).unwrap();
    let (hash, valid) = (store.quick_hash(), event("b", 6, 6, 1));
    for events in [
        [event("b", 4, 4, 1), valid.clone()],
        [event("b", 5, 5, 1), valid.clone()], // compacted
        [event("c", 7, 7, 1), valid.clone()],
        [valid.clone(), event("", 7, 7, 1)],
        [valid.clone(), event("c", 8, 7, 1)],
        [valid.clone(), event("c", 7, 7, -1)],
        [valid.clone(), event("c", 7, 7, 0)],
        [valid.clone(), event("c", 7, i64::MAX, 1)],
    ] {
        assert!(
            matches!(import(&store, &events, false), Err(StoreError::InvalidImport)),
            "{events:?}"
        );
    }
    let leased = [KeyValue { lease: 7, ..valid }];
    assert!(matches!(import(&store, &leased, false), Err(StoreError::LeaseNotFound)));
    assert_eq!(store.quick_hash(), hash);
}

#[test]
fn a_reset_keeps_leases_and_metadata() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), options()).unwrap();
    apply(&store, StoreCommand::Lease(LeaseCommand::Grant { id: 7, ttl: 9 })).unwrap();
    let put = PutRequest { key: "a".into(), lease: 7, ..PutRequest::default() };
    apply(&store, StoreCommand::Request(Request::Put(put))).unwrap();
    let changes = store.quick_hash().changes;
    store.reset((3, 1), &[("note".into(), Some("x".into()))]).unwrap();
    assert_eq!(store.quick_hash().changes, changes);
    drop(store);

    let store = Store::open(dir.path(), options()).unwrap();
    assert_eq!((store.revision(), store.key_count(), store.applied()), (1, 0, (3, 1)));
    assert_eq!((store.leases().len(), store.lease_keys(7).len()), (1, 0));
    assert_eq!(store.metadata(b""), [("note".into(), "x".into())]);
    import(&store, &[event("b", 2, 2, 1)], false).unwrap();
    assert_eq!(history(&store), [(b"b".to_vec(), 2, 2, 1)]);
}
