//! Watchers that resume together from an old revision, as after a restart of their member.

use std::{thread, time::Duration};

use serde_json::Value;

use super::stopwatch;
use crate::{Result, cluster::Cluster, protocol::blocking::Client};

const CONNECTIONS: u32 = 6;
const WATCHERS_PER_CONNECTION: u32 = 50;

/// Each watcher has its own key, whose only event follows 100 MB of unrelated history.
pub(super) fn quiet_keys(cluster: &mut Cluster) -> Result<Value> {
    for _ in 0..10 {
        cluster.run_checked("load --key-space 10000 --val-size 1000 --clients 4")?;
    }
    let watchers = CONNECTIONS * WATCHERS_PER_CONNECTION;
    cluster.run_checked(&format!("load --prefix quiet/ --key-space {watchers}"))?;
    resume(cluster, 1, |watcher| (format!("quiet/{watcher:010}"), ""))
}

/// All watchers receive the same events, one per revision.
pub(super) fn shared_prefix(cluster: &mut Cluster) -> Result<Value> {
    let events = 10_000;
    cluster
        .run_checked(&format!("load --prefix w/ --key-space {events} --batch 1 --clients 64"))?;
    resume(cluster, events, |_| ("w/".into(), "w0"))
}

/// Measures until each watcher has received `events`. `range` returns its key and range end.
fn resume(
    cluster: &Cluster,
    events: u64,
    range: fn(u32) -> (String, &'static str),
) -> Result<Value> {
    thread::sleep(Duration::from_secs(1)); // excludes the background work of the load
    let mut clients = Vec::new();
    for connection in 0..CONNECTIONS {
        let mut client = cluster.connect()?;
        for token in 0..WATCHERS_PER_CONNECTION {
            let (key, end) = range(connection * WATCHERS_PER_CONNECTION + token);
            client.watch(token, key.as_bytes(), end.as_bytes(), 1)?;
        }
        clients.push(client);
    }
    stopwatch::measure(cluster.pid(), || {
        thread::scope(|scope| {
            let threads: Vec<_> =
                clients.iter_mut().map(|it| scope.spawn(move || receive(it, events))).collect();
            threads
                .into_iter()
                .try_for_each(|it| it.join().map_err(|_| "a watch thread panicked")?)
        })
    })
}

fn receive(client: &mut Client, events: u64) -> Result {
    let mut watchers = [(0, 0); WATCHERS_PER_CONNECTION as usize];
    client.receive_events(events * u64::from(WATCHERS_PER_CONNECTION), |token, revision| {
        let (in_order, last_revision) = &mut watchers[token as usize];
        *in_order += u64::from(revision > *last_revision);
        *last_revision = revision;
    })?;
    if watchers.iter().any(|&(in_order, _)| in_order != events) {
        return Err(format!("a watcher did not receive its {events} events in order"));
    }
    Ok(())
}
