//! An unbounded queue that its owner drains in batches. It uses no memory while it is empty.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::Waker,
};

/// A multi-producer queue. Clones share the same items.
pub(crate) struct Mailbox<T>(Arc<Mutex<State<T>>>);

struct State<T> {
    items: Vec<T>,
    waker: Option<Waker>,
    is_closed: bool,
}

impl<T> Mailbox<T> {
    pub(crate) fn push(&self, item: T) {
        self.extend([item]);
    }

    /// Adds items and wakes the owner. A closed mailbox drops them.
    pub(crate) fn extend(&self, items: impl IntoIterator<Item = T>) {
        let mut state = self.lock();
        if state.is_closed {
            drop(state); // dropping an item may push another
            return drop(items);
        }
        state.items.extend(items);
        let waker = if state.items.is_empty() { None } else { state.waker.take() };
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Removes all items. The next one wakes `waker`.
    pub(crate) fn take(&self, waker: &Waker) -> Vec<T> {
        let mut state = self.lock();
        if state.waker.as_ref().is_none_or(|known| !known.will_wake(waker)) {
            state.waker = Some(waker.clone());
        }
        std::mem::take(&mut state.items)
    }

    /// Removes all items and rejects further ones.
    pub(crate) fn close(&self) -> Vec<T> {
        let mut state = self.lock();
        (state.is_closed, state.waker) = (true, None);
        std::mem::take(&mut state.items)
    }

    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> Default for Mailbox<T> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(State { items: Vec::new(), waker: None, is_closed: false })))
    }
}

impl<T> Clone for Mailbox<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> fmt::Debug for Mailbox<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mailbox").finish_non_exhaustive()
    }
}
