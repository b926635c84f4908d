//! Captures the observable state of a store, for comparison with another store or with the same
//! store after a fault.

use std::ops::ControlFlow;

use kontiki_store::{
    Bytes, Fatal, HashKv, RangeRequest, RangeResponse, RestoreError, Store, StoreError,
};

use super::quiet;

/// An event from the history.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Seen {
    key: Bytes,
    value: Bytes,
    /// Main revision, create revision, version.
    numbers: (i64, i64, i64),
}

/// The observable state of a store.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ObservedState {
    pub(crate) applied: (u64, u64),
    revision: i64,
    compact_revision: i64,
    /// All keys at each readable revision.
    states: Vec<RangeResponse>,
    history: Vec<Seen>,
    hash: HashKv,
}

impl ObservedState {
    /// Reads the whole observable state.
    pub(crate) fn of(store: &Store) -> Result<Self, Fatal> {
        Ok(Self {
            applied: store.applied(),
            revision: store.revision(),
            compact_revision: store.compact_revision(),
            states: states(store)?,
            history: history(store)?,
            hash: store.hash_kv(0).map_err(fatal)?,
        })
    }

    /// Returns all keys at the current revision.
    pub(crate) fn newest(&self) -> &RangeResponse {
        self.states.last().expect("a store has a current revision")
    }

    /// Runs one kind of query and compares the result. Returns the store's error if it detects
    /// corruption, and panics on a wrong result.
    pub(crate) fn check(&self, store: &Store, query: Query) -> Result<(), Fatal> {
        assert_eq!(store.applied(), self.applied);
        match query {
            Query::States => assert_eq!(states(store)?, self.states),
            Query::History => assert_eq!(history(store)?, self.history),
            Query::Hash => assert_eq!(store.hash_kv(0).map_err(fatal)?, self.hash),
            Query::Snapshot => {
                let other = Store::in_memory(quiet()).unwrap();
                copy(store, &other)?;
                assert!(Self::of(&other)? == *self, "the restored state differs");
            }
        }
        Ok(())
    }
}

/// A kind of query.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Query {
    States,
    History,
    Hash,
    Snapshot,
}

impl Query {
    pub(crate) const ALL: [Self; 4] = [Self::States, Self::History, Self::Hash, Self::Snapshot];
}

fn fatal(error: StoreError) -> Fatal {
    match error {
        StoreError::Fatal(fatal) => fatal,
        other => panic!("{other:?}"),
    }
}

fn states(store: &Store) -> Result<Vec<RangeResponse>, Fatal> {
    let revisions = store.compact_revision().max(1)..=store.revision();
    let all = |revision| RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        revision,
        ..RangeRequest::default()
    };
    revisions.map(|revision| store.range(&all(revision)).map_err(fatal)).collect()
}

fn history(store: &Store) -> Result<Vec<Seen>, Fatal> {
    let mut seen = Vec::new();
    let scanned = store.scan_events(store.compact_revision(), &mut |event| {
        seen.push(Seen {
            key: Bytes::copy_from_slice(event.key),
            value: Bytes::copy_from_slice(event.value),
            numbers: (event.mod_revision, event.create_revision, event.version),
        });
        ControlFlow::Continue(())
    });
    scanned.map_err(fatal).map(|()| seen)
}

/// Copies one store's state into another through a snapshot. Returns any fatal error of either
/// store.
pub(crate) fn copy(from: &Store, to: &Store) -> Result<(), Fatal> {
    let mut bytes = Vec::new();
    if let Err(error) = from.snapshot()?.write_to(&mut bytes) {
        let inner = error.into_inner().expect("a store error");
        return Err(*inner.downcast::<Fatal>().expect("a store error"));
    }
    match to.restore(from.applied(), &mut &bytes[..]) {
        Ok(()) => Ok(()),
        Err(RestoreError::Fatal(fatal)) => Err(fatal),
        Err(other) => panic!("an intact snapshot was rejected: {other}"),
    }
}
