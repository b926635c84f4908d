//! How a member adds a node that has asked to join, and records its own address and context.
//!
//! Every request creates a new member, so no node ID is ever given to two data directories. The
//! member reads its membership, then probes the address, and changes the membership only if it is
//! still the same. A delayed request therefore cannot remove the member of a later one.

use std::sync::Arc;

use kontiki_log::IdentityRequest;
use kontiki_raft::{
    Bytes, Change, ChangeSet, Member, MemberRole, Membership, NodeId, Promotion, Status, StoreId,
};

use super::{
    join::overlap,
    report::{Report, State},
};

/// The request of a node without data.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JoinRequest {
    /// The cluster that the node has chosen.
    pub cluster: u64,
    /// The hash of the node's cluster token.
    pub token: u64,
    /// The node's address.
    pub address: Arc<str>,
    /// The node's store ID.
    pub store: StoreId,
    /// See [`State::Joining`].
    pub attempt: u64,
    /// Whether the node is a witness.
    pub is_witness: bool,
}

/// The response to a successful request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Grant {
    /// The ID of the new member.
    pub id: NodeId,
    /// A committed membership that includes it.
    pub membership: Arc<Membership>,
}

/// The reason that a member does not add a node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Denial {
    /// Accepting the request would bypass the application's own access control.
    #[error("the member was started without `seeds`")]
    Closed,
    /// The request has reached the wrong cluster.
    #[error("the member belongs to another cluster or has another cluster token")]
    OtherCluster,
    /// Nothing proves that the node has the address.
    #[error(
        "the member cannot reach this node at {0}; check that the address is reachable and that no \
         other node uses it"
    )]
    Unconfirmed(Arc<str>),
    /// A data node would replace a witness, or the reverse.
    #[error(
        "{0} has this node's address, but only one of the two is a witness; remove that member, or \
         start the node as the same kind"
    )]
    OtherKind(NodeId),
}

/// A planned membership change.
#[derive(Clone, Debug)]
pub struct Enrollment {
    base: Arc<Membership>,
    changes: Vec<Change>,
}

impl JoinRequest {
    /// Checks the request before its address is probed. `token` is `None` without seeds.
    ///
    /// # Errors
    ///
    /// Fails unless the request is meant for this cluster, and the member accepts such requests.
    pub fn check(&self, cluster: u64, token: Option<u64>) -> Result<(), Denial> {
        let token = token.ok_or(Denial::Closed)?;
        if self.cluster == cluster && self.token == token {
            Ok(())
        } else {
            Err(Denial::OtherCluster)
        }
    }

    /// Plans the change. `base` is the membership from before the probe that yielded `report`.
    ///
    /// # Errors
    ///
    /// Fails unless the node at the address is waiting for the response to this request.
    pub fn plan(
        &self,
        base: Arc<Membership>,
        report: Option<&Report>,
    ) -> Result<Enrollment, Denial> {
        let waiting = State::Joining { attempt: self.attempt };
        if !report.is_some_and(|report| report.store == self.store && report.state == waiting) {
            return Err(Denial::Unconfirmed(Arc::clone(&self.address)));
        }
        let here: Vec<&Member> =
            base.members.iter().filter(|member| overlap(&member.address, &self.address)).collect();
        if let Some(other) = here.iter().find(|member| member.is_witness() != self.is_witness) {
            return Err(Denial::OtherKind(other.id));
        }
        // Learners that await their promotion are left from earlier attempts.
        let (abandoned, established): (Vec<&Member>, Vec<&Member>) = here.iter().partition(|member| {
            matches!(member.role, MemberRole::Learner { promotion } if promotion != Promotion::ByHand)
        });
        let address = Arc::clone(&self.address);
        let context = match here.first() {
            Some(predecessor) => predecessor.context.clone(),
            None if self.is_witness => Member::witness_context(&[]),
            None => Bytes::new(),
        };
        // An operator may have added one of them to replace a member at another address.
        let intended = abandoned.iter().find_map(|member| match member.role {
            MemberRole::Learner { promotion: Promotion::Replacing(old) } => Some(old),
            _ => None,
        });
        // Any other data node asks for its promotion itself, if its cluster lacks a voter.
        let automatic = MemberRole::Learner { promotion: Promotion::WhenCaughtUp };
        let auto_promote = self.is_witness || here.iter().any(|member| member.role == automatic);
        let add = match established.last().map(|old| old.id).or(intended) {
            Some(old) => Change::Replace { old, address, context },
            None => Change::AddLearner { address, context, auto_promote },
        };
        let changes = abandoned.iter().map(|it| Change::Remove(it.id)).chain([add]).collect();
        Ok(Enrollment { base, changes })
    }

    /// Returns the identity with which the node starts. `None` if the grant is not for this node.
    #[must_use]
    pub fn accept(&self, grant: &Grant) -> Option<IdentityRequest> {
        grant.membership.member(grant.id).filter(|member| member.address == self.address)?;
        Some(IdentityRequest {
            cluster: self.cluster,
            node: grant.id,
            genesis: Membership::clone(&grant.membership),
            new_store: self.store,
        })
    }
}

impl Enrollment {
    /// Plans the change that records the new `address` of the member `id`, if it has moved. Until
    /// then, an empty node at the old address would replace it.
    #[must_use]
    pub fn of_move(base: Arc<Membership>, id: NodeId, address: &str) -> Option<Self> {
        let member = base.member(id).filter(|member| !overlap(&member.address, address))?;
        let update = Change::Update { id, address: address.into(), context: member.metadata() };
        Some(Self { base, changes: vec![update] })
    }

    /// Plans the change that records the `context` of the member `id`, if it has another one.
    #[must_use]
    pub fn of_context(base: Arc<Membership>, id: NodeId, context: &Bytes) -> Option<Self> {
        let member = base.member(id).filter(|member| member.metadata() != context)?;
        let update =
            Change::Update { id, address: Arc::clone(&member.address), context: context.clone() };
        Some(Self { base, changes: vec![update] })
    }

    /// Returns the change to propose, unless the membership has changed since it was planned.
    #[must_use]
    pub fn change(&self, status: &Status<'_>) -> Option<ChangeSet> {
        let is_current = *status.membership == *self.base;
        is_current.then(|| ChangeSet { changes: self.changes.clone(), expect: Some(status.last) })
    }

    /// Returns the response, given the membership in which the change has resulted.
    #[must_use]
    pub fn grant(&self, membership: Arc<Membership>) -> Grant {
        Grant { id: self.base.next_id, membership }
    }
}
