//! Creates the founding replica of a group from a backup.
//!
//! The backup is copied into the replica's first snapshot, and the state machine must accept it.
//! Only then is the replica registered, with a log that starts after the snapshot. Until that record
//! is durable, the group does not exist, and the next start removes the snapshot.

use std::{
    io::{self, Read},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use kontiki_log::shared::{GroupId, HostId, ReplicaFiles, ReplicaSpec, ReplicaState};
use kontiki_raft::{Bytes, Member, MemberRole, Membership, NodeId, SnapshotMeta};

use super::{Engine, Input, Reply, lifecycle::Stage};
use crate::{
    GroupError,
    backup::{BackupError, format::BackupReader},
    multi::{
        Pool,
        api::machines::Kind,
        log_writer::LogRequest,
        replica::{lineage, placement},
    },
};

/// The outcome of the job that stores a backup.
pub(in crate::multi) struct Restored {
    spec: ReplicaSpec,
    result: Result<SnapshotMeta, GroupError>,
    reply: Reply,
}

impl Engine {
    /// `hosts` is sorted and includes this host.
    pub(super) fn begin_restore(
        &mut self,
        (group, kind): (GroupId, Arc<str>),
        hosts: &[HostId],
        backup: Box<dyn Read + Send>,
        reply: Reply,
    ) {
        if let Err(error) = self.reserve(group) {
            return drop(reply.send(Err(error)));
        }
        let random = self.setup.random();
        let previous = self.entries.get(&group).map(|entry| &entry.spec);
        let marker = lineage::marker(previous, NodeId(0), random);
        let node = NodeId(marker.id.get() + 1);
        let founder = Member {
            id: node,
            role: MemberRole::Voter,
            address: placement::address_of(self.identity.host),
            store: Some(self.identity.store),
            context: Bytes::new(),
        };
        let genesis = Arc::new(lineage::genesis(founder, marker));
        let membership = Arc::new(lineage::first_membership(&genesis, hosts));
        let (machines, files) = (Arc::clone(&self.setup.kinds[&kind]), self.files.clone());
        let (spec, inbox) = (ReplicaSpec { group, node, kind, genesis }, self.setup.inbox.clone());
        let job = move || {
            let run = || store(&*machines, (&files, &spec), membership, backup);
            let result = catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| {
                let panicked = io::Error::other("the state machine or the reader panicked");
                Err(BackupError::Rejected(Arc::new(panicked)).into())
            });
            if result.is_err() {
                // If this fails, the next attempt or the next start removes the files.
                drop(files.cancel_restore(&spec));
            }
            inbox.push(Input::Restored(Box::new(Restored { spec, result, reply })));
        };
        self.occupied += 1;
        self.context.outputs.jobs.push((Pool::Restore, Box::new(job)));
    }

    /// Keeps any other replica of the group from being created during the restore.
    fn reserve(&mut self, group: GroupId) -> Result<(), GroupError> {
        match self.entries.get(&group) {
            Some(entry) if entry.state == ReplicaState::Deleted => Err(GroupError::Deleted(group)),
            Some(entry) if !matches!(entry.stage, Stage::Gone) => {
                Err(GroupError::AlreadyExists(group))
            }
            _ if self.context.is_full => Err(GroupError::NoSpace),
            _ => self.restoring.insert(group).then_some(()).ok_or(GroupError::Opening(group)),
        }
    }

    pub(super) fn on_restored(&mut self, Restored { spec, result, reply }: Restored) {
        let group = spec.group;
        self.occupied -= 1;
        self.restoring.remove(&group);
        match (self.fault.clone(), result) {
            (Some(fault), _) => drop(reply.send(Err(GroupError::HostStopped(fault)))),
            (None, Err(error)) => drop(reply.send(Err(error))),
            (None, Ok(meta)) => {
                tracing::info!(group = group.0, last = %meta.last, "creating a group from a backup");
                self.create_with(spec, |spec| LogRequest::Restore(spec, meta));
                self.open(group, false, reply);
            }
        }
    }
}

/// Verifies the whole backup while it writes the snapshot, and then passes that to the state machine.
fn store(
    machines: &dyn Kind,
    (files, spec): (&ReplicaFiles, &ReplicaSpec),
    membership: Arc<Membership>,
    backup: impl Read,
) -> Result<SnapshotMeta, GroupError> {
    let mut backup = BackupReader::open(backup)?;
    backup.info().check_owner(backup.info().kind, &spec.kind)?;
    let meta = SnapshotMeta { last: backup.info().last, membership };
    let snapshots = files.begin_restore(spec).map_err(BackupError::storage)?;
    let mut file = snapshots.begin(&meta).map_err(BackupError::storage)?;
    // A defect of the backup takes precedence over the error that it causes in the copy.
    let info = match io::copy(&mut backup, &mut file) {
        Ok(_) => backup.finish()?,
        Err(error) => {
            return Err(backup.finish().err().unwrap_or(BackupError::storage(error)).into());
        }
    };
    file.finish().map_err(BackupError::storage)?;
    machines.restore(spec, &info, snapshots.reader(meta.last).map_err(BackupError::storage)?)?;
    Ok(meta)
}
