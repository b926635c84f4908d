//! The peak memory of recovery. Each test reopens its store in a child process, which is this test
//! binary, and reads the peak resident size of that process.
#![cfg(target_os = "linux")]
#![expect(clippy::print_stdout, reason = "the child reports to its parent")]

use std::{env, ops::Range, path::Path, process::Command, thread};

use kontiki_store::{Request, Store, StoreOptions};
use kontiki_test_support::procfs;

use crate::support::{apply_batch, apply_compact, apply_delete, apply_put, delete, put, quiet};

/// How far recovery may exceed the memory that the store was served with.
const EXCESS_MAX: u64 = 32 << 20;

/// Set in the child, to the directory that it opens.
const CHILD_DIR: &str = "KONTIKI_TEST_RECOVER";

fn recover(dir: &Path) {
    let before = procfs::resident_bytes(std::process::id()).unwrap();
    let store = Store::open(dir, StoreOptions::default()).unwrap();
    let peak = procfs::peak_bytes(std::process::id()).unwrap() - before;
    println!("\nrecovered {peak} {}", store.quick_hash().state);
}

/// Runs `fill`, which returns the most memory that serving needs. Then recovers without a checkpoint
/// and with one.
fn assert_bounded(fill: impl FnOnce(&Store) -> u64) {
    if let Some(dir) = env::var_os(CHILD_DIR) {
        return recover(dir.as_ref());
    }
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions { value_cache_bytes: 0, checkpoint_bytes: u64::MAX, ..quiet() };
    let store = Store::open(dir.path(), options).unwrap();
    let served = fill(&store);
    let hash = store.quick_hash().state;
    store.close().unwrap();
    for has_checkpoint in [true, false] {
        if !has_checkpoint {
            Store::open(dir.path(), quiet()).unwrap().remove_checkpoints();
        }
        let output = Command::new(env::current_exe().unwrap())
            .args([thread::current().name().unwrap(), "--exact", "--nocapture"])
            .env(CHILD_DIR, dir.path())
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        let line = text.lines().find_map(|line| line.strip_prefix("recovered "));
        let (peak, found) = line.unwrap_or_else(|| panic!("{output:?}")).split_once(' ').unwrap();
        let peak: u64 = peak.parse().unwrap();
        let report = format!("{peak} bytes for {served}, checkpoint: {has_checkpoint}");
        println!("{report}");
        assert_eq!(found, hash.to_string());
        assert!(peak <= served + EXCESS_MAX, "{report}");
    }
}

/// Puts a key for each number.
fn put_all(store: &Store, numbers: Range<u64>, key: impl Fn(u64) -> String) {
    for start in numbers.clone().step_by(2_000) {
        let keys: Vec<_> = (start..numbers.end.min(start + 2_000)).map(&key).collect();
        apply_batch(store, &|key| Request::Put(put(key, "v")), &keys);
    }
}

fn scattered(number: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[test]
fn many_keys() {
    assert_bounded(|store| {
        put_all(store, 0..400_000, |n| format!("/registry/pods/default/{:016x}", scattered(n)));
        store.memory_bytes()
    });
}

#[test]
fn a_long_history_that_is_compacted() {
    assert_bounded(|store| {
        // Every other version is of one key, which takes a large block in a checkpoint.
        put_all(store, 0..500_000, |n| format!("{:040}", n % 2 * (n % 1_000)));
        apply_compact(store, store.revision() - 1_000).unwrap();
        1 << 20
    });
}

#[test]
fn a_large_deletion() {
    assert_bounded(|store| {
        put_all(store, 0..100_000, |n| format!("k{n:0400}"));
        apply_delete(store, delete("k", "l"));
        store.memory_bytes()
    });
}

/// The files still hold the keys of all rounds, but the store never held more than one round.
#[test]
fn rounds_of_filling_and_deleting() {
    assert_bounded(|store| {
        let mut served = 0;
        for round in 0..4 {
            put_all(store, 0..16_000, |n| format!("k{round}{:016x}{:01000}", scattered(n), 0));
            served = served.max(store.memory_bytes());
            apply_delete(store, delete("k", "l"));
            apply_compact(store, apply_put(store, "last", "")).unwrap();
            store.flush().unwrap();
            while 1 << 20 < store.memory_bytes() {
                assert!(store.compact_step().unwrap());
            }
        }
        served
    });
}
