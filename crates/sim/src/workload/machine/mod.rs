//! The meaning of the commands: a small key-value store.
//!
//! [`Machine`] holds the data and a digest, so that nodes can be compared after each entry (State
//! Machine Safety, §5.4.3). After a restore, the digest is recomputed from the data.

#[cfg(feature = "store")]
mod leases;

use std::collections::BTreeMap;

use kontiki_raft::{Bytes, Index};

use super::command::{Action, Command, Stamp, take_word};
use crate::kernel::splitmix;
#[cfg(feature = "store")]
use leases::Granted;

/// Only a store has leases.
#[cfg(not(feature = "store"))]
type Granted = std::convert::Infallible;

#[derive(Clone, Debug, Default)]
pub(crate) struct Machine {
    pub(crate) applied: Index,
    store: BTreeMap<u64, Bytes>,
    /// The latest guarded operation of each client, and the index at which it took effect.
    guards: BTreeMap<u64, (u64, Index)>,
    leases: BTreeMap<i64, Granted>,
    /// The lease of each key that has one.
    leased: BTreeMap<u64, i64>,
    ended: Vec<Vec<u64>>,
    /// An order-independent digest of the contents.
    digest: u64,
}

/// The effect of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// The command was executed.
    Done,
    /// An earlier attempt executed the operation, at this index.
    Repeated(Index),
    /// The client has abandoned this operation.
    Stale,
    /// A required lease is missing, or a lease to be granted already exists. The command had no
    /// effect.
    Refused,
}

impl Machine {
    /// Creates an empty state machine with this applied index.
    pub(crate) fn at(applied: Index) -> Self {
        Self { applied, ..Self::default() }
    }

    /// Restores the value of a key.
    pub(crate) fn restore_value(&mut self, key: u64, value: Bytes) {
        self.put(key, value);
    }

    /// Restores a client's latest guarded operation, and the index at which it took effect.
    #[cfg(feature = "store")]
    pub(crate) fn restore_guard(&mut self, client: u64, newest: (u64, Index)) {
        self.set_guard(client, newest);
    }

    /// Applies the entry `at`. Returns its effect if it is a valid command.
    pub(crate) fn apply(&mut self, at: Index, data: &[u8]) -> Option<Effect> {
        self.applied = at;
        self.ended.clear();
        let Command { stamp, is_guarded, action, .. } = Command::decode(data)?;
        if let Some(stamp) = stamp.filter(|_| is_guarded)
            && let Some(effect) = self.on_guard(stamp)
        {
            return Some(effect);
        }
        match action {
            Action::Note { .. } | Action::Compact { .. } => {}
            Action::Put { key, value } => self.put(key, value),
            Action::Delete { key } => self.delete(key),
            Action::PutWithLease { key, value, lease } => {
                return Some(self.put_with_lease(key, value, lease));
            }
            #[cfg(feature = "store")]
            Action::Lease(command) => return Some(self.apply_lease(&command)),
            Action::Lock { key, .. } if self.store.contains_key(&key) => {
                return Some(Effect::Refused);
            }
            Action::Lock { key, value, lease } => {
                return Some(self.put_with_lease(key, value, lease));
            }
            Action::Append { key, value } => {
                let mut whole = self.store.get(&key).map_or_else(Vec::new, |old| old.to_vec());
                whole.extend_from_slice(&value);
                self.put(key, whole.into());
            }
        }
        Some(Effect::Done)
    }

    /// Returns the effect of a duplicate or stale operation. Otherwise, records the operation.
    fn on_guard(&mut self, stamp: Stamp) -> Option<Effect> {
        match self.guards.get(&stamp.session) {
            Some(&(newest, at)) if newest == stamp.sequence => return Some(Effect::Repeated(at)),
            Some(&(newest, _)) if stamp.sequence < newest => return Some(Effect::Stale),
            _ => {}
        }
        self.set_guard(stamp.session, (stamp.sequence, self.applied));
        None
    }

    fn set_guard(&mut self, client: u64, newest: (u64, Index)) {
        if let Some(old) = self.guards.insert(client, newest) {
            self.digest ^= guard_digest(client, old);
        }
        self.digest ^= guard_digest(client, newest);
    }

    fn delete(&mut self, key: u64) {
        if let Some(old) = self.store.remove(&key) {
            self.digest ^= value_digest(key, &old);
        }
        self.set_lease_of(key, 0);
    }

    fn put(&mut self, key: u64, value: Bytes) {
        self.set_lease_of(key, 0);
        self.digest ^= value_digest(key, &value);
        if let Some(old) = self.store.insert(key, value) {
            self.digest ^= value_digest(key, &old);
        }
    }

    /// The keys of each non-empty lease that the last command ended.
    pub(crate) fn ended(&self) -> &[Vec<u64>] {
        &self.ended
    }

    fn put_with_lease(&mut self, key: u64, value: Bytes, lease: i64) -> Effect {
        if lease != 0 && !self.leases.contains_key(&lease) {
            return Effect::Refused;
        }
        self.put(key, value);
        self.set_lease_of(key, lease);
        Effect::Done
    }

    /// Attaches a key to a lease, or detaches it if `lease` is 0.
    fn set_lease_of(&mut self, key: u64, lease: i64) {
        let old =
            if lease == 0 { self.leased.remove(&key) } else { self.leased.insert(key, lease) };
        for lease in old.into_iter().chain((lease != 0).then_some(lease)) {
            self.digest ^= splitmix(splitmix(!key) ^ !lease.unsigned_abs());
        }
    }

    pub(crate) fn value(&self, key: u64) -> Option<Bytes> {
        self.store.get(&key).cloned()
    }

    /// A digest of the contents and the applied index.
    pub(crate) fn digest(&self) -> u64 {
        self.digest ^ splitmix(self.applied.get())
    }

    /// Encodes the contents for [`decode`](Self::decode). Guards are omitted, because only a store
    /// has them, and it persists its own state.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for word in [self.applied.get(), count(self.store.len())] {
            bytes.extend_from_slice(&word.to_le_bytes());
        }
        for (key, value) in &self.store {
            bytes.extend_from_slice(&key.to_le_bytes());
            bytes.extend_from_slice(&count(value.len()).to_le_bytes());
            bytes.extend_from_slice(value);
        }
        bytes
    }

    /// Decodes a machine. Returns `None` for invalid input.
    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let bytes = &mut bytes;
        let mut machine = Self::at(Index(take_word(bytes)?));
        for _ in 0..take_word(bytes)? {
            let (key, len) = (take_word(bytes)?, usize::try_from(take_word(bytes)?).ok()?);
            let (value, rest) = bytes.split_at_checked(len)?;
            machine.put(key, Bytes::copy_from_slice(value));
            *bytes = rest;
        }
        bytes.is_empty().then_some(machine)
    }
}

pub(crate) fn count(len: usize) -> u64 {
    u64::try_from(len).unwrap_or(u64::MAX)
}

fn value_digest(key: u64, value: &[u8]) -> u64 {
    splitmix(splitmix(key) ^ bytes_digest(value))
}

fn guard_digest(client: u64, (sequence, at): (u64, Index)) -> u64 {
    splitmix(splitmix(splitmix(!client) ^ sequence) ^ at.get())
}

/// A 64-bit digest of `bytes`.
pub(crate) fn bytes_digest(bytes: &[u8]) -> u64 {
    let mut digest = count(bytes.len());
    let (words, rest) = bytes.as_chunks();
    for word in words {
        digest = splitmix(digest ^ u64::from_le_bytes(*word));
    }
    if !rest.is_empty() {
        let mut word = [0; 8];
        word[..rest.len()].copy_from_slice(rest);
        digest = splitmix(digest ^ u64::from_le_bytes(word));
    }
    digest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(index: u64, stamp: Option<(u64, u64)>, action: Action) -> (Index, Bytes) {
        let stamp = stamp.map(|(session, sequence)| Stamp { session, sequence });
        let command = Command { request: index, stamp, is_guarded: stamp.is_some(), action };
        (Index(index), command.encode())
    }

    fn append(text: &'static str) -> Action {
        Action::Append { key: 1, value: Bytes::from_static(text.as_bytes()) }
    }

    #[test]
    fn a_guarded_operation_takes_effect_once() {
        let mut machine = Machine::default();
        let mut apply = |index, stamp, text| {
            let (at, data) = command(index, Some((7, stamp)), append(text));
            machine.apply(at, &data)
        };
        assert_eq!(apply(1, 1, "a"), Some(Effect::Done));
        assert_eq!(apply(2, 1, "a"), Some(Effect::Repeated(Index(1))));
        assert_eq!(apply(3, 2, "b"), Some(Effect::Done));
        assert_eq!(apply(4, 1, "a"), Some(Effect::Stale));
        assert_eq!(machine.value(1).as_deref(), Some(&b"ab"[..]));
    }

    #[test]
    fn a_restored_machine_has_the_original_digest() {
        let mut machine = Machine::default();
        for (index, text) in [(1, "a"), (2, "b")] {
            let (at, data) = command(index, None, append(text));
            machine.apply(at, &data);
        }
        let bytes = machine.encode();
        let restored = Machine::decode(&bytes).expect("an encoded machine must decode");
        assert_eq!((restored.digest(), restored.applied), (machine.digest(), Index(2)));
        let mut other = restored;
        let (at, data) = command(3, None, Action::Note { value: 1, padding: 0 });
        other.apply(at, &data);
        assert_ne!(other.digest(), machine.digest(), "the digest includes the applied index");
        assert!(Machine::decode(&bytes[..bytes.len() - 1]).is_none());
    }
}
