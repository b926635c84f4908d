//! Optionally skips the heartbeats of a busy leader, whose entries serve the same purpose.

use crate::{
    ProgressState, RaftCore, Timestamp, consensus::node::Node, consensus::replicate::Leading,
};

impl RaftCore {
    /// Lets a leader skip a periodic heartbeat while all followers are acknowledging its entries.
    ///
    /// This saves work on a host with many busy groups. Each follower is still sent a heartbeat
    /// within a third of the election timeout after the last message that it acknowledged.
    pub fn skip_redundant_heartbeats(&mut self) {
        self.node.skips_heartbeats = true;
    }
}

impl Leading {
    pub(crate) fn can_skip_heartbeat(&self, node: &Node) -> bool {
        let (interval, silence_max) =
            (node.config.heartbeat_interval, node.config.election_timeout / 3);
        node.skips_heartbeats
            && node.now < self.progressed_at + interval
            && self.progress.values().all(|progress| {
                progress.state() == ProgressState::Replicate
                    && node.now + interval <= Timestamp(progress.acked_round.0) + silence_max
            })
    }
}
