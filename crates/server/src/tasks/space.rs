//! Samples the free disk space for the [reserve](crate::storage::reserve).

use std::{sync::Arc, time::Duration};

use kontiki::Index;

use crate::state::service::Service;

/// The maximum interval between samples. The reserve requests earlier ones under heavy load.
const INTERVAL: Duration = Duration::from_millis(200);

/// Keeps the reserve and the free space metric up to date, and lets a full store reclaim the log.
pub(crate) async fn run(service: Arc<Service>) {
    loop {
        let (reserve, store) = (Arc::clone(&service.reserve), Arc::clone(&service.store));
        // On a blocking thread, a hung file system stalls only this task.
        if let Some(Some(free)) = service.env.run_blocking(move || reserve.sample(&store)).await {
            service.telemetry.meters.set_free_bytes(free);
        }
        // Applying may be blocked until the store has flushed more, which needs the space of the log.
        if service.store.is_full() {
            // An overloaded node gets the next report.
            drop(service.raft.report_durable(Index(service.store.durable_applied())));
        }
        service.env.timeout(INTERVAL, service.reserve.resample.notified()).await;
    }
}
