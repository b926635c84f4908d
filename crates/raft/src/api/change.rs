//! Membership change requests and their validation errors (§6, thesis §4).

use std::{fmt, sync::Arc};

use bytes::Bytes;

use crate::{EntryId, NodeId};

/// A single operation in a [`ChangeSet`].
#[doc(alias = "ConfChangeSingle")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a codec that overlooks a change must not compile")]
pub enum Change {
    /// Adds a learner, which receives the log but does not vote. It is assigned the next unused ID.
    AddLearner {
        /// The learner's peer address.
        address: Arc<str>,
        /// Application-defined metadata.
        context: Bytes,
        /// Whether the leader promotes the learner automatically once it has caught up.
        auto_promote: bool,
    },
    /// Promotes a learner to voter. Rejected if the learner has not caught up.
    Promote(NodeId),
    /// Demotes a voter to learner. It is not promoted again automatically.
    Demote(NodeId),
    /// Removes a member.
    Remove(NodeId),
    /// Adds a learner that atomically replaces `old` once it has caught up. Until then, `old` keeps
    /// its vote.
    Replace {
        /// The member to replace.
        old: NodeId,
        /// The new member's peer address.
        address: Arc<str>,
        /// Application-defined metadata for the new member.
        context: Bytes,
    },
    /// Updates a member's address and metadata.
    Update {
        /// The member to update.
        id: NodeId,
        /// The new peer address.
        address: Arc<str>,
        /// The new metadata.
        context: Bytes,
    },
}

/// A list of membership changes that are applied atomically.
#[doc(alias("ConfChange", "ConfChangeV2"))]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangeSet {
    /// The changes, in application order.
    pub changes: Vec<Change>,
    /// An optional compare-and-swap precondition: the membership must not have changed since this
    /// entry. Pass the entry that introduced the expected membership, or any later entry.
    pub expect: Option<EntryId>,
}

impl ChangeSet {
    /// Creates a set with one change and no precondition.
    #[must_use]
    pub fn one(change: Change) -> Self {
        Self { changes: vec![change], expect: None }
    }
}

/// The reason a change is invalid for the current membership.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a codec that overlooks a reason must not compile")]
pub enum ChangeError {
    /// The change set is empty or would have no effect.
    Empty,
    /// The node is not a member.
    NoSuchMember(NodeId),
    /// Only a learner can be promoted.
    NotALearner(NodeId),
    /// Only a voter can be demoted.
    NotAVoter(NodeId),
    /// The learner has not caught up yet.
    NotCaughtUp(NodeId),
    /// The change would leave the cluster without voters, or with only a witness.
    NoVoters,
    /// The change would exceed the limit of seven voters, or of [one witness](Self::SECOND_WITNESS).
    TooManyVoters {
        /// The resulting number of voters.
        count: usize,
    },
    /// Another member already uses the address.
    AddressInUse(NodeId),
}

impl ChangeError {
    /// The change would add a second witness.
    pub const SECOND_WITNESS: Self = Self::TooManyVoters { count: 2 };
}

impl fmt::Display for ChangeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Empty => f.write_str("the membership change has no effect"),
            Self::NoSuchMember(id) => write!(f, "{id} is not a member"),
            Self::NotALearner(id) => write!(f, "{id} is not a learner"),
            Self::NotAVoter(id) => write!(f, "{id} is not a voter"),
            Self::NotCaughtUp(id) => write!(f, "{id} has not caught up with the leader yet"),
            Self::NoVoters => f.write_str("the cluster would have no voters"),
            &Self::SECOND_WITNESS => f.write_str(
                "a cluster can have only one witness; replace or remove the current one",
            ),
            Self::TooManyVoters { count } => {
                write!(f, "the cluster would have {count} voters; at most 7 are supported")
            }
            Self::AddressInUse(id) => write!(f, "the address is already used by {id}"),
        }
    }
}

impl std::error::Error for ChangeError {}
