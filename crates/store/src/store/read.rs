//! The read path: ranges, read-only transactions and lease lookups.
//!
//! A large read yields the state lock between steps, and restarts if a compaction invalidates it.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use parking_lot::RwLockReadGuard;

use super::{Shared, Store, TRY_LOCK_TIMEOUT};
use crate::{
    api::{
        request::{RangeRequest, RequestOp, TxnRequest},
        response::{RangeResponse, Response, ResponseOp, TxnResponse},
    },
    error::StoreError,
    leases::Lease,
    mvcc::{
        deferred::{DeferredRead, Pin, PinnedRange, Tenure, Unread},
        read::{FETCHED_BYTES_MAX, Fetched, RangeSink, Selection, readable, readable_in_txn},
        state::State,
    },
};

/// The number of keys that a read visits before it yields the lock to writers: about 50 µs.
pub(crate) const STEP_KEYS: usize = 256;

/// The maximum number of bytes that a non-blocking read copies.
const GET_BYTES_MAX: usize = 64 << 10;

/// How often a read restarts after a concurrent compaction before it holds the lock throughout.
/// More than one compaction during a read is rare.
const ATTEMPTS: usize = 3;

/// The maximum number of values read from disk that wait to be cached.
const FETCHED_MAX: usize = 4096;

impl Store {
    /// Returns all leases.
    #[must_use]
    pub fn leases(&self) -> Vec<Lease> {
        self.shared().state.read().tables.leases().values().copied().collect()
    }

    /// Returns the lease with the given ID, if it exists.
    #[must_use]
    pub fn lease(&self, id: i64) -> Option<Lease> {
        self.shared().state.read().tables.leases().get(&id).copied()
    }

    /// Returns the first key attached to the lease that is greater than or equal to `from`.
    #[must_use]
    pub fn next_lease_key(&self, id: i64, from: Bytes) -> Option<Bytes> {
        self.shared().state.read().leases.keys_from(id, from).next().cloned()
    }

    /// Returns the keys attached to the lease, in sorted order.
    #[must_use]
    pub fn lease_keys(&self, id: i64) -> Vec<Bytes> {
        self.shared().state.read().leases.keys_of(id).cloned().collect()
    }

    /// Reads a range from the local state. For a linearizable read, the caller must first ensure
    /// that the store is up to date.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Compacted`] or [`StoreError::FutureRevision`] if the revision is
    /// unavailable, and [`StoreError::Fatal`] if the disk fails.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        self.range_within(request, ReadBounds::NONE)
    }

    /// Like [`range`](Self::range), but with a memory limit and cancellation.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`range`](Self::range), [`StoreError::NeedsRoom`] if the limit is
    /// exceeded, and [`StoreError::Unwanted`] if the read is canceled.
    pub fn range_within(
        &self,
        request: &RangeRequest,
        bounds: ReadBounds<'_>,
    ) -> Result<RangeResponse, StoreError> {
        self.range_page(request, usize::MAX, bounds)
    }

    /// Like [`range_within`](Self::range_within), but returns only the first page of the range,
    /// about `page_bytes` in size. The range must be sorted by key.
    ///
    /// [`more`](RangeResponse::more) indicates that keys may remain after the page or the limit;
    /// those keys are not counted. Pass `usize::MAX` to disable paging.
    ///
    /// # Errors
    ///
    /// Same as [`range_within`](Self::range_within).
    pub fn range_page(
        &self,
        request: &RangeRequest,
        page_bytes: usize,
        bounds: ReadBounds<'_>,
    ) -> Result<RangeResponse, StoreError> {
        self.read_range(request, page_bytes, bounds, None)
    }

    /// Like [`range_page`](Self::range_page), but passes the key-value pairs to `sink` instead of
    /// copying them into the response.
    ///
    /// # Errors
    ///
    /// Same as [`range_within`](Self::range_within). The sink may have received some pairs.
    pub fn range_into(
        &self,
        request: &RangeRequest,
        page_bytes: usize,
        bounds: ReadBounds<'_>,
        sink: &mut (dyn RangeSink + 'static),
    ) -> Result<RangeResponse, StoreError> {
        self.read_range(request, page_bytes, bounds, Some(sink))
    }

    fn read_range(
        &self,
        request: &RangeRequest,
        page_bytes: usize,
        bounds: ReadBounds<'_>,
        mut sink: Option<&mut (dyn RangeSink + 'static)>,
    ) -> Result<RangeResponse, StoreError> {
        self.attempt(|shared, is_last| {
            let mut steps = Steps::begin(shared, is_last, bounds)?;
            let position = steps.state.position;
            let at = readable(request.revision, &position)?;
            let selection = Selection::new(request, at, position.revision);
            let mut selection = selection.within(bounds);
            if page_bytes != usize::MAX {
                selection = selection.page(page_bytes);
            }
            if let Some(sink) = sink.as_deref_mut() {
                selection = selection.with_sink(sink);
            }
            if !steps.select(&mut selection)? {
                return Ok(None);
            }
            drop(steps);
            if bounds.bytes_max < selection.needed() {
                return Err(StoreError::NeedsRoom { bytes: selection.needed() });
            }
            shared.finish(selection).map(Some)
        })
    }

    /// Like [`range`](Self::range), but only pins the revision. The result is then read in pages.
    ///
    /// # Errors
    ///
    /// Same as [`range`](Self::range).
    pub fn pin_range(&self, request: &RangeRequest) -> Result<PinnedRange, StoreError> {
        let shared = self.shared();
        let state = shared.read_state()?;
        let at = readable(request.revision, &state.position)?;
        let pin = Arc::new(Pin::new(&shared, at, Tenure::Releasable));
        Ok(PinnedRange::new(pin, DeferredRead::at(0, request, at, state.position.revision)))
    }

    /// A non-blocking [`range`](Self::range) for a single key. Returns `None` if the request has a
    /// range end, a writer holds the lock for too long, or the value is large or not in memory.
    #[must_use]
    pub fn try_get(&self, request: &RangeRequest) -> Option<Result<RangeResponse, StoreError>> {
        if !request.range_end.is_empty() {
            return None;
        }
        let shared = Arc::clone(&self.live.try_read()?.shared);
        let state = shared.state.try_read_for(TRY_LOCK_TIMEOUT)?;
        if let Err(fatal) = shared.check() {
            return Some(Err(fatal.into()));
        }
        let position = state.position;
        let at = match readable(request.revision, &position) {
            Ok(at) => at,
            Err(rejection) => return Some(Err(rejection)),
        };
        let selection = Selection::new(request, at, position.revision);
        let mut selection =
            selection.within(ReadBounds { bytes_max: GET_BYTES_MAX, ..ReadBounds::NONE });
        if let Err(fatal) = selection.advance(&state, 1) {
            return Some(Err(shared.fail_read(fatal).into()));
        }
        drop(state);
        let is_in_memory = selection.needed() <= GET_BYTES_MAX && !selection.reads_files();
        is_in_memory.then(|| shared.finish(selection))
    }

    /// Executes a [read-only](TxnRequest::is_read_only) transaction at a single revision.
    ///
    /// # Errors
    ///
    /// Same as [`range_within`](Self::range_within).
    ///
    /// # Panics
    ///
    /// Panics if the transaction is not read-only. Writes must go through the log.
    pub fn txn_read_within(
        &self,
        txn: &TxnRequest,
        bounds: ReadBounds<'_>,
    ) -> Result<TxnResponse, StoreError> {
        assert!(txn.is_read_only(), "the transaction must be read-only");
        self.attempt(|shared, is_last| {
            let steps = Steps::begin(shared, is_last, bounds)?;
            let position = steps.state.position;
            let plan = shared.fail_if_fatal(steps.state.plan(txn))?;
            let mut selections = Vec::new();
            for op in plan.branch(txn) {
                let RequestOp::Range(range) = op else {
                    unreachable!("the transaction is read-only")
                };
                let at = readable_in_txn(range.revision, &position)?;
                selections.push(Selection::new(range, at, position.revision));
            }
            let Some(selections) = steps.select_all(selections)? else { return Ok(None) };
            let ranges = selections.into_iter().map(|selection| shared.finish(selection));
            let responses =
                ranges.map(|range| range.map(ResponseOp::Range)).collect::<Result<_, _>>()?;
            let (revision, succeeded) = (position.revision, plan.succeeded);
            Ok(Some(TxnResponse { revision, succeeded, responses }))
        })
    }

    /// Like [`txn_read_within`](Self::txn_read_within), but only evaluates the comparisons, and defers all ranges.
    ///
    /// # Errors
    ///
    /// Same as [`range`](Self::range).
    ///
    /// # Panics
    ///
    /// Same as [`txn_read_within`](Self::txn_read_within).
    pub fn txn_read_deferred(&self, txn: &TxnRequest) -> Result<Unread, StoreError> {
        assert!(txn.is_read_only(), "the transaction must be read-only");
        let shared = self.shared();
        let state = shared.read_state()?;
        let revision = state.position.revision;
        let plan = shared.fail_if_fatal(state.plan(txn))?;
        let mut parts = Vec::new();
        for (index, op) in plan.branch(txn).iter().enumerate() {
            let RequestOp::Range(range) = op else { unreachable!("the transaction is read-only") };
            let at = readable_in_txn(range.revision, &state.position)?;
            parts.push(DeferredRead::at(index, range, at, revision));
        }
        let responses = vec![ResponseOp::Range(RangeResponse::default()); parts.len()];
        let response = TxnResponse { revision, succeeded: plan.succeeded, responses };
        Ok(Unread::new(Response::Txn(response), parts, &shared))
    }

    /// Retries a read that a compaction has invalidated. The last attempt holds the lock
    /// throughout, which excludes compaction.
    fn attempt<T>(
        &self,
        mut read: impl FnMut(&Shared, bool) -> Result<Option<T>, StoreError>,
    ) -> Result<T, StoreError> {
        let shared = self.shared();
        for _ in 0..ATTEMPTS {
            if let Some(response) = read(&shared, false)? {
                return Ok(response);
            }
        }
        Ok(read(&shared, true)?.expect("nothing is compacted while the lock is held"))
    }
}

/// The memory limit and cancellation check for a read.
#[derive(Clone, Copy)]
#[expect(clippy::exhaustive_structs, reason = "callers construct it")]
pub struct ReadBounds<'a> {
    /// The maximum memory that the response may use, in bytes.
    pub bytes_max: usize,
    /// A callback that returns `false` to cancel the read. It is called between steps of the read.
    #[doc(alias = "cancel")]
    pub is_wanted: &'a dyn Fn() -> bool,
}

impl ReadBounds<'_> {
    /// No memory limit and no cancellation.
    pub const NONE: Self = ReadBounds { bytes_max: usize::MAX, is_wanted: &|| true };
}

impl fmt::Debug for ReadBounds<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadBounds").field("bytes_max", &self.bytes_max).finish_non_exhaustive()
    }
}

/// A read lock on the state that is yielded between the steps of a read.
struct Steps<'a> {
    shared: &'a Shared,
    state: RwLockReadGuard<'a, State>,
    /// The lock is never yielded, so that compaction cannot invalidate the read again.
    keeps_lock: bool,
    bounds: ReadBounds<'a>,
}

impl<'a> Steps<'a> {
    fn begin(
        shared: &'a Shared,
        keeps_lock: bool,
        bounds: ReadBounds<'a>,
    ) -> Result<Self, StoreError> {
        Ok(Self { shared, state: shared.read_state()?, keeps_lock, bounds })
    }

    /// Collects a range. Returns `false` if its revision was compacted in the meantime.
    fn select(&mut self, selection: &mut Selection<'_>) -> Result<bool, StoreError> {
        let step = if self.keeps_lock { usize::MAX } else { STEP_KEYS };
        loop {
            if !selection.is_pinned() && selection.at() < self.state.position.compact_revision {
                return Ok(false);
            }
            let advanced = selection.advance(&self.state, step).map_err(StoreError::from);
            let is_done = self.shared.fail_if_fatal(advanced)?;
            if !(self.bounds.is_wanted)() {
                return Err(StoreError::Unwanted);
            }
            if !self.keeps_lock {
                RwLockReadGuard::bump(&mut self.state);
                self.shared.check()?;
            }
            if is_done {
                return Ok(true);
            }
        }
    }

    /// Collects ranges that share one memory limit. Returns `None` if the revision of any range was
    /// compacted in the meantime.
    fn select_all<'s>(
        mut self,
        selections: Vec<Selection<'s>>,
    ) -> Result<Option<Vec<Selection<'s>>>, StoreError>
    where
        'a: 's,
    {
        let (mut selected, mut needed) = (Vec::new(), 0_usize);
        for selection in selections {
            let bytes_max = self.bounds.bytes_max.saturating_sub(needed);
            let mut selection = selection.within(ReadBounds { bytes_max, ..self.bounds });
            if !self.select(&mut selection)? {
                return Ok(None);
            }
            needed = needed.saturating_add(selection.needed());
            if needed <= self.bounds.bytes_max {
                selected.push(selection);
            } else {
                selected.clear(); // only the total size is needed now
            }
        }
        if self.bounds.bytes_max < needed {
            return Err(StoreError::NeedsRoom { bytes: needed });
        }
        Ok(Some(selected))
    }
}

impl Shared {
    /// Records a fatal error that a read has encountered.
    pub(crate) fn fail_if_fatal<T>(&self, result: Result<T, StoreError>) -> Result<T, StoreError> {
        result.map_err(|error| match error {
            StoreError::Fatal(fatal) => self.fail_read(fatal).into(),
            rejection => rejection,
        })
    }

    /// Reads several ranges at the same revision.
    pub(crate) fn read_all(
        &self,
        selections: Vec<Selection<'_>>,
        bounds: ReadBounds<'_>,
    ) -> Result<Vec<RangeResponse>, StoreError> {
        let steps = Steps::begin(self, false, bounds)?;
        let selected = steps.select_all(selections)?.ok_or(StoreError::Compacted)?;
        selected.into_iter().map(|selection| self.finish(selection)).collect()
    }

    /// Completes a range, reading uncached values from disk.
    fn finish(&self, selection: Selection<'_>) -> Result<RangeResponse, StoreError> {
        let mut fetched = Vec::new();
        let response = self.fail_if_fatal(selection.finish(&mut fetched))?;
        self.keep_fetched(fetched);
        Ok(response)
    }

    fn keep_fetched(&self, values: Vec<Fetched>) {
        if values.is_empty() {
            return;
        }
        let mut fetched = self.fetched.lock();
        let free = FETCHED_MAX - fetched.len();
        let mut bytes: usize = fetched.iter().map(|fetched| fetched.value.len()).sum();
        fetched.extend(values.into_iter().take(free).take_while(|fetched| {
            bytes += fetched.value.len();
            bytes <= FETCHED_BYTES_MAX
        }));
        drop(fetched);
        self.wake_writer(0);
    }
}
