//! Negotiates the cluster's application version with [`FeatureLevels`], and records its founding.
//!
//! The version is replicated state, which only a *raise* entry changes. A node proposes one after
//! all members have reported the new version, and the leader does not wait for silent learners. A node
//! that supports no more than the cluster's version takes no part in that.
//!
//! A new cluster holds back its first command until its version is decided. Each founder reports
//! its version along with its [initial state](super::initial). A founder that stays silent for
//! [`FOUNDER_TIMEOUT`] does not count.

use std::{collections::BTreeMap, io, time::Duration};

use kontiki_raft::{Bytes, EntryId, Index, Member, Membership, NodeId, Rejection};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

use super::{
    ExecuteError, FIRST_VERSION, Protocol,
    encoding::{self, Founder, invalid},
    initial::InitialState,
    version_status::VersionStatus,
};
use crate::{
    FeatureLevels, ProposeError, SessionError, StateMachine,
    api::{feature_levels::LevelStatement, handle::WeakRaft},
};

pub(crate) const RETRY_BACKOFF: Duration = Duration::from_millis(250);

/// How long a new cluster waits for its remaining founders after it has elected a leader.
pub(crate) const FOUNDER_TIMEOUT: Duration = Duration::from_secs(3);

/// Fails unless this release can run at the cluster's `version`.
pub(super) fn supported<A: Protocol>(version: u32) -> io::Result<u32> {
    if version <= A::VERSION.max(FIRST_VERSION) {
        return Ok(version);
    }
    Err(invalid(format!(
        "the cluster is at application version {version}, but this node supports only version {}; \
         upgrade this node",
        A::VERSION
    )))
}

/// How far a node has applied the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// The node has applied nothing, so the cluster may not have a leader yet.
    Empty,
    /// The node has applied entries, but none that fixes the initial version.
    Founding,
    /// The node has applied a raise.
    Decided,
    /// The node has applied a command or restored a snapshot.
    Running,
}

/// Whether a node on a database accepts requests. It runs its own negotiation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gate {
    Open,
    /// The node has not reached the cluster yet, so commands wait.
    Connecting,
    /// The cluster's initial version is undecided, so commands and queries wait.
    Founding,
    /// The members are trying a migration, so commands wait.
    Migrating,
    /// This node's copy is wrong, so commands wait for its replacement.
    Outvoted,
}

/// What the negotiation task knows beyond the log.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Process {
    /// The epoch of this node's latest query.
    queried_in: Option<u64>,
    /// The process started with an empty log.
    is_new: bool,
    /// The initial state does not fit in an entry.
    omits_state: bool,
    /// [`FOUNDER_TIMEOUT`] has passed.
    is_overdue: bool,
}

impl Process {
    pub(super) fn new(queried_in: Option<u64>, is_new: bool) -> Self {
        Self { queried_in, is_new, ..Self::default() }
    }
}

/// This node's view of the negotiation.
#[derive(Debug)]
pub(crate) struct Negotiation {
    /// The ID that the node's builder was given. It can be 0 for a joining node.
    pub(super) me: NodeId,
    levels: FeatureLevels,
    /// The highest version that this node reports.
    offered: u32,
    members: Vec<NodeId>,
    /// Counts restored snapshots. Each may have skipped a query, so the node must query again.
    epoch: u64,
    stage: Stage,
    /// The initial voters. Empty on a node that has started from a snapshot.
    voters: Vec<NodeId>,
    /// Whether the initial membership has a witness, which is not in `voters`.
    has_initial_witness: bool,
    founders: BTreeMap<NodeId, Founder>,
    /// This node's initial state, while it may have to be compared or reported.
    pub(super) initial: Option<InitialState>,
    pub(crate) gate: Gate,
    /// Whether a database still has rules under which no command is stamped.
    pub(crate) forbids_stamps: bool,
}

impl Negotiation {
    pub(super) fn new(offered: u32) -> Self {
        Self {
            me: NodeId(0),
            levels: FeatureLevels::new(offered.into()),
            offered,
            members: Vec::new(),
            epoch: 0,
            stage: Stage::Empty,
            voters: Vec::new(),
            has_initial_witness: false,
            founders: BTreeMap::new(),
            initial: None,
            gate: Gate::Open,
            forbids_stamps: false,
        }
    }

    /// Only called before the node starts, when no statement is known.
    pub(super) fn hold(&mut self, offered: u32) {
        let level = self.levels.level();
        self.offered = offered;
        self.levels = FeatureLevels::new(offered.into());
        self.levels.follow(Index::ZERO, self.members.iter().copied(), level);
    }

    pub(super) fn status(&self) -> VersionStatus {
        let lagging = self.levels.require(self.levels.known()).err().map(|error| error.lagging);
        VersionStatus {
            version: self.levels.level().try_into().unwrap_or(u32::MAX),
            waits_for: lagging.into_iter().flatten().map(|(member, _)| member).collect(),
        }
    }

    pub(super) fn is_founder(&self) -> bool {
        self.voters.contains(&self.me)
    }

    /// Whether the log has recorded the cluster's initial state.
    pub(super) fn has_founder(&self) -> bool {
        !self.founders.is_empty()
    }

    pub(super) fn advance(&mut self, stage: Stage) {
        self.stage = self.stage.max(stage);
        if self.stage == Stage::Running && self.has_founder() {
            self.initial = None;
        }
    }

    pub(super) fn on_members(&mut self, at: EntryId, membership: &Membership) {
        if at.index == Index::ZERO {
            // A joining node starts with a later membership, in which it is a learner.
            self.voters = membership.data_voters().collect();
            self.has_initial_witness = membership.members.iter().any(Member::is_witness);
        }
        // A witness runs no application, so it supports every version.
        let data_nodes = membership.members.iter().filter(|member| !member.is_witness());
        self.members = data_nodes.map(|member| member.id).collect();
        self.levels.follow(at.index, self.members.iter().copied(), 0);
    }

    pub(super) fn on_founder(&mut self, founder: Founder) {
        self.founders.insert(founder.id, founder);
        self.advance(Stage::Founding);
    }

    pub(super) fn on_statement(&mut self, at: Index, from: NodeId, statement: LevelStatement) {
        self.levels.hear(at, from, statement);
    }

    pub(super) fn on_version(&mut self, at: Index, version: u32) {
        self.levels.follow(at, self.members.iter().copied(), version.into());
        self.advance(Stage::Decided);
    }

    pub(super) fn on_restore(&mut self, at: Index, version: u32) {
        self.on_version(at, version);
        (self.stage, self.initial) = (Stage::Running, None);
        self.epoch += 1;
    }

    /// Whether the cluster has run no command, and may still start at a later version.
    fn is_undecided(&self) -> bool {
        self.stage < Stage::Decided
            && FIRST_VERSION < self.offered
            && self.founders.values().all(|it| FIRST_VERSION < it.offered)
    }

    /// Checks that a command that requires `version` may be proposed.
    pub(crate) fn admits(&self, version: u32) -> Result<(), ExecuteError> {
        self.check_version(version)?;
        self.check_hold()
    }

    /// Whether the commands of an application that has opted in from version `since` are stamped now.
    pub(super) fn has_stamps(&self, since: u32) -> bool {
        !self.forbids_stamps && u64::from(since) <= self.levels.level()
    }

    pub(crate) fn check_hold(&self) -> Result<(), ExecuteError> {
        match self.gate {
            Gate::Open => Ok(()),
            Gate::Connecting | Gate::Founding => {
                Err(SessionError::Rejected(Rejection::NoQuorum).into())
            }
            Gate::Migrating => Err(SessionError::Rejected(Rejection::Busy).into()),
            Gate::Outvoted => Err(SessionError::Rejected(Rejection::NoState).into()),
        }
    }

    /// Checks that the cluster has reached `version`.
    pub(crate) fn check_version(&self, version: u32) -> Result<(), ExecuteError> {
        let no_quorum = SessionError::Rejected(Rejection::NoQuorum);
        // A joining node can only adopt an initial state that precedes all commands.
        let is_unrecorded = self.is_founder() && self.initial.is_some() && !self.has_founder();
        if (is_unrecorded && self.stage < Stage::Running) || self.gate == Gate::Founding {
            return Err(no_quorum.into());
        }
        let required = if self.is_undecided() { version.max(FIRST_VERSION + 1) } else { version };
        self.levels.require(required.into()).map_err(|error| match self.stage {
            Stage::Empty => no_quorum.into(),
            _ => ExecuteError::Version(error),
        })
    }

    /// Returns what node `me` must propose next, and the value for [`Process::queried_in`] once that
    /// is applied. A raise does not wait for the `silent` learners.
    pub(super) fn next(
        &self,
        me: NodeId,
        process: Process,
        silent: &[NodeId],
    ) -> Option<(Bytes, u64)> {
        if let Some(entry) = self.founding(me, process) {
            return Some((entry, process.queried_in.unwrap_or(u64::MAX)));
        }
        if self.levels.known() <= self.levels.level() {
            return None;
        }
        let is_query = process.queried_in != Some(self.epoch);
        let entry = if is_query || self.levels.owes_answer(me) {
            encoding::statement(me, self.offered, self.levels.statement(is_query))
        } else {
            let is_overdue = process.is_overdue && self.is_undecided();
            let due = self.levels.due_without(silent);
            let version =
                due.or_else(|| is_overdue.then(|| self.version_without_silent_founders()));
            encoding::raise(version?.try_into().ok()?)
        };
        Some((entry, self.epoch))
    }

    /// Returns this node's founding record, if the log needs it. A node with an existing log first
    /// starts to replay it, because the record is usually there.
    fn founding(&self, me: NodeId, process: Process) -> Option<Bytes> {
        let is_needed = !self.has_founder()
            || (self.stage < Stage::Decided && !self.founders.contains_key(&me));
        let is_due =
            is_needed && self.voters.contains(&me) && (process.is_new || Stage::Empty < self.stage);
        let mut state = self.initial.as_ref().filter(|_| is_due)?.clone();
        state.value.take_if(|_| process.omits_state);
        let founder = Founder { id: me, offered: self.offered, is_new: process.is_new };
        Some(encoding::founding(founder, &state))
    }

    /// A cluster that an earlier release has founded stays at the first version, even if it has run
    /// no command: its silent members are waiting for their upgrade.
    fn version_without_silent_founders(&self) -> u64 {
        let new_founders = self.founders.values().filter(|it| it.is_new).count();
        // Half of the data nodes are a quorum with a witness. Such a cluster needs no proof that it
        // is new, because in every release that supports witnesses, a running founder reports.
        if !self.has_initial_witness && new_founders <= self.voters.len() / 2 {
            return FIRST_VERSION.into();
        }
        let stated = self.members.iter().filter_map(|id| self.levels.known_by(*id));
        let offered = self.founders.values().map(|it| it.offered.into());
        stated.chain(offered).fold(self.levels.known(), u64::min)
    }
}

/// Takes part in the negotiation until the node stops. `is_new` means that its log is empty.
pub(super) async fn negotiate<S: StateMachine>(
    raft: WeakRaft<S>,
    me: NodeId,
    is_new: bool,
    mut negotiation: watch::Receiver<Negotiation>,
    mut silent_learners: watch::Receiver<Vec<NodeId>>,
) {
    let (mut process, mut overdue_at, mut has_replayed) =
        (Process::new(None, is_new), None, is_new);
    while negotiation.has_changed().is_ok() {
        process.is_overdue = overdue_at.is_some_and(|at| at <= Instant::now());
        let (next, is_waiting, is_unrecorded) = {
            let view = negotiation.borrow_and_update();
            let is_unrecorded = view.stage == Stage::Running && view.initial.is_some();
            (
                view.next(me, process, &silent_learners.borrow_and_update()),
                view.stage == Stage::Founding && view.is_undecided(),
                is_unrecorded,
            )
        };
        if is_waiting {
            overdue_at.get_or_insert_with(|| Instant::now() + FOUNDER_TIMEOUT);
        }
        match (next, overdue_at.filter(|_| is_waiting && !process.is_overdue)) {
            // In a log that an earlier release has started, the founding record comes late.
            (Some(_), _) if is_unrecorded && !has_replayed => {
                sleep(RETRY_BACKOFF).await;
                has_replayed = true;
            }
            (Some((entry, epoch)), _) => match raft.propose(entry).await {
                Ok(_) => process.queried_in = Some(epoch),
                Err(error) => {
                    process.omits_state |=
                        matches!(error, ProposeError::Rejected(Rejection::TooLarge { .. }));
                    sleep(RETRY_BACKOFF).await;
                }
            },
            (None, Some(at)) => drop(timeout_at(at, negotiation.changed()).await),
            (None, None) => tokio::select! {
                _ = negotiation.changed() => {}
                Ok(()) = silent_learners.changed() => {}
            },
        }
    }
}
