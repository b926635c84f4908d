//! Passes the rows of a range to the caller without collecting them first.

use std::fmt;

use super::{ColdReader, Selection};
use crate::{
    api::request::SortTarget,
    error::StoreError,
    storage::{history::StoredEvent, record::Event},
};

/// Receives the key-value pairs of [`Store::range_into`](crate::Store::range_into), typically to
/// encode them. Its methods may run under the store's lock, so they must not block or use the store.
pub trait RangeSink: fmt::Debug {
    /// Discards all pairs. A read calls this when it starts or restarts.
    fn clear(&mut self);

    /// Estimates the number of pairs that follow, and the bytes of each key and value.
    fn reserve(&mut self, pairs: usize, pair_bytes: usize);

    /// Adds the next pair of the response.
    fn push(&mut self, pair: StoredEvent<'_>);
}

impl<'a> Selection<'a> {
    pub(crate) fn with_sink(self, sink: &'a mut (dyn RangeSink + 'static)) -> Self {
        sink.clear();
        Self { sink: Some(sink), ..self }
    }

    /// Whether rows go to a sink in the order in which they are visited.
    pub(super) fn is_streamed(&self) -> bool {
        self.sink.is_some() && self.request.sort_target == SortTarget::Key
    }

    /// Moves the collected rows to the sink, if there is one. Reads their missing values from disk.
    pub(super) fn drain_into_sink(
        &mut self,
        reader: &mut ColdReader<'_>,
    ) -> Result<(), StoreError> {
        let Some(sink) = self.sink.take() else { return Ok(()) };
        let (mut cold, mut scratch) = (self.cold.iter().peekable(), Vec::new());
        for (position, row) in self.rows.iter().enumerate() {
            let event = match cold.next_if(|cold| cold.position == position) {
                Some(cold) => reader.read(self, cold)?,
                None => {
                    let value =
                        if self.request.keys_only { &[] } else { self.bytes.get(row.value) };
                    Event::plain(row.version, self.bytes.get(row.key), value)
                }
            };
            sink.push(StoredEvent::decode(event, &mut scratch)?);
        }
        self.rows.clear();
        Ok(())
    }
}
