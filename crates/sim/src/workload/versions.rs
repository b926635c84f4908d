//! Servers of two versions in one cluster, upgraded and put back while clients write.
//!
//! The older version is one from before there were feature levels: it says nothing of them, and
//! a newer command would stop it. The newer one does what the server does with
//! [`FeatureLevels`]: it asks and answers, keeps the level with each member, and uses a newer
//! command when it may. An operator goes back at any time until all members have run the newer
//! version at one moment; whatever happens, no server ever applies what it does not know.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use kontiki::{FeatureLevels, LevelStatement};
use kontiki_raft::{Bytes, Change, ChangeSet, EntryId, Index, Member, Membership, NodeId};

use crate::{
    check::requests::Outcome,
    report::trace::Failure,
    workload::command::{Action, Command},
    world::{World, place},
};

/// What the versions know.
const OLD: u64 = 1;
const NEW: u64 = 2;

/// The program of each node, and what its process does beside clients.
#[derive(Debug, Default)]
pub(crate) struct Versions {
    /// Those that have the newer version, at their next start at the latest.
    upgraded: BTreeSet<NodeId>,
    speakers: BTreeMap<NodeId, Speaker>,
    /// All members have run the newer version at one moment: from then on nobody goes back.
    is_past: bool,
    pub(crate) upgrades: u64,
    pub(crate) downgrades: u64,
    pub(crate) newer_commands: u64,
}

/// What a process has said of itself.
#[derive(Clone, Copy, Debug, Default)]
struct Speaker {
    life: u64,
    restored: u64,
    has_asked: bool,
    waits_for: Option<u64>,
    /// When it has used a newer command last.
    newer_at: Duration,
}

/// So often a server uses a newer command.
const NEWER_PAUSE: Duration = Duration::from_millis(200);

/// What a note says if it is no value of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Notice {
    Statement(NodeId, LevelStatement),
    /// A command that is known from this level on.
    Newer(u64),
}

const STATEMENT: u8 = 0xa0;
const QUESTION: u8 = 0xa1;
const NEWER: u8 = 0xa3;

impl Notice {
    /// Kind, node, level, and five bytes for an index.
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

/// The part of a state machine that knows of versions.
#[derive(Debug)]
pub(crate) struct Features {
    levels: FeatureLevels,
    me: NodeId,
    /// What the others use from then on does not concern it any more.
    is_removed: bool,
    /// Snapshots that were restored: what was said before them was missed.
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
                "{at} is of a cluster that knows more than {known}"
            )));
        }
        match Notice::decode(command) {
            Some(Notice::Newer(level)) if known < level => {
                Err(io::Error::other(format!("{at} is a command of level {level}, and not known")))
            }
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

/// The level that is kept with the members: the highest of them.
fn level_of(membership: &Membership) -> u64 {
    let levels = membership.members.iter().filter_map(|member| member.context.first());
    levels.copied().max().unwrap_or_default().into()
}

/// What is kept with each member of a cluster at this level.
fn context(level: u64) -> Bytes {
    let level = u8::try_from(level).ok().filter(|&level| 0 < level);
    level.map_or_else(Bytes::new, |level| Bytes::copy_from_slice(&[level]))
}

impl World {
    /// What the program knows that a node starts with.
    pub(crate) fn known_by(&self, id: NodeId) -> u64 {
        let is_new = self.versions.is_past || self.versions.upgraded.contains(&id);
        if is_new { NEW } else { OLD }
    }

    /// Puts another version on a node, for its next start. False if it has that one, or if it is
    /// too late to go back.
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

    /// What is kept with a member that is added or changed.
    pub(crate) fn member_context(&self) -> Bytes {
        context(level_of(self.committed_membership().1))
    }

    /// Whether all members have the level of the newer version.
    pub(crate) fn has_risen(&self) -> bool {
        level_of(self.committed_membership().1) == NEW
    }

    /// What the servers know of each other's versions.
    pub(crate) fn describe_versions(&self) -> String {
        let processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        let levels: Vec<_> = processes.map(|p| &p.applier.machine().features.levels).collect();
        format!("{levels:?}, {:?}", self.versions)
    }

    /// Whether every member runs the newer version at this moment.
    pub(crate) fn note_versions(&mut self) {
        let (_, membership) = self.ledger.committed_membership();
        let runs_new = |id: NodeId| {
            let process = self.nodes.get(place(id)).and_then(|node| node.process.as_ref());
            process.is_some_and(|p| p.applier.machine().features.levels.known() == NEW)
        };
        self.versions.is_past |= membership.members.iter().all(|member| runs_new(member.id));
    }

    /// The tasks that each server has beside its clients.
    pub(crate) fn tend_versions(&mut self) -> Result<(), Failure> {
        self.note_versions();
        for id in self.node_ids() {
            if self.is_up(id) && !self.is_paused(id) {
                self.speak(id)?;
                self.raise_level(id)?;
            }
        }
        Ok(())
    }

    /// A server says what it knows: when it starts, after a snapshot, and when it is asked.
    fn speak(&mut self, id: NodeId) -> Result<(), Failure> {
        let Some(process) = &self.nodes[place(id)].process else { return Ok(()) };
        let features = &process.applier.machine().features;
        let mut speaker = self.versions.speakers.get(&id).copied().unwrap_or_default();
        if (speaker.life, speaker.restored) != (process.life, features.restored) {
            let (life, restored) = (process.life, features.restored);
            speaker = Speaker { life, restored, ..Speaker::default() };
        }
        if let Some(request) = speaker.waits_for.and_then(|number| self.request(number)) {
            match &request.outcome {
                None => return Ok(()),
                Some((_, Outcome::Applied(_))) => speaker.has_asked = true,
                Some(_) => {}
            }
            speaker.waits_for = None;
        }
        let is_question = !speaker.has_asked;
        if is_question || features.levels.owes_answer(id) {
            let said = features.levels.statement(is_question);
            let is_old = said.level == OLD;
            let said = if is_old { LevelStatement::new(0, Index(0), is_question) } else { said };
            speaker.waits_for = Some(self.call(id, Notice::Statement(id, said).encode(), None)?);
        } else if features.levels.require(NEW).is_ok()
            && speaker.newer_at + NEWER_PAUSE <= self.now()
        {
            speaker.newer_at = self.now();
            self.versions.newer_commands += 1;
            self.call(id, Notice::Newer(NEW).encode(), None)?;
        }
        self.versions.speakers.insert(id, speaker);
        Ok(())
    }

    /// A server raises the level when it is due, with all members in one change.
    fn raise_level(&mut self, id: NodeId) -> Result<(), Failure> {
        let Some(process) = &self.nodes[place(id)].process else { return Ok(()) };
        let status = process.node.status();
        let levels = &process.applier.machine().features.levels;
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
