//! The reference model: the state that follows from the committed log.
//!
//! The simulator sees every commit before any node applies it. It therefore knows the expected
//! state after each entry, the result of every read, and where each operation took effect. Checking
//! is complete and takes linear time. The rules for responses are in `check::requests`.

#[cfg(feature = "store")]
mod store;

use std::collections::{BTreeMap, BTreeSet};

use kontiki::session::{SessionLimits, SessionRefusal, SessionResponse, SessionStep, SessionTable};
use kontiki_raft::{Bytes, Entry, Index, NodeId, Payload};
#[cfg(feature = "store")]
use kontiki_store::LeaseCommand;

use crate::{
    check::invariants::Violation,
    workload::{
        command::{Action, Stamp, command_of},
        machine::{Effect, Machine, bytes_digest},
    },
};

/// The expected state at every committed index.
#[derive(Debug)]
pub(crate) struct ReferenceModel {
    machine: Machine,
    /// The client sessions, as replicated in the state machines.
    sessions: SessionTable,
    /// The digests of the state machine and of the sessions after each entry, starting at index 1.
    digests: Vec<(u64, u64)>,
    /// The values of each key, with the index at which each was set.
    versions: BTreeMap<u64, Vec<(Index, Option<u64>)>>,
    /// Where each operation of a session took effect.
    effects: BTreeMap<Stamp, Index>,
    repeats: u64,
    /// Commands rejected because a lease did or did not exist.
    refused: BTreeSet<Index>,
    revoked_leases: u64,
    locks: u64,
    /// The expected history of a store.
    #[cfg(feature = "store")]
    history: store::History,
}

impl Default for ReferenceModel {
    fn default() -> Self {
        Self {
            machine: Machine::default(),
            sessions: SessionTable::new(SessionLimits::default()),
            digests: Vec::new(),
            versions: BTreeMap::new(),
            effects: BTreeMap::new(),
            repeats: 0,
            refused: BTreeSet::new(),
            revoked_leases: 0,
            locks: 0,
            #[cfg(feature = "store")]
            history: store::History::default(),
        }
    }
}

impl ReferenceModel {
    /// Applies the next committed entry.
    pub(crate) fn commit(&mut self, entry: &Entry) -> Result<(), Violation> {
        let index = entry.id.index;
        let effect = match &entry.payload {
            Payload::Command(data) => self.machine.apply(index, data),
            Payload::Session(content) => self.commit_session(index, content),
            Payload::Blank | Payload::Membership(_) => None,
        };
        self.machine.applied = index;
        let sessions = match (&entry.payload, self.digests.last()) {
            (Payload::Session(_), _) | (_, None) => sessions_digest(&self.sessions),
            (_, Some((_, sessions))) => *sessions,
        };
        self.digests.push((self.machine.digest(), sessions));
        #[cfg(feature = "store")]
        if self.history.is_kept {
            self.history.commit(entry, effect, &self.machine);
        }
        let (Some(effect), Some(command)) = (effect, command_of(entry)) else { return Ok(()) };
        if let Some(stamp) = command.stamp {
            self.on_stamped(stamp, effect, index)?;
        }
        if effect == Effect::Refused {
            self.refused.insert(index);
        } else if matches!(command.action, Action::Lock { .. }) {
            self.locks += 1;
        }
        let key = match command.action {
            Action::Put { key, .. }
            | Action::Append { key, .. }
            | Action::Delete { key }
            | Action::PutWithLease { key, .. }
            | Action::Lock { key, .. } => (effect == Effect::Done).then_some(key),
            #[cfg(feature = "store")]
            Action::Lease(LeaseCommand::Revoke { .. }) => {
                self.revoked_leases += u64::from(effect == Effect::Done);
                None
            }
            #[cfg(feature = "store")]
            Action::Lease(_) => None,
            Action::Note { .. } | Action::Compact { .. } => None,
        };
        for key in self.machine.ended().iter().flatten().copied().chain(key) {
            let value = self.machine.value(key).map(|value| bytes_digest(&value));
            self.versions.entry(key).or_default().push((index, value));
        }
        Ok(())
    }

    /// Applies a session command. [`on_stamped`](Self::on_stamped) checks the result independently
    /// of the session table.
    fn commit_session(&mut self, at: Index, content: &Bytes) -> Option<Effect> {
        match self.sessions.step(at, content) {
            SessionStep::Fresh { session, sequence, command } => {
                let effect = self.machine.apply(at, &command);
                self.sessions.record(session, sequence, at.get().to_bytes());
                effect
            }
            SessionStep::Repeated(cached) => {
                u64::from_bytes(&cached).map(|at| Effect::Repeated(Index(at)))
            }
            SessionStep::Refused(SessionRefusal::Answered) => Some(Effect::Stale),
            SessionStep::Refused(_) | SessionStep::Opened(_) | SessionStep::Closed => None,
        }
    }

    /// Checks that an operation takes effect exactly once despite retries.
    fn on_stamped(&mut self, stamp: Stamp, effect: Effect, at: Index) -> Result<(), Violation> {
        match (effect, self.effects.get(&stamp)) {
            (Effect::Done, None) => {
                self.effects.insert(stamp, at);
                Ok(())
            }
            (Effect::Done, Some(earlier)) => {
                Err(format!("{stamp:?} was applied twice, at {earlier} and at {at}"))
            }
            (Effect::Repeated(found), Some(&earlier)) if found == earlier => {
                self.repeats += 1;
                Ok(())
            }
            (Effect::Repeated(found), earlier) => {
                Err(format!("{stamp:?} was reported as applied at {found}; expected {earlier:?}"))
            }
            (Effect::Stale | Effect::Refused, _) => Ok(()),
        }
    }

    /// Checks a state machine at its applied index.
    pub(crate) fn assert_machine(&self, id: NodeId, machine: &Machine) -> Result<(), Violation> {
        self.assert_digest(id, machine.applied, machine.digest())
    }

    /// Checks the digest of a state machine at index `at`.
    pub(crate) fn assert_digest(
        &self,
        id: NodeId,
        at: Index,
        digest: u64,
    ) -> Result<(), Violation> {
        match self.digests_at(at) {
            Some((expected, _)) if expected != digest => {
                Err(format!("the state of {id} at {at} differs from the reference model"))
            }
            None if at != Index::ZERO => {
                Err(format!("{id} applied {at}, which is not in the reference model"))
            }
            _ => Ok(()),
        }
    }

    /// Checks the session table of a node that has applied the log up to `at`.
    pub(crate) fn assert_sessions(
        &self,
        id: NodeId,
        at: Index,
        sessions: &SessionTable,
    ) -> Result<(), Violation> {
        let digest = sessions_digest(sessions);
        if self.digests_at(at).is_some_and(|(_, expected)| expected != digest) {
            return Err(format!(
                "the client sessions of {id} at {at} differ from the reference model"
            ));
        }
        Ok(())
    }

    fn digests_at(&self, at: Index) -> Option<(u64, u64)> {
        self.digests.get(usize::try_from(at.get().checked_sub(1)?).ok()?).copied()
    }

    /// Checks a value that was read at index `at`.
    pub(crate) fn assert_read(
        &self,
        at: Index,
        key: u64,
        value: Option<&[u8]>,
    ) -> Result<(), Violation> {
        let versions = self.versions.get(&key).map_or(&[][..], Vec::as_slice);
        let count = versions.partition_point(|(from, _)| *from <= at);
        let expected =
            count.checked_sub(1).and_then(|last| versions.get(last)).and_then(|(_, v)| *v);
        if expected != value.map(bytes_digest) {
            return Err(format!("a read of key {key} at {at} returned the wrong value {value:?}"));
        }
        Ok(())
    }

    /// The number of locks that clients have acquired.
    pub(crate) const fn locks(&self) -> u64 {
        self.locks
    }

    /// How many leases clients have revoked.
    pub(crate) const fn revoked_leases(&self) -> u64 {
        self.revoked_leases
    }

    /// How many retries arrived after their operation had taken effect.
    pub(crate) fn repeats(&self) -> u64 {
        self.repeats
    }
}

fn sessions_digest(sessions: &SessionTable) -> u64 {
    bytes_digest(&sessions.encode())
}
