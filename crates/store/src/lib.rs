//! An MVCC key-value store that implements etcd's data model as a deterministic state machine.
//!
//! It supports revisions, ranges, transactions, leases, watches and compaction. Replicas that apply
//! the same commands in the same order produce the same responses and the same [`HashKv`],
//! regardless of batching, restarts and compaction progress. Replication, protobuf encoding and
//! etcd's error codes are the server's responsibility.
//!
//! A failed sync closes the store permanently (see [`Fatal`]), because the state on disk is unknown
//! until the store is reopened. `docs/store-format.md` specifies the on-disk format.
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
//! | `request`, `response`, `error`, `codec`, `validate` | API types, encoding and validation |
//! | `state`, `txn`, `read` | etcd's semantics |
//! | `measure`, `late` | response size limits and deferred reads |
//! | `capacity` | limits on the bytes that one command writes |
//! | `index`, `sorted`, `key`, `range_end` | the in-memory key index |
//! | `record`, `frame`, `segment` | on-disk encoding of events, batches and files |
//! | `tail`, `segments`, `history` | access to events in memory and on disk |
//! | `files`, `open`, `checkpoint` | directory layout, recovery and index checkpoints |
//! | `store`, `writer`, `compaction`, `rewrite`, `hash` | locking, flushing, compaction, hashing |
//! | `write_times` | the flush latency histogram |
//! | `scrub` | background detection of corruption |
//! | `leases` | leases and their expiry |
//! | `metadata` | replicated records outside the key space |
//! | `tables` | persistence of leases and metadata |
//! | `watch` | event delivery to watchers |
//! | `snapshot`, `restore` | writing and restoring snapshots |
//! | `export`, `live_keys` | exporting keys to backups and building snapshots from them |
//! | `import` | appending events with the revisions of another store |
//! | `beside` | running work on helper threads |

mod beside;
mod capacity;
mod checkpoint;
mod codec;
mod compaction;
mod error;
mod export;
mod files;
mod frame;
mod hash;
mod history;
mod import;
mod index;
mod key;
mod late;
mod leases;
mod live_keys;
mod measure;
mod metadata;
mod open;
mod range_end;
mod read;
mod record;
mod request;
mod response;
mod restore;
mod rewrite;
mod scrub;
mod segment;
mod segments;
mod snapshot;
mod sorted;
mod state;
mod store;
mod tables;
mod tail;
mod txn;
mod validate;
mod varint;
mod watch;
mod write_times;
mod writer;

pub use bytes::Bytes;
pub use error::{DecodeError, Fatal, OpenError, RequestError, StoreError};
pub use export::SnapshotBuilder;
pub use hash::QuickHash;
pub use history::StoredEvent;
pub use import::ImportCommand;
pub use late::Unread;
pub use leases::{Lease, LeaseCommand, LeaseExpiry, LeaseResponse, RENEWAL_SLACK};
pub use live_keys::LiveKeys;
pub use metadata::MetadataCommand;
pub use request::{
    CompactRequest, Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest,
    RangeRequest, Request, RequestOp, SortOrder, SortTarget, TxnRequest,
};
pub use response::{
    CompactResponse, DeleteRangeResponse, HashKv, KeyValue, PutResponse, RangeResponse, Response,
    ResponseOp, TxnResponse,
};
pub use restore::RestoreError;
pub use scrub::ScrubCursor;
pub use snapshot::StoreSnapshot;
pub use store::{Outcome, ReadBounds, Store, StoreCommand, StoreOptions, Torn};
pub use validate::{TXN_OPS_MAX, validate};
pub use watch::{
    MissedEvents, Told, WatchCounts, WatchEvent, WatchRequest, WatchStream, WatcherId,
};
pub use write_times::WriteTimes;
