//! What a node says about itself when it is probed.

use std::sync::Arc;

use kontiki_raft::{Bytes, Membership, NodeId, StoreId};

/// The response to a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "the simulator constructs it")]
pub struct Report {
    /// The ID of the node's data directory.
    pub store: StoreId,
    /// Random per process.
    pub incarnation: u64,
    /// The address that the node considers its own.
    pub address: Arc<str>,
    /// Whether it has data.
    pub state: State,
    /// `None` if the node has no data, or runs version 0.1.3.
    pub details: Option<Details>,
}

/// What a member adds to its report.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "the simulator constructs it")]
pub struct Details {
    /// The member's ID.
    pub id: NodeId,
    /// See [`Summary::active`](super::history::Summary::active).
    pub active: Option<Arc<Membership>>,
    /// The digest of the backup or import that the cluster began with. Empty if it began with none, and
    /// `None` if the member does not know.
    pub origin: Option<Bytes>,
}

/// The stage of a node's life.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "each has an encoding")]
pub enum State {
    /// It has no data, and knows of no cluster to join.
    Empty {
        /// The hash of the settings on which all seeds must agree.
        settings: u64,
    },
    /// It has no data, and is about to join a cluster.
    Joining {
        /// Identifies the only request to join whose response the node would accept.
        attempt: u64,
    },
    /// It has data.
    Member {
        /// The cluster ID.
        cluster: u64,
        /// Set if the node has seeds, and thus lets other nodes join.
        invitation: Option<Invitation>,
    },
}

/// What a member reveals to nodes that may want to join.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "the simulator constructs it")]
pub struct Invitation {
    /// The hash of the cluster token.
    pub token: u64,
    /// The membership with which the member started.
    pub initial: Arc<Membership>,
    /// Its latest membership.
    pub current: Arc<Membership>,
}
