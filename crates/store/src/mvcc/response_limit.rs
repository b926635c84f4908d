//! The limit on the response size of one command.
//!
//! Every replica applies a command under the lock and builds its response in memory. Without a
//! limit, deleting all keys with `prev_kv`, or reading all keys a hundred times in a transaction,
//! would crash every replica, and again after every restart.
//!
//! The size of the range results is therefore computed before the first write, and an oversized
//! command is rejected. The decision must be deterministic: it depends only on keys and value
//! lengths, never on what is cached, and the limit is the same on all replicas. Ranges are measured
//! on the state before the command. Single-key operations do not count, because request limits
//! already bound their number and their value sizes.

use crate::{
    api::{
        range_end::Span,
        request::{DeleteRangeRequest, RangeRequest, RequestOp},
    },
    error::StoreError,
    index::{Hit, KeyEntry, KeyRef},
    mvcc::{read::Selection, state::State},
};

/// The maximum size in bytes of one command's range results. It is far above typical reads, and
/// fits in any server's memory. It is not configurable, because replicas with different limits
/// would diverge.
pub(crate) const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// The approximate in-memory overhead of a key-value pair. It must be the same on every platform.
const KEY_OVERHEAD: usize = 128;

/// The remaining size budget for one command's response.
pub(crate) struct ResponseBudget<'a> {
    state: &'a State,
    left: usize,
}

impl State {
    /// Rejects a sequence of operations whose combined response would be too large.
    pub(crate) fn check_response_size<'a>(
        &self,
        ops: impl IntoIterator<Item = &'a RequestOp>,
    ) -> Result<(), StoreError> {
        let mut measure = ResponseBudget::new(self);
        for op in ops {
            match op {
                RequestOp::Range(range) => measure.range(range)?,
                RequestOp::DeleteRange(delete) => measure.delete_range(delete)?,
                RequestOp::Put(_) | RequestOp::Txn(_) | RequestOp::Empty => {}
            }
        }
        Ok(())
    }
}

impl<'a> ResponseBudget<'a> {
    pub(crate) fn new(state: &'a State) -> Self {
        Self { state, left: state.response_bytes_max }
    }

    fn range(&mut self, request: &RangeRequest) -> Result<(), StoreError> {
        if request.count_only {
            return Ok(());
        }
        let current = self.state.position.revision;
        let at = if request.revision <= 0 { current } else { request.revision };
        let selection = Selection::new(request, at, current);
        let Some(span) = multi_key_span(&request.key, &request.range_end) else { return Ok(()) };
        let keys = self.state.index.span(span);
        if selection.is_descending() {
            self.keys(keys.rev(), &selection)
        } else {
            self.keys(keys, &selection)
        }
    }

    fn keys<'k>(
        &mut self,
        keys: impl Iterator<Item = (KeyRef<'k>, &'k KeyEntry)>,
        selection: &Selection<'_>,
    ) -> Result<(), StoreError> {
        let (mut left, mut scratch) = (selection.picked_max(), Vec::new());
        for (key, entry) in keys {
            if left == 0 {
                break;
            }
            let Some(hit) = entry.at(selection.at()) else { continue };
            let key = key.load(&mut scratch);
            if !selection.passes(key, hit, self.state)? {
                continue;
            }
            left -= 1;
            self.take(key.len())?;
            if selection.needs_values() {
                self.value(key, hit)?;
            }
        }
        Ok(())
    }

    pub(crate) fn delete_range(&mut self, request: &DeleteRangeRequest) -> Result<(), StoreError> {
        let Some(span) = multi_key_span(&request.key, &request.range_end) else { return Ok(()) };
        if !request.prev_kv {
            return Ok(());
        }
        let mut scratch = Vec::new();
        for (key, entry) in self.state.index.span(span) {
            if let Some(hit) = entry.at(i64::MAX) {
                let key = key.load(&mut scratch);
                self.take(key.len())?;
                self.value(key, hit)?;
            }
        }
        Ok(())
    }

    /// Counts a value. Its length follows from the record length, so it need not be read.
    fn value(&mut self, key: &[u8], hit: Hit<'_>) -> Result<(), StoreError> {
        self.take_bytes(hit.location.value_len_min(key))
    }

    fn take(&mut self, key_len: usize) -> Result<(), StoreError> {
        self.take_bytes(KEY_OVERHEAD.saturating_add(key_len))
    }

    fn take_bytes(&mut self, bytes: usize) -> Result<(), StoreError> {
        self.left = self.left.checked_sub(bytes).ok_or(StoreError::TooLarge)?;
        Ok(())
    }
}

/// Returns the span, unless it is a single key.
fn multi_key_span<'a>(key: &'a [u8], range_end: &'a [u8]) -> Option<Span<'a>> {
    let span = Span::new(key, range_end);
    (!matches!(span, Span::One(_))).then_some(span)
}
