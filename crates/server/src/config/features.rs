//! The feature level: the features that all servers of a cluster support.
//!
//! A command, log field, size limit or `apply` rule that the previous version does not support is
//! assigned the next level here. It is used only once
//! [`MemberRegistry::require`](crate::state::members::MemberRegistry::require) allows it.
//! [`kontiki::FeatureLevels`] decides when the level rises, and the member records store it.
//!
//! | level | features |
//! | --- | --- |
//! | 1 | everything that version 0.1.0 supports |
//! | 2 | client URLs in the member records, so that they are listed while a member is down |
//! | 3 | leases, users and roles |
//! | 4 | authorization at apply, auth records, bounded writes, lease deadline reports, lock takeover, table hashes, manual alarms, import with revisions |
//! | 5 | several peer URLs per member, import of a key that one revision deletes and then puts, `HashKV` that does not depend on compaction, request IDs, witnesses, compressed values |
//! | 6 | memory limits for deletions, exemption of Kubernetes' compaction while the memory is full, replicated times for the archive, a revision bump after a rebuild |

/// The highest level that this version supports.
pub(crate) const LEVEL: u64 = 6;

/// The highest level that the previous release supports.
pub(crate) const PREVIOUS_LEVEL: u64 = 6;

/// The level that a quorum may give a new cluster while a founder has not reported. All services
/// work at this level, and the missing founder may still run an earlier release.
pub(crate) const FOUNDING_LEVEL: u64 = 3;

/// Member records include the client URLs.
pub(crate) const CLIENT_URLS: u64 = 2;

/// The store has leases.
pub(crate) const LEASES: u64 = 3;

/// Every server enforces authentication.
pub(crate) const AUTH: u64 = 3;

/// Commands carry guards, which are checked at apply.
pub(crate) const GUARDS: u64 = 4;

/// Users and roles are stored as metadata records.
pub(crate) const AUTH_RECORDS: u64 = 4;

/// Apply rejects transactions that would copy too much data.
pub(crate) const BOUNDED_WRITES: u64 = 4;

/// Followers can ask the leader for the remaining time of a lease.
pub(crate) const DEADLINE_REPORTS: u64 = 4;

/// Every member rewrites a lock key that it reuses.
pub(crate) const LOCK_TAKEOVER: u64 = 4;

/// The state hash covers leases and metadata.
pub(crate) const TABLE_HASHES: u64 = 4;

/// Alarms can be raised manually, and are enforced at apply.
pub(crate) const MANUAL_ALARMS: u64 = 4;

/// Events can be imported with their revisions.
pub(crate) const IMPORT: u64 = 4;

/// The uploader of an archive commits its intents as metadata records.
pub(crate) const ARCHIVE: u64 = 4;

/// A member's Raft address can list alternatives.
pub(crate) const SEVERAL_PEER_URLS: u64 = 5;

/// An imported revision can put a key that it has deleted.
pub(crate) const IMPORT_AFTER_DELETION: u64 = 5;

/// `HashKV` covers the keys at one revision, and no hash of an empty store is 0. Tools compare the
/// hashes of members, so all members switch together.
pub(crate) const STABLE_HASHES: u64 = 5;

/// A forwarded command carries a request ID.
pub(crate) const REQUEST_IDS: u64 = 5;

/// A member can be a witness.
pub(crate) const WITNESSES: u64 = 5;

/// Commands and records can hold compressed values.
pub(crate) const COMPRESSION: u64 = 5;

/// A command can carry a limit on its tombstones, or an exemption from NOSPACE.
pub(crate) const MEMORY_LIMITS: u64 = 6;

/// Members compare their clocks and replicate the times of writes, as metadata records.
pub(crate) const ARCHIVE_TIMES: u64 = 6;

/// A command can raise the revision.
pub(crate) const REVISION_BUMP: u64 = 6;

/// The cluster's feature level is higher than this server supports.
#[doc(alias = "UnsupportedFeatureLevel")]
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster is at feature level {level}, but this server is limited to level {known}, and \
     the level cannot be lowered; run kontiki {version} or newer, without a lower \
     --feature-level-max"
)]
pub struct Outgrown {
    /// The highest level that this server supports, or its configured limit.
    pub(crate) known: u64,
    pub(crate) level: u64,
    pub(crate) version: String,
}
