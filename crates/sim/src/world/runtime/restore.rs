//! Bootstraps a new cluster from a backup with the production restore, which faults interrupt.

use std::{io::Cursor, sync::Arc};

use kontiki::{
    Disk, FileLog, OpenedLog, StartError,
    backup::{BackupError, Restore, Target},
    with_causes,
};
use kontiki_disk::sim::{Fault, SimDisk};
use kontiki_log::is_unused_dir;
use kontiki_raft::{Entry, EntryId, NodeId, Payload};

use super::backups::CompletedBackup;
use crate::{
    kernel::Draws,
    world::{CLUSTER_ID, Checked, Setup, World, data_dir, faults::lose_power, node::Saved},
};

/// The only initial member of a restored cluster.
const FOUNDER: NodeId = NodeId(1);

/// More disk operations than a restore needs.
const OPS_MAX: u64 = 64;

impl World {
    /// Returns a cluster of one stopped node, whose checkers expect the state of `self` at `last`.
    pub(crate) fn successor(&self, setup: Setup, last: EntryId) -> Checked<Self> {
        let mut next = Self::new(Setup { nodes: 1, ..setup });
        let entries = self.invariants.committed_entries();
        for entry in entries.take_while(|entry| entry.id.index <= last.index) {
            let entry = match entry.payload {
                Payload::Membership(_) => Entry::new(entry.id, Payload::Blank),
                _ => entry.clone(),
            };
            next.model.commit(&entry)?;
            next.commit_times.push(0);
            next.invariants.assume_purged(entry);
        }
        Ok(next)
    }

    /// Restores `backup` on the only node. Up to three attempts meet a fault first.
    pub(crate) fn restore(&mut self, backup: &CompletedBackup, draws: &mut Draws) -> Checked {
        let disk = Arc::clone(self.disk(FOUNDER));
        for _ in 0..draws.below(4) {
            self.restore_with_fault(backup, draws)?;
            self.assert_no_partial_start(backup.info.last)?;
        }
        let log = self.try_restore(backup, draws.bits(), |_| {})?;
        let log = log.map_err(|error| format!("cannot restore: {}", with_causes(&error)))?;
        self.cluster = log.identity.cluster;
        if self.cluster == backup.info.cluster {
            return Err("the restored cluster has the ID of the original one".to_owned());
        }
        drop(log);
        lose_power(&disk, draws.bits());
        Ok(())
    }

    /// Stops the founder, and checks that a start that repeats the restore keeps its log.
    pub(crate) fn assert_restore_is_not_repeated(&mut self, backup: &CompletedBackup) -> Checked {
        if self.is_dead(FOUNDER) || self.is_damaged(FOUNDER) {
            return Ok(());
        }
        self.crash(FOUNDER);
        match self.try_restore(backup, 0, |_| {})? {
            Ok(log) if log.identity.cluster == self.cluster => {
                self.invariants.on_restart(FOUNDER, &log.recovered)
            }
            other => Err(format!("repeating a completed restore returned {other:?}")),
        }
    }

    fn restore_with_fault(&mut self, backup: &CompletedBackup, draws: &mut Draws) -> Checked {
        let (kind, ops, bytes) =
            (draws.below(4), draws.below(OPS_MAX), draws.log_uniform(1..=50_000));
        let inject = |disk: &SimDisk| match kind {
            0 => disk.halt_after(disk.ops() + ops),
            1 => disk.fail_at(disk.ops() + ops + 1, Fault::Io),
            2 => disk.fail_at(disk.ops() + ops + 1, Fault::NoSpace),
            _ => disk.set_capacity(disk.used() + bytes),
        };
        match self.try_restore(backup, draws.bits(), inject)? {
            Ok(_)
            | Err(
                StartError::Log(_)
                | StartError::Backup(BackupError::Storage(_) | BackupError::Rejected(_)),
            ) => {}
            Err(error) => return Err(format!("cannot repeat a restore: {}", with_causes(&error))),
        }
        let disk = self.disk(FOUNDER);
        // Only a power loss cancels a fault that is still pending.
        let is_pending = kind == 0 || (kind < 3 && !disk.has_failed());
        if is_pending || draws.percent(50) {
            lose_power(disk, draws.bits());
        } else {
            disk.kill();
        }
        disk.set_capacity(self.disk_capacity);
        Ok(())
    }

    /// Runs the restore of one process. `inject` is called once its state machine is open.
    fn try_restore(
        &mut self,
        backup: &CompletedBackup,
        new_cluster: u64,
        inject: impl FnOnce(&SimDisk),
    ) -> Checked<Result<OpenedLog, StartError>> {
        let opened = self.open_machine(FOUNDER)?;
        let (mut machine, mut sessions) =
            opened.ok_or("cannot open the state machine: disk full")?;
        let restore =
            Restore::new(Cursor::new(backup.bytes.clone()), new_cluster, backup.info.kind);
        let disk = Arc::clone(self.disk(FOUNDER));
        inject(&disk);
        let log =
            self.with_target(disk, |target| restore.run(target, &mut machine, sessions.as_mut()));
        if machine.saved.is_some() {
            let (content, session_rows) = (machine.content.clone(), machine.session_rows.clone());
            self.node_mut(FOUNDER).saved = Saved { content, session_rows };
        }
        Ok(log)
    }

    /// Checks that a start without the backup finds the restore complete, not begun, or refuses.
    fn assert_no_partial_start(&mut self, last: EntryId) -> Checked {
        let disk = Arc::new(self.disk(FOUNDER).fork());
        let is_unused = is_unused_dir(&*disk, &data_dir(FOUNDER)).is_ok_and(|is_unused| is_unused);
        match self.with_target(disk, |target| target.open()) {
            Err(StartError::Backup(BackupError::Unfinished { .. })) => Ok(()),
            Ok(log) if is_unused || log.recovered.last == last => Ok(()),
            other => Err(format!("a start after an interrupted restore returned {other:?}")),
        }
    }

    /// Calls `open` with the founder's storage on `disk`, and the identity of its settings.
    fn with_target<T>(&mut self, disk: Arc<SimDisk>, open: impl FnOnce(Target<'_>) -> T) -> T {
        let disk: Arc<dyn Disk> = disk;
        let (count, dir) = (self.count(FOUNDER), data_dir(FOUNDER));
        let mut request = self.identity_request(FOUNDER, count);
        request.cluster = CLUSTER_ID;
        let store = Box::new(FileLog::new(Arc::clone(&disk), dir.clone(), self.setup.log.clone()));
        open(Target { disk: &disk, dir: &dir, store, is_custom_log: false, request: &request })
    }
}
