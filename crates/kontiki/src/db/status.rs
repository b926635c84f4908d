//! What a node reports about its database and the other members' copies.

use std::{collections::BTreeMap, fmt};

use kontiki_raft::{Index, NodeId};

use super::{MigrationFailure, Rules};

/// The state of a replicated database, as one node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DatabaseStatus {
    /// The cluster's application version.
    pub version: u32,
    /// The cluster's rules.
    pub rules: Rules,
    /// Why the latest attempt to migrate has failed. While other members lack the migration, that is
    /// this node's own trial. `None` once that passes, or the cluster has migrated.
    pub migration_failure: Option<MigrationFailure>,
    /// The members that this node's next migration waits for, because they lack it, hold it back or do not
    /// respond. A node that holds it back lists only itself.
    pub migration_waits_for: Vec<NodeId>,
    /// The differences that comparisons have found since this node started, and that no later one has
    /// disproved.
    pub differences: Vec<Difference>,
    /// The latest comparison of all rows.
    pub comparison: Option<Comparison>,
    /// The evidence that this node's copy is corrupt, or that a majority has outvoted it. `None` once it
    /// was replaced.
    ///
    /// An outvoted node serves nothing until it has a copy of the majority. Its old file is kept with the
    /// suffix `.outvoted`.
    ///
    /// A node finds corruption when it reads a corrupt page, and when it verifies its file for a
    /// snapshot, a backup or a comparison. SQLite has no checksums, so only a comparison finds a
    /// changed byte within an unindexed value.
    ///
    /// While no other voter has an intact copy, or the disk has no room for one, the node serves
    /// what it can and its backups fail. If only an index is corrupt, a `REINDEX` command and a
    /// comparison also end this report. A file that could not be opened is kept with the suffix
    /// `.corrupt`, and can be deleted after the repair.
    pub corruption: Option<String>,
    /// The release of the engine, such as SQLite, that each member has last reported. The same command
    /// can have different results on different releases.
    pub engine_versions: BTreeMap<NodeId, String>,
}

/// The result of comparing the members' copies at one log position.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Comparison {
    /// The log position.
    pub at: Index,
    /// The tables in which a member differs from the majority. Without a majority, all members that
    /// took part are listed.
    pub differences: Vec<Difference>,
    /// The data members that were not compared, with the reason.
    pub missing: BTreeMap<NodeId, String>,
}

impl Comparison {
    /// Returns whether all data members took part, and have the same contents.
    #[must_use]
    pub fn is_equal(&self) -> bool {
        self.differences.is_empty() && self.missing.is_empty()
    }
}

/// A table that differs on one member.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Difference {
    /// The member.
    pub node: NodeId,
    /// The name of the table.
    pub table: String,
    /// Whether its definition or its existence differs, and not only its rows.
    pub is_in_schema: bool,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let part = if self.is_in_schema { "schema" } else { "rows" };
        write!(f, "{} differs in the {part} of the table {}", self.node, self.table)
    }
}
