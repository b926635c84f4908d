//! The state machine of simulated nodes: a small key-value store.
//!
//! [`Machine`] holds the data and a digest, so that nodes can be compared after each entry (State
//! Machine Safety, §5.4.3). After a restore, the digest is recomputed from the data. [`SimMachine`]
//! is the state machine that each node runs.

#[cfg(feature = "store")]
mod leases;

use std::{collections::BTreeMap, io, sync::Arc};

use kontiki::{
    Batch, DurableLog, SessionBatch, SessionRows, SnapshotView, SnapshotWriter, StateHash,
    StateMachine,
};
use kontiki_raft::{Bytes, EntryId, Index, Membership};
#[cfg(feature = "store")]
use kontiki_store::LeaseCommand;

#[cfg(not(feature = "store"))]
use super::no_store::Granted;
use crate::{
    kernel::splitmix,
    workload::{
        command::{Action, Command, Stamp, take_word},
        versions::Features,
    },
    world::{
        application::{
            ApplicationMachine, ENVELOPE_EXEMPT_WITHOUT_SPACE, ENVELOPE_WITHOUT_SPACE,
            open_envelope,
        },
        kv::{Fatal, Kv},
    },
};
#[cfg(feature = "store")]
use leases::Granted;

/// The type of state machine that the nodes run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "the set of recovery methods is complete")]
pub enum MachineKind {
    /// An in-memory state machine, rebuilt from the latest snapshot and the log on every start.
    Memory,
    /// A state machine that periodically persists its state and applied index. The log is purged up
    /// to that index.
    Durable,
    /// The server's key-value store, on the same disk as the log. Requires the `store` feature.
    Store,
}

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
    fn encode(&self) -> Vec<u8> {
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
    fn decode(mut bytes: &[u8]) -> Option<Self> {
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

fn count(len: usize) -> u64 {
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

/// The state machine of a simulated node.
#[derive(Debug)]
pub(crate) struct SimMachine {
    /// The expected state, also if a store is used.
    pub(crate) content: Machine,
    /// The store, if the state is kept in one.
    pub(crate) kv: Option<Kv>,
    /// If present, only this writes to the store, and `content` stays empty.
    pub(crate) application: Option<Box<dyn ApplicationMachine>>,
    /// The last persisted index, if the state machine is persistent.
    pub(crate) saved: Option<Index>,
    /// Limits `saved` if entries are applied early.
    pub(crate) durable_log: Option<DurableLog>,
    /// The client sessions of a persistent state machine.
    pub(crate) session_rows: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Applied commands that are not checked yet.
    pub(crate) steps: Vec<Step>,
    pub(crate) features: Features,
    pub(crate) flip: Flip,
}

/// An injected divergence: the state machine misapplies one command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flip {
    No,
    /// The next command will be misapplied.
    Next,
    /// The state has diverged.
    Done,
}

/// The key that a misapplied command writes. No client reads it.
const FLIPPED_KEY: u64 = u64::MAX;

/// An applied command, and the digest of the state after it.
#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) at: EntryId,
    pub(crate) command: Bytes,
    pub(crate) digest: u64,
}

impl SimMachine {
    pub(crate) fn new(
        content: Machine,
        kv: Option<Kv>,
        saved: Option<Index>,
        features: Features,
    ) -> Self {
        let (session_rows, steps) = (BTreeMap::new(), Vec::new());
        Self {
            content,
            kv,
            application: None,
            saved,
            durable_log: None,
            session_rows,
            steps,
            features,
            flip: Flip::No,
        }
    }

    /// Whether `content` matches the log. With a store, only the store diverges.
    pub(crate) fn matches_log(&self) -> bool {
        self.flip != Flip::Done || self.kv.is_some()
    }

    /// Whether the state must not be saved yet, because the durable log lacks a part of it.
    pub(crate) fn is_ahead_of_log(&self) -> bool {
        self.durable_log.as_ref().is_some_and(|log| log.index() < self.content.applied)
    }

    /// Returns the command to apply instead of the first of `commands`, if a divergence is pending.
    fn take_flip(&mut self, commands: &[kontiki::Command<'_>]) -> Option<Bytes> {
        if self.flip != Flip::Next || commands.is_empty() {
            return None;
        }
        self.flip = Flip::Done;
        let value = Bytes::from_static(b"flipped");
        if self.kv.is_none() {
            self.content.restore_value(FLIPPED_KEY, value);
            return None;
        }
        let action = Action::Put { key: FLIPPED_KEY, value };
        Some(Command { request: 0, stamp: None, is_guarded: false, action }.encode())
    }

    pub(crate) fn value(&self, key: u64) -> Result<Option<Bytes>, Fatal> {
        self.kv.as_ref().map_or_else(|| Ok(self.content.value(key)), |kv| kv.value(key))
    }
}

impl StateMachine for SimMachine {
    /// The index at which the command took effect, which is earlier for a retry.
    type Response = u64;
    type Snapshot = SimSnapshot;

    fn apply(&mut self, _: kontiki::Command<'_>) -> u64 {
        unreachable!("commands are only applied in batches")
    }

    fn needs_no_space(command: &Bytes) -> bool {
        let command = Command::decode(command);
        command.is_some_and(|command| match command.action {
            Action::Delete { .. } | Action::Compact { .. } => true,
            Action::Note { value, .. } => {
                matches!(value, ENVELOPE_WITHOUT_SPACE | ENVELOPE_EXEMPT_WITHOUT_SPACE)
            }
            #[cfg(feature = "store")]
            Action::Lease(command) => !matches!(command, LeaseCommand::Grant { .. }),
            _ => false,
        })
    }

    fn follow_log(&mut self, log: DurableLog) -> bool {
        if let Some(application) = &mut self.application {
            return application.follow_log(log);
        }
        match &self.kv {
            Some(kv) => kv.follow_log(log),
            None => self.durable_log = Some(log),
        }
        true
    }

    #[cfg(feature = "server")]
    fn needs_durable_log(command: &Bytes) -> bool {
        // The server is the only application that applies entries early.
        open_envelope(command).is_some_and(|(_, command)| {
            kontiki_server::simulation::Machine::needs_durable_log(&command)
        })
    }

    fn is_unique(command: &Bytes) -> bool {
        Command::is_unique(command)
    }

    fn allows_single_copy(command: &Bytes) -> bool {
        super::witnesses::allows_single_copy(command)
    }

    fn apply_batch(&mut self, batch: Batch<'_>, respond: &mut dyn FnMut(u64)) -> io::Result<()> {
        let Batch { commands, upto } = batch;
        if upto.index <= self.content.applied {
            let applied = self.content.applied;
            return Err(io::Error::other(format!(
                "{upto} was applied out of order, after {applied}"
            )));
        }
        let flipped = self.take_flip(commands);
        let reported = match (&mut self.application, &mut self.kv) {
            (Some(application), _) => {
                let opened = commands.iter().filter_map(|command| {
                    open_envelope(command.data).map(|(request, data)| (command.id, request, data))
                });
                application.apply(&opened.collect::<Vec<_>>(), upto)?;
                BTreeMap::new()
            }
            (None, Some(kv)) => {
                let mut commands = commands.to_vec();
                if let (Some(data), Some(first)) = (&flipped, commands.first_mut()) {
                    first.data = data;
                }
                kv.apply(&commands, upto).map_err(io::Error::other)?
            }
            (None, None) => BTreeMap::new(),
        };
        for command in commands {
            let (id, data) = (command.id, command.data);
            self.features.apply(id, data)?;
            let effect = self.content.apply(id.index, data);
            if let Some(reported) =
                reported.get(&id.index).filter(|&&reported| Some(reported) != effect)
            {
                let text = format!("the store returned {reported:?} for {id}; expected {effect:?}");
                return Err(io::Error::other(text));
            }
            let digest = self.content.digest();
            if self.matches_log() {
                self.steps.push(Step { at: id, command: data.clone(), digest });
            }
            respond(match effect {
                Some(Effect::Repeated(at)) => at.get(),
                Some(Effect::Done | Effect::Stale | Effect::Refused) | None => id.index.get(),
            });
        }
        self.content.applied = upto.index;
        Ok(())
    }

    fn load_sessions(&mut self) -> io::Result<Option<SessionRows>> {
        Ok(Some(self.session_rows.clone().into_iter().collect()))
    }

    fn apply_with_sessions(&mut self, batch: SessionBatch<'_, u64>) -> io::Result<()> {
        let upto = batch.upto();
        let changes = batch.run(|command| {
            let mut response = 0;
            let batch = Batch { commands: &[command], upto: command.id };
            self.apply_batch(batch, &mut |it| response = it).map(|()| response)
        })?;
        for (key, value) in changes {
            match value {
                Some(value) => self.session_rows.insert(key, value),
                None => self.session_rows.remove(&key),
            };
        }
        self.content.applied = upto.index;
        Ok(())
    }

    fn snapshot(&mut self) -> io::Result<SimSnapshot> {
        if let Some(application) = &mut self.application {
            return application.snapshot();
        }
        match &self.kv {
            Some(kv) => {
                let snapshot = kv.snapshot().map_err(io::Error::other)?;
                Ok(SimSnapshot::new(move |to| snapshot.write_to(to)))
            }
            None => {
                let rows = self.saved.map(|_| encode_rows(&self.session_rows)).unwrap_or_default();
                Ok(SimSnapshot::of_bytes([rows, self.content.encode()].concat()))
            }
        }
    }

    fn membership_changed(&mut self, at: EntryId, membership: &Membership) {
        match &mut self.application {
            Some(application) => application.membership_changed(at, membership),
            None => self.features.membership_changed(at, membership),
        }
    }

    fn restore(&mut self, at: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        self.features.restored();
        if let Some(application) = &mut self.application {
            application.restore(at, from)?;
            self.content = Machine::at(at.index);
            return Ok(());
        }
        if let Some(kv) = &mut self.kv {
            self.content = kv.restore_machine(at, from)?;
            return Ok(());
        }
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        let mut bytes = &bytes[..];
        if self.saved.is_some() {
            self.session_rows = decode_rows(&mut bytes).ok_or(io::ErrorKind::InvalidData)?;
        }
        let content = Machine::decode(bytes).filter(|machine| machine.applied == at.index);
        self.content = content.ok_or(io::ErrorKind::InvalidData)?;
        self.saved = self.saved.map(|_| at.index);
        Ok(())
    }

    fn state_hash(&self) -> Option<StateHash> {
        if let Some(application) = &self.application {
            return application.state_hash();
        }
        let Some(kv) = &self.kv else { return Some(StateHash::new(1, self.content.digest())) };
        Some(kv.state_hash())
    }

    fn is_storage_full(&self) -> bool {
        self.kv.as_ref().is_some_and(Kv::is_full)
            || self.application.as_ref().is_some_and(|application| application.is_storage_full())
    }

    fn durable_applied(&self) -> Option<Index> {
        self.kv.as_ref().map(Kv::durable_applied).or(self.saved)
    }
}

fn encode_rows(rows: &BTreeMap<Vec<u8>, Vec<u8>>) -> Vec<u8> {
    let mut bytes = count(rows.len()).to_le_bytes().to_vec();
    for part in rows.iter().flat_map(|(key, value)| [key, value]) {
        bytes.extend_from_slice(&count(part.len()).to_le_bytes());
        bytes.extend_from_slice(part);
    }
    bytes
}

fn decode_rows(bytes: &mut &[u8]) -> Option<BTreeMap<Vec<u8>, Vec<u8>>> {
    let rows = take_word(bytes)?;
    let mut part = || {
        let len = usize::try_from(take_word(bytes)?).ok()?;
        Some(bytes.split_off(..len)?.to_vec())
    };
    (0..rows).map(|_| Some((part()?, part()?))).collect()
}

type WriteFn = Box<dyn FnOnce(&mut dyn io::Write) -> io::Result<()> + Send>;

/// A frozen state of any type.
pub(crate) struct SimSnapshot {
    write: WriteFn,
    pub(crate) view: Option<Arc<dyn SnapshotView>>,
}

impl SimSnapshot {
    pub(crate) fn new(
        write: impl FnOnce(&mut dyn io::Write) -> io::Result<()> + Send + 'static,
    ) -> Self {
        Self { write: Box::new(write), view: None }
    }

    pub(crate) fn of_bytes(bytes: Vec<u8>) -> Self {
        Self::new(move |to| to.write_all(&bytes))
    }
}

impl SnapshotWriter for SimSnapshot {
    fn write_to(self, to: &mut dyn io::Write) -> io::Result<()> {
        (self.write)(to)
    }

    fn persistent_view(&mut self) -> Option<Arc<dyn SnapshotView>> {
        self.view.take()
    }
}

impl std::fmt::Debug for SimSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SimSnapshot").finish_non_exhaustive()
    }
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
