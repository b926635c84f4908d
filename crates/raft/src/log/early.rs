//! Applying committed entries before they are durable on this node.
//!
//! A committed entry is durable on a quorum, so applying it and responding is safe without the local
//! disk. *Storing* the resulting state first is not: after a crash, that state would be ahead of the
//! log, or next to an overwritten suffix that recovery would take for committed. The driver therefore
//! stores no state beyond [`RaftCore::settled_index`].
//!
//! Acknowledgements and votes still wait for the disk, so the commit and election rules are unchanged.

use std::time::Duration;

use crate::{Bytes, Config, Entry, Index, NodeId, Payload, RaftCore, consensus::node::Node};

/// The settings of a node that applies entries early.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Early {
    needs_durable_log: fn(&Bytes) -> bool,
    is_paused: bool,
}

/// Returns the sync time from which a disk is bypassed. Waiting for a faster one yields larger batches.
fn slow_sync_time(config: &Config) -> Duration {
    config.heartbeat_interval / 10
}

impl RaftCore {
    /// Emits committed entries without waiting for this node's disk while that is slow, which means
    /// that a sync takes a tenth of the heartbeat interval. Set it on every data node, because a leader
    /// must also keep sending to such a follower.
    ///
    /// The driver must not make any state durable beyond [`settled_index`](Self::settled_index),
    /// including snapshots. Memberships, and the commands for which `needs_durable_log` returns `true`,
    /// still wait for the disk, and so do all entries after them.
    pub fn apply_early(&mut self, needs_durable_log: fn(&Bytes) -> bool) {
        self.node.early = Some(Early { needs_durable_log, is_paused: false });
    }

    /// Suspends or resumes [`apply_early`](Self::apply_early), so that the log can catch up with the
    /// state machine.
    pub fn pause_early_apply(&mut self, is_paused: bool) {
        if let Some(early) = &mut self.node.early {
            early.is_paused = is_paused;
        }
    }

    /// Returns the last index that is both committed and durable on this node. It never decreases.
    #[must_use]
    pub fn settled_index(&self) -> Index {
        self.node.settled_index()
    }

    /// Returns whether entries that were [emitted early](Self::apply_early) are not durable yet.
    #[must_use]
    pub fn is_apply_ahead(&self) -> bool {
        self.node.is_apply_ahead()
    }
}

impl Node {
    pub(crate) fn settled_index(&self) -> Index {
        self.commit_index.min(self.writes.durable_index())
    }

    fn is_apply_ahead(&self) -> bool {
        self.settled_index() < self.applying.emitted_early()
    }

    /// Returns the applied index, without the entries that a crash of this node could still take back.
    pub(crate) fn settled_applied(&self) -> Index {
        let applied = self.applying.applied();
        if self.is_apply_ahead() { applied.min(self.settled_index()) } else { applied }
    }

    /// Returns the committed entries from `first` on that may be applied before they are durable.
    pub(crate) fn early_entries(&self, first: Index) -> Vec<Entry> {
        let Some(early) = self.early.filter(|early| !early.is_paused) else { return Vec::new() };
        // With a full disk, the state machine must stay able to flush, so that the log can be purged.
        if self.commit_index < first
            || self.corruption.is_some()
            || self.storage.is_full
            || self.own_sync_time() < slow_sync_time(&self.config)
            || self.has_unsynced_backlog()
        {
            return Vec::new();
        }
        let may_apply = |entry: &Entry| match &entry.payload {
            Payload::Blank | Payload::Session(_) => true,
            Payload::Command(command) => !(early.needs_durable_log)(command),
            Payload::Membership(_) => false, // the driver acts on it, for example by stopping
        };
        // The first entry is checked alone, so that one that waits makes no poll copy all later ones.
        if !self.log.cached(first..=first, 0).iter().all(may_apply) {
            return Vec::new();
        }
        let mut entries =
            self.log.cached(first..=self.commit_index, self.config.unapplied_bytes_max);
        let count = entries.iter().skip(1).take_while(|entry| may_apply(entry)).count();
        entries.truncate(1 + count);
        entries
    }

    /// Returns whether so much waits for the disk that this node's own clients must wait too.
    fn has_unsynced_backlog(&self) -> bool {
        let (durable, last) = (self.writes.durable_index(), self.log.last().index);
        let bytes = self.log.sizes().between(durable, self.applying.emitted(), last);
        // They must fit on the disk, because no snapshot can free space until they are written.
        let max =
            self.config.inflight_bytes_max.min(self.storage.window_bytes.unwrap_or(usize::MAX));
        u64::try_from(max).is_ok_and(|max| max < bytes)
    }

    /// Returns whether follower `id` applies entries that it cannot acknowledge yet.
    pub(crate) fn does_peer_apply_early(&self, id: NodeId) -> bool {
        self.early.is_some()
            && self
                .current_report(id)
                .is_some_and(|report| slow_sync_time(&self.config) <= report.health.sync_time)
    }

    /// Returns whether a follower with `unanswered` appends should report their arrival now, so that the
    /// leader's window does not fill up while they wait for the disk.
    pub(crate) fn is_receipt_due(&self, unanswered: usize) -> bool {
        self.early.is_some()
            && self.config.inflight_messages_max / 4 <= unanswered
            && slow_sync_time(&self.config) <= self.own_sync_time()
    }
}
