//! Clusters of two data nodes and a witness.

use std::{fs, io::Write as _, os::unix::fs::FileExt as _, path::Path, rc::Rc, time::Duration};

use etcd_client::{KvClient, PutOptions};
use futures_util::future::try_join_all;
use kontiki_test_support::incompressible;
use rustix::process::Signal;

use crate::{
    raw,
    servers::{Servers, end_of, kontiki, run, shared, until},
    writers::{PREFIX, Writers},
};

const WITNESS: usize = 2;

/// Runs a client command, and returns its output.
fn command(endpoints: &str, line: &str) -> Result<String, String> {
    let output = kontiki(&line.split(' ').chain(["--endpoints", endpoints]).collect::<Vec<_>>());
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    if output.status.success() { Ok(text) } else { Err(text) }
}

#[track_caller]
fn assert_fails(endpoint: &str, line: &str, expected: &str) {
    let error = command(endpoint, line).unwrap_err();
    assert!(error.contains(expected), "{line}: {error}");
}

async fn until_output(endpoint: &str, line: &str, expected: &str) {
    until(expected, async || {
        let (Ok(text) | Err(text)) = command(endpoint, line);
        text.contains(expected).then_some(())
    })
    .await;
}

async fn start_data_nodes(flags: &[&str]) -> Servers {
    let mut servers = Servers::unstarted();
    flags.iter().for_each(|flag| servers.set_flag(flag));
    servers.become_joiner(WITNESS);
    (0..WITNESS).for_each(|index| servers.start(index));
    servers.until_ready(0).await;
    servers
}

fn add_command(servers: &Servers) -> String {
    format!("members add n3 --witness --peer-urls {}", servers.peer_url(WITNESS))
}

async fn start_cluster(flags: &[&str]) -> Servers {
    let mut servers = start_data_nodes(flags).await;
    until_output(&servers.endpoint(0), &add_command(&servers), "serve --witness").await;
    servers.set_env(WITNESS, "KONTIKI_WITNESS", "true".into());
    servers.start(WITNESS);
    until_redundant(&servers).await;
    servers
}

/// Waits until any one member may fail.
async fn until_redundant(servers: &Servers) {
    for index in 0..WITNESS {
        servers.until_ready(index).await;
    }
    until("the cluster is redundant", async || {
        let status = command(&servers.endpoint(0), "status --cluster").ok()?;
        let is_ready = raw::try_get(servers.endpoint(WITNESS), "/readyz").ok()?.ends_with("ok\n");
        (is_ready && status.contains("witness n3") && !status.contains("degraded")).then_some(())
    })
    .await;
}

fn contains_keys(path: &Path) -> bool {
    if path.is_dir() {
        return fs::read_dir(path).unwrap().any(|entry| contains_keys(&entry.unwrap().path()));
    }
    String::from_utf8_lossy(&fs::read(path).unwrap()).contains(PREFIX)
}

#[derive(Clone, Copy)]
enum Fault {
    Kill,
    Pause,
    Isolate,
    Erase,
}

impl Fault {
    fn inject(self, servers: &mut Servers, index: usize) {
        match self {
            Self::Kill | Self::Erase => servers.kill(index),
            Self::Pause => servers.signal(index, Signal::STOP),
            Self::Isolate => send_line(servers, index, "cut-off"),
        }
    }

    async fn repair(self, servers: &mut Servers, index: usize) {
        match self {
            Self::Kill => servers.start(index),
            Self::Pause => servers.signal(index, Signal::CONT),
            Self::Isolate => send_line(servers, index, "none"),
            Self::Erase => {
                fs::remove_dir_all(servers.data_dir(index)).unwrap();
                let replace = format!("members replace {}", servers.name(index));
                until_output(&servers.endpoint(usize::from(index == 0)), &replace, "added").await;
                servers.become_joiner(index);
                servers.start(index);
            }
        }
    }
}

fn send_line(servers: &mut Servers, index: usize, line: &str) {
    writeln!(servers.child(index).stdin.as_mut().unwrap(), "{line}").unwrap();
}

/// Injects `fault` into the leader, the follower and the witness in turn, under load.
fn assert_survives(fault: Fault) {
    let _shared = shared();
    run(Box::pin(async {
        let mut servers = start_cluster(&[]).await;
        let writers = Rc::new(Writers::default());
        for index in 0..WITNESS {
            writers.start(&servers.client(index).await, Duration::from_secs(2));
        }
        for role in 0..3 {
            writers.until_progress().await;
            let leader = servers.leader().await;
            let victim = [leader, 1 - leader, WITNESS][role];
            fault.inject(&mut servers, victim);
            writers.until_progress().await;
            fault.repair(&mut servers, victim).await;
            until_redundant(&servers).await;
        }
        writers.stop().await;
        for index in 0..WITNESS {
            writers.assert_applied_once(&mut servers.client(index).await).await;
        }
        (0..3).for_each(|index| servers.kill(index));
        assert!(contains_keys(&servers.data_dir(0)) && !contains_keys(&servers.data_dir(WITNESS)));
    }));
}

#[test]
fn killing_any_member_loses_nothing() {
    assert_survives(Fault::Kill);
}

#[test]
fn pausing_any_member_loses_nothing() {
    assert_survives(Fault::Pause);
}

#[test]
fn isolating_any_member_loses_nothing() {
    assert_survives(Fault::Isolate);
}

#[test]
fn erasing_any_member_loses_nothing() {
    assert_survives(Fault::Erase);
}

/// The value that is corrupted. It is short and incompressible, so the store holds it verbatim.
const FRAGILE: &str = "the-only-copy-Zq7x";

/// Starts a cluster in which the first member has the only running copy of the data, and a bad bit
/// in the value of the key `fragile`.
async fn start_with_corrupt_only_copy() -> Servers {
    let flags = ["--log-keep-bytes=0", "--log-bytes-max=1048576", "--cache-bytes=0"];
    let mut servers = start_cluster(&flags).await;
    let mut client = servers.client(0).await;
    client.put("fragile", FRAGILE, None).await.unwrap();
    until("the log is purged", async || {
        // It takes over 200 puts. Concurrent ones share their syncs, which are slow on a busy disk.
        let put = async |mut kv: KvClient| kv.put("intact", incompressible(8_000), None).await;
        try_join_all((0..64).map(|_| put(client.kv_client()))).await.unwrap();
        (100 < raw::metric(servers.endpoint(0), "kontiki_log_first_index")).then_some(())
    })
    .await;
    // The second member must not be behind the purged log.
    servers.client(1).await.get("intact", None).await.unwrap();
    servers.stop(1).await;
    for file in fs::read_dir(servers.data_dir(0).join("member/store")).unwrap() {
        let path = file.unwrap().path();
        let content = fs::read(&path).unwrap();
        if let Some(at) = content.windows(FRAGILE.len()).position(|it| it == FRAGILE.as_bytes()) {
            let file = fs::OpenOptions::new().write(true).open(path).unwrap();
            file.write_all_at(&[content[at] ^ 1], at as u64).unwrap();
        }
    }
    servers
}

/// Checks that the first member keeps its store, until it has handled its corruption.
async fn assert_store_is_kept(servers: &Servers) {
    let quarantine = servers.data_dir(0).join("member/store.damaged-1");
    until("the member handles the corruption", async || {
        assert!(!quarantine.exists(), "the only usable store was quarantined");
        servers.log(0).contains("n2 is unreachable").then_some(())
    })
    .await;
}

/// Starts the second member, and returns the value that the first has after its repair.
async fn value_after_repair(servers: &mut Servers) -> Vec<u8> {
    servers.start(1);
    until("the store is repaired", async || {
        servers.log(0).contains("the store is repaired").then_some(())
    })
    .await;
    let response = servers.client(0).await.get("fragile", None).await.unwrap();
    response.kvs()[0].value().to_vec()
}

#[test]
fn the_only_usable_store_keeps_serving_despite_a_bad_bit() {
    let _shared = shared();
    run(Box::pin(async {
        let mut servers = Box::pin(start_with_corrupt_only_copy()).await;
        let mut client = servers.client(0).await;
        let error = client.get("fragile", None).await.unwrap_err().to_string();
        assert_store_is_kept(&servers).await;
        assert!(error.contains("corrupt on this member"), "{error}");
        client.put("later", "write", None).await.unwrap();
        assert_eq!(client.get("intact", None).await.unwrap().count(), 1);
        assert_eq!(value_after_repair(&mut servers).await, FRAGILE.as_bytes());
    }));
}

/// The other data node needs this member's log, because the witness is ahead of it.
#[test]
fn a_member_that_cannot_apply_keeps_its_store_and_replicates_its_log() {
    let _shared = shared();
    run(Box::pin(async {
        let mut servers = Box::pin(start_with_corrupt_only_copy()).await;
        let mut client = servers.client(0).await;
        client.put("later", "write", None).await.unwrap();
        let reads_value = Some(PutOptions::new().with_prev_key());
        client.put("fragile", "newer", reads_value).await.unwrap_err();
        assert_store_is_kept(&servers).await;
        assert_eq!(value_after_repair(&mut servers).await, b"newer");
    }));
}

#[test]
fn commands_recognize_the_witness() {
    let _shared = shared();
    run(Box::pin(async {
        let mut servers = start_cluster(&[]).await;
        let (data, witness) = (servers.endpoint(0), servers.endpoint(WITNESS));
        let members = command(&data, "members").unwrap();
        assert!(members.contains("witness, n3") && !members.contains(&witness), "{members}");
        command(&data, "endpoint health --cluster").unwrap();
        command(&format!("{witness},{data}"), "put k v").unwrap();
        assert_fails(&witness, "put k v", "rpc not supported for learner");
        assert_fails(&data, "move-leader n3", "is a witness");
        assert_eq!(raw::metric(&witness, "kontiki_is_witness"), 1);
        let spare = servers.make_joiner();
        for (name, error) in [("n4", "only one witness"), ("a=b", "name of a witness")] {
            let add =
                format!("members add {name} --witness --peer-urls {}", servers.peer_url(spare));
            assert_fails(&data, &add, error);
        }
        command(&data, "members remove n3").unwrap();
        assert!(end_of(servers.child(WITNESS), "the witness exits").await.success());
    }));
}

async fn assert_start_fails(servers: &mut Servers, index: usize, is_witness: bool, error: &str) {
    servers.kill(index);
    let logged = servers.log(index).len();
    servers.set_env(index, "KONTIKI_WITNESS", is_witness.to_string());
    servers.start(index);
    assert!(!end_of(servers.child(index), "the server exits").await.success());
    assert!(servers.log(index)[logged..].contains(error), "{error}");
}

#[test]
fn a_member_cannot_change_its_kind() {
    let _shared = shared();
    run(Box::pin(async {
        let mut servers = start_cluster(&[]).await;
        assert_start_fails(&mut servers, WITNESS, false, "added as a witness").await;
        let dir = servers.data_dir(WITNESS);
        let rebuild = kontiki(&["rebuild", "--data-dir", dir.to_str().unwrap()]);
        assert!(String::from_utf8_lossy(&rebuild.stderr).contains("belongs to a witness"));
        fs::remove_dir_all(dir).unwrap();
        until_output(&servers.endpoint(0), "members replace n3", "serve --witness").await;
        assert_start_fails(&mut servers, WITNESS, false, "added as a witness").await;
        assert_start_fails(&mut servers, 1, true, "added as a data node").await;
        fs::remove_dir_all(servers.data_dir(1)).unwrap();
        assert_start_fails(&mut servers, 1, true, "cannot bootstrap").await;
        servers.set_flag("--force-new-cluster");
        assert_start_fails(&mut servers, WITNESS, true, "stores no data").await;
    }));
}

#[test]
fn the_only_copy_is_protected_and_awaited() {
    let _shared = shared();
    run(Box::pin(async {
        let mut servers = start_cluster(&[]).await;
        let (current, stale) = (servers.endpoint(0), servers.endpoint(1));
        servers.kill(1);
        until_output(&current, "put k single", "OK").await;
        until_output(&current, "status", "degraded").await;
        assert_fails(&current, "members remove n1", "unhealthy cluster");
        assert_fails(&current, "members replace n1", "only copy");
        servers.kill(0);
        servers.start(1);
        until_output(&stale, "status", "waiting for n1").await;
        until_output(&servers.endpoint(WITNESS), "status", "no leader").await;
        assert!(raw::get(servers.endpoint(WITNESS), "/readyz").contains(" 503 "));
        assert!(raw::get(servers.endpoint(WITNESS), "/livez").contains(" 200 "));
        servers.start(0);
        until_output(&stale, "get k", "single").await;
    }));
}

#[test]
fn requiring_two_copies_rejects_writes_but_allows_the_repair() {
    let _shared = shared();
    run(Box::pin(async {
        let mut servers = start_cluster(&["--require-two-copies"]).await;
        let (survivor, mut client) = (servers.endpoint(0), servers.client(0).await);
        let lease = until("a lease", async || client.lease_grant(600, None).await.ok()).await.id();
        command(&survivor, "user add root:secret").unwrap();
        command(&survivor, "auth enable").unwrap();
        let as_root = |line: &str| format!("{line} --user=root:secret");
        command(&servers.endpoint(WITNESS), &as_root("status")).unwrap();
        servers.kill(1);
        until_output(&survivor, &as_root("status"), "degraded").await;
        assert_fails(&survivor, &as_root("put k v"), "--require-two-copies");
        assert_eq!(command(&survivor, &as_root("get k")).unwrap(), "");
        command(&survivor, &as_root(&format!("lease keep-alive --once {lease:x}"))).unwrap();
        command(&survivor, &as_root("members replace n2")).unwrap();
        fs::remove_dir_all(servers.data_dir(1)).unwrap();
        servers.become_joiner(1);
        servers.start(1);
        until_output(&survivor, &as_root("put k v"), "OK").await;
    }));
}
