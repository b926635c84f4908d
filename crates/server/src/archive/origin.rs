//! How a timeline began.

use std::{fmt, io, path::Path};

use kontiki::{RealDisk, storage::SmallFile};
use prost::Message;

use super::{Archive, ArchiveError, DamageKind, format::is_revision};
use crate::storage::data_dir::member_dir;

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub(crate) enum Kind {
    /// The first upload of a cluster that is not known to have any other origin.
    New = 0,
    /// A restore from an archive.
    Archive = 1,
    /// A restore from a backup file.
    File = 2,
    Rebuild = 3,
    Import = 4,
    /// The same cluster, or a copy of it, could not continue the parent.
    Restart = 5,
}

/// The origin of a timeline, or of the cluster in a data directory.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Origin {
    #[prost(enumeration = "Kind", tag = "1")]
    pub(crate) kind: i32,
    /// The timeline that this one continues, or an empty string.
    #[prost(string, tag = "2")]
    pub(crate) parent: String,
    /// The revision that was taken over.
    #[prost(int64, tag = "3")]
    pub(crate) revision: i64,
    /// The amount that was added to it.
    #[prost(int64, tag = "4")]
    pub(crate) bump: i64,
    /// Equal for restores of the same point with the same members and token.
    #[prost(fixed64, tag = "5")]
    pub(crate) restore_id: u64,
    /// The Raft cluster ID.
    #[prost(fixed64, tag = "6")]
    pub(crate) cluster: u64,
}

impl Origin {
    pub(crate) fn new(kind: Kind, revision: i64) -> Self {
        Self { kind: kind.into(), revision, ..Self::default() }
    }

    pub(crate) fn object_name(timeline: &str) -> String {
        format!("{timeline}/origin")
    }

    /// The first revision of the timeline.
    pub(crate) const fn start(&self) -> i64 {
        self.revision.saturating_add(self.bump)
    }

    fn file(data_dir: &Path) -> SmallFile {
        SmallFile::new(member_dir(data_dir).join("origin"), *b"KTKORIGN")
    }

    /// Reads what the last restore or rebuild has recorded. A corrupt file counts as none.
    pub(crate) fn load(data_dir: &Path) -> Option<Self> {
        Self::decode(&*Self::file(data_dir).read(&RealDisk).ok()??).ok()
    }

    pub(crate) fn save(&self, data_dir: &Path) -> io::Result<()> {
        Self::file(data_dir).replace(&RealDisk, &self.encode_to_vec()).map_err(io::Error::other)
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match Kind::try_from(self.kind) {
            Ok(Kind::New) => "first upload of a cluster",
            Ok(Kind::Archive) => "restore",
            Ok(Kind::File) => "restore of a backup file",
            Ok(Kind::Rebuild) => "rebuild",
            Ok(Kind::Import) => "import",
            Ok(Kind::Restart) => "continuation",
            Err(_) => "start",
        })?;
        if !self.parent.is_empty() {
            write!(f, " of {}", self.parent.escape_debug())?;
        }
        write!(f, " at revision {}", self.revision)
    }
}

impl Archive {
    /// A [`legacy`](super::legacy) timeline has no origin.
    pub(super) async fn origin(
        &self,
        timeline: &str,
    ) -> Result<Result<Origin, DamageKind>, ArchiveError> {
        let name = Origin::object_name(timeline);
        let stored = self.destination.get(&name).await.map_err(ArchiveError::Destination)?;
        let is_valid = |it: &Origin| is_revision(it.revision) && is_revision(it.start());
        let decode = |it| Origin::decode(it).ok().filter(is_valid).ok_or(DamageKind::Invalid);
        Ok(self.unseal(&name, stored).and_then(decode))
    }
}
