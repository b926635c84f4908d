//! Tests whether a follower could take over the uploads.

use std::{convert::Infallible, sync::atomic::Ordering, time::Duration};

use kontiki::{Role, with_causes};

use super::{UploadError, Uploader};

const TEST_INTERVAL: Duration = Duration::from_secs(300);

/// The interval after a failure, or before there is anything to read, in upload intervals.
const RETRY_INTERVALS: u32 = 10;

impl Uploader {
    pub(super) async fn test_access(&self) -> Infallible {
        let service = &self.service;
        service.readiness.wait_until_ready().await;
        loop {
            // The leader's uploads are its test.
            let is_leader = service.soft_state().role == Role::Leader;
            let result = if is_leader { Ok(false) } else { self.write_and_read().await };
            let has_failed = self.tracker.lacks_access.swap(result.is_err(), Ordering::Relaxed);
            if let Err(error) = &result
                && !has_failed
            {
                tracing::warn!(
                    error = with_causes(error),
                    "this member cannot use the archive, so uploads would stop if it became the leader; check its credentials, --archive-url and --archive-key-file"
                );
            }
            let retry = TEST_INTERVAL.min(RETRY_INTERVALS * self.options.interval);
            service.env.sleep(if matches!(result, Ok(true)) { TEST_INTERVAL } else { retry }).await;
        }
    }

    /// Returns whether there was an upload of the leader to read. That also tests the location and
    /// the key.
    async fn write_and_read(&self) -> Result<bool, UploadError> {
        self.probe().await?;
        let intents = self.intents().await?;
        // The segment of the latest intent may not be uploaded yet.
        let Some(intent) = intents.latest().filter(|it| 1 < it.sequence) else { return Ok(false) };
        self.archive.segment(&intent.timeline, intent.sequence - 1).await?;
        Ok(true)
    }
}
