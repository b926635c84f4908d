//! Substitutes for what the archives of version 0.1.2 lack: lower bounds of times, and steady times.
//!
//! Their timelines have no [origin](super::origin) either, which readers treat like a damaged one.

use super::format::{Manifest, Segment};

/// That version uploaded a time at least this often, unless it was down.
const HEARTBEAT_MILLIS: u64 = 30_000;

/// The lower bound for the changes after a time record without one. `previous` is the time before.
pub(super) fn assumed_lower_bound(previous: u64, time: u64) -> u64 {
    previous.saturating_add(HEARTBEAT_MILLIS).min(time)
}

/// The steady time of a snapshot. The leader's clock stands in for a missing one.
pub(super) const fn steady_time_of(snapshot: &Manifest) -> u64 {
    if snapshot.steady_time == 0 { snapshot.time } else { snapshot.steady_time }
}

/// The steady time that continues after the uploaded segment `head`. If the leader's clock stands in
/// for it, the current time must agree that it has passed.
pub(crate) fn steady_time_after(head: &Segment, now: u64) -> u64 {
    if head.steady_time == 0 { head.time.min(now) } else { head.steady_time }
}
