//! Samples the free disk space for the [reserve](crate::storage::reserve).

use std::{sync::Arc, time::Duration};

use crate::state::service::Service;

/// The maximum interval between samples. The reserve requests earlier ones under heavy load.
const INTERVAL: Duration = Duration::from_millis(200);

/// Keeps the reserve and the free space metric up to date.
pub(crate) async fn run(service: Arc<Service>) {
    loop {
        let (reserve, store) = (Arc::clone(&service.reserve), Arc::clone(&service.store));
        // On a blocking thread, a hung file system stalls only this task.
        if let Some(Some(free)) = service.env.run_blocking(move || reserve.sample(&store)).await {
            service.telemetry.meters.set_free_bytes(free);
        }
        service.env.timeout(INTERVAL, service.reserve.resample.notified()).await;
    }
}
