//! Detects a state machine that has work, but completes none of it.

use std::time::Duration;

use kontiki_raft::{Index, Timestamp};

/// Requests start to time out after about this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct ApplyStall {
    /// The applied index, and since when further entries have been waiting.
    waiting: Option<(Index, Timestamp)>,
    is_stalled: bool,
}

impl ApplyStall {
    /// Returns the result of the last [`observe`](Self::observe).
    pub(crate) const fn is_stalled(&self) -> bool {
        self.is_stalled
    }

    /// Forgets how long the entries have been waiting.
    pub(crate) fn excuse(&mut self) {
        self.waiting = None;
    }

    /// Returns whether the state machine is stalled.
    pub(crate) fn observe(&mut self, now: Timestamp, applied: Index, has_work: bool) -> bool {
        self.waiting.take_if(|(index, _)| *index != applied || !has_work);
        let is_stalled =
            has_work && self.waiting.get_or_insert((applied, now)).1 + STALL_TIMEOUT <= now;
        if !std::mem::replace(&mut self.is_stalled, is_stalled) && is_stalled {
            tracing::warn!(%applied, "the state machine has not finished the next entries for several seconds");
        }
        is_stalled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_work_without_progress_is_a_stall() {
        let mut stall = ApplyStall::default();
        for (seconds, applied, has_work, expected) in [
            (0, 1, false, false),
            (60, 1, true, false),
            (64, 2, true, false),
            (68, 2, true, false),
            (69, 2, true, true),
            (70, 3, true, false),
        ] {
            let now = Timestamp(0) + Duration::from_secs(seconds);
            assert_eq!(stall.observe(now, Index(applied), has_work), expected, "at {seconds} s");
        }
    }
}
