//! Operations that involve all hosts: locating a group, and replacing or forgetting a host.

use kontiki_log::shared::{GroupId, HostId};
use tokio::sync::oneshot;

use crate::multi::{
    GroupError, Host,
    engine::{Command, Input},
    net::survey::{Finding, Findings, Question},
};

/// The hosts of a group, as one of its replicas sees them. Returned by [`Host::locate`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Placement {
    /// The hosts with a voting data replica, in ascending order.
    pub voters: Vec<HostId>,
    /// The hosts with a data learner, such as the target of a move, in ascending order.
    pub learners: Vec<HostId>,
    /// The hosts with a witness, which serves no requests. There are two while it is being moved.
    pub witnesses: Vec<HostId>,
    /// The leader's host, if the replica knows a leader.
    pub leader: Option<HostId>,
}

impl Host {
    /// Finds the hosts of a group. Works on any host, and wakes no group. The result may be stale.
    ///
    /// Unless this host has a replica that knows its leader, this sends a request to every healthy
    /// host. Cache the result until a request to the group fails.
    ///
    /// ```rust
    /// use kontiki::{GroupError, Host, groups::HostId};
    ///
    /// async fn host_for(host: &Host, group: u64) -> Result<Option<HostId>, GroupError> {
    ///     let placement = host.locate(group).await?;
    ///     Ok(placement.leader.or(placement.voters.first().copied()))
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails with [`GroupError::NotFound`] if no host has a running replica. If that is uncertain
    /// because a host is down, the error is [`GroupError::Unreachable`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    #[doc(alias("lookup", "placement", "route"))]
    pub async fn locate(&self, group: impl Into<GroupId>) -> Result<Placement, GroupError> {
        let group = group.into();
        let Findings { found, missing } = self.survey(Question::Locate(group)).await?;
        if found.contains(&Finding::Deleted) {
            return Err(GroupError::Deleted(group));
        }
        let placements = found.into_iter().filter_map(|finding| match finding {
            Finding::Placed(placement) => Some(placement),
            _ => None,
        });
        let best = placements.max_by_key(|placement| placement.leader.is_some());
        best.ok_or_else(|| missing.unwrap_or(GroupError::NotFound(group)))
    }

    /// Moves all replicas of host `lost` to this host. `lost` may be down or running.
    ///
    /// Returns once no running replica on any other host lists `lost` as a member. Each group moves
    /// as in [`move_replica`](Self::move_replica), so there is no timeout while any makes progress.
    ///
    /// # Errors
    ///
    /// Moves all groups that it can, and then fails if a group has no quorum, already has a replica
    /// here, or cannot be opened here. Also fails if a third host is down or is still opening its
    /// replicas, because it may have further groups. Repeating the call is safe.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the moves that have started complete, and no others start.
    #[doc(alias("drain", "evacuate"))]
    pub async fn replace_host(&self, lost: impl Into<HostId>) -> Result<(), GroupError> {
        let lost = lost.into();
        if lost == self.id() {
            return Err(GroupError::InvalidHosts("call `replace_host` on the replacement"));
        }
        let kinds = self.0.kinds.keys().cloned().collect();
        self.repeat_survey(lost, &Question::Replace { lost, kinds }, true).await
    }

    /// Removes a retired host from the peers of all reachable hosts, durably. They stop connecting to
    /// it, and no longer list it in their [status](Self::status).
    ///
    /// Also remove it from [`HostBuilder::peers`](crate::multi::HostBuilder::peers). Repeat the call for
    /// hosts that are down now. If the retired host connects again, it becomes a peer again.
    ///
    /// # Errors
    ///
    /// Fails without a change if the host is still running, or is still a member of a group.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, only some hosts may have forgotten it. Repeating the call is safe.
    #[doc(alias("remove_peer", "decommission"))]
    pub async fn forget_host(&self, host: impl Into<HostId>) -> Result<(), GroupError> {
        let host = host.into();
        for is_confirmed in [false, true] {
            self.repeat_survey(host, &Question::Forget { host, is_confirmed }, false).await?;
        }
        Ok(())
    }

    /// Repeats a question about `subject` until no host has anything left to do. An obstacle may be
    /// transient, so it is reported only after a request timeout without progress.
    async fn repeat_survey(
        &self,
        subject: HostId,
        question: &Question,
        needs_all_hosts: bool,
    ) -> Result<(), GroupError> {
        self.wait_for_connections().await;
        let (mut progress_at, mut least_waiting) = (self.0.clock.now(), u64::MAX);
        loop {
            let Findings { found, missing } = self.survey(question.clone()).await?;
            // A host without any connection knows nothing about the groups of the others.
            let is_alone = (found.len() == 1).then_some(GroupError::Unreachable(subject));
            let missing = missing.or(is_alone).filter(|_| needs_all_hosts);
            let obstacle = found.iter().find_map(|finding| self.obstacle(subject, finding));
            let (mut stalled, mut waiting, now) = (None, 0_u64, self.0.clock.now());
            for finding in &found {
                if let &Finding::Waiting(group, count) = finding {
                    (stalled, waiting) =
                        (Some(GroupError::MoveStalled(group)), waiting.saturating_add(count));
                }
            }
            if waiting < least_waiting {
                (progress_at, least_waiting) = (now, waiting);
            }
            match obstacle.or(missing).or(stalled) {
                _ if found.contains(&Finding::InProgress) => progress_at = now,
                None => return Ok(()),
                Some(error) if progress_at + self.0.request_timeout <= now => return Err(error),
                Some(_) => {}
            }
            self.pause().await;
        }
    }

    fn obstacle(&self, subject: HostId, finding: &Finding) -> Option<GroupError> {
        Some(match finding.clone() {
            Finding::NoQuorum(group) => GroupError::NoQuorum(group),
            Finding::AlreadyPlaced(group, host) if host == subject => {
                GroupError::StillMember { group, host }
            }
            Finding::AlreadyPlaced(group, host) => GroupError::AlreadyPlaced { group, host },
            Finding::UnknownKind(kind) => GroupError::UnknownKind { host: self.id(), kind },
            Finding::Running => GroupError::StillRunning(subject),
            Finding::Opening(group) => GroupError::Opening(group),
            Finding::Nothing
            | Finding::Waiting(..)
            | Finding::InProgress
            | Finding::Placed(_)
            | Finding::Deleted => {
                return None;
            }
        })
    }

    async fn survey(&self, question: Question) -> Result<Findings, GroupError> {
        let (reply, response) = oneshot::channel();
        self.0.inbox.push(Input::Command(Command::Survey(question, reply)));
        response.await.map_err(|_| self.stopped_error())
    }
}
