//! The log that all Raft groups of a host share.
//!
//! One frame holds the pending writes of all groups, so they share one `fdatasync`. Each group's
//! part is a *section* with its own checksum, and each frame's list of sections is repeated in a
//! later disk block. Corruption therefore affects only the groups that had data in the bad sector.
//!
//! A registry outside the segments records which replicas exist or have existed, in two copies.
//! `docs/internals/shared-log-format.md` specifies the format.
//!
//! The `kontiki` crate's `Host` is the supported interface to this module.

mod ballast;
mod collect;
mod directory;
mod frames;
mod index;
mod layout;
mod log;
mod quota;
mod reader;
mod recover;
mod registry;
mod rewrite;
mod section;
mod space;

use std::fmt;

pub use layout::ReplicaFiles;
pub use log::{GroupWrite, SharedLog, SharedLogUsage, SharedOpened};
pub use quota::{PendingPurge, PurgeRequest};
pub use reader::GroupReader;
pub use registry::{
    HostIdentity, PeerRecord, Registration, RegistryRecord, ReplicaSpec, ReplicaState,
};

pub use crate::reserve::LogSpace;

/// The ID of a Raft group. The application chooses it, and must never reuse it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub u64);

/// The ID of a host, which is a process that runs replicas of many groups. It belongs to one data
/// directory, and must not be reused if that directory is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostId(pub u64);

impl From<u64> for GroupId {
    fn from(id: u64) -> Self {
        Self(id)
    }
}

impl From<u64> for HostId {
    fn from(id: u64) -> Self {
        Self(id)
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "group {}", self.0)
    }
}

impl fmt::Display for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "host {}", self.0)
    }
}
