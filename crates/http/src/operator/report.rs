//! The JSON messages of the operator's routes. A later release may add fields.

use std::collections::BTreeMap;

use kontiki::{
    Member, MemberRole, NodeId, Raft, ReadError, StateMachine, Status, Tolerance,
    db::{Comparison, DatabaseStatus, Difference},
    health::{Health, Problem},
};
use serde::{Deserialize, Serialize};

/// A node's own position, and its view of its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeReport {
    /// The cluster ID in hexadecimal, as in the log. Many JSON parsers would round a number.
    pub cluster: String,
    /// The node's ID.
    pub id: u64,
    /// Whether the node was removed from its cluster.
    pub is_removed: bool,
    /// Its current term.
    pub term: u64,
    /// The leader, if it knows one.
    pub leader: Option<u64>,
    /// The index of its last log entry.
    pub last_index: u64,
    /// The term of that entry.
    pub last_term: u64,
    /// The index of its last applied entry.
    pub applied_index: u64,
    /// Its application or schema version. `None` for a state machine with byte commands.
    pub version: Option<u32>,
    /// Why the cluster has not reached this node's newer version.
    pub migration: MigrationReport,
    /// The tables in which comparisons have found a member to differ.
    pub differences: Vec<DifferenceReport>,
    /// How many more voters may fail. -1 without a usable quorum, and `None` if that is unknown.
    pub tolerance: Option<i64>,
    /// How many voters may fail if all members are healthy.
    pub full_tolerance: usize,
    /// All members, sorted by ID.
    pub members: Vec<MemberReport>,
}

/// One member in a [`NodeReport`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberReport {
    /// The member's ID.
    pub id: u64,
    /// Its peer address.
    pub address: String,
    /// Whether it is a voter.
    pub is_voter: bool,
    /// Whether it is a witness.
    pub is_witness: bool,
    /// Its [context](kontiki::Builder::context). One that is not UTF-8 has escapes such as `\xff`.
    pub context: String,
    /// The last index that it has applied, if it has reported one.
    pub applied_index: Option<u64>,
    /// Whether the cluster is known to keep serving if it stops now.
    pub is_safe_to_stop: bool,
    /// Its problems, with the most serious first.
    pub problems: Vec<ProblemReport>,
}

/// A problem of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ProblemReport {
    /// A [`Problem::name`]. The reporting node can also have `conflict` and `disputed_peer`.
    pub name: String,
    /// The text that follows the member's name, as in "n2 is unreachable".
    pub description: String,
}

/// What keeps a cluster at its version. It is empty if no migration is waiting.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MigrationReport {
    /// The members that lack the migration, hold it back or do not respond.
    pub waits_for: Vec<u64>,
    /// Why the latest attempt has failed.
    pub failure: Option<String>,
}

/// A [`Comparison`] of the members' databases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ComparisonReport {
    /// The log position.
    pub index: u64,
    /// Whether all data members took part, and have the same contents.
    pub is_equal: bool,
    /// The tables in which a member differs from the majority. Without one, all members are listed.
    pub differences: Vec<DifferenceReport>,
    /// The members that were not compared, with the reason.
    pub missing: BTreeMap<u64, String>,
}

/// A table that differs on one member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DifferenceReport {
    /// The member's ID.
    pub member: u64,
    /// The name of the table.
    pub table: String,
    /// Whether its definition or its existence differs, and not only its rows.
    pub is_in_schema: bool,
}

/// The node that a request is meant for. A load balancer may deliver it to another.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Target {
    pub(crate) cluster: String,
    pub(crate) id: u64,
}

impl Target {
    pub(crate) fn of<S: StateMachine>(raft: &Raft<S>) -> Self {
        let identity = raft.identity();
        Self { cluster: format!("{:016x}", identity.cluster), id: identity.id.get() }
    }
}

impl NodeReport {
    /// Needs neither a quorum nor the state machine.
    pub(crate) async fn of<S: StateMachine>(raft: &Raft<S>) -> Result<Self, ReadError> {
        let health = raft.health().await?;
        let status = raft.status().await?;
        let Target { cluster, id } = Target::of(raft);
        let version = raft.version_status();
        let database = raft.try_database_status().unwrap_or_default();
        let waits_for = version.iter().flat_map(|version| &version.waits_for);
        let members = status.membership.members.iter();
        Ok(Self {
            cluster,
            id,
            is_removed: status.is_removed(),
            term: status.soft_state.term.get(),
            leader: status.soft_state.leader.map(NodeId::get),
            last_index: status.last.index.get(),
            last_term: status.last.term.get(),
            applied_index: status.applied_index.get(),
            version: version.as_ref().map(|version| version.version),
            migration: MigrationReport {
                waits_for: waits_for.map(|member| member.get()).collect(),
                failure: migration_failure(&database),
            },
            differences: database.differences.iter().map(DifferenceReport::new).collect(),
            tolerance: match health.tolerance {
                Tolerance::Failures(count) => count.try_into().ok(),
                Tolerance::Unavailable => Some(-1),
                _ => None,
            },
            full_tolerance: health.full_tolerance,
            members: members.map(|member| MemberReport::new(member, &status, &health)).collect(),
        })
    }

    /// Returns the member `id`.
    #[must_use]
    pub fn member(&self, id: u64) -> Option<&MemberReport> {
        self.members.iter().find(|member| member.id == id)
    }
}

fn migration_failure(database: &DatabaseStatus) -> Option<String> {
    let failure = database.migration_failure.as_ref()?;
    let place = failure.node.map(|node| format!(" on {node}")).unwrap_or_default();
    Some(format!("version {} has failed{place}: {}", failure.version, failure.reason))
}

impl MemberReport {
    fn new(member: &Member, status: &Status, health: &Health) -> Self {
        let health = health.member(member.id);
        let problems = health.into_iter().flat_map(|health| &health.problems);
        let mut problems: Vec<_> = problems.copied().map(ProblemReport::of).collect();
        if member.id == status.identity.id {
            problems.extend(ProblemReport::unshared(status));
        }
        let context = member.metadata();
        Self {
            id: member.id.get(),
            address: member.address.to_string(),
            is_voter: member.role == MemberRole::Voter,
            is_witness: member.is_witness(),
            context: str::from_utf8(&context)
                .map_or_else(|_| context.escape_ascii().to_string(), str::to_owned),
            applied_index: health.and_then(|health| Some(health.applied?.get())),
            is_safe_to_stop: health.is_some_and(|health| health.is_safe_to_stop),
            problems,
        }
    }
}

impl ProblemReport {
    fn of(problem: Problem) -> Self {
        Self { name: problem.name().to_owned(), description: problem.to_string() }
    }

    /// Returns the problems that a node does not report to its peers.
    fn unshared(status: &Status) -> impl Iterator<Item = Self> {
        let conflict = status.conflict.map(|index| Self {
            name: "conflict".to_owned(),
            description: format!("finds no quorum that agrees on the state at index {index}"),
        });
        let dispute = status.disputed_peer.map(|peer| Self {
            name: "disputed_peer".to_owned(),
            description: format!("has another history than {peer}"),
        });
        conflict.into_iter().chain(dispute)
    }
}

impl ComparisonReport {
    pub(crate) fn new(comparison: &Comparison) -> Self {
        let missing = comparison.missing.iter();
        Self {
            index: comparison.at.get(),
            is_equal: comparison.is_equal(),
            differences: comparison.differences.iter().map(DifferenceReport::new).collect(),
            missing: missing.map(|(member, reason)| (member.get(), reason.clone())).collect(),
        }
    }
}

impl DifferenceReport {
    fn new(difference: &Difference) -> Self {
        let Difference { node, table, is_in_schema, .. } = difference;
        Self { member: node.get(), table: table.clone(), is_in_schema: *is_in_schema }
    }
}
