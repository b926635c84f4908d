//! When a leader considers a follower alive. Each decision has its own limit, and all are here.
//!
//! | Decision | Limit in election timeouts | Measured from |
//! | --- | --- | --- |
//! | [`can_miss_heartbeat`] | 1/3 | the acknowledged round |
//! | [`is_silent`] | 1/2 | the acknowledged round |
//! | [`is_responsive`], [`supports_quorum`] | 1 | the acknowledged round |
//! | [`is_keeping_up`] | 1 | the sending of the oldest entries in flight |
//! | [`is_backlogged`] | 1 | the same, or an estimate of their delivery time |
//! | [`is_heard`], [`may_supply_copy`] | 2 | the arrival of a reply |
//! | [`has_stopped_replying`] | 2 | the arrival of a reply, in heartbeat intervals |
//! | [`has_stopped_storing`] | 2 | the last advance of a lagging follower, in heartbeat intervals |
//! | [`deserves_retention`] | 5 | the acknowledged round |
//! | [`is_silent_learner`] | an option | the arrival of a reply, in heartbeat intervals |
//!
//! A round is the send time of a request, so it includes the delay in both directions. The arrival of a
//! reply does not, which suits decisions that must tolerate a congested link.
//!
//! A wrong answer here costs only availability. Leases and check-quorum affect safety, and use the
//! quorum's round instead.

use crate::{
    NodeId, ProgressState, Round, Timestamp, consensus::node::Node, flow::progress::Progress,
};

/// A follower on a slow or lossy link may send no reply for this many election timeouts.
const UNHEARD_TIMEOUTS: u32 = 2;

/// Installing a snapshot can keep a follower from responding for several election timeouts.
const RETENTION_TIMEOUTS: u32 = 5;

fn sent_at(round: Round) -> Timestamp {
    Timestamp(round.get())
}

/// Returns whether a follower would still be far from its election timeout at the heartbeat after the
/// next one.
pub(crate) fn can_miss_heartbeat(node: &Node, progress: &Progress) -> bool {
    let silence_max = node.config.election_timeout / 3;
    node.now + node.config.heartbeat_interval <= sent_at(progress.acked_round) + silence_max
}

/// Returns whether a cluster with a witness should stop waiting for a follower. That must happen before
/// clients time out, but not after one lost heartbeat. The time before `resumed_at` does not count.
pub(crate) fn is_silent(node: &Node, progress: &Progress, resumed_at: Timestamp) -> bool {
    let timeout = (node.config.election_timeout / 2).max(2 * node.config.heartbeat_interval);
    let acked_at = sent_at(progress.acked_round).max(resumed_at);
    !node.timer.is_quiescent() && acked_at + timeout <= node.now
}

/// Returns whether a follower responds as quickly as a leader needs to stay in office.
pub(crate) fn is_responsive(node: &Node, progress: &Progress) -> bool {
    node.now < sent_at(progress.acked_round) + node.config.election_timeout
}

/// Like [`is_responsive`], but a follower that has lost data does not count.
pub(crate) fn supports_quorum(node: &Node, progress: &Progress) -> bool {
    node.now < sent_at(progress.counted_round()) + node.config.election_timeout
}

/// Returns whether a follower has entries in flight, and can be expected to acknowledge them in a moment.
pub(crate) fn is_keeping_up(node: &Node, progress: &Progress) -> bool {
    progress.oldest_in_flight().is_some_and(|sent| node.now < sent + node.config.election_timeout)
}

/// Returns whether the entries in flight to a follower may take too long for a read to wait for them.
pub(crate) fn is_backlogged(node: &Node, progress: &Progress) -> bool {
    node.config.election_timeout <= progress.backlog_time(node.now)
}

/// Returns whether a follower's replies still arrive, however late.
pub(crate) fn is_heard(node: &Node, progress: &Progress) -> bool {
    node.now < progress.heard_at + node.config.election_timeout * UNHEARD_TIMEOUTS
}

/// The opposite of [`is_heard`], but only the time in which the leader asks for replies counts. A group
/// that is quiescent between its commands thus neither loses a follower nor keeps a failed one.
pub(crate) fn has_stopped_replying(node: &Node, progress: &Progress) -> bool {
    let silence = node.config.heartbeat_interval.saturating_mul(progress.replies.missed);
    node.config.election_timeout * UNHEARD_TIMEOUTS <= silence
}

/// Like [`has_stopped_replying`], for a follower that may reply but does not store the committed entries,
/// for example because its disk hangs.
pub(crate) fn has_stopped_storing(node: &Node, progress: &Progress) -> bool {
    let pause = node.config.heartbeat_interval.saturating_mul(progress.replies.fruitless);
    node.config.election_timeout * UNHEARD_TIMEOUTS <= pause
}

/// Returns whether a follower can be expected to persist new entries soon. The time before
/// `resumed_at` does not count.
pub(crate) fn may_supply_copy(node: &Node, progress: &Progress, resumed_at: Timestamp) -> bool {
    let heard_at = progress.heard_at.max(resumed_at);
    node.now < heard_at + node.config.election_timeout * UNHEARD_TIMEOUTS
        && !progress.is_presumed_down
        && progress.is_counted()
        && progress.state() != ProgressState::Snapshot
}

/// Returns whether the log should exceed its size limit for a follower that is catching up.
pub(crate) fn deserves_retention(node: &Node, progress: &Progress) -> bool {
    node.now < sent_at(progress.acked_round) + node.config.election_timeout * RETENTION_TIMEOUTS
}

/// Returns whether the cluster no longer waits for follower `id`. A pause of the leader does not count.
pub(crate) fn is_silent_learner(node: &Node, id: NodeId, progress: &Progress) -> bool {
    let Some(timeout) = node.options.learner_timeout else { return false };
    let silence = node.config.heartbeat_interval.saturating_mul(progress.replies.missed);
    // A follower that replies in time has missed at most the latest heartbeats.
    timeout <= silence
        && has_stopped_replying(node, progress)
        && !node.memberships.current().is_voter(id)
}
