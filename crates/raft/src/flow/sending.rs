//! The snapshot transfers to one follower. They run one at a time, with backoff (pitfall M16).

use std::time::Duration;

use crate::{NodeId, Session, SnapshotEffect, Timestamp};

/// The state of snapshot transfers to one follower.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sending {
    /// The transfer in progress. Each attempt has its own ID, so that a late result from an earlier
    /// attempt is ignored.
    in_flight: Option<Session>,
    /// The earliest start time of the next transfer.
    again_at: Timestamp,
    /// The number of attempts since the follower last replicated from the log.
    attempts: u32,
}

/// The backoff between attempts starts at two heartbeat intervals and doubles up to this many
/// times. The limit is an estimate: long enough to outlast a transient fault, and short enough for
/// an operator to wait for.
const BACKOFF_DOUBLINGS_MAX: u32 = 5;

impl Sending {
    /// Returns whether a transfer is in progress.
    pub(crate) fn is_in_flight(self) -> bool {
        self.in_flight.is_some()
    }

    /// Returns whether no transfer is in progress or backing off.
    pub(crate) fn can_begin(self, now: Timestamp) -> bool {
        self.in_flight.is_none() && self.again_at <= now
    }

    pub(crate) fn begin(&mut self, session: Session) {
        self.in_flight = Some(session);
    }

    /// Records the end of a transfer, and starts the backoff. Returns `false` for an earlier attempt.
    pub(crate) fn finish(
        &mut self,
        session: Session,
        now: Timestamp,
        heartbeat_interval: Duration,
    ) -> bool {
        if self.in_flight != Some(session) {
            return false;
        }
        self.in_flight = None;
        self.again_at = now + heartbeat_interval * (2 << self.attempts.min(BACKOFF_DOUBLINGS_MAX));
        self.attempts += 1;
        true
    }

    /// Returns the effect that cancels the transfer in progress, if any.
    pub(crate) fn cancel(self, to: NodeId) -> Option<SnapshotEffect> {
        self.in_flight.map(|session| SnapshotEffect::Cancel { to, session })
    }
}
