//! Periodic compaction, as the API server performs it.

use std::{
    rc::Rc,
    time::{Duration, Instant},
};

use kontiki_server::proto::etcdserverpb as pb;
use tokio::time;

use super::{
    metrics::{Kind, Metrics},
    resource::Resource,
};

/// After each interval, compacts to the revision that was current one interval earlier.
pub(super) async fn run(
    nodes: Rc<Resource>,
    metrics: Rc<Metrics>,
    slot: usize,
    interval: Duration,
) {
    if interval.is_zero() {
        return;
    }
    let mut compacted = nodes.revision();
    time::sleep(interval).await;
    loop {
        let revision = nodes.revision();
        time::sleep(interval).await;
        // Compacting to the same revision twice is an error.
        if revision == std::mem::replace(&mut compacted, revision) {
            continue;
        }
        let started = Instant::now();
        let outcome = nodes.pool.call(slot, async |mut connection| {
            connection.compact(pb::CompactionRequest { revision, physical: false }).await
        });
        metrics.record(Kind::Compaction, started, &outcome.await);
    }
}
