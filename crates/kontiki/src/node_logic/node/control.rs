//! The operations on the core that a driver may call directly.
//!
//! Everything else goes through the [`Node`](super::Node), which must see each proposal, read and
//! effect to give every request its outcome.

use kontiki_raft::{Input, NodeId, RaftCore, Timestamp};

pub(crate) struct Control<'a>(&'a mut RaftCore);

impl<'a> Control<'a> {
    pub(super) fn new(core: &'a mut RaftCore) -> Self {
        Self(core)
    }

    /// Saves messages and memory, for a node that is one of many on its host.
    pub(crate) fn share_host(self) {
        let mut options = self.0.options();
        options.skips_heartbeats = true;
        options.evicts_eagerly = true;
        self.0.set_options(options);
    }

    /// Reports the exit at once, instead of at the next poll. See [`Input::PeerExited`].
    pub(crate) fn note_peer_exited(self, now: Timestamp, id: NodeId) {
        self.0.step(now, Input::PeerExited { id });
    }

    /// See [`RaftCore::quiesce`].
    pub(crate) fn quiesce(self, leader_seen: Timestamp) {
        self.0.quiesce(leader_seen);
    }

    /// See [`RaftCore::wake`].
    pub(crate) fn wake(self, now: Timestamp) {
        self.0.wake(now);
    }

    /// See [`RaftCore::step_down`].
    pub(crate) fn step_down(self, now: Timestamp) {
        self.0.step_down(now);
    }

    /// See [`RaftCore::throttle`].
    pub(crate) fn throttle(self, is_throttled: bool) {
        self.0.throttle(is_throttled);
    }

    /// See [`RaftCore::set_write_window`].
    pub(crate) fn set_write_window(self, bytes: Option<usize>) {
        self.0.set_write_window(bytes);
    }

    /// See [`RaftCore::set_snapshot_bytes`].
    pub(crate) fn set_snapshot_bytes(self, bytes: u64) {
        self.0.set_snapshot_bytes(bytes);
    }

    /// See [`RaftCore::set_state_corrupt`].
    pub(crate) fn set_state_corrupt(self, is_corrupt: bool) {
        self.0.set_state_corrupt(is_corrupt);
    }

    /// See [`RaftCore::request_snapshot`].
    pub(crate) fn request_snapshot(self) {
        self.0.request_snapshot();
    }

    /// See [`Options::allows_fast_failover`](kontiki_raft::Options::allows_fast_failover).
    pub(crate) fn allow_fast_failover(self, is_allowed: bool) {
        let mut options = self.0.options();
        options.allows_fast_failover = is_allowed;
        self.0.set_options(options);
    }
}
