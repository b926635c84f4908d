//! A follower that restarts after it has missed a large amount of data.

use std::{
    net::SocketAddr,
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use crate::{
    Result,
    cluster::{Cluster, Role},
    compare::{steady_writer, stopwatch::milliseconds_since},
    protocol::{blocking::Client, etcd, status::status_of},
    server::Server,
};

/// Allows for links that are much slower than 1 Gbit/s.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Returns flags with which the leader discards the missed entries, and must send a snapshot.
pub(crate) fn short_log_flags(server: &Server) -> &'static [&'static str] {
    if server.is_kontiki {
        &["--log-bytes-max=16777216", "--log-keep-bytes=4194304"]
    } else {
        &["--snapshot-count=200", "--snapshot-catchup-entries=100"]
    }
}

/// Returns the milliseconds that the follower takes for 200 MB.
pub(super) fn catch_up(cluster: &mut Cluster, follower: SocketAddr) -> Result<f64> {
    let load = "--key-space 4000 --batch 1 --val-size 50000 --clients 128";
    let revision = miss(cluster, follower, load)?;
    rejoin(cluster, follower, revision)
}

/// Measures an empty follower that receives 1 GiB, and the longest put at the leader meanwhile.
pub(crate) fn receive_gigabyte(cluster: &mut Cluster) -> Result<Value> {
    let follower = cluster.endpoint_of(Role::Follower)?;
    let load = "--prefix big/ --key-space 65536 --batch 8 --val-size 16384 --clients 16";
    let revision = miss(cluster, follower, load)?;
    steady_writer::during(cluster.endpoint_of(Role::Leader)?, 1000, || {
        Ok(json!({"wall_ms": rejoin(cluster, follower, revision)?}))
    })
}

/// Kills the follower, and runs `load` with these flags. Returns the last revision.
fn miss(cluster: &mut Cluster, follower: SocketAddr, load: &str) -> Result<u64> {
    cluster.kill_member(follower)?;
    // The members may need a moment to notice, and a witness to take the follower's place.
    cluster.run_checked("put --target-leader --total 1 --warmup 0")?;
    cluster.run_checked(&format!("load --target-leader --conns 4 {load}"))?;
    let revision = status_of(cluster.endpoint_of(Role::Leader)?)?.revision;
    thread::sleep(Duration::from_secs(3)); // excludes the background work of the load
    Ok(revision)
}

/// Returns the milliseconds from the start of the follower's process until it has `revision`.
fn rejoin(cluster: &mut Cluster, follower: SocketAddr, revision: u64) -> Result<f64> {
    let mut get = Vec::new();
    etcd::get(&mut get, b"key", true);
    let start = Instant::now();
    cluster.start_member(follower)?;
    let mut client = None;
    cluster.wait_for("catch-up", TIMEOUT, |_| {
        // Keeping the connection leaves more CPU to the servers.
        let connection = client.take().or_else(|| Client::connect(follower, TIMEOUT).ok());
        let Some(mut connection) = connection else { return false };
        let Ok(applied) = connection.request(etcd::RANGE, &get, etcd::revision) else {
            return false;
        };
        client = Some(connection);
        applied >= revision
    })?;
    Ok(milliseconds_since(start))
}
