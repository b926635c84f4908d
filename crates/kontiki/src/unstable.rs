//! The parts of a node and of a [`Host`](crate::Host) that the simulator and the server use. They have
//! no stability guarantee.

#[cfg(feature = "serde")]
pub use crate::{db::control::poll_upgrade, typed::stamp::context_of};
pub use crate::{
    multi::{Assembled, Executor, FrameSink, HostLane, Job, JobQueue, Network, Pool},
    node_logic::*,
    runtime::{
        driver::{Resources, WorkerEvent},
        event_loop::{Next, Runnable},
        mailbox::defer_deliveries,
    },
    standalone::stepped::{Proposal, SteppedNode, SteppedWorkers},
    transport::tcp::http_clients::HttpRejection,
};
