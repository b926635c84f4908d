//! Surges of heavy reads on one member, and a light client that they must not starve.

use std::time::Duration;

use kontiki::{Bytes, NodeId};
use kontiki_server::{
    proto::etcdserverpb as pb,
    simulation::{Environment as _, Status},
};

use super::{PREFIXES, prefix_end, watch::Watcher};
use crate::server::{
    check::{BULK_PREFIX, Intent},
    client::Client,
    cluster::{Fill, Surge},
    coverage::Covered,
};

/// The number of concurrent heavy reads, and of the connections that they share.
pub(crate) const READERS: u64 = 48;
const READER_CONNECTIONS: u64 = 3;

/// The approximate size of the response to a heavy read.
const RESPONSE_BYTES: u64 = 64 << 10;

/// The time within which a healthy member must serve the whole surge.
const SURGE_TIMEOUT: Duration = Duration::from_secs(120);

/// The most jobs that can be ahead of a job in the thread pool: those of both lanes of the server,
/// password hashes and background tasks.
const CONCURRENT_JOBS: usize = 24;

/// A light read may wait for this many jobs of its lane to finish one after another, including
/// its own.
const TURNS: u32 = 3;

/// Covers scheduling delays outside the thread pool.
const LATENCY_SLACK: Duration = Duration::from_millis(20);

/// Makes all watchers resume from `revision` on one member, as after a restart of another.
pub(super) fn start_surge(client: &Client, revision: i64, fill: Fill) {
    let rows = RESPONSE_BYTES / (fill.key_bytes + fill.value_bytes);
    let surge = Surge {
        member: client.any_healthy_member(),
        revision,
        range_limit: client.percent(50).then(|| i64::try_from(rows.clamp(1, 200)).unwrap_or(1)),
        began: client.now(),
    };
    client.cluster.load.send_modify(|load| load.surge = Some(surge));
}

/// Calls `join` once for each surge. Fails the run if a healthy member does not serve it in time.
async fn join_surges(client: &Client, join: impl AsyncFn(Surge) -> Result<(), Status>) {
    let (mut changes, mut last) = (client.cluster.load.subscribe(), None);
    loop {
        let next = changes.wait_for(|load| load.has_ended || load.surge != last).await;
        last = next.ok().filter(|load| !load.has_ended).and_then(|load| load.surge);
        let Some(surge) = last else { return };
        let is_healthy = client.cluster.healthy.borrow().contains(&surge.member);
        let is_patient = is_healthy && client.percent(80);
        let timeout = if is_patient { SURGE_TIMEOUT } else { client.millis(10, 4_000) };
        if client.timeout(timeout, join(surge)).await.is_none() && is_patient {
            client.fail(format!("a heavy read is starved on {}", surge.member));
        }
    }
}

/// Resumes a watch of rarely written keys across the bulk writes.
pub(crate) async fn resume_watch(client: Client) {
    let resume = async |surge: Surge| {
        let mut watcher = Watcher::resuming(&client, client.pick(&PREFIXES), surge.revision);
        let mut call = watcher.create(surge.member).await?;
        watcher.catch_up(&mut call).await?;
        client.count(Covered::ResumedWatch);
        Ok(())
    };
    join_surges(&client, resume).await;
}

/// Reads many bulk keys, or hashes the whole history.
pub(crate) async fn read_bulk(mut client: Client, number: u64) {
    client.connection = Some(number % READER_CONNECTIONS);
    let read = async |Surge { member, range_limit, .. }| {
        let Some(limit) = range_limit else { return Ok(()) };
        if client.percent(3) {
            let request = pb::HashKvRequest { revision: 0 };
            let mut call = client.open(member, Intent::Administer, &request).await?;
            return call.receive::<pb::HashKvResponse>().await.map(drop);
        }
        let (key, range_end) = (Bytes::from(BULK_PREFIX), prefix_end(BULK_PREFIX));
        let intent = Intent::Read(key.clone());
        let request =
            pb::RangeRequest { key, range_end, limit, serializable: true, ..Default::default() };
        client.open(member, intent, &request).await?.receive::<pb::RangeResponse>().await?;
        client.count(Covered::HeavyRead);
        Ok(())
    };
    join_surges(&client, read).await;
}

/// Lists a few keys on the member with the latest surge, also while faults are injected.
pub(crate) async fn list_lightly(client: Client) {
    while client.is_active() {
        let surge = client.cluster.load.borrow().surge;
        drop(list(&client, surge.map_or_else(|| client.any_member(), |it| it.member)).await);
        client.pause(200).await;
    }
}

/// Checks that a local read waits for a constant number of jobs, however many are queued.
async fn list(client: &Client, id: NodeId) -> Result<(), Status> {
    let prefix = client.pick(&PREFIXES);
    let (key, range_end) = (Bytes::from(prefix), prefix_end(prefix));
    let request = pb::RangeRequest { key, range_end, serializable: true, ..Default::default() };
    let mut call = client.open(id, Intent::Read(prefix.into()), &request).await?;
    let scheduler = client.cluster.members.borrow()[&id].server.scheduler.clone();
    let (sent_at, arrived_at) = (client.now(), scheduler.now());
    let response = client.timeout(SURGE_TIMEOUT, call.receive::<pb::RangeResponse>()).await;

    let since = client.cluster.members.borrow().get(&id).and_then(|it| it.responsive_since);
    if call.is_connected() && since.is_some_and(|since| since <= sent_at) {
        let rounds = CONCURRENT_JOBS.div_ceil(client.cluster.parameters.threads.count);
        let longest = scheduler.longest_job_since(arrived_at);
        let limit = LATENCY_SLACK + longest * TURNS * u32::try_from(rounds).unwrap_or(u32::MAX);
        let took = scheduler.now() - arrived_at;
        if limit < took {
            client.fail(format!(
                "a light read is starved\nit took {took:?} on {id}, where the longest job took \
                 {longest:?}; the limit is {limit:?}"
            ));
        }
        client.count(Covered::LightRead);
    }
    let response = response.ok_or_else(|| Status::deadline_exceeded("timed out"))??;
    client.check(|model| model.check_range(call.id, prefix.as_bytes(), true, &response.kvs));
    Ok(())
}
