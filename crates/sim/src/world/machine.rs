//! The state machine that each simulated node runs.

use std::{collections::BTreeMap, io, sync::Arc};

use kontiki::{
    Batch, SnapshotWriter, StateMachine,
    session::{SessionBatch, SessionRows},
    state::{DurableLog, StateHash},
    storage::SnapshotView,
};
use kontiki_raft::{Bytes, EntryId, Index, Membership};
#[cfg(feature = "store")]
use kontiki_store::LeaseCommand;

use crate::{
    workload::{
        command::{Action, Command, take_word},
        envelope::{ENVELOPE_EXEMPT_WITHOUT_SPACE, ENVELOPE_WITHOUT_SPACE, open_envelope},
        machine::{Effect, Machine, count},
    },
    world::{
        application::ApplicationMachine,
        kv::{Fatal, Kv},
        versions::Features,
    },
};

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

    fn allows_log_recycling(&self) -> bool {
        self.application.as_ref().is_none_or(|application| application.allows_log_recycling())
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
