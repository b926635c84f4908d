//! Keeps the files within the Raft log when commands are applied before that log is synced.

use std::sync::Arc;

use crate::store::{Shared, Store};

/// Returns the last log index whose effects may become durable.
pub(crate) type LogLimit = Arc<dyn Fn() -> u64 + Send + Sync>;

impl Store {
    /// Keeps the effects of commands after the index that `durable_log` returns in memory. That index must
    /// never decrease. Use this if commands are applied before the Raft log has made them durable.
    ///
    /// The limit applies to all flushes and checkpoints, but not to [`restore`](Self::restore) and
    /// [`reset`](Self::reset). Calls after the first have no effect.
    pub fn follow_log(&self, durable_log: impl Fn() -> u64 + Send + Sync + 'static) {
        self.shared().log_limit.get_or_init(|| Arc::new(durable_log));
    }
}

impl Shared {
    /// Returns the last log index whose effects may be flushed.
    pub(crate) fn flush_limit(&self) -> u64 {
        self.log_limit.get().map_or(u64::MAX, |limit| limit())
    }
}
