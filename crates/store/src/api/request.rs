//! Request types: etcd's requests as plain Rust values.
//!
//! Field names and defaults are those of etcd's protocol. An enum has an `Unknown` variant wherever
//! a client can send an undefined value, so that conversion from protobuf is infallible and
//! [`validate`](crate::validate()) is the only place that rejects requests.

use bytes::Bytes;

/// A key-value command that is replicated and applied to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "callers must handle every command")]
pub enum Request {
    /// Sets one key.
    Put(PutRequest),
    /// Deletes one key or a range of keys.
    DeleteRange(DeleteRangeRequest),
    /// Evaluates comparisons and runs one of two lists of operations atomically.
    Txn(TxnRequest),
    /// Compacts the history before a revision.
    Compact(CompactRequest),
}

impl Request {
    /// Returns `true` if the request counts against the storage quota. As in etcd, any put counts,
    /// even in a transaction branch that is not taken.
    #[must_use]
    pub fn needs_space(&self) -> bool {
        match self {
            Self::Put(_) => true,
            Self::DeleteRange(_) | Self::Compact(_) => false,
            Self::Txn(txn) => txn.has_put(),
        }
    }
}

/// Reads one key or a range of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeRequest {
    /// The key, or the start of the range. Must not be empty.
    pub key: Bytes,
    /// The exclusive end of the range. If empty, only `key` is selected. If it is a single zero
    /// byte, all keys from `key` onward are selected. Any other value that is not greater than
    /// `key` selects nothing.
    pub range_end: Bytes,
    /// The maximum number of keys to return. Zero or less means no limit.
    pub limit: i64,
    /// The revision to read at. Zero or less means the current revision.
    pub revision: i64,
    /// The sort direction.
    pub sort_order: SortOrder,
    /// The field to sort by.
    pub sort_target: SortTarget,
    /// Whether any member may serve the request from its local state. The store itself ignores this
    /// field.
    pub serializable: bool,
    /// Whether to omit values from the response.
    pub keys_only: bool,
    /// Whether to return only the number of keys.
    pub count_only: bool,
    /// The inclusive lower bound on `mod_revision`. Zero disables the filter.
    pub min_mod_revision: i64,
    /// The inclusive upper bound on `mod_revision`. Zero disables the filter.
    pub max_mod_revision: i64,
    /// The inclusive lower bound on `create_revision`. Zero disables the filter.
    pub min_create_revision: i64,
    /// The inclusive upper bound on `create_revision`. Zero disables the filter.
    pub max_create_revision: i64,
}

/// The direction in which a range is sorted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "etcd's protocol fixes the list")]
pub enum SortOrder {
    /// The default, which is ascending order of the sort target.
    #[default]
    None,
    /// Ascending order.
    Ascend,
    /// Descending order.
    Descend,
    /// A value that the protocol does not define. Validation rejects it.
    Unknown,
}

/// The field by which a range is sorted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "etcd's protocol fixes the list")]
pub enum SortTarget {
    /// The key, compared bytewise.
    #[default]
    Key,
    /// The number of puts since the key was created.
    Version,
    /// The revision that created the key.
    Create,
    /// The revision that last changed the key.
    Mod,
    /// The value, compared bytewise.
    Value,
    /// A value that the protocol does not define. Validation rejects it.
    Unknown,
}

/// Sets one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PutRequest {
    /// The key. Must not be empty.
    pub key: Bytes,
    /// The new value. Must be empty if `ignore_value` is set.
    pub value: Bytes,
    /// The ID of the lease to attach the key to. Zero detaches it.
    pub lease: i64,
    /// Whether to return the previous key-value pair.
    pub prev_kv: bool,
    /// Whether to keep the current value. The key must exist.
    pub ignore_value: bool,
    /// Whether to keep the current lease. The key must exist.
    pub ignore_lease: bool,
}

/// Deletes one key or a range of keys, all in one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteRangeRequest {
    /// The key, or the start of the range. Must not be empty.
    pub key: Bytes,
    /// The end of the range. See [`RangeRequest::range_end`].
    pub range_end: Bytes,
    /// Whether to return the deleted key-value pairs.
    pub prev_kv: bool,
}

/// An atomic transaction. Runs `success` if every comparison is true, and `failure` otherwise. All
/// of its writes share one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnRequest {
    /// The comparisons. An empty list evaluates to true.
    pub compare: Vec<Compare>,
    /// The operations to run, in order, if every comparison is true.
    pub success: Vec<RequestOp>,
    /// The operations to run, in order, if any comparison is false.
    pub failure: Vec<RequestOp>,
}

impl TxnRequest {
    /// Returns `true` if every operation in both branches is a range.
    ///
    /// As in etcd, a nested transaction counts as a write regardless of its contents.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.ops().all(|op| matches!(op, RequestOp::Range(_)))
    }

    /// Returns the cost of the more expensive branch. `cost` is not called for nested transactions,
    /// but for their operations.
    pub(crate) fn cost_max(&self, cost: &impl Fn(&RequestOp) -> u64) -> u64 {
        let of_op = |op: &RequestOp| match op {
            RequestOp::Txn(txn) => txn.cost_max(cost),
            _ => cost(op),
        };
        let of_branch = |ops: &[RequestOp]| ops.iter().map(of_op).sum::<u64>();
        of_branch(&self.success).max(of_branch(&self.failure))
    }

    fn has_put(&self) -> bool {
        self.ops().any(|op| match op {
            RequestOp::Put(_) => true,
            RequestOp::Txn(txn) => txn.has_put(),
            RequestOp::Range(_) | RequestOp::DeleteRange(_) | RequestOp::Empty => false,
        })
    }

    fn ops(&self) -> impl Iterator<Item = &RequestOp> {
        self.success.iter().chain(&self.failure)
    }
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "etcd's protocol fixes the list")]
pub enum RequestOp {
    /// A read, which sees what earlier operations of the transaction have written.
    Range(RangeRequest),
    /// A put.
    Put(PutRequest),
    /// A deletion.
    DeleteRange(DeleteRangeRequest),
    /// A nested transaction. Its comparisons see the state before the outermost transaction.
    Txn(TxnRequest),
    /// An operation with no request set. Validation rejects it.
    Empty,
}

/// A transaction condition that compares a field of each key in a range with an operand.
///
/// An empty range behaves like one missing key: numeric fields are zero, and any value comparison
/// is false.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// The comparison operator. The key's field is the left operand.
    pub result: CompareResult,
    /// The field to compare, and the operand.
    pub target: CompareTarget,
    /// The key, or the start of the range. Must not be empty.
    pub key: Bytes,
    /// The end of the range; see [`RangeRequest::range_end`]. The comparison must be true for every
    /// key in the range.
    pub range_end: Bytes,
}

/// The operator of a [`Compare`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "etcd's protocol fixes the list")]
pub enum CompareResult {
    /// The field equals the operand.
    #[default]
    Equal,
    /// The field is greater than the operand.
    Greater,
    /// The field is less than the operand.
    Less,
    /// The field does not equal the operand.
    NotEqual,
    /// A value that the protocol does not define. As in etcd, the comparison is always true.
    Unknown,
}

/// The field that a [`Compare`] tests, together with the operand.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "etcd's protocol fixes the list")]
pub enum CompareTarget {
    /// The number of puts since the key was created.
    Version(i64),
    /// The revision that created the key.
    Create(i64),
    /// The revision that last changed the key.
    Mod(i64),
    /// The value, compared bytewise.
    Value(Bytes),
    /// The lease that the key is attached to.
    Lease(i64),
    /// A value that the protocol does not define. As in etcd, it always compares as equal.
    Unknown,
}

/// Discards the history before a revision. Keys that exist at that revision remain readable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactRequest {
    /// The oldest revision that remains readable.
    pub revision: i64,
    /// Whether the client waits for disk space to be reclaimed. The store responds immediately
    /// either way; use [`Store::wait_compacted`](crate::Store::wait_compacted) to wait.
    pub physical: bool,
}
