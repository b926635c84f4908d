//! Which entries are purged from the log (§7), and evicted from its cache.
//!
//! # Followers that catch up through a snapshot
//!
//! A follower needs every entry after its snapshot. If the leader purged at `log_bytes_max` while
//! the snapshot is created, sent and installed, a busy cluster could send snapshots forever. The
//! leader therefore retains those entries until the follower is within the normal retention again.
//!
//! If the disks and the link are faster than the write rate, each of the three steps adds less than
//! the snapshot's size to the log. The additional retention is therefore limited to three times the
//! size reported through [`set_snapshot_bytes`](crate::RaftCore::set_snapshot_bytes), so a follower that is too slow cannot
//! fill the leader's disk. It does not apply while the follower is unresponsive or either disk is
//! full.

use crate::{EntryId, Index, consensus::node::Node};

/// Creation, transfer and installation.
const STEPS: u64 = 3;

/// Smaller snapshots count as this size, because latency dominates their transfer.
const SNAPSHOT_BYTES_MIN: u64 = 8 << 10;

/// Entries that every member has may use only this fraction of the log cache.
const UNNEEDED_CACHE_DIVISOR: usize = 128;

/// Decides when the log is purged.
#[derive(Clone, Debug, Default)]
pub(crate) struct Retention {
    purge_emitted: Index,
    /// The index up to which the driver has requested a purge to free space.
    purge_wanted: Index,
    /// How far the log may exceed `log_bytes_max` while a follower catches up through a snapshot.
    catch_up_bytes_max: u64,
}

impl Retention {
    pub(crate) fn request_purge(&mut self, upto: Index) {
        self.purge_wanted = self.purge_wanted.max(upto);
    }

    pub(crate) fn set_snapshot_bytes(&mut self, bytes: u64) {
        self.catch_up_bytes_max = bytes.max(SNAPSHOT_BYTES_MIN).saturating_mul(STEPS);
    }

    /// Returns the entry up to which the log should be purged, if any. Entries qualify once they
    /// are durably applied and stored by every member. The newest `log_keep_bytes` are retained, so
    /// that a briefly unavailable node can catch up from the log.
    ///
    /// A log that exceeds `log_bytes_max` is purged even if a follower still needs the entries.
    /// Otherwise, one unavailable node could fill the disks of all its peers. That follower
    /// receives a snapshot instead, and the entries after `catch_up_floor` are retained for it.
    pub(crate) fn maybe_purge(
        &mut self,
        node: &Node,
        catch_up_floor: Option<Index>,
        delivery_floor: impl FnOnce() -> Option<Index>,
    ) -> Option<EntryId> {
        let sizes = node.log.sizes();
        let config = &node.config;
        let last = node.log.last().index;
        let durable = node.applying.durable();
        let from = self.purge_emitted.max(node.log.start().index);
        let enough = Index(from.get().saturating_add(config.purge_entries_min));
        let mut upto = node.held_by_all().min(durable);
        if node.is_witness {
            upto = durable; // it never sends entries
        }
        if enough <= upto {
            upto = upto.min(sizes.before_newest(config.log_keep_bytes, last));
        }
        if upto < enough {
            upto = Index::ZERO;
        }
        // A corrupt state cannot supply a snapshot, so a follower can catch up only from the log.
        let is_only_source = node.applying.is_corrupt() && !node.disk.is_full();
        if config.log_bytes_max < sizes.total() && !is_only_source {
            let excess = size_limit_index(node).min(durable.max(expendable_without_state(node)));
            upto = upto.max(match catch_up_floor.filter(|&floor| floor < excess) {
                Some(floor) if !self.can_retain_after(node, floor) => excess,
                Some(floor) if floor < enough => Index::ZERO,
                Some(floor) => floor,
                None => excess,
            });
        }
        // A received snapshot is durable, and its restore may need the space of the entries in it.
        let restoring = node.applying.restoring().filter(|_| node.disk.is_full());
        let wanted = self.purge_wanted.min(durable).max(restoring.unwrap_or_default());
        let wanted = wanted.min(node.settled_index());
        if from < wanted {
            // The disk is short of space, so the snapshot that a follower would need may not fit anywhere.
            upto = upto.max(delivery_floor().map_or(wanted, |floor| wanted.min(floor)));
        }
        if upto <= from {
            return None;
        }
        self.purge_emitted = upto;
        node.log.id_at(upto)
    }

    /// Returns whether the entries after `floor` may be retained despite `log_bytes_max`.
    fn can_retain_after(&self, node: &Node, floor: Index) -> bool {
        let bytes_max = node.config.log_bytes_max.saturating_add(self.catch_up_bytes_max);
        0 < self.catch_up_bytes_max
            && !node.disk.is_full()
            && node.log.sizes().before_newest(bytes_max, node.log.last().index) <= floor
    }
}

/// Returns the index up to which an oversized log is purged. That leaves less than the limit, so
/// that the next entry does not trigger another purge.
pub(crate) fn size_limit_index(node: &Node) -> Index {
    let bytes = node.config.log_keep_bytes.max(node.config.log_bytes_max / 8 * 7);
    node.log.sizes().before_newest(bytes, node.log.last().index)
}

/// A node that has lost its state applies nothing, so its log can take the space that its snapshot
/// needs. On a full disk, it may drop the entries that every other member has stored too.
fn expendable_without_state(node: &Node) -> Index {
    let has_no_state =
        node.applying.is_awaiting_snapshot() && node.applying.emitted() < node.log.start().index;
    if has_no_state && node.disk.is_full() {
        node.held_by_all().min(node.settled_index())
    } else {
        Index::ZERO
    }
}

/// Evicts old entries from the cache. Entries that are uncommitted or not yet durable always
/// stay cached. Entries that wait for a slow state machine can be read back from the log.
pub(crate) fn evict_cache(node: &mut Node) {
    let keep_after = node.settled_index();
    let bytes_max = node.config.log_cache_bytes_max;
    node.evict_entries(bytes_max, keep_after);
    // Freeing unneeded entries early lets new ones reuse memory that is in the CPU cache.
    let unneeded = keep_after.min(node.held_by_all()).min(node.applying.emitted());
    let unneeded_max =
        if node.options.evicts_eagerly { 0 } else { bytes_max / UNNEEDED_CACHE_DIVISOR };
    node.evict_entries(unneeded_max, unneeded);
}
