//! The health of a cluster and its members, as the core reports it.

use std::{fmt, time::Duration};

use crate::{Index, NodeId};

/// The health of a cluster, as one member sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Health {
    /// How many more voters may fail now.
    pub tolerance: Tolerance,
    /// How many voters may fail if all members are healthy.
    pub full_tolerance: usize,
    /// All members, sorted by ID.
    pub members: Vec<MemberHealth>,
}

/// How many further failures a cluster survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Tolerance {
    /// After this many voters fail, in any combination, a voter that serves still reaches a quorum
    /// of voters that can vote and have disk space.
    Failures(usize),
    /// There is no such quorum now.
    Unavailable,
    /// A voter does not send reports. See [`Problem::NoReports`].
    Unknown,
}

/// The health of one member.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberHealth {
    /// The member's ID.
    pub id: NodeId,
    /// Whether the member is a voter.
    pub is_voter: bool,
    /// The last index that it has applied, if it is a data node and has reported one.
    pub applied: Option<Index>,
    /// Whether it has a usable, recent copy of the data. A witness never does.
    pub is_serving: bool,
    /// Whether the cluster is known to keep serving if this member stops now.
    pub is_safe_to_stop: bool,
    /// Whether it sends no reports, and this leader has judged it by its replies. Its links to the
    /// other members, its state machine and an idle disk are then assumed to work.
    pub is_partly_known: bool,
    /// What is wrong with it, with the most serious problem first.
    pub problems: Vec<Problem>,
    /// Why it has been much slower than its peers for some seconds, if it is such a voter. This does not
    /// reduce the tolerance.
    pub slowness: Option<Slowness>,
    /// The latest round-trip time between the observing member and this one, if it is another.
    pub round_trip: Option<Duration>,
}

/// A reason why a member is of less use to its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Problem {
    /// It is down, or its link to the observing member has failed in at least one direction.
    Unreachable,
    /// It runs an older version or uses a transport without [extensions](crate::Extension). Only the
    /// leader can assess such a member.
    NoReports,
    /// Its log is corrupt, so it does not vote.
    LogCorrupt,
    /// Its disk does not complete writes.
    DiskStalled,
    /// Its disk is full.
    DiskFull,
    /// Its state machine has found corruption.
    StateCorrupt,
    /// Its state machine has no usable state until a snapshot arrives.
    NeedsSnapshot,
    /// Its log lacks entries, so it must catch up before it can take over.
    LogBehind,
    /// Its state machine has not applied entries that its log has.
    StateBehind,
    /// It cannot exchange messages with this other voter.
    NoLink(NodeId),
    /// Its state machine has not finished an entry or a snapshot for several seconds.
    StateStalled,
    /// Its syncs take longer than a candidate waits for a vote. It still serves, but an election that needs
    /// it takes several attempts.
    DiskTooSlow,
}

impl Problem {
    /// Returns a stable name in `snake_case`, for metric labels and machine-readable output.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::NoReports => "no_reports",
            Self::LogCorrupt => "log_corrupt",
            Self::DiskStalled => "disk_stalled",
            Self::DiskFull => "disk_full",
            Self::StateCorrupt => "state_corrupt",
            Self::NeedsSnapshot => "needs_snapshot",
            Self::LogBehind => "log_behind",
            Self::StateBehind => "state_behind",
            Self::StateStalled => "state_stalled",
            Self::NoLink(_) => "no_link",
            Self::DiskTooSlow => "disk_too_slow",
        }
    }

    pub(crate) fn prevents_voting(self) -> bool {
        match self {
            Self::Unreachable
            | Self::NoReports
            | Self::LogCorrupt
            | Self::DiskStalled
            | Self::DiskTooSlow
            | Self::LogBehind => true,
            Self::DiskFull
            | Self::StateCorrupt
            | Self::NeedsSnapshot
            | Self::StateBehind
            | Self::StateStalled
            | Self::NoLink(_) => false,
        }
    }

    pub(crate) fn prevents_serving(self) -> bool {
        !matches!(self, Self::DiskFull | Self::DiskTooSlow | Self::NoLink(_))
    }
}

/// The text follows the name of the member, as in "n2 is unreachable".
impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unreachable => "is unreachable",
            Self::NoReports => "does not report its health",
            Self::LogCorrupt => "has a corrupt log",
            Self::DiskStalled => "has a stalled disk",
            Self::DiskFull => "has a full disk",
            Self::StateCorrupt => "has corrupt data",
            Self::NeedsSnapshot => "needs a snapshot",
            Self::LogBehind => "lacks recent entries",
            Self::StateBehind => "has not applied recent entries",
            Self::StateStalled => "has a stalled state machine",
            Self::DiskTooSlow => "has a disk that is too slow for elections",
            Self::NoLink(peer) => return write!(f, "cannot reach {peer}"),
        })
    }
}

impl Health {
    /// Returns the health of member `id`.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<&MemberHealth> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the voter with the most serious problem, unless the tolerance is full.
    #[must_use]
    pub fn limited_by(&self) -> Option<(NodeId, Problem)> {
        if self.tolerance == Tolerance::Failures(self.full_tolerance) {
            return None;
        }
        let voters = self.members.iter().filter(|member| member.is_voter);
        let problems = voters.filter_map(|member| Some((member.id, *member.problems.first()?)));
        problems.min_by_key(|(_, problem)| *problem)
    }
}

impl MemberHealth {
    pub(crate) fn can_vote(&self) -> bool {
        !self.problems.iter().any(|problem| problem.prevents_voting())
    }

    /// Like [`can_vote`](Self::can_vote), however long that takes.
    pub(crate) fn can_vote_eventually(&self) -> bool {
        !self
            .problems
            .iter()
            .any(|&problem| problem.prevents_voting() && problem != Problem::DiskTooSlow)
    }

    pub(crate) fn has(&self, problem: Problem) -> bool {
        self.problems.contains(&problem)
    }
}

/// The reason why a voter is much slower than its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Slowness {
    /// Its log takes much longer to sync.
    Disk,
    /// Even its fastest link is much slower than a link between two other voters. This is normal
    /// for the only member at a distant site.
    Links,
}

impl Slowness {
    /// Returns a stable name in `snake_case`, for metric labels and machine-readable output.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Disk => "slow_disk",
            Self::Links => "slow_links",
        }
    }
}

/// The text follows the name of the member, as in "n2 has a slow disk".
impl fmt::Display for Slowness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Disk => "has a slow disk",
            Self::Links => "has slow links",
        })
    }
}
