//! A deterministic event queue.

use std::collections::BTreeMap;

use kontiki_raft::Timestamp;

use super::{Dice, Stream};

/// Identifies a scheduled event. Events run in the order of their IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EventId {
    pub(crate) at: Timestamp,
    tiebreak: u64,
    serial: u64,
}

/// Returns events by time. By default, simultaneous events keep the order in which they were
/// scheduled.
#[derive(Debug)]
pub(crate) struct EventQueue<E> {
    events: BTreeMap<EventId, E>,
    serial: u64,
    tiebreaks: Option<Dice>,
}

impl<E> Default for EventQueue<E> {
    fn default() -> Self {
        Self { events: BTreeMap::new(), serial: 0, tiebreaks: None }
    }
}

impl<E> EventQueue<E> {
    /// Creates a queue that returns simultaneous events in random order.
    pub(crate) fn with_random_ties(dice: Dice) -> Self {
        Self { tiebreaks: Some(dice), ..Self::default() }
    }

    pub(crate) fn schedule(&mut self, at: Timestamp, event: E) -> EventId {
        self.serial += 1;
        let serial = self.serial;
        let tiebreak = self.tiebreaks.map_or(0, |dice| dice.roll(Stream::Tiebreak, 0, serial));
        let id = EventId { at, tiebreak, serial };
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Schedules ten events at each of two times, the later ones first.
    fn order(mut queue: EventQueue<u64>) -> Vec<u64> {
        for event in (10..20).chain(0..10) {
            queue.schedule(Timestamp(event / 10), event);
        }
        std::iter::from_fn(|| queue.pop(Timestamp(1))).map(|(_, event)| event).collect()
    }

    #[test]
    fn the_seed_orders_only_simultaneous_events() {
        assert_eq!(order(EventQueue::default()), Vec::from_iter(0..20));
        let random = |seed| order(EventQueue::with_random_ties(Dice::new(seed)));
        assert_eq!(random(1), random(1));
        assert_ne!(random(1), random(2));
        assert!(random(1).is_sorted_by_key(|event| event / 10));
    }
}
