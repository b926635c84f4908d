//! The model that responses are checked against: the state after every committed entry.
//!
//! Keys and leases come from a fault-free replica that applies one entry at a time. Users, roles
//! and authorization are modeled independently of the server, from what the clients requested.

mod archive;
mod auth;
mod leases;
mod locks;
mod reads;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use kontiki::{Batch, Command, StateMachine as _};
use kontiki_raft::{Bytes, Entry, EntryId, Index, Membership, NodeId, Payload};
use kontiki_server::{
    proto::mvccpb::KeyValue,
    simulation::{Machine, Reply},
};
use kontiki_store::{Outcome, RangeRequest, Response, Store, StoredEvent};

use super::{Coverage, coverage::Covered, executor::RpcId};
use crate::{
    workload::{envelope::open_envelope, machine::bytes_digest},
    world::Checked,
};

pub(super) use auth::{Auth, AuthEdit, Intent, Principal, ROOT, Restriction};

/// Keys below this prefix only take space. They sort last and are not in the model's states, but
/// the store hashes cover them.
pub(super) const BULK_PREFIX: &str = "~/";

/// The metadata record that every import step changes.
const IMPORT_STATE: &[u8] = b"import/state";

type Keys = BTreeMap<Bytes, KeyValue>;

/// The replicated state after one entry.
#[derive(Clone, Default)]
pub(crate) struct State {
    pub(super) auth: Rc<Auth>,
    pub(super) revision: i64,
    pub(super) leases: BTreeSet<i64>,
    keys: Rc<Keys>,
    is_importing: bool,
    /// The number of import steps that were applied.
    import_version: u64,
    /// After an import step: the first revision that is not compacted, and the events from there on.
    imported: Rc<(i64, Vec<KeyValue>)>,
    has_alarm: bool,
    committed_at: Duration,
    hash: (u64, u64),
}

/// An RPC that has reached a member.
#[derive(Debug)]
pub(super) struct RpcRecord {
    pub(super) method: &'static str,
    pub(super) member: NodeId,
    pub(super) principal: Principal,
    pub(super) intent: Intent,
    /// The cluster's commit index on arrival: the earliest linearization point.
    pub(super) committed: Index,
    /// The oldest state from which the member may serve a local read.
    pub(super) floor: Index,
    /// When it arrived, and the timeout that its client has sent.
    pub(super) deadline: Option<(Duration, Duration)>,
    /// Whether one of its commands has taken effect.
    pub(super) took_effect: bool,
    /// Whether it has failed with an error after which clients send a write again.
    pub(super) invites_retry: bool,
}

#[derive(Clone, Copy)]
struct Proposal {
    /// `None` for a background task.
    rpc: Option<RpcId>,
    at: Duration,
}

pub(crate) struct Model {
    machine: Machine,
    store: Arc<Store>,
    /// By log index, starting at 0.
    states: Vec<State>,
    /// The entry and the changes of each revision. A deletion has version 0.
    revisions: BTreeMap<i64, (Index, Vec<KeyValue>)>,
    /// By request number.
    proposals: BTreeMap<u64, Proposal>,
    /// The digests of the committed commands that the server declares unique.
    unique: BTreeSet<u64>,
    pub(super) rpcs: Vec<RpcRecord>,
    pub(super) membership: Membership,
    pub(super) leases: leases::Leases,
    pub(super) locks: locks::Locks,
    pub(super) coverage: Coverage,
}

fn position(index: Index) -> usize {
    usize::try_from(index.get()).unwrap_or(usize::MAX)
}

fn hash_of(store: &Store) -> (u64, u64) {
    let hash = store.quick_hash();
    (hash.state, hash.tables)
}

fn keys_at(store: &Store, revision: i64) -> Checked<Keys> {
    let (key, range_end) = (Bytes::from_static(b"\0"), Bytes::from(BULK_PREFIX));
    let request = RangeRequest { key, range_end, revision, ..RangeRequest::default() };
    let found = store.range(&request).map_err(|error| format!("cannot read the model: {error}"))?;
    let convert = |kv: kontiki_store::KeyValue| {
        let kontiki_store::KeyValue { key, value, create_revision, mod_revision, version, lease } =
            kv;
        (key.clone(), KeyValue { key, create_revision, mod_revision, version, value, lease })
    };
    Ok(found.kvs.into_iter().map(convert).collect())
}

/// The first revision after the compact revision, and the events from there on.
fn history_of(store: &Store) -> Checked<(i64, Vec<KeyValue>)> {
    let (first, mut events) = (store.compact_revision() + 1, Vec::new());
    let scanned = store.scan_events(first, &mut |event| {
        let StoredEvent { key, value, mod_revision, create_revision, version, lease, .. } = event;
        let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        events.push(KeyValue { key, create_revision, mod_revision, version, value, lease });
        ControlFlow::Continue(())
    });
    scanned.map_err(|error| format!("cannot read the model's history: {error}"))?;
    Ok((first, events))
}

impl Model {
    pub(super) fn new(
        machine: Machine,
        store: Arc<Store>,
        membership: Membership,
        drift_ppm: u64,
    ) -> Checked<Self> {
        machine.state_machine().membership_changed(EntryId::ZERO, &membership);
        let mut leases = leases::Leases::new(drift_ppm);
        leases.on_commit(&store.leases(), Duration::ZERO);
        let state = State {
            revision: store.revision(),
            keys: Rc::new(keys_at(&store, 0)?),
            leases: store.leases().iter().map(|lease| lease.id).collect(),
            hash: hash_of(&store),
            ..State::default()
        };
        let states = vec![state; position(Index(store.applied().0)) + 1];
        Ok(Self {
            machine,
            store,
            states,
            revisions: BTreeMap::new(),
            proposals: BTreeMap::new(),
            unique: BTreeSet::new(),
            rpcs: Vec::new(),
            membership,
            leases,
            locks: locks::Locks::default(),
            coverage: Coverage::default(),
        })
    }

    /// Checks that the restored state is one of `candidates`, and adopts its users and roles.
    pub(super) fn on_restored(&mut self, candidates: &[State]) -> Checked {
        let restored = self.current();
        let saved = candidates
            .iter()
            .find(|state| state.keys == restored.keys && state.leases == restored.leases);
        let saved = saved.ok_or("the restored keys and leases do not match the backup")?;
        self.states.iter_mut().for_each(|state| state.auth = Rc::clone(&saved.auth));
        self.coverage.count(Covered::Restore);
        Ok(())
    }

    pub(super) fn committed(&self) -> Index {
        Index(self.states.len() as u64 - 1)
    }

    pub(super) fn current(&self) -> &State {
        &self.states[self.states.len() - 1]
    }

    /// The states from `index` to the current one.
    pub(super) fn since(&self, index: Index) -> &[State] {
        &self.states[position(index)..]
    }

    /// Whether the entry at `index` has changed keys, users, roles or the set of leases.
    pub(super) fn changes_data(&self, index: Index) -> bool {
        let [before, after, ..] = self.since(index.prev()) else { return false };
        before.revision != after.revision
            || before.leases != after.leases
            || !Rc::ptr_eq(&before.auth, &after.auth)
    }

    pub(super) fn on_proposal(&mut self, request: u64, rpc: Option<RpcId>, at: Duration) {
        self.proposals.insert(request, Proposal { rpc, at });
    }

    /// Applies the next committed entry, and checks its effects.
    pub(super) fn commit(&mut self, entry: &Entry, now: Duration) -> Checked {
        let import_before = self.store.metadata(IMPORT_STATE);
        let applied = self.apply(entry)?;
        let is_import_step = import_before != self.store.metadata(IMPORT_STATE);
        let mut next = State { committed_at: now, ..self.current().clone() };
        let restriction = match &applied {
            Some((Proposal { rpc: Some(rpc), .. }, Reply::Store(Ok(_)))) => {
                match self.rpcs[*rpc].intent {
                    // The first step may convert the users of a restored backup beforehand.
                    Intent::Restrict(Restriction::Import, _) if !is_import_step => None,
                    Intent::Restrict(restriction, is_set) => Some((restriction, is_set)),
                    _ => None,
                }
            }
            _ => None,
        };
        if let Some((restriction, is_set)) = restriction {
            self.on_restriction(&mut next, restriction, is_set)?;
        }
        let changes = self.record_revisions(&mut next, entry.id.index)?;
        if next.is_importing && !changes.is_empty() {
            return Err(format!("entry {} created a revision during an import", entry.id));
        }
        if next.has_alarm && changes.iter().any(|kv| kv.version != 0) {
            return Err(format!("entry {} wrote a key despite a NOSPACE alarm", entry.id));
        }
        let leases = self.store.leases();
        next.leases = leases.iter().map(|lease| lease.id).collect();
        next.hash = hash_of(&self.store);
        match applied {
            Some((_, Reply::Stale)) => self.coverage.count(Covered::StaleCommand),
            Some((Proposal { rpc: Some(rpc), .. }, Reply::Store(Ok(outcome)))) => {
                self.on_write(rpc, &outcome, &changes, &mut next)?;
            }
            Some((Proposal { rpc: None, at }, _)) => {
                for id in &self.current().leases - &next.leases {
                    self.coverage.count(Covered::Expiry);
                    self.leases.on_expiry(id, at, now)?;
                }
            }
            _ => {}
        }
        self.leases.on_term(entry.id.term, now);
        self.leases.on_commit(&leases, now);
        self.locks.check(&next)?;
        self.states.push(next);
        Ok(())
    }

    fn on_restriction(
        &mut self,
        next: &mut State,
        restriction: Restriction,
        is_set: bool,
    ) -> Checked {
        if restriction == Restriction::Alarm {
            next.has_alarm = is_set;
            return Ok(());
        }
        if is_set && !next.is_importing && !next.keys.is_empty() {
            return Err("an import began in a cluster with keys".to_owned());
        }
        (next.is_importing, next.import_version) = (is_set, next.import_version + 1);
        // An import sets the revision and the keys directly. `check_imported` verifies them.
        if is_set {
            (next.revision, next.keys) = (self.store.revision(), Rc::new(keys_at(&self.store, 0)?));
            next.imported = Rc::new(history_of(&self.store)?);
            self.revisions.clear();
        }
        Ok(())
    }

    /// Checks the keys and the history after the acknowledged import step that produced `version`.
    pub(super) fn check_imported(&self, version: u64, keys: &Keys, events: &[KeyValue]) -> Checked {
        let state = self.states.iter().find(|state| state.import_version == version);
        let state = state.ok_or("an acknowledged import step was not applied")?;
        if *state.keys != *keys {
            return Err(format!("an import produced {:?} instead of {keys:?}", state.keys));
        }
        let (first, history) = &*state.imported;
        if !events.iter().filter(|event| *first <= event.mod_revision).eq(history) {
            return Err(format!("an import stored the history {history:?} instead of {events:?}"));
        }
        Ok(())
    }

    fn apply(&mut self, entry: &Entry) -> Checked<Option<(Proposal, Reply)>> {
        let envelope =
            if let Payload::Command(data) = &entry.payload { open_envelope(data) } else { None };
        if let Some((_, data)) = &envelope
            && Machine::is_unique(data)
            && !self.unique.insert(bytes_digest(data))
        {
            return Err(format!("entry {} repeats a command that is declared unique", entry.id));
        }
        let command = envelope.as_ref().map(|(_, data)| Command { id: entry.id, data });
        let (mut machine, mut reply) = (self.machine.state_machine(), None);
        let batch = Batch { commands: command.as_slice(), upto: entry.id };
        let applied = machine.apply_batch(batch, &mut |response| reply = Some(response));
        applied.map_err(|error| format!("cannot apply {}: {error}", entry.id))?;
        if let Payload::Membership(membership) = &entry.payload {
            machine.membership_changed(entry.id, membership);
            self.membership.clone_from(membership);
        }
        Ok(envelope.and_then(|(request, _)| self.proposals.remove(&request)).zip(reply))
    }

    /// Advances `state` to the store's revision. Returns the changed keys.
    fn record_revisions(&mut self, state: &mut State, index: Index) -> Checked<Vec<KeyValue>> {
        let mut all = Vec::new();
        for revision in state.revision + 1..=self.store.revision() {
            let keys = keys_at(&self.store, revision)?;
            let written = keys.values().filter(|kv| kv.mod_revision == revision).cloned();
            let deleted = state.keys.keys().filter(|key| !keys.contains_key(*key));
            let tombstone = |key: &Bytes| KeyValue {
                key: key.clone(),
                mod_revision: revision,
                ..KeyValue::default()
            };
            let changes: Vec<_> = written.chain(deleted.map(tombstone)).collect();
            all.extend_from_slice(&changes);
            self.revisions.insert(revision, (index, changes));
            (state.revision, state.keys) = (revision, Rc::new(keys));
        }
        Ok(all)
    }

    /// Checks that a command was authorized at its position in the log.
    fn on_write(
        &mut self,
        id: RpcId,
        outcome: &Outcome,
        changes: &[KeyValue],
        next: &mut State,
    ) -> Checked {
        let rpc = &self.rpcs[id];
        let lost_race = matches!(outcome, Outcome::Response(Response::Txn(txn)) if !txn.succeeded);
        match &rpc.intent {
            // The server removes an abandoned waiter's key on its own authority.
            Intent::Acquire(_) if changes.iter().all(|kv| kv.version == 0) => return Ok(()),
            // A login only ever writes the signing key.
            Intent::Login => return Ok(()),
            Intent::Edit(edit) => {
                Rc::make_mut(&mut next.auth).apply(edit);
                self.coverage.count(Covered::AuthChange);
            }
            _ => self.coverage.count(Covered::Write),
        }
        let auth = &self.current().auth;
        let may_write = |kv: &KeyValue| auth.allows(&rpc.principal, &Intent::Write(kv.key.clone()));
        if !auth.allows(&rpc.principal, &rpc.intent) || !changes.iter().all(may_write) {
            return Err(self.violation(id, "a write was applied without permission"));
        }
        // The lock and election services compare first, and try again if the key has changed.
        let is_void = lost_race && changes.is_empty() && rpc.method != "Txn";
        self.rpcs[id].took_effect |= !is_void;
        self.check_retry(id)
    }

    /// Checks that a member's state does not depend on its batching, restarts or snapshots.
    pub(super) fn check_store(&self, id: NodeId, store: &Store) -> Checked {
        let index = Index(store.applied().0);
        if index == Index::ZERO
            || self.states.get(position(index)).is_some_and(|state| state.hash == hash_of(store))
        {
            return Ok(());
        }
        Err(format!("the store of {id} differs from the model at index {index}"))
    }

    pub(super) fn violation(&self, id: RpcId, what: &str) -> String {
        let RpcRecord { method, member, principal, intent, committed, floor, .. } = &self.rpcs[id];
        format!(
            "{what}: RPC {id}, {method} on {member}, {intent:?} as {principal:?}, between indexes \
             {committed} and {}, local state at least {floor}",
            self.committed()
        )
    }
}
