//! The disk space that the store is committed to, and how much a command adds to it.
//!
//! A deletion appends a tombstone for each key, and space is only reclaimed by a later compaction.
//! Each live key therefore needs space for its tombstone in addition to its record.

use std::collections::BTreeSet;

use super::{FRAME_OVERHEAD, tombstone_bytes};
use crate::{
    api::{
        compressed::CompressedRequest,
        range_end::Span,
        request::{DeleteRangeRequest, PutRequest, Request, RequestOp},
    },
    leases::LeaseCommand,
    mvcc::state::State,
    storage::record::HEADER_BYTES,
    store::{Store, StoreCommand},
};

/// The space to delete a key, excluding the key itself. In the worst case, each key is deleted by
/// its own request, and each tombstone gets its own frame.
const DELETION_OVERHEAD: u64 = HEADER_BYTES as u64 + FRAME_OVERHEAD;

/// The lease and metadata tables are written again when a deletion starts a new segment, and
/// removing their entries writes up to the same amount.
const TABLE_COPIES: u64 = 2;

/// An upper bound on a lease grant: its frame, its table entry and the copies of that entry.
const GRANT_BYTES: u64 = 256;

/// The assumed size of a value that cannot be looked up without blocking. It exceeds etcd's default
/// request limit.
const UNKNOWN_VALUE_BYTES: u64 = 2 << 20;

impl State {
    /// The space that is not in the segment files yet: the unflushed frames, and the most that
    /// deleting all keys and leases can write.
    pub(crate) fn unallocated_bytes(&self) -> u64 {
        let tombstones =
            self.index.live_len() as u64 * DELETION_OVERHEAD + self.index.live_key_bytes() as u64;
        self.tail.bytes() as u64 + tombstones + TABLE_COPIES * self.tables.listing_bytes()
    }

    fn range_deletion_bytes(&self, delete: &DeleteRangeRequest) -> u64 {
        match Span::new(&delete.key, &delete.range_end) {
            Span::One(_) => 0,
            span => self.tombstones_in(span, &BTreeSet::new(), &[]),
        }
    }
}

impl Store {
    /// Returns an upper bound on the tombstones that `command` would write now for ranges and leases.
    /// They take that much memory until they are flushed. Blocks while it visits their keys.
    #[must_use]
    pub fn deletion_bytes(&self, command: &StoreCommand) -> u64 {
        let shared = self.shared();
        let state = shared.state.read();
        let bytes = match (command, command.request()) {
            (_, Some(Request::DeleteRange(delete))) => state.range_deletion_bytes(delete),
            (_, Some(Request::Txn(txn))) => txn.cost_max(&|op| match op {
                RequestOp::DeleteRange(delete) => state.range_deletion_bytes(delete),
                _ => 0,
            }),
            (
                StoreCommand::Lease(
                    lease @ (LeaseCommand::Revoke { .. } | LeaseCommand::Expire { .. }),
                ),
                _,
            ) => lease.ids().map(|id| state.revocation_bytes(id)).sum(),
            _ => 0,
        };
        bytes.min(state.deletable_bytes())
    }

    /// Estimates how much applying `command` adds to [`footprint_bytes`](Self::footprint_bytes).
    /// Assumes that every put creates a key, and that a transaction takes its larger branch.
    /// Returns 0 if the command [needs no space](StoreCommand::needs_space).
    #[must_use]
    pub fn growth_bytes(&self, command: &StoreCommand) -> u64 {
        if !command.needs_space() {
            return 0;
        }
        let records = match command {
            StoreCommand::Request(request)
            | StoreCommand::Bounded(request)
            | StoreCommand::Compressed(CompressedRequest(request)) => match request {
                Request::Put(put) => self.put_growth(put),
                Request::Txn(txn) => txn.cost_max(&|op| match op {
                    RequestOp::Put(put) => self.put_growth(put),
                    _ => 0,
                }),
                Request::DeleteRange(_) | Request::Compact(_) => 0,
            },
            StoreCommand::Import(import) => {
                import.events.iter().map(|it| key_growth(&it.key) + it.value.len() as u64).sum()
            }
            StoreCommand::Lease(_) | StoreCommand::Metadata(_) => GRANT_BYTES,
        };
        FRAME_OVERHEAD + records
    }

    fn put_growth(&self, put: &PutRequest) -> u64 {
        let value = if put.ignore_value {
            let copied = self.try_with_state(|state| state.value_len(&put.key).1);
            copied.and_then(Result::ok).unwrap_or(UNKNOWN_VALUE_BYTES)
        } else {
            put.value.len() as u64
        };
        key_growth(&put.key) + value
    }
}

/// The record of a new key without its value, and the space to delete the key.
fn key_growth(key: &[u8]) -> u64 {
    tombstone_bytes(key) + DELETION_OVERHEAD + key.len() as u64
}
