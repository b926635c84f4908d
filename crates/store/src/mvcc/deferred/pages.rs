//! Reads a range of any size in pages, all at one pinned revision.

use std::sync::Arc;

use super::{DeferredRead, Pin};
use crate::{
    api::{
        request::{RangeRequest, SortOrder, SortTarget},
        response::{KeyValue, RangeResponse},
    },
    error::StoreError,
    mvcc::read::Selection,
    store::ReadBounds,
};

/// A position in the result of a range, whose data compaction retains until all clones are dropped.
///
/// A clone reads the same pages again, so a caller can measure a response before it sends it.
#[doc(alias = "cursor", alias = "stream")]
#[derive(Clone, Debug)]
pub struct PinnedRange {
    pin: Arc<Pin>,
    read: Arc<DeferredRead>,
    /// Selects the pairs that have not been read, unless there are none.
    rest: Option<RangeRequest>,
    /// Whether the limit has excluded any pairs.
    more: bool,
}

impl PinnedRange {
    pub(crate) fn new(pin: Arc<Pin>, read: DeferredRead) -> Self {
        let rest = (!read.request.count_only).then(|| read.request.clone());
        Self { pin, read: Arc::new(read), rest, more: false }
    }

    /// Returns `true` if all pairs have been read.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.rest.is_none()
    }

    /// Reads about `page_bytes` of pairs. A range that is not sorted by key has only one page. The
    /// last page may be empty. After an error, the position is unchanged.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Compacted`] if the pin was [released](crate::Store::release_pins) or a
    /// restore has replaced the data, and otherwise the errors of
    /// [`Unread::read`](crate::Unread::read).
    pub fn next_page(
        &mut self,
        page_bytes: usize,
        bounds: ReadBounds<'_>,
    ) -> Result<Vec<KeyValue>, StoreError> {
        let Some(request) = &self.rest else { return Ok(Vec::new()) };
        if request.sort_target != SortTarget::Key || request.range_end.is_empty() {
            let whole = self.run(self.selection(request), bounds)?;
            self.more = whole.more;
            self.rest = None;
            return Ok(whole.kvs);
        }
        // A selection takes the maximum to mean that it is not a page.
        let page_bytes = page_bytes.clamp(1, usize::MAX - 1);
        let page = self.run(self.selection(request).page(page_bytes), bounds)?;
        let last = page.kvs.last().filter(|_| page.more);
        let rest = last.and_then(|last| after(request, last));
        let left = request.limit.saturating_sub_unsigned(page.kvs.len() as u64);
        self.rest = match rest {
            Some(rest) if 0 < request.limit && left == 0 => {
                let probe = RangeRequest { limit: 1, keys_only: true, ..rest };
                self.more = !self.run(self.selection(&probe).page(1), bounds)?.kvs.is_empty();
                None
            }
            rest => rest.map(|rest| RangeRequest { limit: left.max(0), ..rest }),
        };
        Ok(page.kvs)
    }

    /// Returns the response without its pairs. Call this after the last page.
    ///
    /// # Errors
    ///
    /// Same as [`next_page`](Self::next_page).
    pub fn totals(&self, bounds: ReadBounds<'_>) -> Result<RangeResponse, StoreError> {
        // The count ignores the limit and the filters.
        let RangeRequest { key, range_end, .. } = self.read.request.clone();
        let request = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
        Ok(RangeResponse { more: self.more, ..self.run(self.selection(&request), bounds)? })
    }

    fn selection<'a>(&self, request: &'a RangeRequest) -> Selection<'a> {
        Selection::before(request, self.read.before, self.read.current).without_caching()
    }

    fn run(
        &self,
        selection: Selection<'_>,
        bounds: ReadBounds<'_>,
    ) -> Result<RangeResponse, StoreError> {
        self.pin.read(|shared| Ok(shared.read_all(vec![selection], bounds)?.remove(0)))
    }
}

/// The part of a range that follows `last` in the order of its keys.
fn after(request: &RangeRequest, last: &KeyValue) -> Option<RangeRequest> {
    // The key is copied, because it shares the buffer of its page.
    let mut key = last.key.to_vec();
    if request.sort_order == SortOrder::Descend {
        // This also excludes the range end `\0`, which would select all keys.
        return (request.key < key)
            .then(|| RangeRequest { range_end: key.into(), ..request.clone() });
    }
    key.push(0);
    Some(RangeRequest { key: key.into(), ..request.clone() })
}

#[cfg(test)]
mod tests {
    use crate::{
        CompactRequest, DeleteRangeRequest, Outcome, PutRequest, RangeRequest, ReadBounds, Request,
        Store, StoreCommand, StoreError, StoreOptions,
    };

    fn apply(store: &Store, request: Request) -> Outcome {
        let index = store.applied().0 + 1;
        let batch = [(index, 1, StoreCommand::Request(request))];
        store.apply_commands(&batch, (index, 1)).unwrap().remove(0).unwrap()
    }

    fn filled() -> Store {
        let options = StoreOptions { background: false, ..StoreOptions::default() };
        let store = Store::in_memory(options).unwrap();
        for key in ["a", "b", "c"] {
            let value = vec![7; 200_000].into();
            apply(
                &store,
                Request::Put(PutRequest { key: key.into(), value, ..Default::default() }),
            );
        }
        store
    }

    fn all() -> RangeRequest {
        RangeRequest { key: "a".into(), range_end: "z".into(), ..RangeRequest::default() }
    }

    fn compact(store: &Store) {
        let revision = store.revision();
        if store.compact_revision() < revision {
            apply(store, Request::Compact(CompactRequest { revision, physical: false }));
        }
        store.flush().unwrap();
        while store.compact_step().unwrap() {}
    }

    #[test]
    fn pages_survive_a_compaction_until_their_pin_is_released() {
        let store = filled();
        let expected = store.range(&all()).unwrap().kvs;
        let listed = store.pin_range(&all()).unwrap();
        let delete = DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: true };
        let Outcome::Unread(unread) = apply(&store, Request::DeleteRange(delete)) else {
            panic!("the previous values must be deferred")
        };
        let mut ranges = [listed, unread.parts().remove(0).1];
        compact(&store);
        assert_eq!(store.oldest_pin(), Some(4));
        store.release_pins(4);
        for range in &mut ranges {
            assert_eq!(range.next_page(1, ReadBounds::NONE).unwrap(), expected[..1]);
            assert_eq!(range.next_page(1, ReadBounds::NONE).unwrap(), expected[1..2]);
        }

        store.release_pins(5);
        assert_eq!(store.oldest_pin(), None);
        compact(&store);
        assert!(unread.read(ReadBounds::NONE).is_ok(), "this pin cannot be released");
        drop(unread);
        compact(&store);
        assert!(store.wait_compacted(5, std::time::Duration::ZERO));
        for range in &mut ranges {
            assert!(matches!(range.next_page(1, ReadBounds::NONE), Err(StoreError::Compacted)));
        }
    }

    #[test]
    fn a_pinned_range_does_not_keep_the_state_that_a_restore_replaces() {
        let store = filled();
        let mut range = store.pin_range(&all()).unwrap();
        let mut snapshot = Vec::new();
        store.snapshot().unwrap().write_to(&mut snapshot).unwrap();
        store.restore(store.applied(), &mut &snapshot[..]).unwrap();
        assert!(matches!(range.next_page(1, ReadBounds::NONE), Err(StoreError::Compacted)));
    }
}
