//! When a client renews its leases.

use std::time::Duration;

/// The lease survives two lost renewals.
pub(crate) fn renewal_interval(ttl: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl).unwrap_or_default()) / 3
}
