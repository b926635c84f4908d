//! The files never hold the effects of commands that the Raft log lacks.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use kontiki_disk::sim::SimDisk;
use kontiki_store::{Store, StoreOptions};

use crate::support::{
    apply_compact, apply_put,
    observed::{ObservedState, copy},
    quiet,
    rng::Rng,
    small::{DIR, files},
    store,
};

fn open(disk: &SimDisk) -> Store {
    let options = StoreOptions { segment_bytes: 2_000, checkpoint_bytes: 1_000, ..quiet() };
    Store::open_on(Arc::new(disk.clone()), Path::new(DIR), options).unwrap()
}

fn follow_log(store: &Store) -> Arc<AtomicU64> {
    let durable_log = Arc::new(AtomicU64::new(0));
    let limit = Arc::clone(&durable_log);
    store.follow_log(move || limit.load(Ordering::Relaxed));
    durable_log
}

#[test]
fn every_crash_leaves_exactly_what_the_log_covered_at_the_last_flush() {
    let (disk, mut rng) = (SimDisk::new(), Rng::new(1));
    let store = open(&disk);
    let durable_log = follow_log(&store);
    let mut states = BTreeMap::from([(0, ObservedState::of(&store).unwrap())]);
    let mut had_checkpoint = false;
    for index in 1..200_u64 {
        if index % 10 == 0 {
            apply_compact(&store, store.revision() - 2).unwrap();
        } else {
            apply_put(&store, rng.pick(&["a", "b", "c"]), &"v".repeat(rng.below(200)));
        }
        states.insert(index, ObservedState::of(&store).unwrap());
        // The log never catches up, as under continuous load.
        if rng.one_in(4) {
            durable_log.fetch_max(index.saturating_sub(1 + rng.below(4) as u64), Ordering::Relaxed);
        }
        store.flush().unwrap();
        store.compact_step().unwrap();
        had_checkpoint |= !files(&disk, "ck").is_empty();

        let crashed = disk.fork();
        crashed.crash(index);
        let expected = &states[&durable_log.load(Ordering::Relaxed)];
        assert_eq!(ObservedState::of(&open(&crashed)).unwrap(), *expected, "at {index}");
        assert_eq!(ObservedState::of(&store).unwrap(), states[&index]);
    }
    assert!(had_checkpoint);
}

#[test]
fn a_checkpoint_waits_for_the_log_unless_its_space_is_needed() {
    for is_space_needed in [false, true] {
        let disk = SimDisk::new();
        let store = open(&disk);
        let durable_log = follow_log(&store);
        durable_log.store(1, Ordering::Relaxed);
        apply_put(&store, "a", &"v".repeat(1_000));
        apply_put(&store, "b", "early");
        store.flush().unwrap();
        let finished_and_partial = || {
            while store.compact_step().unwrap() {}
            [files(&disk, "ck").len(), files(&disk, "tmp").len()]
        };
        assert_eq!(finished_and_partial(), [0, 1]);
        if is_space_needed {
            store.remove_checkpoints();
        } else {
            durable_log.store(2, Ordering::Relaxed);
        }
        assert_eq!(finished_and_partial(), [usize::from(!is_space_needed), 0]);
    }
}

#[test]
fn the_limit_survives_a_restore_and_applies_to_closing() {
    let (disk, source) = (SimDisk::new(), store());
    let store = open(&disk);
    follow_log(&store).store(2, Ordering::Relaxed);
    apply_put(&source, "a", "restored");
    copy(&source, &store).unwrap();
    apply_put(&store, "b", "in the log");
    apply_put(&store, "c", "early");
    store.close().unwrap();
    assert_eq!(open(&disk).applied(), (2, 1));
}
