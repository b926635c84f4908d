//! Applying committed entries before they are durable on this node.
//!
//! A committed entry is durable on a quorum, so applying it and responding is safe without the local
//! disk. *Storing* the resulting state first is not: after a crash, that state would be ahead of the
//! log, or next to an overwritten suffix that recovery would take for committed. The driver therefore
//! stores no state beyond [`settled_index`](crate::RaftCore::settled_index).
//!
//! Acknowledgements and votes still wait for the disk, so the commit and election rules are unchanged.

use std::time::Duration;

use crate::{
    Config, Entry, Index, NodeId, Payload, consensus::node::Node, health::reports::Reports,
};

/// Returns the sync time from which a disk is bypassed. Waiting for a faster one yields larger batches.
fn slow_sync_time(config: &Config) -> Duration {
    config.heartbeat_interval / 10
}

pub(crate) fn is_apply_ahead(node: &Node) -> bool {
    node.settled_index() < node.applying.emitted_early()
}

/// Returns the committed entries from `first` on that may be applied before they are durable.
pub(crate) fn early_entries(node: &Node, first: Index) -> Vec<Entry> {
    let Some(needs_durable_log) = node.options.needs_durable_log else { return Vec::new() };
    // With a full disk, the state machine must stay able to flush, so that the log can be purged.
    if node.commit_index() < first
        || node.applying.is_early_paused()
        || node.corruption.is_some()
        || node.disk.is_full()
        || node.own_sync_time() < slow_sync_time(&node.config)
        || has_unsynced_backlog(node)
    {
        return Vec::new();
    }
    let may_apply = |entry: &Entry| match &entry.payload {
        Payload::Blank | Payload::Session(_) => true,
        Payload::Command(command) => !needs_durable_log(command),
        Payload::Membership(_) => false, // the driver acts on it, for example by stopping
    };
    // The first entry is checked alone, so that one that waits makes no poll copy all later ones.
    if !node.log.cached(first..=first, 0).iter().all(may_apply) {
        return Vec::new();
    }
    let mut entries = node.log.cached(first..=node.commit_index(), node.config.unapplied_bytes_max);
    let count = entries.iter().skip(1).take_while(|entry| may_apply(entry)).count();
    entries.truncate(1 + count);
    entries
}

/// Returns whether so much waits for the disk that this node's own clients must wait too.
pub(crate) fn has_unsynced_backlog(node: &Node) -> bool {
    let durable = node.writes.durable_index();
    let last = node.log.last().index;
    let bytes = node.log.sizes().between(durable, node.applying.emitted(), last);
    // They must fit on the disk, because no snapshot can free space until they are written.
    let max = node.config.inflight_bytes_max.min(node.disk.window_bytes().unwrap_or(usize::MAX));
    u64::try_from(max).is_ok_and(|max| max < bytes)
}

/// Returns whether follower `id` applies entries that it cannot acknowledge yet.
pub(crate) fn does_peer_apply_early(node: &Node, reports: &Reports, id: NodeId) -> bool {
    node.options.needs_durable_log.is_some()
        && reports
            .current_report(node, id)
            .is_some_and(|report| slow_sync_time(&node.config) <= report.health.sync_time)
}

/// Returns whether a follower with `unanswered` appends should report their arrival now, so that the
/// leader's window does not fill up while they wait for the disk.
pub(crate) fn is_receipt_due(node: &Node, unanswered: usize) -> bool {
    node.options.needs_durable_log.is_some()
        && node.config.inflight_messages_max / 4 <= unanswered
        && slow_sync_time(&node.config) <= node.own_sync_time()
}
