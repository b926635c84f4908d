//! Copies a cluster to another while clients write to it: for `import` and `make-mirror`.
//!
//! A *pass* reads both, each as it was at one revision, and writes what differs. From that revision of the
//! source on a *watch* tells of every change, and each is repeated in its order. Whatever keeps a watch from
//! going on, be it a compaction of the source or a lease that has ended too early, another pass mends; so
//! an import that was interrupted has nothing to remember, and begins with a pass, too. The last pass only
//! compares: it is the proof that both are equal.

mod batch;
mod leases;
mod pages;
mod pass;
mod progress;
mod pulse;
mod side;
mod users;
mod watch;
mod writer;

use std::rc::Rc;

use bytes::Bytes;
use kontiki_server::proto::mvccpb::KeyValue;
use tonic::Status;

use crate::failure::Failure;
use writer::Change;

pub(in crate::client) use batch::OPS_MAX;
pub(in crate::client) use leases::Leases;
pub(in crate::client) use pass::{Compared, Task};
pub(in crate::client) use progress::Progress;
pub(in crate::client) use pulse::{Pulse, is_alive};
pub(in crate::client) use side::{Side, is_passing};
pub(in crate::client) use users::{Users, copy_users};
pub(in crate::client) use watch::Follower;
pub(in crate::client) use writer::Writer;

/// The name of the key that an import puts at the destination, behind the prefix that it copies.
pub(in crate::client) const FENCE: &[u8] = b"kontiki-import";

/// Which keys are copied, and what becomes of their names.
#[derive(Clone, Debug, Default)]
pub(in crate::client) struct Scope {
    /// Keys of the source begin with this,
    pub(in crate::client) from: Vec<u8>,
    /// and those of the destination with that instead.
    pub(in crate::client) to: Vec<u8>,
}

/// Two clusters, and what is copied from one to the other.
pub(in crate::client) struct Copy {
    pub(in crate::client) from: Rc<Side>,
    pub(in crate::client) to: Rc<Side>,
    pub(in crate::client) scope: Scope,
    pub(in crate::client) writer: Rc<Writer>,
    /// Whether the destination may have keys of its own, which stay.
    pub(in crate::client) is_additive: bool,
    pub(in crate::client) progress: Rc<Progress>,
}

/// Why a copy does not go on.
pub(in crate::client) enum Stop {
    /// The source has forgotten revisions that are needed, or keys have gone at the destination. Another
    /// pass helps.
    Behind,
    Failed(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl Copy {
    fn stop(side: &Side, status: &Status) -> Stop {
        if side::is_compacted(status) { Stop::Behind } else { side.failure(status).into() }
    }

    /// What a pair of the source is at the destination.
    fn change(&self, pair: KeyValue) -> Change {
        let lease = if self.writer.leases.is_some() { pair.lease } else { 0 };
        Change { key: self.renamed(&pair.key), put: Some((pair.value, lease)) }
    }

    fn renamed(&self, key: &Bytes) -> Bytes {
        if self.scope.from == self.scope.to {
            return key.clone();
        }
        let rest = key.get(self.scope.from.len()..).unwrap_or_default();
        [&self.scope.to[..], rest].concat().into()
    }

    /// The fence is no key of the source.
    fn is_fence(&self, key: &[u8]) -> bool {
        !self.is_additive && key.strip_prefix(&self.scope.from[..]) == Some(FENCE)
    }
}

/// A prefix, and a name behind it.
pub(in crate::client) fn below(prefix: &[u8], name: &[u8]) -> Vec<u8> {
    [prefix, name].concat()
}
