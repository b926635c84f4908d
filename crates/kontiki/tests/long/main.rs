//! The slowest runs of the examples. `cargo test` skips this target. After
//! `cargo build --workspace --examples`, `cargo test --workspace --test long` runs it.

use std::{
    collections::BTreeSet,
    fs,
    process::Stdio,
    sync::mpsc,
    time::{Duration, Instant},
};

use kontiki_test_support::{Process, example, free_ports};

/// Far longer than any step takes, even on a busy machine.
const WAIT_LIMIT: Duration = Duration::from_secs(20);

/// Each process prints the counter after each of its increments. A count that is printed twice shows
/// that an acknowledged increment was lost.
#[test]
fn processes_bootstrap_grow_and_replace_themselves_under_load() {
    const REPLACEMENT_LIMIT: Duration = Duration::from_secs(15);
    let dir = tempfile::tempdir().unwrap();
    let data_dir = |position: usize| dir.path().join(position.to_string());
    let addresses: Vec<_> = free_ports(5).iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let (sender, printed) = mpsc::channel();
    let start = |position: usize| {
        let mut command = example("seeds");
        command.arg(data_dir(position)).arg(&addresses[position]).args(&addresses[..3]);
        let mut node = Process::piped(command.stderr(Stdio::null()));
        let pid = node.id();
        node.forward(&sender, move |line| Some((pid, line)));
        node
    };
    let mut counts = BTreeSet::new();
    let mut until_member = |processes: &[Process], position: usize, limit: Duration| {
        // Only the seeds vote.
        let role = if position < 3 { "voter" } else { "learner" };
        let expected = format!("a {role} among {} members", processes.len());
        let deadline = Instant::now() + limit;
        loop {
            let (pid, line) = printed.recv_timeout(limit).unwrap();
            assert!(
                Instant::now() < deadline,
                "the node is not {expected} after {limit:?}: {line}"
            );
            let count: u64 = line.split(' ').next().unwrap().parse().unwrap();
            assert!(counts.insert(count), "the count {count} was acknowledged twice");
            if pid == processes[position].id() && line.ends_with(&expected) {
                return;
            }
        }
    };
    let mut processes: Vec<Process> = (0..3).map(start).collect();
    (0..3).for_each(|position| until_member(&processes, position, WAIT_LIMIT));
    processes.extend((3..5).map(start));
    (0..5).for_each(|position| until_member(&processes, position, WAIT_LIMIT));
    for position in 0..5 {
        drop(processes.remove(position));
        fs::remove_dir_all(data_dir(position)).unwrap();
        processes.insert(position, start(position));
        until_member(&processes, position, REPLACEMENT_LIMIT);
    }
}

/// The example verifies its own writes. The step `shard_moves` of `.ci/run` uses 100 kills.
#[test]
fn the_sharded_store_loses_no_write_while_shards_move_and_processes_are_killed() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = example("sharded_kv");
    let output = command.arg(dir.path().join("data")).args(["--kills", "2"]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("none was lost"), "{text}");
}
