//! Shared test helpers.

pub(crate) mod disk;
pub(crate) mod generate;
pub(crate) mod model;
pub(crate) mod observed;
pub(crate) mod oracle;
pub(crate) mod rng;
pub(crate) mod small;

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use kontiki_store::{
    Bytes, CompactRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, RangeRequest,
    RangeResponse, Request, RequestOp, Response, Store, StoreError, StoreOptions, TxnRequest,
    TxnResponse,
};

/// Returns options that disable background work.
pub(crate) fn quiet() -> StoreOptions {
    StoreOptions { background: false, ..StoreOptions::default() }
}

/// Returns the name of the error's variant.
pub(crate) fn rejection(error: &StoreError) -> &'static str {
    match error {
        StoreError::Compacted => "Compacted",
        StoreError::FutureRevision => "FutureRevision",
        StoreError::KeyNotFound => "KeyNotFound",
        StoreError::LeaseNotFound => "LeaseNotFound",
        other => panic!("{other:?}"),
    }
}

/// Applies one command at the next index.
pub(crate) fn apply(store: &Store, request: &Request) -> Result<Response, &'static str> {
    let index = store.applied().0 + 1;
    let batch = [(index, 1, request.clone())];
    let mut responses = store.apply(&batch, (index, 1)).unwrap();
    assert_eq!(responses.len(), 1);
    responses.remove(0).map_err(|error| rejection(&error))
}

/// Applies a command for each key, all in one batch, and makes it durable.
pub(crate) fn apply_batch(store: &Store, command: &dyn Fn(&str) -> Request, keys: &[String]) {
    let first = store.applied().0 + 1;
    let commands = (first..).zip(keys).map(|(index, key)| (index, 1, command(key)));
    let batch: Vec<_> = commands.collect();
    store.apply(&batch, (batch.last().unwrap().0, 1)).unwrap();
    store.flush().unwrap();
}

/// Compacts until nothing is left to do.
pub(crate) fn compact_fully(store: &Store) {
    store.flush().unwrap(); // the compact revision must be durable
    while store.compact_step().unwrap() {}
}

/// Signals other threads to stop when it is dropped, including on a panic. A failing test would
/// otherwise wait for them forever.
pub(crate) struct StopOnDrop<'a>(pub(crate) &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A generous timeout for operations that are expected to complete.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// A put of `key`.
pub(crate) fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: bytes(key), value: bytes(value), ..PutRequest::default() }
}

/// A deletion of `key`, or of a range.
pub(crate) fn delete(key: &str, range_end: &str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: bytes(key), range_end: bytes(range_end), prev_kv: false }
}

/// A range request for `key`, or starting at `key`.
pub(crate) fn range(key: &str, range_end: &str) -> RangeRequest {
    RangeRequest { key: bytes(key), range_end: bytes(range_end), ..RangeRequest::default() }
}

/// A transaction without comparisons.
pub(crate) fn txn(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { success, ..TxnRequest::default() }
}

/// Converts a string to `Bytes`.
pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Returns an empty in-memory store without background work.
pub(crate) fn store() -> Store {
    Store::in_memory(quiet()).unwrap()
}

/// Applies a put that succeeds, and returns its revision.
pub(crate) fn apply_put(store: &Store, key: &str, value: &str) -> i64 {
    match apply(store, &Request::Put(put(key, value))) {
        Ok(Response::Put(response)) => response.revision,
        other => panic!("{other:?}"),
    }
}

/// Applies a deletion, and returns its response.
pub(crate) fn apply_delete(store: &Store, request: DeleteRangeRequest) -> DeleteRangeResponse {
    match apply(store, &Request::DeleteRange(request)) {
        Ok(Response::DeleteRange(response)) => response,
        other => panic!("{other:?}"),
    }
}

/// Applies a transaction.
pub(crate) fn apply_txn(store: &Store, request: &TxnRequest) -> Result<TxnResponse, &'static str> {
    apply(store, &Request::Txn(request.clone())).map(|response| match response {
        Response::Txn(response) => response,
        other => panic!("{other:?}"),
    })
}

/// Compacts at `revision`.
pub(crate) fn apply_compact(store: &Store, revision: i64) -> Result<i64, &'static str> {
    let request = CompactRequest { revision, physical: false };
    apply(store, &Request::Compact(request)).map(|response| match response {
        Response::Compact(response) => response.revision,
        other => panic!("{other:?}"),
    })
}

/// Reads a range, which must succeed.
pub(crate) fn read(store: &Store, request: &RangeRequest) -> RangeResponse {
    store.range(request).unwrap()
}

/// Returns the error name for a range, which must fail.
pub(crate) fn read_rejection(store: &Store, request: &RangeRequest) -> &'static str {
    rejection(&store.range(request).unwrap_err())
}

/// Returns the keys of a response as strings.
pub(crate) fn keys(response: &RangeResponse) -> Vec<String> {
    response.kvs.iter().map(|kv| kv.key.escape_ascii().to_string()).collect()
}
