//! Remote administration: its protocol, its client methods and its server.

use kontiki_raft::{Change, ChangeSet, Health, MemberRole, NodeId, Tolerance};
use serde::{Deserialize, Serialize};

use super::{
    Client, ClientError, Connection, Never, Protocol, Request, RequestOf, Response, ResponseOf,
    client::UNEXPECTED,
    messages::{AdminOperation, Operation, Outcome, OutcomeOf},
    server::failure,
};
use crate::{Raft, ReadError, StateMachine, Status, TransferError};

/// The protocol of remote administration. A `Client<Admin, _>` talks to [`Raft::serve_admin`].
#[derive(Debug)]
#[expect(clippy::exhaustive_enums, reason = "it never has a variant")]
pub enum Admin {}

impl Protocol for Admin {
    type Command = Never;
    type Response = Never;
    type Query = Never;
    type Answer = Never;
}

/// A cluster, as one of its members sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Overview {
    /// The cluster ID.
    pub cluster: u64,
    /// The member that has responded.
    pub observer: u64,
    /// The leader, if the observer knows one. During an election, a healthy cluster has none.
    pub leader: Option<u64>,
    /// How many more voters may fail. `None` if there is no quorum, or that is unknown.
    pub tolerance: Option<usize>,
    /// All members, sorted by ID.
    pub members: Vec<MemberOverview>,
}

/// One member in an [`Overview`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberOverview {
    /// The member's ID.
    pub id: u64,
    /// Its peer address.
    pub address: String,
    /// Whether it is a voter.
    pub is_voter: bool,
    /// Whether it is a witness.
    pub is_witness: bool,
    /// The last index that it has applied, if it has reported one.
    pub applied: Option<u64>,
    /// Whether the cluster is known to keep serving if this member stops now.
    pub is_safe_to_stop: bool,
    /// The [names](crate::health::Problem::name) of its problems, with the most serious first.
    pub problems: Vec<String>,
}

impl Overview {
    fn new(status: &Status, health: &Health) -> Self {
        let members = status.membership.members.iter().map(|member| {
            let health = health.member(member.id);
            let problems = health.into_iter().flat_map(|it| &it.problems);
            MemberOverview {
                id: member.id.get(),
                address: member.address.to_string(),
                is_voter: member.role == MemberRole::Voter,
                is_witness: member.is_witness(),
                applied: health.and_then(|it| Some(it.applied?.get())),
                is_safe_to_stop: health.is_some_and(|it| it.is_safe_to_stop),
                problems: problems.map(|it| it.name().to_owned()).collect(),
            }
        });
        Self {
            cluster: status.identity.cluster,
            observer: status.identity.id.get(),
            leader: status.soft_state.leader.map(NodeId::get),
            tolerance: match health.tolerance {
                Tolerance::Failures(count) => Some(count),
                _ => None,
            },
            members: members.collect(),
        }
    }
}

impl<C: Connection<Admin>> Client<Admin, C> {
    /// Returns the members and their health, from the first server that responds. It needs no quorum.
    ///
    /// # Errors
    ///
    /// Fails if no server responds before the timeout.
    pub async fn overview(&self) -> Result<Overview, ClientError> {
        match self.administer(AdminOperation::Overview).await? {
            Outcome::Overview(overview) => Ok(overview),
            _ => Err(ClientError::Unavailable(UNEXPECTED.to_owned())),
        }
    }

    /// Returns whether the cluster is known to keep serving if member `id` stops now. This is not a
    /// lock, so stop one member at a time.
    ///
    /// # Errors
    ///
    /// Fails if no server responds before the timeout, or `id` is not a member.
    pub async fn is_safe_to_stop(&self, id: u64) -> Result<bool, ClientError> {
        let member = self.overview().await?.members.into_iter().find(|it| it.id == id);
        let not_found = || ClientError::Rejected(format!("{} is not a member", NodeId(id)));
        Ok(member.ok_or_else(not_found)?.is_safe_to_stop)
    }

    /// Removes member `id`. Succeeds if it was already removed, so a failed call can be repeated.
    ///
    /// # Errors
    ///
    /// Fails if `id` was never a member, or the leader rejects the change until the timeout.
    pub async fn remove_member(&self, id: u64) -> Result<(), ClientError> {
        match self.administer(AdminOperation::Remove { id }).await? {
            Outcome::Removed => Ok(()),
            _ => Err(ClientError::Unknown(UNEXPECTED.to_owned())),
        }
    }

    /// Transfers leadership to `to`, or to the best-suited follower if `to` is `None`. Returns the
    /// new leader. The client needs a connection to the current leader.
    ///
    /// # Errors
    ///
    /// Fails if no such voter exists, or the transfer does not complete before the timeout.
    pub async fn transfer_leadership(&self, to: Option<u64>) -> Result<u64, ClientError> {
        match self.administer(AdminOperation::Transfer { to }).await? {
            Outcome::Transferred { leader } => Ok(leader),
            _ => Err(ClientError::Unknown(UNEXPECTED.to_owned())),
        }
    }

    async fn administer(&self, operation: AdminOperation) -> Result<OutcomeOf<Admin>, ClientError> {
        self.call(&Request::new(Operation::Admin(operation))).await
    }
}

impl<S: StateMachine> Raft<S> {
    /// Handles the request of a `Client<Admin, _>`. Works on any node, with any state machine.
    ///
    /// These requests can remove members, and are not authenticated. Accept them only from operators.
    /// [`serve`](Self::serve) rejects them.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, a removal or a transfer may or may not take effect.
    pub async fn serve_admin(&self, request: RequestOf<Admin>) -> ResponseOf<Admin> {
        let Operation::Admin(operation) = request.operation else {
            let reason = "this endpoint accepts only administrative requests";
            return Response(Outcome::Rejected(reason.to_owned()));
        };
        let outcome = self.administer(operation).await;
        Response(outcome.unwrap_or_else(|error| Outcome::Unavailable(error.to_string())))
    }

    async fn administer(&self, operation: AdminOperation) -> Result<OutcomeOf<Admin>, ReadError> {
        let status = self.status().await?;
        if status.is_removed() {
            return Ok(Outcome::Unavailable("this node was removed from its cluster".to_owned()));
        }
        Ok(match operation {
            AdminOperation::Overview => {
                let health = self.health().await?;
                Outcome::Overview(Overview::new(&self.status().await?, &health))
            }
            AdminOperation::Remove { id } => self.remove_remotely(NodeId(id)).await,
            AdminOperation::Transfer { to } => {
                self.transfer_remotely(&status, to.map(NodeId)).await?
            }
        })
    }

    async fn remove_remotely(&self, id: NodeId) -> OutcomeOf<Admin> {
        let Err(error) = self.change_membership(ChangeSet::one(Change::Remove(id))).await else {
            return Outcome::Removed;
        };
        // An earlier call may have removed it.
        if self.read_barrier().await.is_ok()
            && let Ok(status) = self.status().await
            && status.membership_at.index <= status.commit_index
            && status.membership.has_removed(id)
        {
            return Outcome::Removed;
        }
        failure(error.retry(), &error)
    }

    async fn transfer_remotely(
        &self,
        status: &Status,
        to: Option<NodeId>,
    ) -> Result<OutcomeOf<Admin>, ReadError> {
        let me = status.identity.id;
        if status.soft_state.leader != Some(me) {
            let error = TransferError::NotLeader { leader: status.soft_state.leader };
            return Ok(Outcome::Unavailable(error.to_string()));
        }
        if to == Some(me) {
            self.read_barrier().await?; // a partitioned node may only believe that it leads
            return Ok(Outcome::Transferred { leader: me.get() });
        }
        if !status.membership.data_voters().any(|id| id != me && to.is_none_or(|to| to == id)) {
            let reason = "the new leader must be another voter, and not a witness";
            return Ok(Outcome::Rejected(reason.to_owned()));
        }
        Ok(match self.transfer_leadership(to).await {
            Ok(leader) if to.is_none_or(|to| to == leader) => {
                Outcome::Transferred { leader: leader.get() }
            }
            Ok(leader) => Outcome::Unavailable(format!("{leader} was elected instead")),
            Err(error) => Outcome::Unknown(error.to_string()),
        })
    }
}
