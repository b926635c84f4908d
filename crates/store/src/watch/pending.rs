//! Collects the watch events of a batch while it is applied.
//!
//! The events of an oversized revision are discarded. One placeholder takes their position, and pins
//! the history from which each watcher then reads them in parts. A revision is oversized if the
//! batch would exceed the event buffer with it: evicting events would leave synced watchers without a
//! pin.

use std::{
    collections::BTreeSet,
    mem,
    sync::{Arc, atomic::Ordering},
};

use super::{WatchEvent, Watchers, hub::Interest};
use crate::{
    api::response::KeyValue,
    mvcc::deferred::{Pin, Tenure},
    store::Shared,
};

/// The events of the current batch that match a watcher.
#[derive(Debug, Default)]
pub(crate) struct PendingEvents {
    watchers: Arc<Watchers>,
    batch: EventBatch,
    /// The size of their values, which are not compressed.
    value_bytes: usize,
    /// Their total [cost](WatchEvent::cost) in the event buffer, which counts it for each group.
    cost: usize,
    /// The number of groups that watch the key of the next event.
    groups: usize,
    latest: LatestRevision,
}

/// Events to publish, in revision order.
#[derive(Debug, Default)]
pub(crate) struct EventBatch {
    pub(super) events: Vec<WatchEvent>,
    pub(super) placeholders: Vec<Placeholder>,
}

/// An element of [`EventBatch::events`] that stands for an oversized revision.
#[derive(Debug)]
pub(super) struct Placeholder {
    index: usize,
    /// The groups of watchers whose keys the revision changes.
    pub(super) groups: BTreeSet<u64>,
}

#[derive(Debug, Default)]
struct LatestRevision {
    revision: i64,
    /// The index of its first event, and the cost of the events before that.
    first: usize,
    cost_before: usize,
    is_oversized: bool,
}

impl PendingEvents {
    pub(crate) fn for_watchers(watchers: &Arc<Watchers>) -> Self {
        Self { watchers: Arc::clone(watchers), ..Self::default() }
    }

    /// Returns `None` if the key is not watched, and otherwise whether a watcher needs its previous
    /// value.
    pub(crate) fn interest(&self, key: &[u8]) -> Option<bool> {
        self.interest_in(key).wants_prev()
    }

    fn interest_in(&self, key: &[u8]) -> Interest {
        let has_watchers = self.watchers.has_watchers.load(Ordering::Acquire);
        if has_watchers { self.watchers.hub.lock().interest(key) } else { Interest::default() }
    }

    /// Records a write. Returns `None` if it needs no event, and otherwise whether the event needs
    /// the previous value.
    pub(crate) fn on_write(&mut self, revision: i64, key: &[u8]) -> Option<bool> {
        let is_oversized = self.latest.is_oversized && self.latest.revision == revision;
        match self.batch.placeholders.last_mut() {
            Some(placeholder) if is_oversized => {
                self.watchers.hub.lock().add_groups(key, &mut placeholder.groups);
                None
            }
            _ => {
                let interest = self.interest_in(key);
                self.groups = interest.groups;
                interest.wants_prev()
            }
        }
    }

    /// Adds an event that [`on_write`](Self::on_write) has asked for.
    pub(crate) fn push(&mut self, event: WatchEvent) {
        let revision = event.kv.mod_revision;
        if self.latest.revision != revision {
            let first = self.batch.events.len();
            self.latest =
                LatestRevision { revision, first, cost_before: self.cost, is_oversized: false };
        }
        self.value_bytes +=
            event.kv.value.len() + event.prev_kv.as_ref().map_or(0, |it| it.value.len());
        self.cost += event.cost() * self.groups;
        self.batch.events.push(event);
        if self.watchers.revision_bytes_max() < self.cost {
            self.discard_latest();
        }
    }

    /// Replaces the events of the latest revision with a placeholder.
    fn discard_latest(&mut self) {
        let LatestRevision { revision, first, cost_before, .. } = self.latest;
        let mut groups = BTreeSet::new();
        for event in self.batch.events.drain(first..) {
            self.watchers.hub.lock().add_groups(&event.kv.key, &mut groups);
        }
        let kv = KeyValue { mod_revision: revision, ..KeyValue::default() };
        self.batch.events.push(WatchEvent::new(kv, None));
        self.batch.placeholders.push(Placeholder { index: first, groups });
        self.cost = cost_before;
        self.latest.is_oversized = true;
    }

    /// Whether the events must be published before the next command. `bytes_max` limits their values.
    pub(crate) fn is_full(&self, bytes_max: u64) -> bool {
        // Half of the limit stays free for the next command.
        bytes_max < self.value_bytes as u64 || self.watchers.revision_bytes_max() / 2 < self.cost
    }

    /// Ends the batch. The state must have been locked since it began, so that no compaction has
    /// reached the revisions to pin.
    pub(crate) fn take(&mut self, shared: &Arc<Shared>) -> EventBatch {
        self.value_bytes = 0;
        self.cost = 0;
        self.latest = LatestRevision::default();
        let mut batch = mem::take(&mut self.batch);
        for placeholder in &batch.placeholders {
            let event = &mut batch.events[placeholder.index];
            let pin = Pin::new(shared, event.kv.mod_revision - 1, Tenure::Releasable);
            event.pin = Some(Arc::new(pin));
        }
        batch
    }
}
