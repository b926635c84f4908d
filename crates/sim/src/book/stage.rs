//! The operations of a chapter script: partition, wait, write and annotate.

use std::{cell::RefCell, rc::Rc, time::Duration};

use kontiki_raft::{NodeId, Role};

use crate::{
    report::trace::{Failure, Note, Recorder},
    workload::command::Action,
    world::{Setup, World},
};

/// How long a script waits for a condition.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The result of running a script.
pub(super) type ScriptResult = Result<(), Stop>;

/// The reason why a script stopped early.
#[derive(Debug)]
pub(super) enum Stop {
    /// This seed does not produce the scripted events.
    OtherStory(String),
    /// An invariant was violated.
    Violation(Box<Failure>),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Violation(Box::new(failure))
    }
}

/// The cluster on which a chapter's script runs.
#[derive(Debug)]
pub(super) struct Stage {
    pub(super) world: World,
}

impl Stage {
    pub(super) fn new(setup: Setup, recorder: Recorder) -> Self {
        let mut world = World::new(setup);
        world.set_recorder(Rc::new(RefCell::new(recorder)));
        Self { world }
    }

    /// Adds a remark to the trace.
    pub(super) fn note(&self, text: &'static str) {
        self.world.note(Note::Remark(text));
    }

    /// Runs until the condition holds. Rejects the seed on a timeout.
    pub(super) fn until(&mut self, what: &str, condition: impl Fn(&World) -> bool) -> ScriptResult {
        if self.world.run_until(TIMEOUT, condition)? {
            return Ok(());
        }
        Err(Stop::OtherStory(format!("timed out waiting for: {what}")))
    }

    /// Rejects the seed unless the condition holds.
    pub(super) fn expect(&self, what: &str, condition: impl Fn(&World) -> bool) -> ScriptResult {
        if condition(&self.world) {
            Ok(())
        } else {
            Err(Stop::OtherStory(format!("expected: {what}")))
        }
    }

    pub(super) fn wait(&mut self, millis: u64) -> ScriptResult {
        Ok(self.world.run_for(Duration::from_millis(millis))?)
    }

    /// Isolates all servers until there is no leader.
    pub(super) fn silence(&mut self) -> ScriptResult {
        self.part(&[]);
        self.until("the leader steps down", |world| leader(world).is_none())
    }

    /// Connects exactly these pairs of servers.
    pub(super) fn connect(&mut self, talk: impl Fn(u64, u64) -> bool) {
        for from in self.world.node_ids() {
            for to in self.world.node_ids() {
                if talk(from.get(), to.get()) || talk(to.get(), from.get()) {
                    self.world.heal(from, to);
                } else {
                    self.world.cut(from, to);
                }
            }
        }
    }

    /// Connects these servers only to `hub`, so that no other can win an election.
    pub(super) fn gather(&mut self, hub: u64, others: &[u64]) {
        self.connect(|one, other| one == hub && others.contains(&other));
    }

    /// Partitions the servers into groups.
    pub(super) fn part(&mut self, groups: &[&[u64]]) {
        self.connect(|one, other| {
            groups.iter().any(|group| group.contains(&one) && group.contains(&other))
        });
    }

    /// Makes a server win the election for `term` with the votes of `voters`.
    pub(super) fn elect(&mut self, id: u64, term: u64, voters: &[u64]) -> ScriptResult {
        self.gather(id, voters);
        self.until("the chosen node becomes the leader", |world| leads(world, id, term))
    }

    /// Writes a value through a server.
    pub(super) fn write(&mut self, id: u64, value: &'static str) -> ScriptResult {
        let action = Action::Put { key: 1, value: value.into() };
        self.world.call(NodeId(id), action, None)?;
        Ok(())
    }

    /// Runs until the logs of these servers are durable up to `index`.
    pub(super) fn until_held(&mut self, ids: &[u64], index: u64) -> ScriptResult {
        self.until("an entry is replicated", |world| {
            ids.iter().all(|&id| index <= world.durable_last(NodeId(id)).index.get())
        })
    }

    /// Runs until the commit index of these servers reaches `index`.
    pub(super) fn until_committed(&mut self, ids: &[u64], index: u64) -> ScriptResult {
        self.until("an entry is committed", |world| {
            ids.iter().all(|&id| {
                world.status(NodeId(id)).is_some_and(|status| index <= status.commit.get())
            })
        })
    }
}

/// Whether a server leads this term.
pub(super) fn leads(world: &World, id: u64, term: u64) -> bool {
    is(world, id, Role::Leader)
        && world.status(NodeId(id)).is_some_and(|status| status.term.get() == term)
}

/// Whether a server has this role.
pub(super) fn is(world: &World, id: u64, role: Role) -> bool {
    world.status(NodeId(id)).is_some_and(|status| status.role == role)
}

/// The leader with the highest term.
pub(super) fn leader(world: &World) -> Option<(u64, u64)> {
    let leading = world.node_ids().filter_map(|id| {
        let status = world.status(id).filter(|status| status.role == Role::Leader)?;
        Some((status.term.get(), id.get()))
    });
    leading.max().map(|(term, id)| (id, term))
}
