//! Response types, with etcd's field names.
//!
//! `revision` corresponds to the revision in etcd's response header. The server adds the cluster
//! ID, member ID and term, because the store is unaware of replication.

use bytes::Bytes;

/// The response to a [`Request`](crate::Request).
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "there is exactly one variant per request")]
pub enum Response {
    /// The response to a put.
    Put(PutResponse),
    /// The response to a deletion.
    DeleteRange(DeleteRangeResponse),
    /// The response to a transaction.
    Txn(TxnResponse),
    /// The response to a compaction.
    Compact(CompactResponse),
}

/// A key-value pair and its metadata at some revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The revision at which the key was most recently created.
    pub create_revision: i64,
    /// The revision that last changed the key.
    pub mod_revision: i64,
    /// The number of puts since the key was created. A new key has version 1.
    pub version: i64,
    /// The value. Empty if the request set `keys_only`.
    pub value: Bytes,
    /// The lease that the key is attached to, or zero.
    pub lease: i64,
}

/// The response to a [`RangeRequest`](crate::RangeRequest).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeResponse {
    /// The current revision, even if an older revision was read.
    pub revision: i64,
    /// The matching key-value pairs, after sorting and applying the limit.
    pub kvs: Vec<KeyValue>,
    /// Whether the limit excluded any matching keys.
    pub more: bool,
    /// The number of keys in the range at the requested revision, ignoring the limit and filters.
    pub count: i64,
}

/// The response to a [`PutRequest`](crate::PutRequest).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PutResponse {
    /// The revision of the put.
    pub revision: i64,
    /// The previous key-value pair, if it was requested and the key existed.
    pub prev_kv: Option<KeyValue>,
}

/// The response to a [`DeleteRangeRequest`](crate::DeleteRangeRequest).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteRangeResponse {
    /// The revision of the deletion, or the current one when nothing was deleted.
    pub revision: i64,
    /// The number of keys deleted.
    pub deleted: i64,
    /// The deleted key-value pairs in key order, if they were requested.
    pub prev_kvs: Vec<KeyValue>,
}

/// The response to a [`TxnRequest`](crate::TxnRequest).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnResponse {
    /// The revision after the transaction. Zero for a nested transaction, where etcd leaves the
    /// header empty.
    pub revision: i64,
    /// Whether every comparison was true.
    pub succeeded: bool,
    /// One response for each operation in the executed branch.
    pub responses: Vec<ResponseOp>,
}

/// The response to one operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "there is exactly one variant per operation")]
pub enum ResponseOp {
    /// The response to a range.
    Range(RangeResponse),
    /// The response to a put.
    Put(PutResponse),
    /// The response to a deletion.
    DeleteRange(DeleteRangeResponse),
    /// The response to a nested transaction.
    Txn(TxnResponse),
}

/// The response to a [`CompactRequest`](crate::CompactRequest).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactResponse {
    /// The current revision.
    pub revision: i64,
}

/// A hash of the key-value history. Members compare it to detect divergence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HashKv {
    /// The CRC-32C of the hashed events up to `hash_revision`, in revision order.
    pub hash: u32,
    /// The compact revision, or -1 if the store was never compacted. Hashes of the history with
    /// different compact revisions are not comparable.
    pub compact_revision: i64,
    /// The last revision included in the hash.
    pub hash_revision: i64,
    /// The current revision.
    pub revision: i64,
}
