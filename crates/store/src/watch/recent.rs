//! Lets lagging watchers of the same keys share one scan of the history, and one encoding of it.
//!
//! Watchers resume together after a restart. One that starts inside a cached batch takes the rest of
//! it, and from then on requests the same batches as the others.

use std::{collections::VecDeque, ops::Range, sync::Arc};

use bytes::Bytes;

use super::{EVENT_BYTES, WatchEvent};

const BATCHES_MAX: usize = 64;

/// Everything that determines the events of a revision.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Query {
    pub(super) keys: (Bytes, Bytes),
    pub(super) wants_prev: bool,
    pub(super) compact_revision: i64,
}

/// All events that match a query in a range of revisions.
#[derive(Debug)]
pub(super) struct CachedBatch {
    pub(super) query: Query,
    pub(super) revisions: Range<i64>,
    pub(super) events: Vec<Arc<WatchEvent>>,
    pub(super) bytes: usize,
}

/// The latest batches of history, oldest first.
#[derive(Debug, Default)]
pub(crate) struct RecentBatches(VecDeque<Arc<CachedBatch>>);

impl RecentBatches {
    pub(super) fn find(&self, query: &Query, revision: i64) -> Option<Arc<CachedBatch>> {
        self.0.iter().find(|it| it.revisions.contains(&revision) && it.query == *query).cloned()
    }

    /// `bytes_max` limits the total [cost](WatchEvent::cost) of the cached events.
    pub(super) fn insert(&mut self, mut batch: CachedBatch, bytes_max: usize) {
        batch.bytes += EVENT_BYTES + batch.query.keys.0.len() + batch.query.keys.1.len();
        let is_known = self.find(&batch.query, batch.revisions.start).is_some();
        if is_known || batch.revisions.is_empty() || bytes_max < batch.bytes {
            return;
        }
        self.0.push_back(Arc::new(batch));
        while BATCHES_MAX < self.0.len() || bytes_max < self.0.iter().map(|it| it.bytes).sum() {
            self.0.pop_front();
        }
    }
}
