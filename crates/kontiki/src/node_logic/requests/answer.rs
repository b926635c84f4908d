//! The ID of a request, and the outcomes that do not come from the state machine.

use std::sync::Arc;

use kontiki_raft::{EntryId, Index, Membership, Rejection};

/// A request ID, which a [`Node`](crate::node_logic::Node) assigns in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

impl RequestId {
    /// The waiter of an entry that may belong to a forwarded proposal. The node caches its response
    /// until the leader's reply arrives. No request uses this ID.
    pub const UNCLAIMED: Self = Self(u64::MAX);
}

/// The outcome of a request.
#[doc(alias("Response", "Outcome"))]
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every answer")]
pub enum Answer {
    /// The read can now be served from the local state machine.
    ReadReady {
        /// The read index, which has been applied.
        index: Index,
    },
    /// The membership change is committed and has left joint consensus.
    MembershipChanged {
        /// The entry of the new membership.
        at: EntryId,
        /// The new membership.
        membership: Arc<Membership>,
    },
    /// The proposal was not appended to any log, or the read was not served.
    Rejected(Rejection),
    /// The proposal was appended, but another entry overwrote it. It will not be applied.
    Superseded {
        /// The overwritten entry.
        at: EntryId,
    },
    /// The proposal may have been applied, or may be applied later.
    Unknown {
        /// The proposal's entry, if known.
        at: Option<EntryId>,
    },
}
