//! The reference model: the state that follows from the committed log.
//!
//! The simulator sees every commit before any node applies it. It therefore knows the expected
//! state after each entry, the result of every read, and where each operation took effect. Checking
//! is complete and takes linear time. The rules for responses are in `requests.rs`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use kontiki::{
    SessionCommand, SessionLimits, SessionRefusal, SessionResponse, SessionStep, SessionTable,
};
use kontiki_raft::{Bytes, Entry, Index, NodeId, Payload};
use kontiki_store::{KeyValue, LeaseCommand, WatchEvent};

use crate::{
    check::invariants::Violation,
    workload::{
        command::{Action, Command, Stamp},
        watchers::WatchedKeys,
    },
    world::{
        kv::{self, KvEvent},
        machine::{Effect, Machine, bytes_digest},
    },
};

/// The expected state at every committed index.
#[derive(Debug)]
pub(crate) struct ReferenceModel {
    machine: Machine,
    /// The sessions of the clients, as the state machines have them.
    sessions: SessionTable,
    /// By index, from 1: the digests of the machine and of the sessions after that entry.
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
    /// What a store holds.
    history: History,
}

/// The history of a store: etcd's revisions, and what was put in each.
#[derive(Debug, Default)]
struct History {
    /// Not kept where no machine is a store.
    is_kept: bool,
    /// By index, from 1: revision and compact revision after that entry.
    revisions: Vec<(i64, i64)>,
    /// In the order of revisions.
    events: Vec<KvEvent>,
    /// The version information of each event.
    lives: Vec<KeyVersion>,
    /// The last event of each key.
    newest: BTreeMap<Bytes, usize>,
}

/// An event's create revision and version. Both are zero for a deletion, as in etcd.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct KeyVersion {
    create_revision: i64,
    version: i64,
    /// The key's previous event, if the key existed.
    before: Option<usize>,
}

/// The revisions of an empty store, as in etcd.
const EMPTY: (i64, i64) = (1, -1);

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
            history: History::default(),
        }
    }
}

impl ReferenceModel {
    /// Keeps the history that a store would have.
    pub(crate) fn keep_history(&mut self) {
        self.history.is_kept = true;
    }

    /// Checks a store's revisions and its uncompacted history at index `applied`.
    pub(crate) fn assert_history(
        &self,
        id: NodeId,
        applied: Index,
        (compact, revision): (i64, i64),
        events: &[KvEvent],
    ) -> Result<(), Violation> {
        let at = usize::try_from(applied.get()).unwrap_or(usize::MAX);
        let expected = at.checked_sub(1).map_or(Some(&EMPTY), |at| self.history.revisions.get(at));
        if expected != Some(&(revision, compact)) {
            return Err(format!(
                "the store of {id} at {applied} has revision {revision} and compact revision \
                 {compact}; expected {expected:?}"
            ));
        }
        let kept = self.history.between(compact, revision);
        if kept == events {
            return Ok(());
        }
        let differs = kept.iter().zip(events).find(|(expected, found)| expected != found);
        Err(format!(
            "the store of {id} at index {applied} has {} events since revision {compact}; expected {}; \
             first difference: {differs:?}",
            events.len(),
            kept.len()
        ))
    }

    /// Checks a store's keys at a revision.
    pub(crate) fn assert_all_at(
        &self,
        id: NodeId,
        revision: i64,
        found: &[KvEvent],
    ) -> Result<(), Violation> {
        let before = self.history.between(i64::MIN, revision);
        let mut expected: BTreeMap<_, _> = before.iter().map(|event| (&event.key, event)).collect();
        expected.retain(|_, event| !event.is_deletion());
        if expected.values().copied().eq(found) {
            return Ok(());
        }
        Err(format!(
            "the store of {id} returned {found:?} at revision {revision}; expected {expected:?}"
        ))
    }

    /// Checks events delivered from revision `next` by a store that is compacted to `compact`.
    /// Returns the last delivered revision.
    pub(crate) fn assert_delivered(
        &self,
        keys: &WatchedKeys,
        (next, compact): (i64, i64),
        events: &[Arc<WatchEvent>],
    ) -> Result<i64, Violation> {
        let last = events.last().map_or(next - 1, |event| event.kv.mod_revision);
        let expected: Vec<usize> = self.history.watched(keys, next, last).collect();
        let is_right = |(event, &at): (&Arc<WatchEvent>, &usize)| {
            let before = self.history.lives.get(at).and_then(|life| life.before);
            let is_prev_right = match (before, &event.prev_kv) {
                _ if !keys.wants_prev => true,
                (Some(before), Some(prev)) => self.history.is(before, prev),
                // The previous value is compacted.
                (Some(_), None) => event.kv.mod_revision <= compact,
                (None, prev) => prev.is_none(),
            };
            self.history.is(at, &event.kv) && is_prev_right
        };
        if expected.len() == events.len() && events.iter().zip(&expected).all(is_right) {
            return Ok(last);
        }
        let expected: Vec<_> = expected.iter().map(|&at| self.history.events.get(at)).collect();
        Err(format!(
            "a watcher of {keys:?} at revision {next} received {events:?}; expected {expected:?}"
        ))
    }

    /// Checks that a watcher missed no event in the revisions from `next` to `upto`.
    pub(crate) fn assert_nothing_between(
        &self,
        keys: &WatchedKeys,
        (next, upto): (i64, i64),
    ) -> Result<(), Violation> {
        let missed = self.history.watched(keys, next, upto).next();
        match missed.and_then(|at| self.history.events.get(at)) {
            None => Ok(()),
            Some(event) => Err(format!("a watcher of {keys:?} never received {event:?}")),
        }
    }

    /// The next entry is committed.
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
            | Action::Lock { key, .. } => Some(key).filter(|_| effect == Effect::Done),
            Action::Lease(LeaseCommand::Revoke { .. }) => {
                self.revoked_leases += u64::from(effect == Effect::Done);
                None
            }
            Action::Lease(_) | Action::Note { .. } | Action::Compact { .. } => None,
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
            SessionStep::Repeated(said) => {
                u64::from_bytes(&said).map(|at| Effect::Repeated(Index(at)))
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

    /// The sessions of a node that has applied the log up to `at`.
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

    /// Whether the command of this index was refused.
    pub(crate) fn is_refused(&self, at: Index) -> bool {
        self.refused.contains(&at)
    }

    pub(crate) fn has_leases(&self) -> bool {
        self.machine.has_leases()
    }

    /// How many locks clients have taken.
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

impl History {
    /// The next entry is committed.
    fn commit(&mut self, entry: &Entry, effect: Option<Effect>, machine: &Machine) {
        let (mut revision, mut compact) = self.revisions.last().copied().unwrap_or(EMPTY);
        if let (Some(Effect::Done), Some(command)) = (effect, command_of(entry)) {
            let session = command.stamp.map(|Stamp { session, sequence }| {
                (kv::guard_key(session), kv::guard_value(sequence, entry.id.index))
            });
            let value = match command.action {
                Action::Put { key, .. } | Action::Append { key, .. } => {
                    machine.value(key).map(|value| (kv::value_key(key), value))
                }
                Action::Compact { keep } => {
                    let to = revision.saturating_sub(i64::try_from(keep).unwrap_or(0));
                    compact = compact.max(to);
                    None
                }
                Action::Delete { key } => {
                    let key = kv::value_key(key);
                    self.live(&key).is_some().then_some((key, Bytes::new()))
                }
                Action::PutWithLease { key, value, lease } | Action::Lock { key, value, lease } => {
                    revision += 1;
                    self.push(KvEvent { revision, key: kv::value_key(key), value, lease });
                    None
                }
                Action::Lease(_) | Action::Note { .. } => None,
            };
            let puts: Vec<_> = session.into_iter().chain(value).collect();
            revision += i64::from(!puts.is_empty());
            let event = |(key, value)| KvEvent { revision, key, value, lease: 0 };
            puts.into_iter().map(event).for_each(|event| self.push(event));
            // A lease takes all its keys with it at one revision.
            for keys in machine.ended() {
                revision += 1;
                for key in keys.iter().map(|key| kv::value_key(*key)) {
                    self.push(KvEvent { revision, key, value: Bytes::new(), lease: 0 });
                }
            }
        }
        self.revisions.push((revision, compact));
    }

    fn push(&mut self, event: KvEvent) {
        let before = self.live(&event.key);
        let old = before.and_then(|at| self.lives.get(at)).copied().unwrap_or_default();
        let (create_revision, version) = match before {
            _ if event.is_deletion() => (0, 0),
            Some(_) => (old.create_revision, old.version + 1),
            None => (event.revision, 1),
        };
        self.lives.push(KeyVersion { create_revision, version, before });
        self.newest.insert(event.key.clone(), self.events.len());
        self.events.push(event);
    }

    /// The last event of a key that is there.
    fn live(&self, key: &Bytes) -> Option<usize> {
        let newest = self.newest.get(key).copied();
        newest.filter(|&at| self.events.get(at).is_some_and(|event| !event.is_deletion()))
    }

    /// The watched events within these revisions.
    fn watched(&self, keys: &WatchedKeys, first: i64, last: i64) -> impl Iterator<Item = usize> {
        let from = self.events.partition_point(|event| event.revision < first);
        let events = self.events.iter().enumerate().skip(from);
        let events = events.take_while(move |(_, event)| event.revision <= last);
        events.filter(|(_, event)| keys.contain(&event.key)).map(|(at, _)| at)
    }

    /// Whether `kv` matches the event at this position.
    fn is(&self, at: usize, kv: &KeyValue) -> bool {
        let (Some(event), Some(life)) = (self.events.get(at), self.lives.get(at)) else {
            return false;
        };
        (&event.key, &event.value, event.revision) == (&kv.key, &kv.value, kv.mod_revision)
            && event.lease == kv.lease
            && (life.create_revision, life.version) == (kv.create_revision, kv.version)
    }

    fn between(&self, first: i64, last: i64) -> &[KvEvent] {
        let from = self.events.partition_point(|event| event.revision < first);
        let to = self.events.partition_point(|event| event.revision <= last);
        &self.events[from..to.max(from)]
    }
}

fn sessions_digest(sessions: &SessionTable) -> u64 {
    bytes_digest(&sessions.encode())
}

/// The command that an entry carries, be it one of a session or not.
pub(crate) fn command_of(entry: &Entry) -> Option<Command> {
    match &entry.payload {
        Payload::Command(data) => Command::decode(data),
        Payload::Session(content) => match SessionCommand::decode(content)? {
            SessionCommand::Command { command, .. } => Command::decode(&command),
            SessionCommand::Open | SessionCommand::Close { .. } => None,
        },
        Payload::Blank | Payload::Membership(_) => None,
    }
}
