//! An MVCC key-value store that implements etcd's data model as a deterministic state machine.
//!
//! **This crate is internal to `kontiki-server`.** Its API can change in any release.
//!
//! It supports revisions, ranges, transactions, leases, watches and compaction. Replicas that apply
//! the same commands in the same order produce the same responses and the same [`HashKv`],
//! regardless of batching, restarts and compaction progress. Replication, protobuf encoding and
//! etcd's error codes are the server's responsibility.
//!
//! A failed sync closes the store permanently (see [`Fatal`]), because the state on disk is unknown
//! until the store is reopened. `docs/internals/store-format.md` specifies the on-disk format.
//!
//! ```
//! use kontiki_store::{PutRequest, RangeRequest, Request, Response, Store, StoreOptions};
//!
//! let store = Store::in_memory(StoreOptions::default())?;
//!
//! // Each command is an (index, term, request) tuple from the Raft log.
//! let put = PutRequest { key: "hello".into(), value: "world".into(), ..Default::default() };
//! let responses = store.apply(&[(1, 1, Request::Put(put))], (1, 1))?;
//! assert!(matches!(&responses[0], Ok(Response::Put(put)) if put.revision == 2));
//!
//! // Reads can run concurrently on any thread.
//! let range = RangeRequest { key: "hello".into(), ..Default::default() };
//! assert_eq!(store.range(&range)?.kvs[0].value, "world");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `api`, `error` | request and response types, encoding, validation and errors |
//! | `store` | the [`Store`] handle: locking, and the apply and read paths |
//! | `mvcc` | etcd's semantics: writes, transactions, ranges and hashes |
//! | `index` | the in-memory key index and value cache |
//! | `storage` | the on-disk format, the write buffer and recovery |
//! | `maintenance` | flushing, index checkpoints, compaction and scrubbing |
//! | `leases` | leases and their expiry |
//! | `watch` | event delivery to watchers |
//! | `snapshot` | writing and restoring snapshots, and exporting keys to backups |

mod api;
mod error;
mod index;
mod leases;
mod maintenance;
mod memory;
mod mvcc;
mod snapshot;
mod storage;
mod store;
mod watch;

#[doc(hidden)]
pub use {
    api::{
        compressed::CompressedRequest,
        request::{
            CompactRequest, Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest,
            RangeRequest, Request, RequestOp, SortOrder, SortTarget, TxnRequest,
        },
        response::{
            CompactResponse, DeleteRangeResponse, HashKv, KeyValue, PutResponse, RangeResponse,
            Response, ResponseOp, TxnResponse,
        },
        validate::{TXN_OPS_MAX, validate},
    },
    bytes::Bytes,
    error::{DecodeError, Fatal, OpenError, RequestError, StoreError},
    leases::{Lease, LeaseCommand, LeaseExpiry, LeaseResponse, RENEWAL_SLACK},
    maintenance::{scrub::ScrubCursor, write_times::WriteTimes},
    mvcc::{
        deferred::{PinnedRange, Unread},
        hash::QuickHash,
        import::ImportCommand,
        metadata::MetadataCommand,
        read::RangeSink,
    },
    snapshot::{
        StoreSnapshot,
        changes::{Change, ChangeCursor},
        latest::LatestEvents,
        live_keys::LiveKeys,
        loader::{Loaded, StoreLoader},
        restore::RestoreError,
    },
    storage::history::StoredEvent,
    store::{Outcome, ReadBounds, Store, StoreCommand, StoreOptions, Torn},
    watch::{
        MissedEvents, OversizedRevision, Told, WatchCounts, WatchEvent, WatchRequest, WatchStream,
        WatcherId,
    },
};
