//! The part of the reference model that checks a store: revisions, watch events and leases.

use std::{collections::BTreeMap, sync::Arc};

use kontiki_raft::{Bytes, Entry, Index, NodeId};
use kontiki_store::{KeyValue, WatchEvent};

use super::ReferenceModel;
use crate::{
    check::invariants::Violation,
    workload::{
        command::{Action, Stamp, command_of},
        keys::{KvEvent, WatchedKeys, guard_key, guard_value, value_key},
        machine::{Effect, Machine},
    },
};

/// The history of a store: its revisions and the events of each.
#[derive(Debug, Default)]
pub(super) struct History {
    /// Whether the history is recorded. It is only needed if the nodes run a store.
    pub(super) is_kept: bool,
    /// The revision and the compact revision after each entry, starting at index 1.
    revisions: Vec<(i64, i64)>,
    /// Sorted by revision.
    events: Vec<KvEvent>,
    /// The version information of each event.
    key_versions: Vec<KeyVersion>,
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

impl ReferenceModel {
    /// Enables recording of the store's history.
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
            let before = self.history.key_versions.get(at).and_then(|life| life.before);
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

    /// Whether the command at this index was rejected.
    pub(crate) fn is_refused(&self, at: Index) -> bool {
        self.refused.contains(&at)
    }

    pub(crate) fn has_leases(&self) -> bool {
        self.machine.has_leases()
    }
}

impl History {
    /// Records the next committed entry.
    pub(super) fn commit(&mut self, entry: &Entry, effect: Option<Effect>, machine: &Machine) {
        let (mut revision, mut compact) = self.revisions.last().copied().unwrap_or(EMPTY);
        if let (Some(Effect::Done), Some(command)) = (effect, command_of(entry)) {
            let session = command.stamp.map(|Stamp { session, sequence }| {
                (guard_key(session), guard_value(sequence, entry.id.index))
            });
            let value = match command.action {
                Action::Put { key, .. } | Action::Append { key, .. } => {
                    machine.value(key).map(|value| (value_key(key), value))
                }
                Action::Compact { keep } => {
                    let to = revision.saturating_sub(i64::try_from(keep).unwrap_or(0));
                    compact = compact.max(to);
                    None
                }
                Action::Delete { key } => {
                    let key = value_key(key);
                    self.live(&key).is_some().then_some((key, Bytes::new()))
                }
                Action::PutWithLease { key, value, lease } | Action::Lock { key, value, lease } => {
                    revision += 1;
                    self.push(KvEvent { revision, key: value_key(key), value, lease });
                    None
                }
                Action::Lease(_) | Action::Note { .. } => None,
            };
            let puts: Vec<_> = session.into_iter().chain(value).collect();
            revision += i64::from(!puts.is_empty());
            let event = |(key, value)| KvEvent { revision, key, value, lease: 0 };
            puts.into_iter().map(event).for_each(|event| self.push(event));
            // All keys of an ended lease are deleted in one revision.
            for keys in machine.ended() {
                revision += 1;
                for key in keys.iter().map(|key| value_key(*key)) {
                    self.push(KvEvent { revision, key, value: Bytes::new(), lease: 0 });
                }
            }
        }
        self.revisions.push((revision, compact));
    }

    fn push(&mut self, event: KvEvent) {
        let before = self.live(&event.key);
        let old = before.and_then(|at| self.key_versions.get(at)).copied().unwrap_or_default();
        let (create_revision, version) = match before {
            _ if event.is_deletion() => (0, 0),
            Some(_) => (old.create_revision, old.version + 1),
            None => (event.revision, 1),
        };
        self.key_versions.push(KeyVersion { create_revision, version, before });
        self.newest.insert(event.key.clone(), self.events.len());
        self.events.push(event);
    }

    /// The last event of a key, if the key exists.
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
        let (Some(event), Some(life)) = (self.events.get(at), self.key_versions.get(at)) else {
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
