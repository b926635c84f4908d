//! Ends the large responses that delay a compaction for too long.
//!
//! They are read from a pinned revision at the pace of their client, which may have stopped reading.

use std::{sync::Arc, time::Duration};

use crate::state::service::Service;

const INTERVAL: Duration = Duration::from_secs(1);

/// How long a compaction waits for pins, normally and while memory or disk space is short.
const TIMEOUT: Duration = Duration::from_secs(60);
const PRESSED_TIMEOUT: Duration = Duration::from_secs(10);

/// Memory is short once less than this fraction of the capacity is left.
const SHORT_DIVISOR: u64 = 5;

/// A compaction that waits for pins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Delay {
    revision: i64,
    since: Duration,
}

pub(super) async fn run(service: Arc<Service>) {
    let Service { env, store, memory, reserve, .. } = &*service;
    let mut delay = None;
    loop {
        env.sleep(INTERVAL).await;
        let latest = Delay { revision: store.compact_revision(), since: env.now() };
        delay = oldest_delay(delay, latest, store.oldest_pin());
        let Some(Delay { revision, since }) = delay else { continue };
        let capacity = memory.capacity_bytes();
        let is_pressed =
            capacity - capacity / SHORT_DIVISOR < memory.data_bytes() || reserve.needs_space(store);
        if since + if is_pressed { PRESSED_TIMEOUT } else { TIMEOUT } <= latest.since {
            tracing::info!(revision, "ending large responses that delay a compaction");
            store.release_pins(revision);
        }
    }
}

/// Returns the `earlier` compaction while it still waits, and otherwise the `latest` if that does.
fn oldest_delay(earlier: Option<Delay>, latest: Delay, oldest_pin: Option<i64>) -> Option<Delay> {
    let is_waiting = |delay: &Delay| oldest_pin.is_some_and(|pin| pin < delay.revision);
    earlier.into_iter().chain([latest]).find(is_waiting)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_compactions_do_not_extend_a_delay_and_later_pins_get_their_own() {
        let [first, second] =
            [10_u32, 20].map(|it| Delay { revision: it.into(), since: INTERVAL * it });
        assert_eq!(oldest_delay(None, first, None), None);
        assert_eq!(oldest_delay(None, first, Some(10)), None);
        assert_eq!(oldest_delay(None, first, Some(9)), Some(first));
        assert_eq!(oldest_delay(Some(first), second, Some(9)), Some(first));
        assert_eq!(oldest_delay(Some(first), second, Some(15)), Some(second));
    }
}
