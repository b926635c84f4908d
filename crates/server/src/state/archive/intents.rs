//! The replicated record of the segments that this cluster may have uploaded.
//!
//! An uploader commits the random ID of a segment before it writes the segment. A later uploader
//! continues a timeline only from a segment whose ID is recorded. That segment therefore comes from
//! this cluster's own history, even if a copy of the cluster uses the same destination.
//!
//! Each intent is a separate metadata record, so the delayed command of a deposed uploader cannot
//! overwrite a newer one.

use bytes::Bytes;
use kontiki_store::{MetadataCommand, Store};
use prost::Message;

use super::Verified;
use crate::{archive::origin::Origin, state::machine::restrictions::Restrictions};

pub(super) const PREFIX: &[u8] = b"archive/";

/// Changes whenever revisions may be reused: after a rebuild or an import.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Lineage {
    /// The Raft cluster ID.
    #[prost(fixed64, tag = "1")]
    pub(crate) cluster: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) import_version: u64,
}

impl Lineage {
    /// Returns `None` during an import, whose keys are incomplete.
    pub(crate) fn of(store: &Store, cluster: u64) -> Option<Self> {
        let restrictions = Restrictions::load(store);
        (!restrictions.is_importing())
            .then_some(Self { cluster, import_version: restrictions.import.version })
    }
}

/// Announces one segment.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Intent {
    #[prost(string, tag = "1")]
    pub(crate) timeline: String,
    /// Counts the timelines of this cluster.
    #[prost(uint64, tag = "2")]
    pub(crate) generation: u64,
    #[prost(message, required, tag = "3")]
    pub(crate) lineage: Lineage,
    #[prost(uint64, tag = "4")]
    pub(crate) sequence: u64,
    #[prost(fixed64, tag = "5")]
    pub(crate) id: u64,
    /// The next four fields report the progress before this segment to the followers.
    #[prost(uint64, tag = "6")]
    pub(crate) archived_index: u64,
    #[prost(int64, tag = "7")]
    pub(crate) archived_revision: i64,
    #[prost(uint64, tag = "8")]
    pub(crate) restorable_until: u64,
    #[prost(message, required, tag = "9")]
    pub(crate) verified: Verified,
    /// The origin of the timeline, in case its first uploader stops before it has published that.
    #[prost(message, optional, tag = "10")]
    pub(crate) origin: Option<Origin>,
}

impl Intent {
    fn key(&self) -> Bytes {
        [PREFIX, &self.id.to_be_bytes()].concat().into()
    }
}

/// The intents that a member has applied.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Intents(Vec<Intent>);

impl Intents {
    pub(crate) fn load(store: &Store) -> Self {
        Self(
            store
                .metadata(PREFIX)
                .into_iter()
                .filter_map(|(_, value)| Intent::decode(value).ok())
                .collect(),
        )
    }

    pub(crate) fn latest(&self) -> Option<&Intent> {
        self.0.iter().max_by_key(|it| (it.generation, it.sequence))
    }

    pub(crate) fn contains(&self, id: u64) -> bool {
        self.0.iter().any(|it| it.id == id)
    }

    /// The command that adds `intent`. The previous segment's intent stays, in case the upload fails.
    pub(crate) fn add(&self, intent: &Intent) -> Vec<u8> {
        let obsolete = self
            .0
            .iter()
            .filter(|it| (it.generation, it.sequence + 1) < (intent.generation, intent.sequence));
        let added = (intent.key(), Some(intent.encode_to_vec().into()));
        MetadataCommand::new(obsolete.map(|it| (it.key(), None)).chain([added]).collect()).encode()
    }
}
