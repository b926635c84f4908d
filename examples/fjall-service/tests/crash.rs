//! After `kill -9`, the store has exactly the state of an index that is at least the reported one.

use std::{
    env,
    io::{BufRead as _, BufReader},
    path::Path,
    process::{self, Stdio},
};

use fjall_service::store::{Store, Write};
use kontiki::{Batch, Command, EntryId, SnapshotWriter as _, StateMachine as _};

const KEYS: u64 = 50;

/// Entry `index` sets one key to that index.
fn write(index: u64) -> Write {
    Write::Put { key: format!("{:02}", index % KEYS), value: index.to_string() }
}

fn expected_snapshot(applied: u64) -> String {
    let mut latest: Vec<u64> = (1..=applied).rev().take(KEYS as usize).collect();
    latest.sort_by_key(|index| index % KEYS);
    latest
        .iter()
        .map(|index| format!("[\"{:02}\",\"{index}\"]\n", index % KEYS))
        .collect::<String>()
        + "null\n"
}

/// Applies batches and restores snapshots, and prints each `durable_applied`.
fn write_until_killed(dir: &Path) -> ! {
    let mut store = Store::open(dir).unwrap();
    loop {
        let applied = store.durable_applied().unwrap().get();
        println!("\ndurable {applied}");
        // Some batches change a key twice.
        let upto = EntryId::new(applied + 1 + applied % 71, 1);
        if applied % 5 == 4 {
            store.restore(upto, &mut expected_snapshot(upto.index.get()).as_bytes()).unwrap();
            continue;
        }
        let entries: Vec<_> =
            (applied + 1..=upto.index.get()).map(|index| (index, write(index).encode())).collect();
        let commands: Vec<_> = entries
            .iter()
            .map(|(index, data)| Command { id: EntryId::new(*index, 1), data })
            .collect();
        store.apply_batch(Batch { commands: &commands, upto }, &mut drop).unwrap();
    }
}

#[test]
fn a_crash_loses_nothing_that_durable_applied_has_reported() {
    if let Some(dir) = env::var_os("CRASHING_STORE") {
        write_until_killed(dir.as_ref());
    }
    let dir = tempfile::tempdir().unwrap();
    for round in 1..=30 {
        let mut child = process::Command::new(env::current_exe().unwrap())
            .args(["a_crash_loses_nothing", "--nocapture"])
            .env("CRASHING_STORE", dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        let mut reports =
            lines.filter_map(|line| line.strip_prefix("durable ")?.parse::<u64>().ok());
        let before_kill = reports.nth(round).expect("the child has failed");
        child.kill().unwrap();
        child.wait().unwrap();
        let reported = reports.last().unwrap_or(before_kill);

        let mut store = Store::open(dir.path()).unwrap();
        let applied = store.durable_applied().unwrap().get();
        assert!(reported <= applied, "reported {reported}, but recovered {applied}");
        let mut snapshot = Vec::new();
        store.snapshot().unwrap().write_to(&mut snapshot).unwrap();
        assert_eq!(String::from_utf8(snapshot).unwrap(), expected_snapshot(applied));
    }
}

#[test]
fn a_truncated_snapshot_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::open(dir.path()).unwrap();
    store.restore(EntryId::new(1, 1), &mut &b"[\"cut\",\"1\"]\n"[..]).unwrap_err();
    assert_eq!(store.durable_applied().unwrap().get(), 0);
    store.restore(EntryId::new(1, 1), &mut &b"null\n"[..]).unwrap();
    assert_eq!(store.get("cut").unwrap(), None);
}
