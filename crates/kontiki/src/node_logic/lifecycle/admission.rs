//! Decides whether a peer's handshake is accepted, and what follows from a refusal.

use std::time::Duration;

use kontiki_raft::{NodeId, StoreId};

use super::{fence::Place, join::overlap};

/// A second process with the same ID is rejected if the first was active within this time. A node
/// that restarts during a partition may have to wait this long.
const RECENTLY_ACTIVE: Duration = Duration::from_secs(1);

/// Why a connection was rejected. Both sides log it, so the text avoids "this node".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(clippy::exhaustive_enums, reason = "each has an encoding")]
#[expect(missing_docs, reason = "the messages describe the variants and their fields")]
pub enum Refusal {
    #[error(
        "the nodes belong to different clusters ({dialer:016x} connecting to {acceptor:016x}); \
         check that they have the same initial member list and, after a restore, the same \
         backup and options. A newly added member must join the existing cluster with an empty \
         data directory. If a member's address was changed, check that it is not mistyped"
    )]
    Cluster { dialer: u64, acceptor: u64 },
    #[error("expected {wanted} at this address, but found {found}")]
    WrongNode { wanted: NodeId, found: NodeId },
    #[error("both nodes were started with the same ID ({id})")]
    SameId { id: NodeId },
    #[error("{id} is not a cluster member and did not advertise an address")]
    NotAMember { id: NodeId },
    #[error("{id} is not a cluster member, and the connection limit for non-members is reached")]
    TooManyNonMembers { id: NodeId },
    #[error(
        "another process is already connected as {id}; check for two nodes that run from copies \
         of the same data directory"
    )]
    AlreadyConnected { id: NodeId },
    #[error(
        "data directory mismatch for {id} (expected store ID {known:016x}, found {found:016x}): \
         its data was wiped or replaced, two nodes have the same ID, or one of the two nodes is left \
         from an earlier cluster",
        known = known.get(),
        found = found.get()
    )]
    StoreChanged { id: NodeId, known: StoreId, found: StoreId },
    #[error("cannot write the known peers file")]
    Unrecorded,
}

/// The IDs in a handshake request.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::exhaustive_structs, reason = "the simulator constructs it")]
pub struct Greeting {
    /// The dialer's cluster ID.
    pub cluster: u64,
    /// The dialer.
    pub from: NodeId,
    /// The node that the dialer expects.
    pub to: NodeId,
    /// Identifies the dialer's process.
    pub incarnation: u64,
}

/// What a node does after a peer has refused its handshake.
#[derive(Clone, Debug)]
#[expect(clippy::exhaustive_enums, reason = "every caller must handle each step")]
pub enum Reaction {
    /// Dial again later.
    Retry,
    /// Probe the node's own recorded address, and pass the report to
    /// [`on_own_address`](super::record::Record::on_own_address).
    ProbeOwnAddress,
    /// Probe the peer, and [weigh](super::dispute::Responses::weigh) its rejection.
    Weigh {
        /// The store ID that the peer expects of this node.
        known: StoreId,
    },
}

impl Greeting {
    /// Checks that the request is meant for the node `id` of `cluster`. The store ID is checked next.
    ///
    /// # Errors
    ///
    /// Returns the refusal to send.
    pub fn check(&self, cluster: u64, id: NodeId) -> Result<(), Refusal> {
        if self.cluster != cluster {
            return Err(Refusal::Cluster { dialer: self.cluster, acceptor: cluster });
        }
        if self.to != id {
            return Err(Refusal::WrongNode { wanted: self.to, found: id });
        }
        if self.from == id {
            return Err(Refusal::SameId { id });
        }
        Ok(())
    }

    /// Checks the request against an open connection under the same node ID, which belongs to the
    /// process `incarnation` and has been `idle` for some time.
    ///
    /// # Errors
    ///
    /// Returns the refusal to send.
    pub fn check_beside(&self, incarnation: u64, idle: Duration) -> Result<(), Refusal> {
        // A machine that crashes does not close its connections, so an idle one proves nothing.
        if incarnation != self.incarnation && idle < RECENTLY_ACTIVE {
            return Err(Refusal::AlreadyConnected { id: self.from });
        }
        Ok(())
    }
}

impl Refusal {
    /// Returns whether the node that responded to a handshake is not the `peer` that was dialed.
    #[must_use]
    pub fn reveals_stranger(&self, peer: NodeId) -> bool {
        match self {
            Self::StoreChanged { id, .. } => *id == peer,
            Self::Cluster { .. } | Self::WrongNode { .. } => true,
            _ => false,
        }
    }

    /// Returns another address at which to look for the peer that was dialed. A member that is found
    /// in its place may have exchanged addresses with it. Repeating this follows a longer cycle.
    #[must_use]
    pub fn next_address<'a>(&self, place: Place<'a>) -> Option<&'a str> {
        let Self::WrongNode { wanted, found } = *self else { return None };
        let dialed = &place.membership.member(wanted)?.address;
        let vacated = &place.membership.member(found)?.address;
        // A replacement has the address of its predecessor.
        (!overlap(dialed, vacated)).then_some(&**vacated)
    }

    /// Returns the reaction of the member at `place` to this refusal by `peer`.
    #[must_use]
    pub fn reaction(&self, place: Place<'_>, peer: NodeId) -> Reaction {
        match *self {
            Self::StoreChanged { id, known, .. } if id == place.id && place.trusts(peer) => {
                Reaction::Weigh { known }
            }
            // Another process has this node's ID, or had it until a moment ago.
            Self::AlreadyConnected { .. } => Reaction::ProbeOwnAddress,
            _ => Reaction::Retry,
        }
    }
}
