//! Leases, users and roles written by a release are intact in its data directory and in its backup.

use std::fs;

use super::{CURRENT_LEVEL, unpack, until_level_at};
use crate::servers::{Servers, kontiki, run, shared, until};

/// The directory `n1` of a killed server, its `backup.db`, and in `seen` what its clients saw. The
/// history includes a revoked lease, a compaction, a password change and a deleted user.
const OF_206C5D1: &[u8] = include_bytes!("../../released/206c5d1-auth-leases.tar.zst");
const OF_462A811: &[u8] = include_bytes!("../../released/462a811-auth-leases.tar.zst");
const OF_BF7DE4F: &[u8] = include_bytes!("../../released/bf7de4f-auth-leases.tar.zst");
const OF_1CD2FE9: &[u8] = include_bytes!("../../released/1cd2fe9-auth-leases.tar.zst");
const OF_6F7399B: &[u8] = include_bytes!("../../released/6f7399b-auth-leases.tar.zst");
const OF_C922DD5: &[u8] = include_bytes!("../../released/c922dd5-auth-leases.tar.zst");

#[test]
fn the_data_directory_of_206c5d1_opens() {
    assert_directory_opens(OF_206C5D1);
}

#[test]
fn the_data_directory_of_462a811_opens() {
    assert_directory_opens(OF_462A811);
}

#[test]
fn the_data_directory_of_bf7de4f_opens() {
    assert_directory_opens(OF_BF7DE4F);
}

#[test]
fn the_data_directory_of_1cd2fe9_opens() {
    assert_directory_opens(OF_1CD2FE9);
}

#[test]
fn the_data_directory_of_6f7399b_opens() {
    assert_directory_opens(OF_6F7399B);
}

#[test]
fn the_data_directory_of_c922dd5_opens() {
    assert_directory_opens(OF_C922DD5);
}

fn assert_directory_opens(fixture: &[u8]) {
    let _shared = shared();
    for keeps_store in [true, false] {
        let mut servers = unpack(fixture);
        (1..3).for_each(|index| servers.mark_removed(index));
        if !keeps_store {
            // The member then replays all of the release's log entries.
            fs::remove_dir_all(servers.data_dir(0).join("member/store")).unwrap();
        }
        run(assert_intact(&mut servers));
    }
}

/// That release stored them under the empty key.
#[test]
fn the_users_of_206c5d1_do_not_count_as_keys_for_an_import() {
    let _shared = shared();
    run(Box::pin(async {
        let mut source = Servers::unstarted_with(1);
        source.start_all().await;
        ask(&source.endpoint(0), &["put", "a", "1"]);
        let mut servers = unpack(OF_206C5D1);
        (1..3).for_each(|index| servers.mark_removed(index));
        servers.start(0);
        let endpoint = servers.endpoint(0);
        let as_root = |args: &[&str]| ask(&endpoint, &[args, &["--user=root:r"]].concat());
        let is_ready = async || as_root(&["get", "absent"]).is_empty().then_some(());
        until("root can read", is_ready).await;
        let users = as_root(&["user", "list"]);
        assert_eq!(as_root(&["del", "--prefix", ""]), "4");
        let from = source.endpoint(0);
        let output = as_root(&["import", "--once", "--require-revisions", "--from", &from]);
        assert!(output.contains("All revisions were preserved"), "{output}");
        servers.kill(0);
        servers.start(0);
        until("root can read", is_ready).await;
        assert_eq!(as_root(&["user", "list"]), users);
    }));
}

#[test]
fn the_backup_of_206c5d1_restores() {
    assert_backup_restores(OF_206C5D1);
}

#[test]
fn the_backup_of_462a811_restores() {
    assert_backup_restores(OF_462A811);
}

#[test]
fn the_backup_of_bf7de4f_restores() {
    assert_backup_restores(OF_BF7DE4F);
}

#[test]
fn the_backup_of_1cd2fe9_restores() {
    assert_backup_restores(OF_1CD2FE9);
}

#[test]
fn the_backup_of_6f7399b_restores() {
    assert_backup_restores(OF_6F7399B);
}

#[test]
fn the_backup_of_c922dd5_restores() {
    assert_backup_restores(OF_C922DD5);
}

fn assert_backup_restores(fixture: &[u8]) {
    let _shared = shared();
    let mut servers = unpack(fixture);
    (1..3).for_each(|index| servers.mark_removed(index));
    fs::remove_dir_all(servers.data_dir(0)).unwrap();
    let restored = kontiki(&[
        "snapshot",
        "restore",
        servers.dir.path().join("backup.db").to_str().unwrap(),
        "--name=n1",
        &format!("--data-dir={}", servers.data_dir(0).display()),
        &format!("--initial-advertise-peer-urls={}", servers.peer_url(0)),
    ]);
    assert!(restored.status.success(), "{restored:?}");
    run(assert_intact(&mut servers));
}

/// The fixtures' password hashes have the default cost, and take seconds on a busy machine.
fn ask(endpoint: &str, args: &[&str]) -> String {
    super::ask(endpoint, &[args, &["--command-timeout=60s"]].concat())
}

/// The second start reads whatever the first one has converted to a newer format.
async fn assert_intact(servers: &mut Servers) {
    let expected = fs::read_to_string(servers.dir.path().join("seen")).unwrap();
    let endpoint = servers.endpoint(0);
    for _ in 0..2 {
        servers.start(0);
        let is_ready = || ask(&endpoint, &["get", "absent", "--user=root:r"]).is_empty();
        until("root can read", async || is_ready().then_some(())).await;
        assert_eq!(observe(&endpoint), expected.trim_end());
        until_level_at(servers, &[0], CURRENT_LEVEL).await;
        servers.stop(0).await;
    }
}

/// Repeats the requests that produced `seen`.
fn observe(endpoint: &str) -> String {
    let as_root = |args: &[&str]| ask(endpoint, &[args, &["--user=root:r"]].concat());
    let mut leases: Vec<_> = as_root(&["lease", "list"]).lines().map(str::to_owned).collect();
    leases.sort();
    let mut seen = vec![
        as_root(&["get", "--prefix", "", "-w", "json"]),
        leases.join("\n"),
        as_root(&["user", "list"]),
        as_root(&["user", "get", "app"]),
        as_root(&["role", "get", "reader"]),
        ask(endpoint, &["get", "app/1", "--user=app:new"]),
    ];
    for (request, error) in [
        ("put app/1 x --user app:new", "permission denied"),
        ("get app/1 --user app:old", "authentication failed"),
        ("get app/1", "user name is empty"),
    ] {
        let output = ask(endpoint, &request.split(' ').collect::<Vec<_>>());
        seen.push(if output.contains(error) { format!("denied: {request}") } else { output });
    }
    seen.join("\n")
}
