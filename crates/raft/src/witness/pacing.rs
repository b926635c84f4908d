//! Backpressure in degraded mode, so that a data node that has fallen behind catches up.
//!
//! The witness receives no commands, so commits with it are not limited by the link between the data
//! nodes. Clients that saturate that link would keep the other data node behind forever. While that
//! node is receiving entries, the leader therefore releases one byte to the witness for every two
//! that arrive. No entry waits for longer than an election timeout.
//!
//! A node that has paused receives nothing, and cannot be told from a failed one. If its link was
//! slow before, pacing starts once it lacks [`PAUSE_BACKLOG_BYTES`]. Otherwise, clients could write
//! more in that second than the link carries in a minute.
//!
//! Entries are not delayed for a node that is down, receives a snapshot, or is limited by its disk.

use std::time::Duration;

use crate::{
    Index, NodeId, ProgressState, Round, Timestamp,
    consensus::{node::Node, replicate::Replication},
    health::liveness,
};

/// The bytes that the follower must receive for each byte that is released.
const RECEIVED_PER_RELEASED: u64 = 2;

/// Pacing ends if no entries arrive for this long. One message of 1 MiB takes 4 s at 2 Mbit/s.
const ARRIVAL_TIME_MAX: Duration = Duration::from_secs(5);

/// A link is slow if it has recently taken this long to deliver one message.
const SLOW_DELIVERY_TIME: Duration = Duration::from_millis(20);

/// The backlog that a paused follower on a slow link may accumulate. At 4 Mbit/s, it then catches up
/// in less than 10 s.
const PAUSE_BACKLOG_BYTES: u64 = 2 << 20;

/// Decides how fast entries are released to the witness.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pacer {
    pacing: Option<Pacing>,
}

/// The state of degraded mode.
#[derive(Clone, Copy, Debug)]
pub(super) struct Degraded {
    /// The latest round when an entry first needed the witness.
    pub(super) since: Round,
    /// The last index that has been released.
    pub(super) released: Index,
}

/// The leader's record of the follower that is catching up.
#[derive(Clone, Copy, Debug)]
struct Pacing {
    follower: NodeId,
    /// The last entry that it has received.
    arrived: Index,
    /// When it last received entries in degraded mode.
    arrived_at: Option<Timestamp>,
    /// The bytes that may be released. A large entry makes this negative.
    credit: i64,
    /// An entry that the follower has received but not persisted, and since when that is known.
    unsynced: Option<(Index, Timestamp)>,
    /// Whether the follower's syncs take too long for degraded mode to end, whatever its link does.
    is_disk_slow: bool,
}

impl Pacing {
    fn new(follower: NodeId, arrived: Index) -> Self {
        Self { follower, arrived, arrived_at: None, credit: 0, unsynced: None, is_disk_slow: false }
    }

    /// Times the sync of one entry after another.
    fn measure_disk(&mut self, node: &Node, persisted: Index) {
        if let Some((index, since)) = self.unsynced {
            let is_late = since + node.config.election_timeout / 4 <= node.now;
            if persisted < index {
                self.is_disk_slow |= is_late;
                return;
            }
            self.is_disk_slow = is_late;
        }
        self.unsynced = (persisted < self.arrived).then_some((self.arrived, node.now));
        self.is_disk_slow &= self.unsynced.is_some();
    }
}

impl Pacer {
    /// Returns the index, at most `limit`, up to which entries may be released to the witness now.
    pub(super) fn pace(
        &mut self,
        node: &Node,
        replication: &Replication,
        degraded: Degraded,
        limit: Index,
    ) -> Index {
        let Some(mut pacing) = self.measure_arrivals(node, replication, degraded.released) else {
            return limit;
        };
        let mut released = limit;
        if is_limited_by_link(node, replication, degraded, pacing) {
            // The no-op entry is never delayed, because reads wait for it.
            released = degraded.released.max(node.commit_index()).max(replication.noop_index);
            let first = replication.uncommitted.partition_point(|entry| entry.index <= released);
            for entry in
                replication.uncommitted.range(first..).take_while(|entry| entry.index <= limit)
            {
                if node.now < entry.appended_at + node.config.election_timeout {
                    if pacing.credit <= 0 {
                        break;
                    }
                    pacing.credit -= i64::try_from(entry.bytes).unwrap_or(i64::MAX);
                }
                released = entry.index;
            }
        }
        self.pacing = Some(pacing);
        released.min(limit)
    }

    /// Credits what the most advanced data voter has received since the last call.
    fn measure_arrivals(
        &self,
        node: &Node,
        replication: &Replication,
        released: Index,
    ) -> Option<Pacing> {
        let behind = replication
            .data_voters(node)
            .filter(|(_, progress)| progress.match_index() < node.log.last().index);
        let (follower, progress) = behind.max_by_key(|(_, progress)| progress.arrived())?;
        let arrived = progress.arrived();
        let known = self.pacing.filter(|pacing| pacing.follower == follower);
        let mut pacing = known.unwrap_or(Pacing::new(follower, arrived));
        if pacing.arrived < arrived {
            let bytes = node.log.sizes().between(pacing.arrived, arrived, node.log.last().index);
            let earned = i64::try_from(bytes / RECEIVED_PER_RELEASED).unwrap_or(i64::MAX);
            // Unused credit would allow a burst that undoes the progress.
            pacing.credit = pacing.credit.min(0).saturating_add(earned);
            pacing.arrived_at = Some(node.now);
        }
        pacing.arrived = arrived;
        pacing.measure_disk(node, progress.match_index());
        if released <= arrived {
            pacing.credit = 0; // the follower has caught up, and should stay ahead of the witness
        }
        Some(pacing)
    }

    /// Notes the follower's position in normal mode, where arrivals are no evidence of a slow link.
    pub(super) fn skip_arrivals(&mut self, replication: &Replication) {
        if let Some(pacing) = &mut self.pacing
            && let Some(progress) = replication.progress.get(&pacing.follower)
        {
            let arrived_at = pacing.arrived_at;
            *pacing = Pacing { arrived_at, ..Pacing::new(pacing.follower, progress.arrived()) };
        }
    }
}

/// Returns whether the follower is receiving entries, and only the link keeps it behind.
fn is_limited_by_link(
    node: &Node,
    replication: &Replication,
    degraded: Degraded,
    pacing: Pacing,
) -> bool {
    let Some(progress) = replication.progress.get(&pacing.follower) else { return false };
    let config = &node.config;
    let is_recent = |at: Timestamp| node.now < at + ARRIVAL_TIME_MAX;
    let backlog =
        node.log.sizes().between(pacing.arrived, degraded.released, node.log.last().index);
    let has_paused = is_recent(Timestamp(degraded.since.get()))
        && SLOW_DELIVERY_TIME <= progress.delivery_time()
        && PAUSE_BACKLOG_BYTES <= backlog;
    let is_receiving = (pacing.arrived_at.is_some_and(is_recent) || has_paused)
        && liveness::is_heard(node, progress)
        && progress.state() == ProgressState::Replicate
        && progress.is_counted()
        && !progress.is_presumed_down
        && !progress.report.is_full;
    // If all that may be sent has arrived, the follower is waiting for its disk.
    let has_more = pacing.arrived < node.log.last().index;
    let is_window_full =
        progress.is_window_full(config.inflight_messages_max, config.inflight_bytes_max);
    let is_link_idle = is_window_full && progress.next_index() <= pacing.arrived.next();
    is_receiving && has_more && !is_link_idle && !pacing.is_disk_slow
}
