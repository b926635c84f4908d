//! The parts of a node and of a [`Host`](crate::Host) that the simulator and the server use. They have
//! no stability guarantee.

pub use kontiki_raft::RaftCore;

use crate::{
    Applied, Bytes, ProposeError, Raft, StateMachine, clock::Timestamp, runtime::request::Deadline,
};
pub use crate::{
    api::handle::unstable::{
        abandon_state, before_founding, entry_times, request_snapshot, set_state_corrupt,
        with_isolation,
    },
    metrics::entry_timing::EntryTimes,
    multi::{Assembled, Executor, FrameSink, HostLane, Job, JobQueue, Network, Pool},
    node_logic::*,
    runtime::{
        driver::{Resources, WorkerEvent},
        event_loop::{Next, Runnable},
        mailbox::defer_deliveries,
    },
    standalone::{
        restore_variable::is_restore_requested,
        stepped::{Proposal, SteppedNode, SteppedWorkers},
    },
    transport::{isolation::Isolation, tcp::http_clients::HttpRejection},
};
#[cfg(feature = "serde")]
pub use crate::{db::control::poll_upgrade, typed::stamp::context_of};

/// Like [`Raft::propose_until`], with a deadline on the node's clock.
///
/// # Errors
///
/// See [`Raft::propose_until`].
pub async fn propose_until<S: StateMachine>(
    raft: &Raft<S>,
    command: Bytes,
    deadline: Timestamp,
) -> Result<Applied<S::Response>, ProposeError> {
    raft.propose_with(command, None, Some(Deadline::Node(deadline))).await
}
