//! The parts of a node's [`Status`](crate::Status), and the fault tolerance of its cluster.
//!
//! Start at [`Raft::health`](crate::Raft::health). See the [guide](crate::guides::monitoring).

pub use kontiki_raft::{
    Health, MemberHealth, Problem, ProgressState, ProgressStatus, Redundancy, Slowness, SoftState,
};

pub use crate::node_logic::status::NodeIdentity;
