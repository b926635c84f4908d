//! Hooks for `tools/model-check`. They are not part of the supported API.

use std::time::Duration;

use crate::{
    RaftCore, Timestamp, WriteTicket, consensus::core::State, flow::progress::Replies, rng::Rng,
};

impl RaftCore {
    /// Like [`normalize_for_model_checking`](Self::normalize_for_model_checking), but leader
    /// stickiness continues, so that leases are valid while the clock stands still.
    #[doc(hidden)]
    pub fn normalize_with_stickiness(&mut self, now: Timestamp) {
        let is_sticky = self.node.now < self.node.timer.sticky_until();
        self.normalize(
            now,
            if is_sticky { self.node.config.election_timeout } else { Duration::ZERO },
        );
    }

    /// Resets the clock to `now`, together with the RNG and the timers that all roles share. Leader
    /// stickiness ends, and the election timer expires one election timeout after `now`. Withheld
    /// messages are sorted and deduplicated, because the modeled network is a set.
    ///
    /// This changes the core, so that cores with the same `Debug` output behave identically. It
    /// breaks lease reads and election priorities. Only the model checker may call it.
    #[doc(hidden)]
    pub fn normalize_for_model_checking(&mut self, now: Timestamp) {
        self.normalize(now, Duration::ZERO);
    }

    fn normalize(&mut self, now: Timestamp, sticky_for: Duration) {
        let node = &mut self.node;
        node.now = now;
        node.timer.normalize(now, now + sticky_for, now + node.config.election_timeout);
        node.rng = Rng::new(node.config.seed);
        node.outbox.normalize();
        self.placement.forget_tenures();
        self.missing_votes.clear(); // they are only reported
        if let State::Leader(leading) = &mut self.state {
            // They matter only if a disk is short of space, which is not modeled.
            let followers = leading.replication.progress.values_mut();
            followers.for_each(|progress| progress.replies = Replies::default());
        }
    }
}

impl WriteTicket {
    /// Copies the ticket for a clone of the core that issued it. Only the model checker may call
    /// this: a driver could use the copy to acknowledge a write that is not durable.
    #[doc(hidden)]
    pub fn copy_for_model_checking(&self) -> Self {
        Self { ..*self }
    }
}
