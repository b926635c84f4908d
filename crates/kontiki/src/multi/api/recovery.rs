//! Recovers a group that has permanently lost its quorum.

use std::{fmt, ops::RangeInclusive};

use kontiki_log::shared::{GroupId, HostId};
use kontiki_raft::{EntryId, Index, Rejection};
use tokio::sync::oneshot;

use super::handle::AnyRaft;
use crate::{
    ReadError,
    multi::{GroupError, Host, engine::Command},
};

/// The result of [`Host::force_recover`]. Its `Display` output summarizes the possible data loss.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// The last entry that was kept. Entries that the group had committed after it are lost.
    pub last: EntryId,
    /// The number of kept entries that were not known to be committed. They are now committed,
    /// although they may never have been acknowledged.
    pub declared_committed: u64,
    /// The entries after `last` that this replica may have lost to log corruption. After corruption
    /// at the end of the log, the range has one entry, but any number may be lost, including none.
    pub damaged: Option<RangeInclusive<Index>>,
    /// The hosts of the other former members, in ascending order.
    pub left_behind: Vec<HostId>,
}

impl fmt::Display for RecoveryReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { last, declared_committed, .. } = self;
        write!(
            f,
            "kept the entries up to {last}, of which {declared_committed} were not known to be \
             committed; any later entries are lost"
        )?;
        match &self.damaged {
            Some(damaged) => write!(f, "; the log was corrupt from entry {} on", damaged.start()),
            None => Ok(()),
        }
    }
}

impl Host {
    /// Continues a group that has permanently lost its quorum from this host's replica. **This can
    /// lose acknowledged writes.** Entries that this replica lacks are lost, and its uncommitted
    /// entries become committed. It also recovers a group whose only replica has a corrupt log.
    ///
    /// Call this on exactly one host: the one whose [`Status::last`](crate::Status::last) has the
    /// highest term, or else the highest index. The call first waits one request timeout for a
    /// quorum, so recover many groups concurrently.
    ///
    /// The group keeps its ID, and gets a new cluster ID. This replica becomes its only voter, and
    /// earlier handles stop. The other `hosts` get new replicas, which become voters once they have
    /// caught up. `hosts` must include this host.
    ///
    /// A witness cannot be the survivor, and the recovered group has none. The writes that a lost
    /// replica had committed with only the witness are discarded.
    ///
    /// Former replicas cannot rejoin. Each stops with [`GroupError::Superseded`] once it reaches a
    /// host of the recovered group. It keeps its data, unless its host gets a new replica.
    ///
    /// Recoveries on two hosts produce two independent groups with one ID, and you must discard one
    /// of them.
    ///
    /// This waits until the new replicas are voters:
    ///
    /// ```rust
    /// use kontiki::{Raft, ReadError, StateMachine};
    ///
    /// async fn wait_for_voters<S: StateMachine>(raft: &Raft<S>, count: usize) -> Result<bool, ReadError> {
    ///     let mut status = raft.watch_status().await?;
    ///     let is_complete =
    ///         status.wait_for(|it| it.membership.voters().count() == count && !it.membership.is_joint());
    ///     Ok(is_complete.await.is_ok())
    /// }
    /// ```
    ///
    /// If the end of the shared log is corrupt after a crash, or a segment is missing, every group
    /// of the host is affected. This recovers all that have a single replica. Each keeps its
    /// entries before the corrupt data:
    ///
    /// ```rust
    /// use kontiki::{GroupError, Host, StateMachine};
    /// use tokio::task::JoinSet;
    ///
    /// async fn recover_damaged<S: StateMachine>(host: &Host) -> Result<(), GroupError> {
    ///     let mut recoveries = JoinSet::new();
    ///     for group in host.groups() {
    ///         let raft = match host.group::<S>(group) {
    ///             // A witness is never the only replica.
    ///             Err(GroupError::Witness(_)) => continue,
    ///             result => result?,
    ///         };
    ///         let Ok(status) = raft.status().await else { continue };
    ///         if status.damaged.is_some() && status.membership.members.len() == 1 {
    ///             let host = host.clone();
    ///             recoveries.spawn(async move { host.force_recover(group, [host.id()]).await });
    ///         }
    ///     }
    ///     recoveries.join_all().await.into_iter().try_for_each(|result| result.map(drop))
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails without a change if the group [has a quorum](GroupError::HasQuorum), if this replica
    /// cannot be opened, [lacks its state](GroupError::NoState) or is superseded, if one of `hosts`
    /// cannot take a replica, or if the disk is full.
    ///
    /// If the host crashes during the call, repeat it on the same host. `HasQuorum` then means that
    /// the first call has succeeded.
    ///
    /// # Cancel safety
    ///
    /// The group may still be recovered if the future is dropped.
    #[doc(alias("force_single_member", "force_new_cluster", "unsafe_recovery"))]
    pub async fn force_recover(
        &self,
        group: impl Into<GroupId>,
        hosts: impl IntoIterator<Item = impl Into<HostId>>,
    ) -> Result<RecoveryReport, GroupError> {
        let (group, hosts) = (group.into(), self.check_hosts(hosts.into_iter().map(Into::into))?);
        self.request(|reply| Command::Open { group, restarts: true, reply }).await?;
        let raft = self.data_replica(group)?;
        let status = raft.status().await.map_err(|error| GroupError::of_read(group, error))?;
        for &host in hosts.iter().filter(|&&host| host != self.id()) {
            self.request(|reply| Command::CheckTarget { group, host, is_witness: false, reply })
                .await?;
        }
        // Only a peer could repair a corrupt log.
        if status.damaged.is_none() || !self.status().await?.peers.is_empty() {
            self.confirm_no_quorum(&*raft, group).await?;
        }
        let (cluster, (report, reported)) = (status.identity.cluster, oneshot::channel());
        self.request(|reply| Command::Recover { group, cluster, hosts, report, reply }).await?;
        reported.await.map_err(|_| self.stopped_error())
    }

    /// Attempts a linearizable read for one request timeout.
    async fn confirm_no_quorum(
        &self,
        raft: &dyn AnyRaft,
        group: GroupId,
    ) -> Result<(), GroupError> {
        let deadline = self.0.clock.now() + self.0.request_timeout;
        loop {
            match raft.read_barrier().await {
                Ok(()) => return Err(GroupError::HasQuorum(group)),
                Err(ReadError::Rejected(why)) if why != Rejection::Busy => {}
                // The replica may have been superseded in the meantime.
                Err(error) => {
                    return Err(self.any(group).err().unwrap_or(GroupError::of_read(group, error)));
                }
            }
            if deadline <= self.0.clock.now() {
                return Ok(());
            }
            self.pause().await;
        }
    }
}
