//! The network and the thread pools, as the engine sees them. The simulator replaces both.

use kontiki_log::shared::HostId;

/// One of the three connections to each peer. Bulk data cannot delay control messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(clippy::exhaustive_enums, reason = "a network has a queue for each")]
pub enum HostLane {
    /// Heartbeats, votes, acknowledgements and other small messages.
    Control,
    /// Entries and forwarded proposals.
    Append,
    /// Snapshot chunks.
    Snapshot,
}

impl HostLane {
    /// All lanes, in the order of their wire encoding.
    pub const ALL: [Self; 3] = [Self::Control, Self::Append, Self::Snapshot];
}

/// Carries frames between hosts. It may lose, duplicate or reorder them. No method may block.
pub trait Network: Send {
    /// Sets or changes a peer's address.
    fn set_address(&mut self, host: HostId, address: &str);

    /// Closes the connections to a peer, until its address is set again.
    fn remove(&mut self, host: HostId);

    /// Returns the free space in a lane's queue, or `None` if the lane is disconnected. The queue's
    /// capacity must be constant.
    fn room(&self, to: HostId, lane: HostLane) -> Option<usize>;

    /// Queues a frame, even if it exceeds the free space.
    fn send(&mut self, to: HostId, lane: HostLane, frame: Vec<u8>);
}

/// Blocking work.
pub type Job = Box<dyn FnOnce() + Send>;

/// The class of a [`Job`], which determines the threads that may run it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "an executor has a queue for each")]
pub enum Pool {
    /// Entries and reads of a state machine.
    Apply,
    /// The same for a state machine that has been slow. It gets at most half of the apply threads.
    Slow,
    /// The capture, write or verification of a snapshot.
    Snapshot,
    /// The restore of a received snapshot.
    Restore,
    /// Opening or dropping a state machine.
    Open,
    /// The removal of a discarded replica's data.
    Cleanup,
    /// Log reads and other brief file access.
    Io,
    /// The file access of snapshot transfers.
    Transfer,
}

/// Runs jobs when a [`JobQueue`](super::JobQueue) lets them start.
pub trait Executor: Send {
    /// Queues all jobs without blocking, and leaves `jobs` empty.
    fn submit(&mut self, jobs: &mut Vec<(Pool, Job)>);
}
