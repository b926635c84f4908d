//! How far a state machine that applies entries early may store its state.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use kontiki_raft::Index;

/// The extent of the committed entries in this node's durable log. See
/// [`StateMachine::follow_log`](crate::StateMachine::follow_log).
#[derive(Clone, Debug)]
pub struct DurableLog(Arc<AtomicU64>);

impl DurableLog {
    pub(crate) fn new(index: Index) -> Self {
        Self(Arc::new(AtomicU64::new(index.get())))
    }

    /// Returns the last index whose effects may be made durable. It never decreases, and stops
    /// advancing when the node stops.
    #[must_use]
    pub fn index(&self) -> Index {
        Index(self.0.load(Ordering::Acquire))
    }

    pub(crate) fn advance(&self, index: Index) {
        // A corrupt log can end before the state that was stored earlier.
        if self.index() < index {
            self.0.store(index.get(), Ordering::Release);
        }
    }
}
