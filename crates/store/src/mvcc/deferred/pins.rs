//! Pins, which delay compaction while an old revision is being read.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;

use crate::{
    error::StoreError,
    store::{Shared, Store},
};

/// The pins of a store.
#[derive(Debug, Default)]
pub(crate) struct Pins(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    pins: BTreeMap<PinId, Tenure>,
    next_number: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PinId {
    revision: i64,
    number: u64,
}

/// How long a pin lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tenure {
    UntilDropped,
    /// Its holder waits for a client, so [`Store::release_pins`] can end it earlier.
    Releasable,
}

/// Keeps a revision readable, and with it all later ones.
///
/// It does not keep the state alive, because a slow client must not retain a replaced index.
#[derive(Debug)]
pub(crate) struct Pin {
    shared: Weak<Shared>,
    id: PinId,
}

// Public watch events contain a pin, and are unwind safe. A pin changes the store only when it is
// created or dropped, so a panic cannot expose a partial change through it.
impl std::panic::UnwindSafe for Pin {}
impl std::panic::RefUnwindSafe for Pin {}

impl Pins {
    /// Returns the revision up to which a compaction at `revision` may currently proceed.
    pub(crate) fn limit(&self, revision: i64) -> i64 {
        self.0.lock().pins.first_key_value().map_or(revision, |(id, _)| revision.min(id.revision))
    }
}

impl Pin {
    /// Pins `revision`. Another pin must cover it, or the state must have been locked since it was
    /// last known not to be compacted.
    pub(crate) fn new(shared: &Arc<Shared>, revision: i64, tenure: Tenure) -> Self {
        let mut table = shared.pins.0.lock();
        let id = PinId { revision, number: table.next_number };
        table.next_number += 1;
        table.pins.insert(id, tenure);
        Self { shared: Arc::downgrade(shared), id }
    }

    /// The oldest revision that stays readable.
    pub(crate) fn revision(&self) -> i64 {
        self.id.revision
    }

    pub(crate) fn is_held(&self) -> bool {
        self.shared.upgrade().is_some_and(|shared| shared.pins.0.lock().pins.contains_key(&self.id))
    }

    /// Runs a read of the pinned state. Fails with [`StoreError::Compacted`] if the pin has ended.
    pub(crate) fn read<T>(
        &self,
        read: impl FnOnce(&Shared) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let shared = self.shared.upgrade().ok_or(StoreError::Compacted)?;
        let result = read(&shared)?;
        // A pin that is still held was held throughout, so the read has missed no version.
        if self.is_held() { Ok(result) } else { Err(StoreError::Compacted) }
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        if let Some(shared) = self.shared.upgrade() {
            shared.pins.0.lock().pins.remove(&self.id);
            shared.wake_writer(0); // a compaction may wait for it
        }
    }
}

impl Store {
    /// Returns the oldest revision that a [`PinnedRange`](crate::PinnedRange) or an
    /// [`OversizedRevision`](crate::OversizedRevision) keeps readable. Compaction removes no data
    /// beyond it.
    #[must_use]
    pub fn oldest_pin(&self) -> Option<i64> {
        let shared = self.shared();
        let table = shared.pins.0.lock();
        table.pins.iter().find(|(_, tenure)| **tenure == Tenure::Releasable).map(|it| it.0.revision)
    }

    /// Ends those [pins](Self::oldest_pin) that delay a compaction at `revision`. Their reads then
    /// fail with [`StoreError::Compacted`].
    pub fn release_pins(&self, revision: i64) {
        let shared = self.shared();
        let remains = |id: &PinId, tenure: &mut Tenure| {
            revision <= id.revision || *tenure == Tenure::UntilDropped
        };
        shared.pins.0.lock().pins.retain(remains);
        shared.wake_writer(0);
    }
}
