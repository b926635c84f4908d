//! Runs a user's state machine on a node, and compares it with a replay of the committed log.
//!
//! The first line of each violation names its kind and contains no user data, so that the shrinker
//! recognizes it.

use std::{
    collections::BTreeSet,
    fmt, io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use kontiki::{Batch, Bytes, Command, EntryId, Index, Membership, NodeId, StateHash};

use super::instance::{Instance, Program, Value, apply_one};
use crate::{
    Draws,
    world::{Checked, application::ApplicationMachine, machine::SimSnapshot},
};

/// Longer values are truncated in messages.
const SHOWN_CHARS_MAX: usize = 2_000;

/// Two replays of a nondeterministic state machine may agree by chance.
const DIAGNOSIS_ATTEMPTS: usize = 20;

/// What the nodes of a run share with its checker.
#[derive(Debug, Default)]
pub(super) struct Shared {
    /// The user's committed commands.
    pub(super) log: Vec<(EntryId, Bytes)>,
    /// The nodes whose removal is committed.
    pub(super) removed: BTreeSet<NodeId>,
    pub(super) violation: Option<String>,
    pub(super) restores: u64,
    pub(super) version: u32,
}

pub(super) fn lock(shared: &Mutex<Shared>) -> MutexGuard<'_, Shared> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A fresh instance that applies the committed log one command at a time.
pub(super) struct Replay {
    pub(super) instance: Box<dyn Instance>,
    applied: usize,
}

impl Replay {
    pub(super) fn new(program: &Arc<dyn Program>) -> Self {
        Self { instance: Arc::clone(program).create(), applied: 0 }
    }

    /// Applies the commands up to `upto`, and returns their responses.
    pub(super) fn advance(
        &mut self,
        log: &[(EntryId, Bytes)],
        upto: Index,
    ) -> Checked<Vec<Box<dyn Value>>> {
        let mut responses = Vec::new();
        while let Some((id, data)) = log.get(self.applied).filter(|(id, _)| id.index <= upto) {
            self.applied += 1;
            let response = apply_one(&mut *self.instance, *id, data);
            let checked = response.and_then(|it| self.instance.check_invariants().map(|()| it));
            responses.push(checked.map_err(|why| {
                let state = shown(self.instance.state());
                format!("{why}\n  command {id}: {}\n  state: {state}", self.instance.describe(data))
            })?);
        }
        Ok(responses)
    }
}

/// The user's state machine on one node.
pub(super) struct UserMachine {
    id: NodeId,
    program: Arc<dyn Program>,
    pub(super) instance: Box<dyn Instance>,
    replay: Replay,
    shared: Arc<Mutex<Shared>>,
    rng: Draws,
    has_restored: bool,
    /// A real node would have stopped.
    pub(super) has_failed: bool,
}

impl UserMachine {
    pub(super) fn new(
        id: NodeId,
        program: Arc<dyn Program>,
        shared: Arc<Mutex<Shared>>,
        rng: Draws,
    ) -> Self {
        let (instance, replay) = (Arc::clone(&program).create(), Replay::new(&program));
        Self { id, program, instance, replay, shared, rng, has_restored: false, has_failed: false }
    }

    /// Records a violation. A removed node does not hold back an upgrade, so it may fail.
    fn checked(&mut self, check: impl FnOnce(&mut Self, &[(EntryId, Bytes)]) -> Checked) {
        let shared = Arc::clone(&self.shared);
        let mut shared = lock(&shared);
        if self.has_failed {
            return;
        }
        if let Err(violation) = check(self, &shared.log) {
            self.has_failed = true;
            if !shared.removed.contains(&self.id) {
                shared.violation.get_or_insert(format!("{violation}\n  node: {}", self.id));
            }
        }
        shared.version = shared.version.max(self.instance.version());
    }

    fn apply_batch(&mut self, batch: Batch<'_>, log: &[(EntryId, Bytes)]) -> Checked {
        let expected = self.replay.advance(log, batch.upto.index)?;
        let responses = self.instance.apply(batch)?;
        let mut pairs = batch.commands.iter().zip(responses.iter().zip(&expected));
        let difference = match pairs.find(|(_, (found, expected))| !found.equals(&***expected)) {
            Some((Command { id, data }, (found, expected))) => Some(format!(
                "\n  command {id}: {}\n  response: {}\n  expected: {}",
                self.instance.describe(data),
                shown(found),
                shown(expected)
            )),
            None => difference(&*self.instance, &*self.replay.instance),
        };
        if let Some(difference) = difference {
            return Err(self.diagnose(log, &difference));
        }
        if !batch.commands.is_empty() && self.rng.percent(10) {
            let snapshot = self.instance.snapshot()?;
            check_snapshot(&self.program, batch.upto, &snapshot, &*self.instance)
                .map_err(|why| format!("the snapshot does not reproduce the state{why}"))?;
        }
        Ok(())
    }

    fn restore_snapshot(&mut self, at: EntryId, bytes: &[u8], log: &[(EntryId, Bytes)]) -> Checked {
        self.has_restored = true;
        self.replay.advance(log, at.index)?;
        self.instance.restore(at, bytes)?;
        let difference = difference(&*self.instance, &*self.replay.instance);
        difference.map_or(Ok(()), |difference| Err(self.diagnose(log, &difference)))
    }

    /// Determines why the node differs from its replay.
    fn diagnose(&self, log: &[(EntryId, Bytes)], difference: &str) -> String {
        let log = &log[..self.replay.applied];
        for _ in 0..DIAGNOSIS_ATTEMPTS {
            let (mut first, mut second) = (Replay::new(&self.program), Replay::new(&self.program));
            for (id, data) in log {
                let (Ok(one), Ok(other)) =
                    (first.advance(log, id.index), second.advance(log, id.index))
                else {
                    break;
                };
                let responses = one.iter().zip(&other).find(|(a, b)| !a.equals(&***b));
                let responses = responses
                    .map(|(a, b)| format!("\n  response: {}\n  expected: {}", shown(a), shown(b)));
                if let Some(found) =
                    responses.or_else(|| self::difference(&*first.instance, &*second.instance))
                {
                    return format!(
                        "{NONDETERMINISTIC}\n  first differing command {id}: {}{found}",
                        self.instance.describe(data)
                    );
                }
            }
        }
        if self.has_restored {
            format!(
                "a node that restored a snapshot differs from a replay of the log: the snapshot is \
                 incomplete, or comes from an incompatible release, or `apply` reads a clock{difference}"
            )
        } else {
            format!("{NONDETERMINISTIC}, or depends on batch boundaries{difference}")
        }
    }
}

pub(super) const NONDETERMINISTIC: &str = "`apply` is not deterministic";

/// Restores `snapshot` into a fresh instance, and compares that with `expected`.
pub(super) fn check_snapshot(
    program: &Arc<dyn Program>,
    at: EntryId,
    snapshot: &[u8],
    expected: &dyn Instance,
) -> Checked {
    let mut restored = Arc::clone(program).create();
    restored.restore(at, snapshot).map_err(|why| format!("\n  {why}"))?;
    difference(&*restored, expected).map_or(Ok(()), Err)
}

/// Describes how two instances differ, on new lines.
pub(super) fn difference(found: &dyn Instance, expected: &dyn Instance) -> Option<String> {
    if !found.state().equals(expected.state()) {
        let (found, expected) = (shown(found.state()), shown(expected.state()));
        return Some(format!("\n  state:    {found}\n  expected: {expected}"));
    }
    let (found, expected) = (found.hash(), expected.hash());
    (found != expected).then(|| format!("\n  `state_hash`: {found:?}\n  expected: {expected:?}"))
}

pub(super) fn shown(value: &(impl fmt::Debug + ?Sized)) -> String {
    let text = format!("{value:?}");
    match text.char_indices().nth(SHOWN_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

impl ApplicationMachine for UserMachine {
    fn apply(&mut self, commands: &[(EntryId, u64, Bytes)], upto: EntryId) -> io::Result<()> {
        let commands: Vec<_> =
            commands.iter().map(|(id, _, data)| Command { id: *id, data }).collect();
        self.checked(|machine, log| machine.apply_batch(Batch { commands: &commands, upto }, log));
        Ok(())
    }

    fn snapshot(&mut self) -> io::Result<SimSnapshot> {
        let mut snapshot = None;
        self.checked(|machine, _| machine.instance.snapshot().map(|bytes| snapshot = Some(bytes)));
        snapshot
            .map(SimSnapshot::of_bytes)
            .ok_or_else(|| io::Error::other("the state machine has failed"))
    }

    fn restore(&mut self, at: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        self.checked(|machine, log| machine.restore_snapshot(at, &bytes, log));
        lock(&self.shared).restores += 1;
        Ok(())
    }

    fn membership_changed(&mut self, at: EntryId, membership: &Membership) {
        self.instance.membership_changed(at, membership);
    }

    /// The hashes are compared with the replay instead, which gives a better message.
    fn state_hash(&self) -> Option<StateHash> {
        None
    }
}

impl fmt::Debug for UserMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UserMachine").field("id", &self.id).finish_non_exhaustive()
    }
}
