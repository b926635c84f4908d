//! Runs a user's state machine on a node, and compares it with a replay of the committed log.
//!
//! The first line of each violation names its kind, so that the shrinker recognizes it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    sync::{Arc, Mutex},
};

use kontiki::{Bytes, EntryId, Membership, NodeId, state::StateHash};

use super::{
    durability::Durability,
    instance::Program,
    replay::{NONDETERMINISTIC, Replay, reply_difference},
    sessions::{Logged, Reply, SessionMachine},
};
use crate::{
    Draws,
    kernel::lock,
    world::{Checked, application::ApplicationMachine, machine::SimSnapshot},
};

/// What the nodes of a run share with its checker.
#[derive(Debug, Default)]
pub(super) struct Shared {
    pub(super) log: Vec<Logged>,
    /// Each release's encoding of the response to a session entry, by the content of that entry.
    pub(super) cached: BTreeMap<Bytes, Vec<Bytes>>,
    /// The nodes whose removal is committed.
    pub(super) removed: BTreeSet<NodeId>,
    pub(super) violation: Option<String>,
    /// See `Plan::diagnoses`.
    pub(super) diagnoses: bool,
    pub(super) restores: u64,
    pub(super) power_losses: u64,
    pub(super) version: u32,
}

/// The user's state machine on one node.
pub(super) struct UserMachine {
    id: NodeId,
    pub(super) machine: SessionMachine,
    replay: Replay,
    durability: Option<Durability>,
    shared: Arc<Mutex<Shared>>,
    rng: Draws,
    has_restored: bool,
    /// Failing to restore a snapshot is not a violation.
    pub(super) may_refuse_snapshots: bool,
    /// A real node would have stopped.
    pub(super) has_failed: bool,
}

impl UserMachine {
    pub(super) fn new(
        id: NodeId,
        program: &Arc<dyn Program>,
        shared: Arc<Mutex<Shared>>,
        mut rng: Draws,
    ) -> Self {
        let (machine, replay) = (SessionMachine::new(program), Replay::new(program));
        Self {
            id,
            machine,
            replay,
            durability: Durability::new(program, &mut rng),
            shared,
            rng,
            has_restored: false,
            may_refuse_snapshots: false,
            has_failed: false,
        }
    }

    /// Records a violation. A removed node does not hold back an upgrade, so it may fail.
    fn checked(&mut self, check: impl FnOnce(&mut Self, &Shared) -> Checked) {
        let shared = Arc::clone(&self.shared);
        let mut shared = lock(&shared);
        if self.has_failed || shared.violation.is_some() {
            return;
        }
        if let Err(violation) = check(self, &shared) {
            self.has_failed = true;
            if !shared.removed.contains(&self.id) {
                shared.violation = Some(format!("{violation}\n  node: {}", self.id));
            }
        }
        shared.power_losses += self.durability.as_mut().map_or(0, Durability::take_power_losses);
        shared.version = shared.version.max(self.machine.instance.version());
    }

    fn apply_batch(&mut self, upto: EntryId, shared: &Shared) -> Checked {
        let first = self.replay.applied;
        self.replay.advance(&shared.log, upto.index)?;
        let entries = &shared.log[first..self.replay.applied];
        let replies = self.machine.apply(entries, upto)?;
        for ((entry, found), expected) in entries.iter().zip(&replies).zip(&self.replay.replies) {
            self.check_reply(entry, found, expected, shared)?;
        }
        self.check_state(shared)?;
        if let Some(last) = entries.last().filter(|_| self.rng.percent(10)) {
            let snapshot = self.machine.snapshot()?;
            if let Some(found) =
                self.replay.restore_difference(upto, &snapshot).unwrap_or_else(Some)
            {
                let what = "the snapshot does not reproduce the state";
                return Err(format!("{what}\n  after {last}{found}"));
            }
        }
        self.durability.as_mut().map_or(Ok(()), |it| it.apply(&shared.log, upto, &mut self.rng))
    }

    fn restore_snapshot(&mut self, at: EntryId, bytes: &[u8], shared: &Shared) -> Checked {
        self.has_restored = true;
        self.replay.advance(&shared.log, at.index)?;
        if let Err(why) = self.machine.restore(at, bytes) {
            self.has_failed = true;
            return if self.may_refuse_snapshots { Ok(()) } else { Err(why) };
        }
        self.check_state(shared)?;
        if let Some(durability) = &mut self.durability {
            durability.restore(&shared.log, at, bytes, &mut self.rng)?;
        }
        let log = &shared.log[..self.replay.applied];
        let (found, expected) = (self.machine.retry_all(log)?, self.replay.machine.retry_all(log)?);
        let mut pairs = found.iter().zip(&expected);
        pairs.try_for_each(|((entry, found), (_, it))| self.check_reply(entry, found, it, shared))
    }

    fn check_reply(
        &self,
        entry: &Logged,
        found: &Reply,
        expected: &Reply,
        shared: &Shared,
    ) -> Checked {
        let Some(difference) = reply_difference(found, expected) else { return Ok(()) };
        // A snapshot may contain the response that the other release has cached.
        if let (Reply::Cached(found), Reply::Cached(_)) = (found, expected) {
            for cached in shared.cached.get(&entry.data).into_iter().flatten() {
                if self.machine.codec().decode(cached)?.is_some_and(|it| it.equals(&**found)) {
                    return Ok(());
                }
            }
        }
        Err(self.diagnose(shared, &format!("\n  {entry}{difference}")))
    }

    fn check_state(&self, shared: &Shared) -> Checked {
        let Some(difference) = self.machine.difference(&self.replay.machine) else { return Ok(()) };
        let last = shared.log[..self.replay.applied].last();
        let after = last.map(|last| format!("\n  after {last}")).unwrap_or_default();
        Err(self.diagnose(shared, &(after + &difference)))
    }

    /// Determines why the node differs from its replay.
    fn diagnose(&self, shared: &Shared, difference: &str) -> String {
        let found = shared.diagnoses.then(|| self.replay.find_nondeterminism(&shared.log));
        found.flatten().unwrap_or_else(|| {
            if self.has_restored {
                format!(
                    "a node that restored a snapshot differs from a replay of the log: the \
                     snapshot is incomplete, or comes from an incompatible release, or \
                     {NONDETERMINISTIC}{difference}"
                )
            } else {
                format!("{NONDETERMINISTIC}, or depends on batch boundaries{difference}")
            }
        })
    }
}

impl ApplicationMachine for UserMachine {
    /// The simulator checks that these are the committed commands, so the shared log is used.
    fn apply(&mut self, _: &[(EntryId, u64, Bytes)], upto: EntryId) -> io::Result<()> {
        self.checked(|machine, shared| machine.apply_batch(upto, shared));
        Ok(())
    }

    fn snapshot(&mut self) -> io::Result<SimSnapshot> {
        let mut snapshot = None;
        self.checked(|it, _| it.machine.snapshot().map(|bytes| snapshot = Some(bytes)));
        snapshot
            .map(SimSnapshot::of_bytes)
            .ok_or_else(|| io::Error::other("the state machine has failed"))
    }

    fn restore(&mut self, at: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        self.checked(|machine, shared| machine.restore_snapshot(at, &bytes, shared));
        lock(&self.shared).restores += 1;
        Ok(())
    }

    fn membership_changed(&mut self, at: EntryId, membership: &Membership) {
        self.machine.instance.membership_changed(at, membership);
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
