//! Runs the scripts under `tests/scripts`. Each file tests one protocol rule.
//!
//! `UPDATE_GOLDENFILES=1 cargo test -p kontiki-raft --test it scripts` rewrites their expected
//! output. Review the changes before committing them.

use std::{
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
};

const TOPICS: [&str; 19] = [
    "copies",
    "corruption",
    "election",
    "failover",
    "follower_commit",
    "health",
    "lease",
    "membership",
    "priority",
    "proposals",
    "purge",
    "reads",
    "replication",
    "snapshots",
    "state_loss",
    "storage",
    "timing",
    "transfer",
    "witness",
];

fn scripts() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts")
}

fn sorted(dir: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> = fs::read_dir(dir)
        .expect("the scripts are here")
        .map(|e| e.expect("readable").path())
        .collect();
    paths.sort();
    paths
}

/// Runs all scripts of a topic and reports every failure.
fn run_topic(topic: &str) {
    let mut failures = Vec::new();
    for path in sorted(&scripts().join(topic)) {
        let name =
            path.strip_prefix(scripts()).expect("under the script root").display().to_string();
        match catch_unwind(AssertUnwindSafe(|| crate::harness::run(&path))) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => failures.push(format!("{name}: {error}")),
            Err(panic) => {
                let what = panic
                    .downcast_ref::<String>()
                    .map(String::as_str)
                    .or_else(|| panic.downcast_ref::<&str>().copied())
                    .unwrap_or("a panic");
                failures.push(format!("{name}: {what}"));
            }
        }
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n\n"));
}

#[test]
fn every_topic_has_a_test() {
    let dirs: Vec<String> = sorted(&scripts())
        .iter()
        .map(|dir| dir.file_name().expect("a name").to_string_lossy().into_owned())
        .collect();
    assert_eq!(dirs, TOPICS);
}

#[test]
fn state_loss() {
    run_topic("state_loss");
}

#[test]
fn copies() {
    run_topic("copies");
}

#[test]
fn corruption() {
    run_topic("corruption");
}

#[test]
fn election() {
    run_topic("election");
}

#[test]
fn failover() {
    run_topic("failover");
}

#[test]
fn follower_commit() {
    run_topic("follower_commit");
}

#[test]
fn health() {
    run_topic("health");
}

#[test]
fn lease() {
    run_topic("lease");
}

#[test]
fn membership() {
    run_topic("membership");
}

#[test]
fn priority() {
    run_topic("priority");
}

#[test]
fn proposals() {
    run_topic("proposals");
}

#[test]
fn purge() {
    run_topic("purge");
}

#[test]
fn reads() {
    run_topic("reads");
}

#[test]
fn replication() {
    run_topic("replication");
}

#[test]
fn snapshots() {
    run_topic("snapshots");
}

#[test]
fn storage() {
    run_topic("storage");
}

#[test]
fn timing() {
    run_topic("timing");
}

#[test]
fn transfer() {
    run_topic("transfer");
}

#[test]
fn witness() {
    run_topic("witness");
}
