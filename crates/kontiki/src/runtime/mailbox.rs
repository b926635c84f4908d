//! An unbounded queue that its owner drains in batches. It uses no memory while it is empty.

use std::{
    cell::RefCell,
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

type Delivery = Box<dyn FnOnce() + Send>;

thread_local! {
    /// `Some` inside [`defer_deliveries`].
    static DEFERRED: RefCell<Option<Vec<Delivery>>> = const { RefCell::new(None) };
}

/// Runs `work`, and withholds everything that it sends to other threads through a mailbox. Calling
/// the returned functions in order delivers it. The simulator uses this to give a job a duration.
pub fn defer_deliveries<T>(work: impl FnOnce() -> T) -> (T, Vec<Box<dyn FnOnce() + Send>>) {
    /// Ends the deferral even if `work` panics.
    struct Reset;
    impl Drop for Reset {
        fn drop(&mut self) {
            drop(DEFERRED.take());
        }
    }
    let _reset = Reset;
    DEFERRED.set(Some(Vec::new()));
    let result = work();
    (result, DEFERRED.take().unwrap_or_default())
}

impl<T: Send + 'static> Mailbox<T> {
    pub(crate) fn push(&self, item: T) {
        self.extend([item]);
    }

    /// Adds items and wakes the owner. A closed mailbox drops them.
    pub(crate) fn extend(&self, items: impl IntoIterator<Item = T>) {
        // Items are also sent by destructors, which may run while the thread exits.
        if DEFERRED.try_with(|deferred| deferred.borrow().is_some()) == Ok(true) {
            let (mailbox, items) = (self.clone(), Vec::from_iter(items));
            let deliver: Delivery = Box::new(move || mailbox.deliver(items));
            return DEFERRED.with_borrow_mut(|all| all.get_or_insert_default().push(deliver));
        }
        self.deliver(items);
    }
}

impl<T> Mailbox<T> {
    fn deliver(&self, items: impl IntoIterator<Item = T>) {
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
