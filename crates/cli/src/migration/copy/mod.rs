//! Copies a live cluster to another, for `import` and `make-mirror`.
//!
//! A *pass* reads each cluster at one revision and writes the differences. A *watch* then
//! replicates later changes in order. If a compaction or a premature lease expiry breaks the watch,
//! another pass resynchronizes. An interrupted import therefore needs no saved state. The final
//! pass only verifies that both clusters are equal.
//!
//! An import into an empty Kontiki cluster replaces the writing pass with an [`exact`] copy, which
//! keeps the source's revisions. Its [`history`] is verified too.
//!
//! The destination can also be etcd. It then gets new revisions, and the user `root` cannot be
//! copied. Only one import can run at a time. An exact import does not compress the values that it
//! writes.

mod batch;
pub(crate) mod exact;
mod heartbeat;
mod history;
mod leases;
mod ordered;
mod pages;
mod pass;
mod protection;
mod side;
mod spool;
mod users;
mod watch;
mod writer;

use std::rc::Rc;

use bytes::Bytes;
use kontiki_server::proto::mvccpb::KeyValue;
use tonic::Status;

use crate::{failure::Failure, progress::Progress};
use writer::Change;

pub(crate) use batch::{BYTES_MAX, OPS_MAX};
pub(crate) use heartbeat::{Heartbeat, is_alive};
pub(crate) use leases::Leases;
pub(crate) use pages::Pages;
pub(crate) use pass::{Compared, Task};
pub(crate) use protection::Protection;
pub(crate) use side::{Side, is_compacted};
pub(crate) use spool::Spool;
pub(crate) use users::{Copied, UserCopier, Users};
pub(crate) use watch::Follower;
pub(crate) use writer::Writer;

/// The name of the fence key at the destination, appended to the copied prefix.
pub(crate) const FENCE: &[u8] = b"kontiki-import";

/// The keys to copy and their prefix mapping.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scope {
    /// The prefix at the source.
    pub(crate) from: Vec<u8>,
    /// The prefix that replaces it at the destination.
    pub(crate) to: Vec<u8>,
}

/// Two clusters, and what is copied from one to the other.
pub(crate) struct Copy {
    pub(crate) from: Rc<Side>,
    pub(crate) to: Rc<Side>,
    pub(crate) scope: Scope,
    pub(crate) writer: Rc<Writer>,
    /// Whether keys that exist only at the destination are kept.
    pub(crate) is_additive: bool,
    /// Replaces the writer, if revisions are preserved.
    pub(crate) importer: Option<exact::Importer>,
    pub(crate) progress: Rc<Progress>,
}

/// Why a copy stopped.
pub(crate) enum Stop {
    /// Another pass recovers. The text states the cause.
    Behind(&'static str),
    Failed(Failure),
}

impl Stop {
    const COMPACTED: Self = Self::Behind("The source compacted required history");
    pub(crate) const LOST_KEYS: Self = Self::Behind("The destination lost keys");
    pub(crate) const CHANGED_TTL: Self =
        Self::Behind("A lease in use was granted again with another TTL");
    const OTHER_HISTORY: Self = Self::Behind("The imported history differs from the source's");
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl Copy {
    fn stop(side: &Side, status: &Status) -> Stop {
        if is_compacted(status) { Stop::COMPACTED } else { side.failure(status).into() }
    }

    /// Maps a source key-value pair to the destination.
    fn change(&self, pair: KeyValue) -> Change {
        let lease = if self.writer.leases.is_some() { pair.lease } else { 0 };
        let created = if pair.version == 1 && !self.is_additive { pair.create_revision } else { 0 };
        Change { key: self.renamed(&pair.key), put: Some((pair.value, lease)), created }
    }

    /// Whether keys may have expired at the destination since the last call. They cannot during an
    /// exact import.
    pub(crate) fn has_lost_keys(&self) -> bool {
        self.writer.leases.as_ref().is_some_and(|leases| leases.take_lost())
            && self.importer.is_none()
    }

    fn renamed(&self, key: &Bytes) -> Bytes {
        if self.scope.from == self.scope.to {
            return key.clone();
        }
        let rest = key.get(self.scope.from.len()..).unwrap_or_default();
        [&self.scope.to[..], rest].concat().into()
    }

    /// The fence is never copied.
    fn is_fence(&self, key: &[u8]) -> bool {
        !self.is_additive
            && self.importer.is_none()
            && key.strip_prefix(&self.scope.from[..]) == Some(FENCE)
    }
}

/// Appends a name to a prefix.
pub(crate) fn below(prefix: &[u8], name: &[u8]) -> Vec<u8> {
    [prefix, name].concat()
}
