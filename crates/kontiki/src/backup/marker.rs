//! The `restored` file, which records the restore that created a data directory.
//!
//! Layout: `docs/internals/library-formats.md#restore-marker`.

use std::path::Path;

use kontiki_disk::{ByteReader, Disk, SmallFile};
use kontiki_log::LogError;
use kontiki_raft::EntryId;

use super::{BackupError, BackupInfo};

/// The contents of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Marker {
    /// The random ID of the new cluster.
    pub(super) cluster: u64,
    /// The ID that the bootstrap settings would yield without a restore.
    pub(super) configured: u64,
    /// The cluster that was backed up. With `last`, it identifies the backup's contents.
    pub(super) source: u64,
    pub(super) last: EntryId,
    pub(super) stage: Stage,
}

/// The progress of a restore. The discriminants are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// Storage may be partially initialized, so no node may start from it.
    Started = 1,
    Complete = 2,
    /// The state machine or a custom log returned an error, and normally stored nothing. The marker
    /// only lets a later restore recognize what they did store.
    Failed = 3,
}

impl Marker {
    pub(super) fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<Self>, LogError> {
        let file = file(dir);
        let Some(content) = file.read(disk)? else { return Ok(None) };
        Self::decode(&content).map(Some).ok_or_else(|| LogError::Damaged {
            path: file.path().to_owned(),
            offset: 0,
            index: None,
            what: "invalid restore marker".to_owned(),
        })
    }

    fn decode(content: &[u8]) -> Option<Self> {
        let mut reader = ByteReader::new(content);
        let (cluster, configured, source) = (reader.u64()?, reader.u64()?, reader.u64()?);
        let last = EntryId::new(reader.u64()?, reader.u64()?);
        let mut stages = [Stage::Started, Stage::Complete, Stage::Failed].into_iter();
        let stage = stages.find(|stage| reader.rest() == [*stage as u8])?;
        Some(Self { cluster, configured, source, last, stage })
    }

    /// Durably stores this marker with `stage`.
    pub(super) fn write(
        self,
        stage: Stage,
        disk: &dyn Disk,
        dir: &Path,
    ) -> Result<(), BackupError> {
        let Self { cluster, configured, source, last, .. } = self;
        let numbers = [cluster, configured, source, last.index.get(), last.term.get()];
        let mut content = numbers.map(u64::to_le_bytes).concat();
        content.push(stage as u8);
        file(dir).replace(disk, &content).map_err(BackupError::storage)
    }

    pub(super) fn is_of(self, backup: &BackupInfo) -> bool {
        (self.source, self.last) == (backup.cluster, backup.last)
    }

    pub(super) const fn unfinished(self) -> BackupError {
        BackupError::Unfinished { cluster: self.source, last: self.last }
    }
}

fn file(dir: &Path) -> SmallFile {
    SmallFile::new(dir.join("restored"), *b"KTKRESTD")
}
