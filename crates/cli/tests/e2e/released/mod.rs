//! Opens the stored data of every release, and tests rolling upgrades from the latest one.

mod auth_leases;
mod founding;
mod rolling;
mod servers;

use std::{fs, path::Path, time::Instant};

use etcd_client::PutOptions;
use kontiki_test_support::incompressible;

pub(crate) use self::founding::restored_founders;
use crate::{
    load::{CLIENTS, GAP_MAX, Load},
    servers::{Servers, assert_within, binary, end_of, kontiki, run, shared, until},
};

/// The highest feature level of this build.
const CURRENT_LEVEL: u64 = 7;

/// The level that a cluster reaches even without one of its members.
const LOWEST_LEVEL: u64 = 6;

/// Longer than all servers together take to restart.
const LEASE_SECONDS: i64 = 60;

/// The binary of the latest release, which `KONTIKI_RELEASED` must name.
#[cfg(feature = "release-tests")]
pub(crate) fn released_binary() -> std::path::PathBuf {
    let path = std::env::var_os("KONTIKI_RELEASED");
    path.expect("set KONTIKI_RELEASED, as `.ci/run upgrade` does").into()
}

/// Runs a client command, and returns its output without the header, which names the server.
fn ask(endpoint: &str, args: &[&str]) -> String {
    let output = kontiki(&[args, &["--endpoints", endpoint]].concat());
    let mut text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    if let Some((before, rest)) = text.split_once("\"header\":{") {
        let (_, after) = rest.split_once('}').unwrap();
        text = format!("{before}{}", after.trim_start_matches(','));
    }
    text.trim_end().to_owned()
}

/// Returns unstarted servers whose directory contains the archive's files.
pub(crate) fn unpack(archive: &[u8]) -> Servers {
    let servers = Servers::unstarted();
    let decoder = ruzstd::decoding::StreamingDecoder::new(archive).unwrap();
    tar::Archive::new(decoder).unpack(servers.dir.path()).unwrap();
    servers
}

/// The first two servers are upgraded and rolled back, and then all three are upgraded. In between,
/// each server becomes the leader, and one that restarts without its store resynchronizes from a
/// server of the other version.
fn upgrade_and_downgrade_under_load(old: &Path) {
    let _shared = shared();
    let new = Path::new(binary());
    run(async {
        let mut servers = Servers::unstarted();
        // Retain so little that the start of the log is purged.
        for flag in ["--log-segment-bytes=65536", "--log-keep-bytes=0", "--log-bytes-max=262144"] {
            servers.set_flag(flag);
        }
        (0..3).for_each(|index| servers.set_program(index, old));
        servers.start_all().await;
        let mut client = servers.client(0).await;
        for number in 0..100 {
            client.put(format!("filler{number}"), incompressible(8000), None).await.unwrap();
        }
        let load = Load::start(&servers, CLIENTS).await;
        for (index, program, keeps_store) in [
            (0, new, true),
            (1, new, false),
            (1, old, false),
            (0, old, true),
            (2, new, true),
            (1, new, true),
            (0, new, false),
        ] {
            servers.stop(index).await;
            if !keeps_store {
                fs::remove_dir_all(servers.data_dir(index).join("member/store")).unwrap();
            }
            servers.set_program(index, program);
            servers.start(index);
            servers.until_ready(index).await;
            Box::pin(lead(&servers, index)).await;
            let gap = load.resumed_after(Instant::now()).await;
            assert_within(GAP_MAX, gap, &format!("the first write through n{}", index + 1));
        }
        until_level(&servers, CURRENT_LEVEL).await;
        let writes = load.finish().await;
        Box::pin(outlive_restarts(&mut servers)).await;
        assert!(100 < writes, "too little load: only {writes} writes");
    });
}

/// A lease that is renewed at each server in turn keeps its key while all of them are restarted.
async fn outlive_restarts(servers: &mut Servers) {
    let mut client = servers.client(0).await;
    let lease = client.lease_grant(LEASE_SECONDS, None).await.unwrap().id();
    let held = PutOptions::new().with_lease(lease);
    client.put("held", "v", Some(held)).await.unwrap();
    for index in 0..3 {
        servers.stop(index).await;
        servers.start(index);
        servers.until_ready(index).await;
        let mut client = servers.client(index).await;
        let (mut keeper, mut renewed) = client.lease_keep_alive(lease).await.unwrap();
        keeper.keep_alive().await.unwrap();
        let left = renewed.message().await.unwrap().unwrap().ttl();
        assert_eq!(left, LEASE_SECONDS, "the lease has expired at n{}", index + 1);
        assert_eq!(client.get("held", None).await.unwrap().kvs().len(), 1);
    }
    client.lease_revoke(lease).await.unwrap();
    assert!(client.get("held", None).await.unwrap().kvs().is_empty());
}

#[test]
fn a_limit_below_the_lowest_level_is_rejected_before_the_data_is_touched() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted_with(1);
        servers.set_flag("--feature-level-max=5");
        servers.start(0);
        assert!(!end_of(servers.child(0), "the refusal").await.success());
        let log = servers.log(0);
        assert!(log.contains("restart every member with 0.1.5 and without this flag"), "{log}");
        assert!(!servers.data_dir(0).join("member").exists());
    });
}

/// Waits until all three servers have recorded `level`.
async fn until_level(servers: &Servers, level: u64) {
    until_level_at(servers, &[0, 1, 2], level).await;
}

async fn until_level_at(servers: &Servers, indexes: &[usize], level: u64) {
    until("the feature level rises", async || {
        indexes.iter().all(|&index| feature_level(servers, index) == Some(level)).then_some(())
    })
    .await;
}

/// The cluster's feature level, according to a server's metrics.
fn feature_level(servers: &Servers, index: usize) -> Option<u64> {
    crate::raw::try_metric(servers.endpoint(index), "kontiki_feature_level")
}

/// Transfers leadership to a server.
async fn lead(servers: &Servers, index: usize) {
    let status = servers.client(index).await.status().await.unwrap();
    let id = status.header().unwrap().member_id();
    until("the server is the leader", async || {
        let leader = servers.leader().await;
        if leader != index {
            // The transfer is rejected while the server lags, so retry.
            drop(servers.client(leader).await.move_leader(id).await);
        }
        (leader == index).then_some(())
    })
    .await;
}

/// Members with different settings store the same bytes.
#[test]
fn the_member_that_receives_a_value_decides_on_its_compression() {
    const VALUE_BYTES: u16 = 60_000;
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted();
        servers.set_env(1, "KONTIKI_COMPRESS_VALUES", "false".to_owned());
        servers.start_all().await;
        let is_compressed = async |servers: &Servers, index| {
            let (mut client, value) = (servers.client(index).await, "v".repeat(VALUE_BYTES.into()));
            let before = client.status().await.unwrap().raft_used_db_size();
            client.put("k", value.as_str(), None).await.unwrap();
            let size = until("all members have stored the same bytes", async || {
                let mut sizes = Vec::new();
                for member in 0..3 {
                    let mut client = servers.client(member).await;
                    assert!(
                        client.get("k", None).await.unwrap().kvs()[0].value() == value.as_bytes()
                    );
                    sizes.push(client.status().await.unwrap().raft_used_db_size());
                }
                (before + 1_000 < sizes[0] && sizes == [sizes[0]; 3]).then_some(sizes[0])
            });
            size.await - before < i64::from(VALUE_BYTES / 2)
        };
        assert!(is_compressed(&servers, 0).await);
        assert!(!is_compressed(&servers, 1).await);
    });
}

#[test]
fn rolling_restarts_succeed_under_load() {
    upgrade_and_downgrade_under_load(Path::new(binary()));
}

#[cfg(feature = "release-tests")]
#[test]
fn an_upgrade_from_the_release_and_a_downgrade_succeed_under_load() {
    upgrade_and_downgrade_under_load(&released_binary());
}
