//! A deterministic event queue.

use std::collections::BTreeMap;

use kontiki_raft::Timestamp;

/// Identifies a scheduled event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EventId {
    pub(crate) at: Timestamp,
    serial: u64,
}

/// Returns events by time. Simultaneous events keep the order in which they were scheduled.
#[derive(Debug)]
pub(crate) struct EventQueue<E> {
    events: BTreeMap<EventId, E>,
    serial: u64,
}

impl<E> Default for EventQueue<E> {
    fn default() -> Self {
        Self { events: BTreeMap::new(), serial: 0 }
    }
}

impl<E> EventQueue<E> {
    pub(crate) fn schedule(&mut self, at: Timestamp, event: E) -> EventId {
        self.serial += 1;
        let id = EventId { at, serial: self.serial };
        self.events.insert(id, event);
        id
    }

    pub(crate) fn cancel(&mut self, id: EventId) {
        self.events.remove(&id);
    }

    /// Removes the next event, unless it is later than `until`.
    pub(crate) fn pop(&mut self, until: Timestamp) -> Option<(Timestamp, E)> {
        let next = self.events.first_entry().filter(|next| next.key().at <= until)?;
        Some((next.key().at, next.remove()))
    }
}
