//! Mixed-version clusters, with upgrades and downgrades under load.
//!
//! The older version predates feature levels, and stops at a newer command. The newer version uses
//! [`FeatureLevels`]: it announces its level, stores the cluster's level with each member, and
//! proposes newer commands once allowed. Downgrades occur until all members have run the newer
//! version simultaneously. No node may ever apply a command that it does not support.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use kontiki::{FeatureLevels, state::LevelStatement};
use kontiki_raft::{Bytes, Change, ChangeSet, EntryId, Index, Member, Membership, NodeId};

use crate::{
    check::requests::Outcome,
    report::trace::Failure,
    workload::command::{Action, Command},
    world::{World, place},
};

/// The feature levels of the two versions.
const OLD: u64 = 1;
const NEW: u64 = 2;

/// The installed version and announcement state of each node.
#[derive(Debug, Default)]
pub(crate) struct Versions {
    /// The nodes that have the newer version installed. They run it from their next start at the
    /// latest.
    upgraded: BTreeSet<NodeId>,
    announcers: BTreeMap<NodeId, Announcer>,
    /// All members have run the newer version simultaneously, so downgrades have ended.
    is_past: bool,
    pub(crate) upgrades: u64,
    pub(crate) downgrades: u64,
    pub(crate) newer_commands: u64,
}

/// The announcement state of a process.
#[derive(Clone, Copy, Debug, Default)]
struct Announcer {
    incarnation: u64,
    restored: u64,
    has_asked: bool,
    waits_for: Option<u64>,
    /// When the node last proposed a newer command.
    newer_at: Duration,
}

/// The interval between newer commands.
const NEWER_PAUSE: Duration = Duration::from_millis(200);

/// A version-related command, encoded as a note.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Notice {
    Statement(NodeId, LevelStatement),
    /// A command that requires this feature level.
    Newer(u64),
}

const STATEMENT: u8 = 0xa0;
const QUESTION: u8 = 0xa1;
const NEWER: u8 = 0xa3;

impl Notice {
    /// Encodes the kind, the node, the level and a five-byte index.
    fn encode(self) -> Action {
        let (kind, id, level, answers) = match self {
            Self::Newer(level) => (NEWER, 0, level, 0),
            Self::Statement(id, LevelStatement { level, answers, is_question, .. }) => {
                let kind = if is_question { QUESTION } else { STATEMENT };
                (kind, id.get(), level, answers.get())
            }
        };
        let value = u64::from(kind) << 56 | id << 48 | level << 40 | answers;
        Action::Note { value, padding: 0 }
    }

    fn decode(command: &[u8]) -> Option<Self> {
        let Action::Note { value, .. } = Command::decode(command)?.action else { return None };
        let [kind, id, level, ..] = value.to_be_bytes();
        let (id, level, answers) = (id.into(), level.into(), Index(value & 0xff_ffff_ffff));
        match kind {
            NEWER => Some(Self::Newer(level)),
            STATEMENT | QUESTION => {
                let statement = LevelStatement::new(level, answers, kind == QUESTION);
                Some(Self::Statement(NodeId(id), statement))
            }
            _ => None,
        }
    }
}

/// The feature level state of a state machine.
#[derive(Debug)]
pub(crate) struct Features {
    levels: FeatureLevels,
    me: NodeId,
    /// A removed node ignores later level changes.
    is_removed: bool,
    /// The number of installed snapshots, each of which may skip announcements.
    restored: u64,
}

impl Features {
    pub(crate) fn new(known: u64, me: NodeId) -> Self {
        Self { levels: FeatureLevels::new(known), me, is_removed: false, restored: 0 }
    }

    pub(crate) fn apply(&mut self, at: EntryId, command: &[u8]) -> io::Result<()> {
        if self.is_removed {
            return Ok(());
        }
        let known = self.levels.known();
        if known < self.levels.level() {
            return Err(io::Error::other(format!(
                "entry {at} requires a feature level above {known}"
            )));
        }
        match Notice::decode(command) {
            Some(Notice::Newer(level)) if known < level => Err(io::Error::other(format!(
                "entry {at} requires unsupported feature level {level}"
            ))),
            Some(Notice::Statement(from, statement)) => {
                self.levels.hear(at.index, from, statement);
                Ok(())
            }
            Some(Notice::Newer(_)) | None => Ok(()),
        }
    }

    pub(crate) fn membership_changed(&mut self, at: EntryId, membership: &Membership) {
        self.is_removed = membership.has_removed(self.me);
        let members = membership.members.iter().map(|member| member.id);
        self.levels.follow(at.index, members, level_of(membership));
    }

    pub(crate) const fn restored(&mut self) {
        self.restored += 1;
    }
}

/// The highest level in the members' contexts.
fn level_of(membership: &Membership) -> u64 {
    let levels = membership.members.iter().filter_map(|member| member.context.first());
    levels.copied().max().unwrap_or_default().into()
}

/// The member context that records this level.
fn context(level: u64) -> Bytes {
    let level = u8::try_from(level).ok().filter(|&level| 0 < level);
    level.map_or_else(Bytes::new, |level| Bytes::copy_from_slice(&[level]))
}

impl World {
    /// The feature level of a node's installed version.
    pub(crate) fn known_by(&self, id: NodeId) -> u64 {
        let is_new = self.versions.is_past || self.versions.upgraded.contains(&id);
        if is_new { NEW } else { OLD }
    }

    /// Installs a version for a node's next start. Returns false if it is installed already, or if
    /// it is too late to downgrade.
    pub(crate) fn install(&mut self, id: NodeId, is_upgrade: bool) -> bool {
        self.note_versions();
        let versions = &mut self.versions;
        if is_upgrade {
            let is_new = !versions.is_past && versions.upgraded.insert(id);
            versions.upgrades += u64::from(is_new);
            return is_new;
        }
        let has_gone_back = !versions.is_past && versions.upgraded.remove(&id);
        versions.downgrades += u64::from(has_gone_back);
        has_gone_back
    }

    /// The context for an added or updated member.
    pub(crate) fn member_context(&self) -> Bytes {
        context(level_of(self.committed_membership().1))
    }

    /// Whether all members have the level of the newer version.
    pub(crate) fn has_risen(&self) -> bool {
        level_of(self.committed_membership().1) == NEW
    }

    /// Describes each server's view of its peers' versions.
    pub(crate) fn describe_versions(&self) -> String {
        let processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        let levels: Vec<_> = processes.map(|p| &p.machine().features.levels).collect();
        format!("{levels:?}, {:?}", self.versions)
    }

    /// Records whether every member currently runs the newer version.
    pub(crate) fn note_versions(&mut self) {
        let (_, membership) = self.invariants.committed_membership();
        let runs_new = |id: NodeId| {
            let process = self.nodes.get(place(id)).and_then(|node| node.process.as_ref());
            process.is_some_and(|p| p.machine().features.levels.known() == NEW)
        };
        self.versions.is_past |= membership.members.iter().all(|member| runs_new(member.id));
    }

    /// Runs each node's background tasks.
    pub(crate) fn poll_versions(&mut self) -> Result<(), Failure> {
        self.note_versions();
        for id in self.node_ids() {
            if self.is_up(id) && !self.is_paused(id) {
                self.announce(id)?;
                self.raise_level(id)?;
            }
        }
        Ok(())
    }

    /// Announces a node's level at startup, after a snapshot and on request.
    fn announce(&mut self, id: NodeId) -> Result<(), Failure> {
        let Some(process) = &self.nodes[place(id)].process else { return Ok(()) };
        let features = &process.machine().features;
        let mut announcer = self.versions.announcers.get(&id).copied().unwrap_or_default();
        if (announcer.incarnation, announcer.restored) != (process.incarnation, features.restored) {
            let (incarnation, restored) = (process.incarnation, features.restored);
            announcer = Announcer { incarnation, restored, ..Announcer::default() };
        }
        if let Some(request) = announcer.waits_for.and_then(|number| self.request(number)) {
            match &request.outcome {
                None => return Ok(()),
                Some((_, Outcome::Applied(_))) => announcer.has_asked = true,
                Some(_) => {}
            }
            announcer.waits_for = None;
        }
        let is_question = !announcer.has_asked;
        if is_question || features.levels.owes_answer(id) {
            let announced = features.levels.statement(is_question);
            let is_old = announced.level == OLD;
            let announced =
                if is_old { LevelStatement::new(0, Index(0), is_question) } else { announced };
            announcer.waits_for =
                Some(self.call(id, Notice::Statement(id, announced).encode(), None)?);
        } else if features.levels.require(NEW).is_ok()
            && announcer.newer_at + NEWER_PAUSE <= self.now()
        {
            announcer.newer_at = self.now();
            self.versions.newer_commands += 1;
            self.call(id, Notice::Newer(NEW).encode(), None)?;
        }
        self.versions.announcers.insert(id, announcer);
        Ok(())
    }

    /// Raises the cluster's level when it is due, by updating all members in one change.
    fn raise_level(&mut self, id: NodeId) -> Result<(), Failure> {
        let Some(process) = &self.nodes[place(id)].process else { return Ok(()) };
        let status = process.node.status();
        let levels = &process.machine().features.levels;
        let members = &status.membership.members;
        let Some(level) = levels.due(members.iter().map(|member| member.id)) else { return Ok(()) };
        let update = |member: &Member| {
            let (id, address) = (member.id, Arc::clone(&member.address));
            Change::Update { id, address, context: context(level) }
        };
        let change =
            ChangeSet { changes: members.iter().map(update).collect(), expect: Some(status.last) };
        self.change_membership(id, change).map(drop)
    }
}
