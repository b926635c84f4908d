//! Deferred reads. Response data that is large or on disk is read after the lock is released, and
//! only if it is needed: in a cluster, only one server has a client waiting for it.
//!
//! A command is applied under the lock, and a client must not be able to hold that lock for a large
//! read. The command therefore records each read, and its position among the command's own writes:
//!
//! ```text
//!   put a     writes 7.0
//!   range     the newest versions before 7.1
//!   put b     writes 7.1
//! ```
//!
//! Compaction retains the versions that a response refers to until the response is dropped.

mod pages;
mod pins;

use std::{fmt, sync::Arc};

use crate::{
    api::{
        request::RangeRequest,
        response::{RangeResponse, Response, ResponseOp},
    },
    error::StoreError,
    mvcc::read::Selection,
    storage::record::Revision,
    store::{ReadBounds, Shared},
};
pub use pages::PinnedRange;
pub(crate) use pins::{Pin, Pins, Tenure};

/// The maximum data that one command copies under the lock, including per-row overhead. It equals
/// the size of one step of a read.
pub(crate) const IMMEDIATE_READ_BYTES: usize = 256 << 10;

/// A deferred part of a response.
#[derive(Clone, Debug)]
pub(crate) struct DeferredRead {
    /// The index of the operation within the command, with nested transactions flattened.
    pub(crate) op: usize,
    pub(crate) request: RangeRequest,
    /// The revision to report in the response.
    pub(crate) current: i64,
    /// Only versions before this revision are visible.
    pub(crate) before: Revision,
}

impl DeferredRead {
    /// A read of the revision `at`, outside of any write.
    pub(crate) fn at(op: usize, request: &RangeRequest, at: i64, current: i64) -> Self {
        Self { op, request: request.clone(), current, before: Revision { main: at + 1, sub: 0 } }
    }

    fn selection(&self) -> Selection<'_> {
        Selection::before(&self.request, self.before, self.current)
    }
}

/// A response whose large or on-disk parts have not been read yet.
///
/// Reading it later returns the data as of the command. Compaction retains that data until the
/// value is dropped.
#[doc(alias = "deferred", alias = "lazy")]
#[derive(Clone)]
pub struct Unread(Arc<Inner>);

struct Inner {
    response: Response,
    parts: Vec<DeferredRead>,
    shared: Arc<Shared>,
    pin: Pin,
}

impl Unread {
    /// Must be called with the state locked, before any further command is applied.
    pub(crate) fn new(response: Response, parts: Vec<DeferredRead>, shared: &Arc<Shared>) -> Self {
        let oldest = parts.iter().map(|part| part.before.main - 1).min().unwrap_or(i64::MAX);
        let pin = Pin::new(shared, oldest, Tenure::UntilDropped);
        Self(Arc::new(Inner { response, parts, shared: Arc::clone(shared), pin }))
    }

    /// Returns the response without its deferred parts.
    #[must_use]
    pub fn response(&self) -> &Response {
        &self.0.response
    }

    /// Reads the deferred parts and returns the complete response.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::NeedsRoom`] or [`StoreError::Unwanted`] as determined by `bounds`, and
    /// [`StoreError::Fatal`] if the disk fails.
    pub fn read(&self, bounds: ReadBounds<'_>) -> Result<Response, StoreError> {
        let Inner { response, parts, shared, .. } = &*self.0;
        let ranges =
            shared.read_all(parts.iter().map(DeferredRead::selection).collect(), bounds)?;
        let mut response = response.clone();
        for (part, range) in parts.iter().zip(ranges) {
            complete(&mut response, part.op, range);
        }
        Ok(response)
    }

    /// Returns the deferred parts, for reading them in pages. Each has the index of its operation,
    /// with nested transactions flattened. For a put or a deletion, it reads the previous values.
    #[must_use]
    pub fn parts(&self) -> Vec<(usize, PinnedRange)> {
        let Inner { parts, shared, pin, .. } = &*self.0;
        let pin = Arc::new(Pin::new(shared, pin.revision(), Tenure::Releasable));
        parts.iter().map(|it| (it.op, PinnedRange::new(Arc::clone(&pin), it.clone()))).collect()
    }
}

impl fmt::Debug for Unread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Unread").field("response", &self.0.response).finish_non_exhaustive()
    }
}

/// Two values are equal if one is a clone of the other.
impl PartialEq for Unread {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Unread {}

/// Stores the result of a deferred read in its operation's response.
fn complete(response: &mut Response, op: usize, read: RangeResponse) {
    match response {
        Response::Put(put) => put.prev_kv = read.kvs.into_iter().next(),
        Response::DeleteRange(delete) => delete.prev_kvs = read.kvs,
        Response::Txn(txn) => match nth(&mut txn.responses, &mut { op }) {
            Some(ResponseOp::Range(range)) => *range = read,
            Some(ResponseOp::Put(put)) => put.prev_kv = read.kvs.into_iter().next(),
            Some(ResponseOp::DeleteRange(delete)) => delete.prev_kvs = read.kvs,
            Some(ResponseOp::Txn(_)) | None => unreachable!("operation {op} has run"),
        },
        Response::Compact(_) => unreachable!("a compaction reads nothing"),
    }
}

/// Returns the response of the operation at flattened index `left`. Nested transactions do not
/// count, but their operations do.
fn nth<'a>(ops: &'a mut [ResponseOp], left: &mut usize) -> Option<&'a mut ResponseOp> {
    for op in ops {
        if let ResponseOp::Txn(txn) = op {
            if let Some(found) = nth(&mut txn.responses, left) {
                return Some(found);
            }
        } else if *left == 0 {
            return Some(op);
        } else {
            *left -= 1;
        }
    }
    None
}
