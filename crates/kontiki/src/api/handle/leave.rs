//! Removes a node from its cluster, and stops it.

use kontiki_raft::{
    Change, ChangeError, ChangeSet, Health, Membership, NodeId, Problem, Rejection,
};
use tokio::time::{Instant, sleep, timeout_at};

use super::Raft;
use crate::{
    Fault, LeaveError, ProposeError, ReadError, Retry, StateMachine,
    api::client_session::RETRY_BACKOFF,
};

impl<S: StateMachine> Raft<S> {
    /// Removes this member from its cluster, hands over the leadership if it has it, and
    /// [shuts the node down](Self::shutdown). With [seeds](crate::Builder::seeds), a learner takes
    /// the place of a voter.
    ///
    /// Call it only for a node that goes for good. Its data stays on the disk, and it can join again only
    /// with an empty directory. A node that was already removed just stops.
    ///
    /// # Errors
    ///
    /// Fails if leaving would cost the quorum or the last usable copy of the data, or after the
    /// [timeout](Self::with_timeout) of this handle. The node then keeps running.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the node may be removed without being stopped.
    #[doc(alias("decommission", "remove_self", "scale_down"))]
    pub async fn leave(&self) -> Result<(), LeaveError> {
        // A leader that has committed its own removal transfers the leadership, and the shutdown waits
        // for that. A refusal thus leaves the leadership where it is.
        let left = match self.remove_self().await {
            Ok(()) => self.clone().shutdown().await.map_err(LeaveError::Stopped),
            refused => refused,
        };
        match left {
            // A host stops a removed replica automatically.
            Err(LeaveError::Stopped(Fault::Removed)) => Ok(()),
            left => left,
        }
    }

    /// Returns once this node knows that its removal is committed. Until then, a quorum may need it.
    async fn remove_self(&self) -> Result<(), LeaveError> {
        let deadline = self.retry_deadline();
        let mut is_undecided = false;
        loop {
            let Err(error) = self.try_removal(deadline).await else { return Ok(()) };
            let is_overdue = deadline <= Instant::now();
            is_undecided |= matches!(error, LeaveError::Unknown);
            match error {
                LeaveError::Stopped(_) => return Err(error),
                // An earlier attempt may still take effect, so no refusal is final.
                _ if is_undecided && is_overdue => return Err(LeaveError::Unknown),
                _ if is_undecided => {}
                LeaveError::Rejected(cause) if cause.retry() != Retry::No && !is_overdue => {}
                _ => return Err(error),
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    async fn try_removal(&self, deadline: Instant) -> Result<(), LeaveError> {
        let id = self.identity().id;
        let status = self.status().await.map_err(from_read_error)?;
        if status.is_removed() {
            return Ok(());
        }
        if status.membership.is_witness(id) {
            return Err(LeaveError::Witness);
        }
        let change = self.change_membership(ChangeSet::one(Change::Remove(id)));
        match timeout_at(deadline, change).await.map_err(|_| LeaveError::Unknown)? {
            Ok(_)
            | Err(ProposeError::Rejected(Rejection::InvalidChange(ChangeError::NoSuchMember(_)))) =>
            {
                let removed = timeout_at(deadline, self.removed()).await;
                removed.map_err(|_| LeaveError::Unknown)?.map_err(|_| LeaveError::Unknown)
            }
            Err(ProposeError::Rejected(Rejection::InvalidChange(ChangeError::NoVoters))) => {
                Err(LeaveError::LastCopy)
            }
            Err(
                error @ ProposeError::Rejected(Rejection::NoQuorum | Rejection::NotLeader { .. }),
            ) => {
                let health = self.health().await.map_err(from_read_error)?;
                Err(obstacle(id, &status.membership, &health)
                    .unwrap_or(LeaveError::Rejected(error)))
            }
            Err(ProposeError::Stopped(fault)) => Err(LeaveError::Stopped(fault)),
            Err(error) if error.retry() == Retry::AtRisk => Err(LeaveError::Unknown),
            Err(error) => Err(LeaveError::Rejected(error)),
        }
    }
}

fn from_read_error(error: ReadError) -> LeaveError {
    match error {
        ReadError::Stopped(fault) => LeaveError::Stopped(fault),
        ReadError::Rejected(why) => LeaveError::Rejected(ProposeError::Rejected(why)),
        ReadError::InApply | ReadError::Panicked => LeaveError::Rejected(ProposeError::InApply),
    }
}

/// Explains why no leader has accepted the removal of `id`. `None` if the other voters suffice, so that
/// the cause was an election or a late reply.
fn obstacle(id: NodeId, membership: &Membership, health: &Health) -> Option<LeaveError> {
    let others = || health.members.iter().filter(|member| member.is_voter && member.id != id);
    let problems = others().filter_map(|member| Some((*member.problems.first()?, member.id)));
    // Only the leader can assess a member without reports.
    let problems: Vec<_> = problems.filter(|(problem, _)| *problem != Problem::NoReports).collect();
    let &(problem, member) = problems.iter().min()?;
    let is_impaired = |id| problems.iter().any(|&(_, impaired)| impaired == id);
    let mut copies = others().filter(|other| !membership.is_witness(other.id));
    let lacks_copy = copies.all(|other| !other.is_serving && is_impaired(other.id));
    if lacks_copy && problem != Problem::Unreachable {
        return Some(LeaveError::LastCopy);
    }
    let lacks_quorum = others().count() <= 2 * problems.len();
    (lacks_copy || lacks_quorum).then_some(LeaveError::NoQuorum { member, problem })
}
