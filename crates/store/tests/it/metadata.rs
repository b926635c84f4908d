//! The metadata table: semantics, hashing and durability.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use kontiki_store::{
    Bytes, CompactRequest, LeaseCommand, MetadataCommand, OpenError, Outcome, Request, Store,
    StoreCommand, StoreOptions, WatchRequest,
};

use crate::support::{
    self, bytes, compact_fully,
    disk::{DiskExt, MemoryDisk},
    put, quiet,
    rng::Rng,
};

fn open(disk: &MemoryDisk) -> Result<Store, OpenError> {
    let options = StoreOptions { segment_bytes: 700, checkpoint_bytes: 4000, ..quiet() };
    Store::open_on(Arc::new(disk.clone()), Path::new("/kv"), options)
}

/// Builds a command, and checks its encoding on the way.
fn update(changes: &[(&str, Option<&str>)]) -> StoreCommand {
    let changes = changes.iter().map(|(key, value)| (bytes(key), value.map(bytes)));
    let command = MetadataCommand::new(changes.collect());
    let encoded = command.encode();
    assert!((0..encoded.len()).all(|len| StoreCommand::decode(&encoded[..len]).is_err()));
    assert_eq!(StoreCommand::decode(&encoded), Ok(StoreCommand::Metadata(command.clone())));
    StoreCommand::Metadata(command)
}

fn apply(store: &Store, command: StoreCommand) -> Outcome {
    let index = store.applied().0 + 1;
    store.apply_commands(&[(index, 1, command)], (index, 1)).unwrap().remove(0).unwrap()
}

#[test]
fn updates_do_not_affect_the_key_space() {
    let store = support::store();
    let stream = store.open_watch_stream(Arc::new(|| {}));
    let all = WatchRequest { key: bytes("\0"), range_end: bytes("\0"), ..Default::default() };
    store.watch(&stream, &all).unwrap();
    let before = store.quick_hash().state;
    let command = update(&[
        ("u/b", Some("")),
        ("u/a", Some("1")),
        ("u/c", Some("2")),
        ("u/c", None),
        ("v", Some("3")),
    ]);
    assert!(!command.needs_space());
    assert_eq!(apply(&store, command), Outcome::Metadata { revision: 1 });
    assert_eq!(store.metadata(b"u/"), [(bytes("u/a"), bytes("1")), (bytes("u/b"), bytes(""))]);
    assert_eq!((store.revision(), store.quick_hash().state), (1, before));
    assert!(stream.take(usize::MAX).is_none());
}

#[test]
fn the_hash_covers_both_tables() {
    let store = support::store();
    let mut seen = vec![0];
    for command in [
        update(&[("a", Some("b"))]),
        update(&[("a", Some("c"))]),
        update(&[("a", None), ("c", Some("a"))]),
        StoreCommand::Lease(LeaseCommand::Grant { id: 1, ttl: 5 }),
        StoreCommand::Lease(LeaseCommand::Renew { ids: vec![1] }),
        update(&[("c", None)]),
    ] {
        apply(&store, command);
        assert!(!seen.contains(&store.quick_hash().tables));
        seen.push(store.quick_hash().tables);
    }
    apply(&store, StoreCommand::Lease(LeaseCommand::Revoke { id: 1 }));
    assert_eq!(store.quick_hash().tables, 0);
}

#[test]
fn a_table_larger_than_a_segment_is_not_rewritten_for_each_change() {
    let store = open(&MemoryDisk::default()).unwrap();
    apply(&store, update(&[("large", Some(&"x".repeat(20_000)))]));
    compact_fully(&store);
    let before = store.size_bytes();
    for n in 0..500 {
        apply(&store, update(&[("small", Some(&n.to_string()))]));
        store.flush().unwrap();
    }
    assert!(store.size_bytes() - before < 500 * 250);
    compact_fully(&store);
    assert!(store.size_bytes() < 65_000, "obsolete listings are reclaimed");
}

#[test]
fn the_first_record_upgrades_the_format_version() {
    let version = |disk: &MemoryDisk| disk.bytes(Path::new("/kv/STATE"))[16];
    let disk = MemoryDisk::default();
    let store = open(&disk).unwrap();
    apply(&store, StoreCommand::Lease(LeaseCommand::Grant { id: 1, ttl: 5 }));
    apply(&store, update(&[("a", None)]));
    store.flush().unwrap();
    assert_eq!(version(&disk), 2);
    apply(&store, update(&[("a", Some("1"))]));
    store.flush().unwrap();
    assert_eq!(version(&disk), 3);

    // Older frames still hold the record after it is deleted.
    apply(&store, update(&[("a", None)]));
    store.close().unwrap();
    let (store, mut snapshot) = (open(&disk).unwrap(), Vec::new());
    store.snapshot().unwrap().write_to(&mut snapshot).unwrap();
    store.close().unwrap();
    let target = MemoryDisk::default();
    open(&target).unwrap().restore((9, 1), &mut &snapshot[..]).unwrap();
    assert_eq!((version(&disk), version(&target)), (3, 3));
}

/// The metadata and the hash of the tables.
type Contents = (Vec<(Bytes, Bytes)>, u64);

fn contents(store: &Store) -> Contents {
    (store.metadata(b""), store.quick_hash().tables)
}

/// Returns random commands, and the expected contents at each applied index.
fn workload(rng: &mut Rng, with_leases: bool) -> (Vec<StoreCommand>, Vec<Contents>) {
    let (reference, mut model) = (support::store(), BTreeMap::new());
    let (mut commands, mut expected) = (Vec::new(), vec![contents(&reference)]);
    for id in 1..=80 {
        let (key, value) = (rng.below(12).to_string(), "v".repeat(rng.below(300)));
        let revision = reference.revision();
        let command = match rng.below(8) {
            0 if with_leases => StoreCommand::Lease(LeaseCommand::Grant { id, ttl: 5 }),
            1 if reference.compact_revision() < revision => {
                StoreCommand::Request(Request::Compact(CompactRequest {
                    revision,
                    physical: false,
                }))
            }
            2 | 3 => StoreCommand::Request(Request::Put(put("k", &value))),
            4 => {
                model.remove(key.as_bytes());
                update(&[(&key, None)])
            }
            _ => {
                model.insert(bytes(&key), bytes(&value));
                update(&[(&key, Some(&value))])
            }
        };
        apply(&reference, command.clone());
        commands.push(command);
        expected.push((model.clone().into_iter().collect(), reference.quick_hash().tables));
    }
    (commands, expected)
}

/// Applies `commands` until the disk fails. Returns the durable index.
fn run(store: &Store, commands: &[StoreCommand]) -> u64 {
    drop((1..).zip(commands).try_for_each(|(index, command)| {
        store.apply_commands(&[(index, 1, command.clone())], (index, 1))?;
        if index % 3 == 0 {
            store.flush()?;
        }
        store.compact_step().map(drop)
    }));
    store.durable_applied()
}

/// Compaction between the crashes must not rely on a segment whose first frame was lost.
#[test]
fn tables_match_the_applied_index_after_two_crashes_at_any_point() {
    for seed in 0..4 {
        let mut rng = Rng::new(seed);
        let (commands, expected) = workload(&mut rng, seed % 2 == 0);
        let complete = MemoryDisk::default();
        run(&open(&complete).unwrap(), &commands);
        for call in 0..complete.calls() {
            let mut disk = MemoryDisk::default();
            disk.fail_after(call);
            let durable = open(&disk).map_or(0, |store| run(&store, &commands));
            for _ in 0..2 {
                disk = disk.crash_randomly(&mut rng);
                let store = open(&disk).unwrap();
                assert!(durable <= store.applied().0);
                let applied = usize::try_from(store.applied().0).unwrap();
                assert_eq!(contents(&store), expected[applied], "seed {seed}, call {call}");
                while store.compact_step().unwrap() {}
            }
        }
    }
}

#[test]
fn snapshots_freeze_and_replace_the_tables() {
    let (commands, expected) = workload(&mut Rng::new(1), true);
    for (applied, expected) in expected.iter().enumerate() {
        let source = open(&MemoryDisk::default()).unwrap();
        run(&source, &commands[..applied]);
        let snapshot = source.snapshot().unwrap();
        apply(&source, update(&[("later", Some("x"))]));
        assert_eq!(snapshot.live_keys(&|| true).unwrap().metadata(), expected.0);
        let mut encoded = Vec::new();
        snapshot.write_to(&mut encoded).unwrap();

        let disk = MemoryDisk::default();
        let target = open(&disk).unwrap();
        apply(&target, update(&[("stale", Some("x"))]));
        target.restore((100, 1), &mut &encoded[..]).unwrap();
        assert_eq!(&contents(&target), expected);
        compact_fully(&target);
        target.close().unwrap();
        assert_eq!(&contents(&open(&disk).unwrap()), expected);
    }
}
