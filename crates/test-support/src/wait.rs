//! Polling for conditions that have no notification.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

const INTERVAL_MIN: Duration = Duration::from_millis(1);
const INTERVAL_MAX: Duration = Duration::from_millis(10);

/// Calls `attempt` until it returns `Some`. Works with a paused clock.
///
/// # Panics
///
/// If an attempt fails after `limit` has passed, or if a single attempt takes that long.
pub async fn eventually<T>(
    what: &str,
    limit: Duration,
    mut attempt: impl AsyncFnMut() -> Option<T>,
) -> T {
    let start = Instant::now();
    loop {
        if let Ok(Some(value)) = timeout(limit, attempt()).await {
            return value;
        }
        let elapsed = start.elapsed();
        assert!(elapsed < limit, "timed out after {limit:?}: {what}");
        // Short waits end promptly and observe brief states. Long ones use little CPU time.
        sleep((elapsed / 20).clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
    }
}
