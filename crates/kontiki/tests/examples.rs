//! Runs the examples as separate processes.
//!
//! These tests have their own binary, because a child process shares its parent's sockets while it
//! starts. A node that another test restarted at that moment would find its port in use.

use std::{
    collections::BTreeSet,
    sync::mpsc,
    time::{Duration, Instant},
};

use kontiki_test_support::{Process, base_port, example};

/// Far longer than any step takes, even on a busy machine.
const WAIT_LIMIT: Duration = Duration::from_secs(20);

/// Every other victim is the leader.
#[test]
fn the_job_queue_applies_each_acknowledged_command_once_across_100_kills() {
    let (dir, port, (sender, printed)) =
        (tempfile::tempdir().unwrap(), base_port(3), mpsc::channel());
    let start = |id: usize, mode: &str| {
        let mut command = example("job_queue");
        command.args([&id.to_string(), &port.to_string(), mode]).current_dir(dir.path());
        let mut node = Process::piped(&mut command);
        let pid = node.id();
        node.forward(&sender, move |line| Some((id, pid, line)));
        Some(node)
    };
    let mut nodes = [1, 2, 3].map(|id| start(id, "work"));
    let (mut lines, mut leader) = (Vec::new(), 1);
    for round in 0..100 {
        let victim = if round % 2 == 0 { leader } else { round % 3 + 1 };
        nodes[victim - 1] = None;
        nodes[victim - 1] = start(victim, "work");
        let restarted = nodes[victim - 1].as_ref().unwrap().id();
        let (mut is_serving, deadline) = (false, Instant::now() + WAIT_LIMIT);
        while !is_serving {
            // The other nodes keep printing.
            assert!(Instant::now() < deadline, "node {victim} does not serve after its restart");
            let (id, pid, line) = printed.recv_timeout(WAIT_LIMIT).unwrap();
            leader = if line.starts_with("leading") { id } else { leader };
            is_serving = pid == restarted && line.starts_with("submitted");
            lines.push(line);
        }
    }
    drop(nodes);
    let auditors = [1, 2, 3].map(|id| start(id, "audit"));
    let mut stored = Vec::new();
    while stored.last().is_none_or(|line| line != "end of audit") {
        let (_, pid, line) = printed.recv_timeout(WAIT_LIMIT).unwrap();
        if pid == auditors[0].as_ref().unwrap().id() { &mut stored } else { &mut lines }.push(line);
    }
    let jobs = |lines: &[String], prefixes: &[&str]| {
        let found = lines.iter().filter_map(|line| line.split_once(' '));
        let found: Vec<_> =
            found.filter(|it| prefixes.contains(&it.0)).map(|it| it.1.to_owned()).collect();
        let unique = BTreeSet::from_iter(found.iter().cloned());
        assert_eq!(unique.len(), found.len(), "a job is {prefixes:?} twice");
        unique
    };
    assert!(jobs(&lines, &["submitted"]).is_subset(&jobs(&stored, &["open", "done"])));
    let finished = jobs(&lines, &["finished"]);
    assert!(!finished.is_empty() && finished.is_subset(&jobs(&stored, &["done"])));
}

#[test]
fn the_counter_survives_kill_9_of_any_node() {
    let dir = tempfile::tempdir().unwrap();
    let port = base_port(3);
    let (counts, printed) = mpsc::channel();
    let start = |id: u64| {
        let mut command = example("counter");
        command.args([id.to_string(), port.to_string()]).current_dir(dir.path());
        let mut node = Process::piped(&mut command);
        // Other lines are error messages.
        node.forward(&counts, move |line| Some((id, line.split(' ').next()?.parse::<u64>().ok()?)));
        Some(node)
    };
    let mut nodes = [start(1), start(2), start(3)];
    let mut last = 0;
    for victim in 1..=3u64 {
        let at = usize::try_from(victim - 1).unwrap();
        nodes[at] = None;
        while printed.try_recv().is_ok() {} // discard earlier output
        nodes[at] = start(victim);
        // The restarted node continues from the cluster's count, which shows that it has caught up.
        let deadline = Instant::now() + WAIT_LIMIT;
        last = loop {
            assert!(Instant::now() < deadline, "node {victim} does not serve after its restart");
            let (id, count) = printed.recv_timeout(WAIT_LIMIT).unwrap();
            if id == victim && last < count {
                break count;
            }
        };
    }
    assert!(3 <= last);
}

#[test]
fn the_other_examples_exit_successfully() {
    for name in ["three_nodes", "custom_log", "tour"] {
        let output = example(name).output().unwrap();
        assert!(output.status.success(), "{name}: {output:?}");
        assert!(!output.stdout.is_empty(), "{name} printed nothing");
    }
}

/// The example verifies its own writes.
#[test]
fn a_restored_cluster_has_every_write_that_was_acknowledged_before_the_backup() {
    let output = example("backup_restore").output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("none was lost"), "{text}");
}
