//! The error of group operations.

use std::sync::Arc;

use kontiki_log::shared::{GroupId, HostId};

use crate::{Fault, ProposeError, ReadError, StartError, backup::BackupError, with_causes};

/// The error returned by the group operations of a [`Host`](crate::Host).
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GroupError {
    /// This host has never had a replica of the group.
    #[error("{0} has no replica on this host")]
    Unknown(GroupId),
    /// The group ID is in use, here or on another host.
    #[error("{0} already exists")]
    AlreadyExists(GroupId),
    /// The group was deleted. Its ID cannot be used again.
    #[error("{0} was deleted; its ID cannot be reused")]
    Deleted(GroupId),
    /// This host's replica was removed from the group, or discarded by force.
    #[error("the replica of {0} was removed from this host")]
    Moved(GroupId),
    /// The replica is being opened. [`Host::open`](crate::Host::open) waits for it.
    #[error("{0} is still opening; retry later")]
    Opening(GroupId),
    /// The replica could not be opened.
    #[error("cannot open {group}: {}", with_causes(&**source))]
    Open {
        /// The group.
        group: GroupId,
        /// The cause.
        source: Arc<StartError>,
    },
    /// The replica has stopped. [`Host::open`](crate::Host::open) restarts it.
    #[error("the replica of {group} has stopped: {}", with_causes(fault))]
    Stopped {
        /// The group.
        group: GroupId,
        /// The cause.
        fault: Fault,
    },
    /// The group was [recovered](crate::Host::force_recover) or restored without this replica, which
    /// has stopped. Its data is kept until it is [discarded](crate::Host::force_discard), or until
    /// this host gets a new replica of the group.
    ///
    /// To extract its data, start its host without network access to the others. Call
    /// `force_recover` with only that host, and back the group up. Then shut the replica down and
    /// discard it. That host can never hold a replica of the group again, so work on a copy of its
    /// data directory if it must rejoin.
    #[error(
        "{0} was recovered or restored on another host, so this replica has stopped; discard it \
         with `force_discard`, or add this host to the group again"
    )]
    Superseded(GroupId),
    /// The group needs no recovery. Nothing was changed.
    #[error("cannot recover {0}: it has a quorum; use `move_replica` to replace a lost replica")]
    HasQuorum(GroupId),
    /// The replica is waiting for a snapshot, so the group cannot be recovered from it.
    #[error(
        "cannot recover {0}: this replica has lost its state; recover the group on another host, \
         or restore a backup"
    )]
    NoState(GroupId),
    /// Only a stopped replica can be discarded by force.
    #[error("the replica of {0} has not stopped; move or delete it instead")]
    NotStopped(GroupId),
    /// The state machines of the group's kind have a different type than the one requested.
    #[error("the kind of {0} is registered with a different state machine type")]
    WrongType(GroupId),
    /// The operation needs the group's data, but this host has only its witness.
    #[error("this host has only the witness of {0}; use a host with a data replica")]
    Witness(GroupId),
    /// A host has no state machines of this kind.
    #[error("{host} has no machines of kind {kind:?}; register them with `HostBuilder::machines`")]
    UnknownKind {
        /// The host.
        host: HostId,
        /// The name of the kind.
        kind: Arc<str>,
    },
    /// The list of hosts is invalid.
    #[error("invalid hosts: {0}")]
    InvalidHosts(&'static str),
    /// A host did not respond before the request timeout. Nothing was changed.
    #[error(
        "{0} is unreachable; check that it is running with its original data directory, and that its address is known"
    )]
    Unreachable(HostId),
    /// The source of a move has no voting replica of the group.
    #[error("{host} has no voting replica of {group}")]
    NotAVoter {
        /// The group.
        group: GroupId,
        /// The source of the move.
        host: HostId,
    },
    /// The target of a move has another replica of the group, or the source is already being moved
    /// to a different host.
    #[error("{host} already has a replica of {group}")]
    AlreadyPlaced {
        /// The group.
        group: GroupId,
        /// The host with the conflicting replica.
        host: HostId,
    },
    /// The new replica of a move was removed before it became a voter.
    #[error("the move of {0} was aborted by a membership change")]
    MoveAborted(GroupId),
    /// This host's disk is full. If the creation had started, it completes once there is space.
    #[error("cannot create or recover a group: the disk is full")]
    NoSpace,
    /// The group could not commit a move or deletion. Repeating the call is safe.
    #[error("cannot change the group: {0}")]
    Change(ProposeError),
    /// No host has a running replica of the group.
    #[error("{0} has no running replica on any host")]
    NotFound(GroupId),
    /// The group cannot be changed, because it has no leader or too few reachable voters.
    #[error(
        "{0} has no quorum; start its other hosts, or call `force_recover` on a surviving replica"
    )]
    NoQuorum(GroupId),
    /// The replacement of a host has made no progress for a request timeout.
    #[error("the move of {0} makes no progress; check that the new host can open its replica")]
    MoveStalled(GroupId),
    /// A host cannot be forgotten while it is a member of a group.
    #[error("{host} is still a member of {group}; call `replace_host` or move its replicas first")]
    StillMember {
        /// One of the host's groups.
        group: GroupId,
        /// The host.
        host: HostId,
    },
    /// Only a host that has stopped can be forgotten.
    #[error("{0} is still running; shut it down first")]
    StillRunning(HostId),
    /// A backup could not be written or restored.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The host has stopped.
    #[error("the host has stopped: {}", with_causes(.0))]
    HostStopped(Fault),
}

impl GroupError {
    /// The error of a replica that stopped with `fault`.
    pub(crate) fn stopped(group: GroupId, fault: Fault) -> Self {
        match fault {
            Fault::Removed => Self::Moved(group),
            Fault::Deleted => Self::Deleted(group),
            fault => Self::Stopped { group, fault },
        }
    }

    pub(super) fn of_change(group: GroupId, error: ProposeError) -> Self {
        match error {
            ProposeError::Stopped(fault) => Self::stopped(group, fault),
            error => Self::Change(error),
        }
    }

    pub(super) fn of_read(group: GroupId, error: ReadError) -> Self {
        match error {
            ReadError::Stopped(fault) => Self::stopped(group, fault),
            ReadError::Rejected(why) => Self::Change(ProposeError::Rejected(why)),
            ReadError::InApply | ReadError::Panicked => Self::Change(ProposeError::InApply),
        }
    }
}
