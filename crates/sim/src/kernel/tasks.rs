//! A single-threaded task executor that leaves the scheduling decisions to its owner.
//!
//! Wakeups form a *set*, so their order has no effect. This matters because tokio's watch channel
//! wakes its receivers in random order.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Wake, Waker},
};

use super::{Draws, lock};

/// The keys whose wakers have been woken. Clones share the set.
#[derive(Clone, Debug)]
pub(crate) struct Wakeups<K>(Arc<Mutex<BTreeSet<K>>>);

struct KeyWaker<K>(Wakeups<K>, K);

impl<K: Copy + Ord + Send + Sync + 'static> Wake for KeyWaker<K> {
    fn wake(self: Arc<Self>) {
        self.0.wake(self.1);
    }
}

impl<K> Default for Wakeups<K> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(BTreeSet::new())))
    }
}

impl<K: Copy + Ord + Send + Sync + 'static> Wakeups<K> {
    pub(crate) fn waker(&self, key: K) -> Waker {
        Arc::new(KeyWaker(self.clone(), key)).into()
    }

    pub(crate) fn wake(&self, key: K) {
        lock(&self.0).insert(key);
    }

    /// Removes the lowest key.
    pub(crate) fn pop(&self) -> Option<K> {
        lock(&self.0).pop_first()
    }

    /// Removes a random key.
    pub(crate) fn pop_random(&self, draws: &mut Draws) -> Option<K> {
        let mut woken = lock(&self.0);
        let keys: Vec<K> = woken.iter().copied().collect();
        if keys.is_empty() { None } else { woken.take(draws.pick(&keys)) }
    }
}

/// A set of tasks, each with a value of type `C`. Dropping it drops them all, as a crash does.
pub(crate) struct Tasks<C> {
    /// The IDs of the tasks that must be polled. It may include completed tasks.
    pub(crate) runnable: Wakeups<u64>,
    tasks: BTreeMap<u64, Task<C>>,
    next_id: u64,
}

struct Task<C> {
    future: Pin<Box<dyn Future<Output = ()>>>,
    waker: Waker,
    value: C,
}

impl<C> Default for Tasks<C> {
    fn default() -> Self {
        Self { runnable: Wakeups::default(), tasks: BTreeMap::new(), next_id: 0 }
    }
}

impl<C> Tasks<C> {
    /// Adds a runnable task.
    pub(crate) fn spawn(&mut self, value: C, future: Pin<Box<dyn Future<Output = ()>>>) {
        let id = self.next_id;
        self.next_id += 1;
        self.runnable.wake(id);
        self.tasks.insert(id, Task { future, waker: self.runnable.waker(id), value });
    }

    /// Returns the value of a task that has not completed.
    pub(crate) fn get(&self, id: u64) -> Option<&C> {
        self.tasks.get(&id).map(|task| &task.value)
    }

    /// Polls a task, and drops it if it completes.
    pub(crate) fn poll(&mut self, id: u64) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        if task.future.as_mut().poll(&mut Context::from_waker(&task.waker)).is_ready() {
            self.tasks.remove(&id);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.tasks.clear();
    }
}
