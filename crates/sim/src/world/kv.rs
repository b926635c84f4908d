//! The real store on the disk of a simulated node.
//!
//! Commands are translated into etcd requests: a transaction guards each retried operation, and
//! appends become puts. A [`Machine`] runs alongside the store and predicts every response.

use std::{collections::BTreeMap, io, ops::ControlFlow, path::Path, sync::Arc, time::Duration};

use kontiki::state::StateHash;
use kontiki_disk::{Disk, sim::SimDisk};
use kontiki_raft::{EntryId, Index};
pub(crate) use kontiki_store::Fatal;
use kontiki_store::StoreSnapshot;
use kontiki_store::{
    Bytes, CompactRequest, Compare, CompareResult, CompareTarget, DeleteRangeRequest, LeaseExpiry,
    LeaseResponse, OpenError, Outcome, PutRequest, QuickHash, RangeRequest, ReadBounds, Request,
    RequestOp, Response, ResponseOp, RestoreError, Store, StoreCommand, StoreError, StoreOptions,
    TxnRequest,
};

use crate::workload::{
    command::{Action, Command, Stamp, take_word},
    keys::{GUARD, KvEvent, guard_key, guard_value, value_key},
    machine::{Effect, Machine},
};

/// A store and the simulator's bookkeeping for it.
#[derive(Debug)]
pub(crate) struct Kv {
    store: Arc<Store>,
    /// A flush is scheduled.
    pub(crate) is_scheduled: bool,
    /// The store has failed permanently, and the process is about to exit.
    pub(crate) has_failed: bool,
    /// The number of installed snapshots.
    pub(crate) restores: u64,
    /// Lease deadlines on the node's clock.
    pub(crate) expiry: LeaseExpiry,
    changed: Changed,
}

/// The leases that may have changed since `expiry` was updated.
#[derive(Debug)]
enum Changed {
    All,
    These(Vec<i64>),
}

impl Kv {
    pub(crate) fn open(
        disk: Arc<SimDisk>,
        dir: &Path,
        options: StoreOptions,
    ) -> Result<Self, OpenError> {
        let store = Arc::new(Store::open_on(disk, dir, options)?);
        Ok(Self {
            store,
            is_scheduled: false,
            has_failed: false,
            restores: 0,
            expiry: LeaseExpiry::default(),
            changed: Changed::All,
        })
    }

    /// The underlying store.
    pub(crate) const fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// The last applied entry.
    pub(crate) fn applied(&self) -> EntryId {
        let (index, term) = self.store.applied();
        EntryId::new(index, term)
    }

    /// The applied index that survives a crash.
    pub(crate) fn durable_applied(&self) -> Index {
        Index(self.store.durable_applied())
    }

    pub(crate) fn follow_log(&self, log: kontiki::state::DurableLog) {
        self.store.follow_log(move || log.index().get());
    }

    pub(crate) fn revision(&self) -> i64 {
        self.store.revision()
    }

    pub(crate) fn compact_revision(&self) -> i64 {
        self.store.compact_revision()
    }

    /// Applies commands, splitting the batch where one depends on an earlier one. Returns the
    /// effects that the responses reveal.
    pub(crate) fn apply(
        &mut self,
        commands: &[kontiki::Command<'_>],
        upto: EntryId,
    ) -> Result<BTreeMap<Index, Effect>, Fatal> {
        let mut effects = BTreeMap::new();
        let mut batch = Vec::new();
        for &kontiki::Command { id, data } in commands {
            let Some(command) = Command::decode(data) else { continue };
            if matches!(command.action, Action::Append { .. } | Action::Compact { .. }) {
                self.apply_batch(&mut batch, id, &mut effects, true)?;
            }
            let request = match command.action {
                Action::Lease(command) => {
                    if let Changed::These(ids) = &mut self.changed {
                        ids.extend(command.ids());
                    }
                    StoreCommand::Lease(command)
                }
                _ => match self.request(&command, id.index)? {
                    Some(request) => StoreCommand::Request(request),
                    None => continue,
                },
            };
            batch.push((id.index.get(), id.term.get(), request));
        }
        self.apply_batch(&mut batch, upto, &mut effects, false)?;
        Ok(effects)
    }

    /// Applies a batch. `is_before` is set if the batch ends before the entry `at`, which depends
    /// on its effects.
    fn apply_batch(
        &self,
        batch: &mut Vec<(u64, u64, StoreCommand)>,
        at: EntryId,
        effects: &mut BTreeMap<Index, Effect>,
        is_before: bool,
    ) -> Result<(), Fatal> {
        let upto = match batch.last() {
            Some((index, term, _)) if is_before => (*index, *term),
            None if is_before => return Ok(()),
            _ => (at.index.get(), at.term.get()),
        };
        let batch = std::mem::take(batch);
        let answers = self.store.apply_commands(&batch, upto)?;
        for ((index, _, command), answer) in batch.iter().zip(answers) {
            let answer = match answer {
                Ok(Outcome::Unread(unread)) => unread.read(ReadBounds::NONE).map(Outcome::Response),
                answer => answer,
            };
            if let Some(effect) = effect_of(command, &answer) {
                effects.insert(Index(*index), effect);
            }
        }
        Ok(())
    }

    /// Restores a snapshot and returns the store's new contents.
    pub(crate) fn restore_machine(
        &mut self,
        at: EntryId,
        from: &mut dyn io::Read,
    ) -> io::Result<Machine> {
        self.restore(at, from)?;
        self.machine().map_err(io::Error::other)
    }

    pub(crate) fn state_hash(&self) -> StateHash {
        let hash = self.quick_hash();
        StateHash::new(2, hash.state).with_changes(hash.changes)
    }

    /// Updates the deadlines of changed leases.
    pub(crate) fn follow_leases(&mut self, now: Duration) {
        match std::mem::replace(&mut self.changed, Changed::These(Vec::new())) {
            Changed::All => self.expiry.follow_all(now, &self.store),
            Changed::These(ids) => self.expiry.follow(now, &self.store, ids),
        }
    }

    /// Translates a command into a request. Returns `None` for a no-op.
    fn request(&self, command: &Command, at: Index) -> Result<Option<Request>, Fatal> {
        let put = match &command.action {
            Action::Note { .. } => None,
            Action::Put { key, value } => Some(put(value_key(*key), value.clone())),
            Action::Append { key, value } => {
                let mut whole = self.value(*key)?.map_or_else(Vec::new, |old| old.to_vec());
                whole.extend_from_slice(value);
                Some(put(value_key(*key), whole.into()))
            }
            Action::PutWithLease { key, value, lease } => {
                Some(PutRequest { lease: *lease, ..put(value_key(*key), value.clone()) })
            }
            Action::Lease(_) => None,
            Action::Lock { key, value, lease } => {
                let put = PutRequest { lease: *lease, ..put(value_key(*key), value.clone()) };
                return Ok(Some(Request::Txn(if_absent(put))));
            }
            Action::Delete { key } => {
                let request = DeleteRangeRequest { key: value_key(*key), ..<_>::default() };
                return Ok(Some(Request::DeleteRange(request)));
            }
            Action::Compact { keep } => {
                let revision = self.revision().saturating_sub(i64::try_from(*keep).unwrap_or(0));
                let request = CompactRequest { revision, physical: false };
                return Ok(Some(Request::Compact(request)));
            }
        };
        Ok(match (command.stamp.filter(|_| command.is_guarded), put) {
            (Some(stamp), put) => Some(Request::Txn(once(stamp, at, put))),
            (None, put) => put.map(Request::Put),
        })
    }

    /// Reads the value of a key with a range request.
    pub(crate) fn value(&self, key: u64) -> Result<Option<Bytes>, Fatal> {
        let request = RangeRequest { key: value_key(key), ..RangeRequest::default() };
        let found = self.range(&request)?;
        Ok(found.into_iter().next().map(|event| event.value))
    }

    fn range(&self, request: &RangeRequest) -> Result<Vec<KvEvent>, Fatal> {
        let response = self.store.range(request).map_err(|error| match error {
            StoreError::Fatal(fatal) => fatal,
            refusal => unreachable!("retained revisions must be readable: {refusal}"),
        })?;
        let event = |kv: kontiki_store::KeyValue| KvEvent {
            revision: kv.mod_revision,
            key: kv.key,
            value: kv.value,
            lease: kv.lease,
        };
        Ok(response.kvs.into_iter().map(event).collect())
    }

    /// All keys at an uncompacted revision, or at the current one for 0.
    pub(crate) fn all_at(&self, revision: i64) -> Result<Vec<KvEvent>, Fatal> {
        let all = Bytes::from_static(b"\0");
        let range = RangeRequest { key: all.clone(), range_end: all, revision, ..<_>::default() };
        self.range(&range)
    }

    /// Returns all retained events from the compact revision on, in order.
    pub(crate) fn history(&self) -> Result<Vec<KvEvent>, Fatal> {
        let mut events = Vec::new();
        let scanned = self.store.scan_events(self.compact_revision(), &mut |event| {
            events.push(KvEvent {
                revision: event.mod_revision,
                key: Bytes::copy_from_slice(event.key),
                value: Bytes::copy_from_slice(event.value),
                lease: event.lease,
            });
            ControlFlow::Continue(())
        });
        match scanned {
            Ok(()) => Ok(events),
            Err(StoreError::Fatal(fatal)) => Err(fatal),
            Err(refusal) => unreachable!("the compact revision must be readable: {refusal}"),
        }
    }

    /// Builds a [`Machine`] from the store's contents.
    pub(crate) fn machine(&self) -> Result<Machine, Fatal> {
        let mut machine = Machine::at(self.applied().index);
        for event in self.all_at(0)? {
            match *event.key.as_ref() {
                [GUARD, ref client @ ..] => {
                    let mut value = &event.value[..];
                    let words = (number_of(client), take_big(&mut value), take_big(&mut value));
                    machine.restore_guard(words.0, (words.1, Index(words.2)));
                }
                [_, ref key @ ..] => machine.restore_value(number_of(key), event.value),
                [] => {}
            }
        }
        for lease in self.store.leases() {
            let keys = self.store.lease_keys(lease.id);
            let keys = keys.iter().map(|key| number_of(key.get(1..).unwrap_or_default()));
            machine.restore_lease((lease.id, lease.ttl, lease.renewed_at), keys);
        }
        Ok(machine)
    }

    /// Reads every frame, as a snapshot transfer to a follower would.
    pub(crate) fn verify(&self) -> Result<(), String> {
        let snapshot = self.store.snapshot().map_err(|fatal| fatal.to_string())?;
        snapshot.write_to(&mut io::sink()).map_err(|error| error.to_string())
    }

    pub(crate) fn snapshot(&self) -> Result<StoreSnapshot, Fatal> {
        self.store.snapshot()
    }

    pub(crate) fn restore(
        &mut self,
        at: EntryId,
        from: &mut dyn io::Read,
    ) -> Result<(), RestoreError> {
        self.restores += 1;
        self.changed = Changed::All;
        self.store.restore((at.index.get(), at.term.get()), from)
    }

    /// The hashes of the state and of its changes.
    pub(crate) fn quick_hash(&self) -> QuickHash {
        self.store.quick_hash()
    }

    /// Flushes the store. Returns whether the disk is full.
    pub(crate) fn flush(&self) -> Result<bool, Fatal> {
        self.store.flush()?;
        Ok(self.is_full())
    }

    pub(crate) fn is_full(&self) -> bool {
        self.store.is_full()
    }

    /// Runs one compaction step. Returns whether more remain.
    pub(crate) fn upkeep(&self) -> Result<bool, Fatal> {
        self.store.compact_step()
    }
}

/// Removes a corrupt store, starting with its state file.
pub(crate) fn remove(disk: &SimDisk, dir: &Path) -> io::Result<()> {
    let state = dir.join("STATE");
    if disk.files().contains(&state) {
        disk.remove(&state)?;
        disk.sync_dir(dir)?;
    }
    for path in disk.files().iter().filter(|path| path.parent() == Some(dir)) {
        disk.remove(path)?;
    }
    disk.sync_dir(dir)
}

fn number_of(mut bytes: &[u8]) -> u64 {
    take_big(&mut bytes)
}

fn take_big(bytes: &mut &[u8]) -> u64 {
    take_word(bytes).map_or(0, u64::swap_bytes)
}

fn put(key: Bytes, value: Bytes) -> PutRequest {
    PutRequest { key, value, ..PutRequest::default() }
}

/// A transaction that executes an operation once, and otherwise reads the client's guard.
fn once(stamp: Stamp, at: Index, put: Option<PutRequest>) -> TxnRequest {
    let key = guard_key(stamp.session);
    let before = guard_value(stamp.sequence.saturating_sub(1), Index(u64::MAX));
    let is_done = Compare {
        result: CompareResult::Greater,
        target: CompareTarget::Value(before),
        key: key.clone(),
        range_end: Bytes::new(),
    };
    let found = RangeRequest { key: key.clone(), ..RangeRequest::default() };
    let value = guard_value(stamp.sequence, at);
    let done = PutRequest { key, value, ..PutRequest::default() };
    TxnRequest {
        compare: vec![is_done],
        success: vec![RequestOp::Range(found)],
        failure: std::iter::once(done).chain(put).map(RequestOp::Put).collect(),
    }
}

/// Puts a key that has no value.
fn if_absent(put: PutRequest) -> TxnRequest {
    let is_absent = Compare {
        result: CompareResult::Equal,
        target: CompareTarget::Create(0),
        key: put.key.clone(),
        range_end: Bytes::new(),
    };
    TxnRequest { compare: vec![is_absent], success: vec![RequestOp::Put(put)], failure: Vec::new() }
}

/// A command's effect, if its response reveals it.
fn effect_of(command: &StoreCommand, answer: &Result<Outcome, StoreError>) -> Option<Effect> {
    match (command, answer) {
        (
            StoreCommand::Request(Request::Txn(txn)),
            Ok(Outcome::Response(Response::Txn(answer))),
        ) => Some(match answer.responses.first() {
            Some(ResponseOp::Range(found)) if answer.succeeded => {
                let value = found.kvs.first().map(|kv| kv.value.clone()).unwrap_or_default();
                repeated(txn, &value)
            }
            None if txn.failure.is_empty() => Effect::Refused, // the key has a value
            _ => Effect::Done,
        }),
        (_, Ok(Outcome::Lease(LeaseResponse::Renewed { ttls, .. }))) => {
            Some(if ttls.contains(&None) { Effect::Refused } else { Effect::Done })
        }
        (_, Ok(Outcome::Lease(_))) => Some(Effect::Done),
        (_, Err(StoreError::LeaseNotFound | StoreError::LeaseExists)) => Some(Effect::Refused),
        _ => None,
    }
}

/// The effect of a transaction whose guard found an earlier execution.
fn repeated(txn: &TxnRequest, mut newest: &[u8]) -> Effect {
    let (sequence, at) = (take_big(&mut newest), Index(take_big(&mut newest)));
    let asked = match txn.failure.first() {
        Some(RequestOp::Put(done)) => number_of(&done.value),
        _ => 0,
    };
    if sequence == asked { Effect::Repeated(at) } else { Effect::Stale }
}
