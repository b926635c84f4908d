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

use std::{collections::BTreeMap, fmt, sync::Arc};

use parking_lot::Mutex;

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

/// The maximum data that one command copies under the lock, including per-row overhead. It equals
/// the size of one step of a read.
pub(crate) const IMMEDIATE_READ_BYTES: usize = 256 << 10;

/// A deferred part of a response.
#[derive(Debug)]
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
    pin: i64,
}

/// Reference counts of the revisions that deferred reads have pinned.
#[derive(Debug, Default)]
pub(crate) struct Pins(Mutex<BTreeMap<i64, usize>>);

impl Pins {
    /// Returns the revision up to which a compaction at `revision` may currently proceed.
    pub(crate) fn limit(&self, revision: i64) -> i64 {
        let oldest = self.0.lock().first_key_value().map(|(oldest, _)| *oldest);
        oldest.map_or(revision, |oldest| revision.min(oldest - 1))
    }
}

impl Unread {
    /// Must be called with the state locked, before any further command is applied.
    pub(crate) fn new(response: Response, parts: Vec<DeferredRead>, shared: &Arc<Shared>) -> Self {
        let pin = parts.iter().map(|part| part.before.main).min().unwrap_or(i64::MAX);
        *shared.pins.0.lock().entry(pin).or_default() += 1;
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
}

impl Drop for Inner {
    fn drop(&mut self) {
        let mut pins = self.shared.pins.0.lock();
        if let Some(count) = pins.get_mut(&self.pin) {
            *count -= 1;
            if *count == 0 {
                pins.remove(&self.pin);
            }
        }
        drop(pins);
        self.shared.wake_writer(0); // a compaction may wait for it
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
