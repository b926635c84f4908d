//! The `rebuilt` file, with which a start finishes an interrupted rebuild.
//!
//! A rebuild changes the cluster ID first, so its order no longer matches after a crash. Layout:
//! `docs/internals/library-formats.md#rebuild-marker`.

use std::{path::Path, sync::Arc};

use kontiki_disk::{ByteReader, Disk, SmallFile};
use kontiki_log::{ForceReport, ForceRequest, LogError, LogOptions, force_single_member, lock_dir};
use kontiki_raft::EntryId;

/// The contents of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Marker {
    pub(super) old_cluster: u64,
    pub(super) new_cluster: u64,
    pub(super) accepts_corruption: bool,
    pub(super) is_complete: bool,
}

impl Marker {
    /// An unreadable file must not stop a member. At worst, it then lacks a quorum, as it did before.
    pub(super) fn read(disk: &dyn Disk, dir: &Path) -> Option<Self> {
        let content = file(dir).read(disk);
        let content =
            content.inspect_err(|error| tracing::warn!(%error, "ignoring the rebuild marker"));
        let content = content.ok()??;
        let mut reader = ByteReader::new(&content);
        Some(Self {
            old_cluster: reader.u64()?,
            new_cluster: reader.u64()?,
            accepts_corruption: reader.u8()? == 1,
            is_complete: reader.u8()? == 1,
        })
    }

    /// Whether a directory of `cluster` has left its old cluster, and may lack its new membership.
    pub(super) fn is_interrupted(self, cluster: u64) -> bool {
        cluster == self.new_cluster && !self.is_complete
    }

    /// Rebuilds `dir`. This can be repeated until it succeeds, because the node does not run before that.
    pub(super) fn rebuild(
        self,
        disk: &Arc<dyn Disk>,
        dir: &Path,
        applied: Option<EntryId>,
        log: LogOptions,
    ) -> Result<ForceReport, LogError> {
        Self { is_complete: false, ..self }.write(&**disk, dir)?;
        let request = ForceRequest {
            cluster: self.new_cluster,
            address: None,
            accept_loss: self.accepts_corruption,
            applied,
            log,
        };
        let mut report = force_single_member(disk, dir, &request)?;
        report.old_cluster = self.old_cluster;
        Self { is_complete: true, ..self }.write(&**disk, dir)?;
        Ok(report)
    }

    fn write(self, disk: &dyn Disk, dir: &Path) -> Result<(), LogError> {
        let _lock = lock_dir(disk, dir)?;
        let mut content = [self.old_cluster, self.new_cluster].map(u64::to_le_bytes).concat();
        content.extend([self.accepts_corruption, self.is_complete].map(u8::from));
        Ok(file(dir).replace(disk, &content)?)
    }
}

fn file(dir: &Path) -> SmallFile {
    SmallFile::new(dir.join("rebuilt"), *b"KTKREBLT")
}
