//! How the commands appear in a store: its keys, its events and the ranges that clients watch.

use kontiki_raft::{Bytes, Index};

pub(crate) const GUARD: u8 = b's';
const VALUE: u8 = b'v';

pub(crate) fn value_key(key: u64) -> Bytes {
    key_of(VALUE, key)
}

pub(crate) fn guard_key(client: u64) -> Bytes {
    key_of(GUARD, client)
}

fn key_of(kind: u8, number: u64) -> Bytes {
    let mut key = vec![kind];
    key.extend_from_slice(&number.to_be_bytes());
    key.into()
}

/// Encodes a client's latest operation and its index, in an order-preserving form.
pub(crate) fn guard_value(sequence: u64, at: Index) -> Bytes {
    let mut value = sequence.to_be_bytes().to_vec();
    value.extend_from_slice(&at.get().to_be_bytes());
    value.into()
}

/// A history event, as the reference model represents it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KvEvent {
    pub(crate) revision: i64,
    pub(crate) key: Bytes,
    /// Empty if and only if the event is a deletion.
    pub(crate) value: Bytes,
    pub(crate) lease: i64,
}

impl KvEvent {
    pub(crate) fn is_deletion(&self) -> bool {
        self.value.is_empty()
    }
}

/// A watcher's key range and options.
#[derive(Clone, Debug)]
pub(crate) struct WatchedKeys {
    pub(crate) first: Bytes,
    /// The end of the range, with etcd's `range_end` semantics.
    pub(crate) end: Bytes,
    pub(crate) wants_prev: bool,
}

impl WatchedKeys {
    pub(crate) fn contain(&self, key: &Bytes) -> bool {
        if self.end.is_empty() {
            return *key == self.first;
        }
        self.first <= *key && (*key < self.end || self.end == b"\0"[..])
    }
}
