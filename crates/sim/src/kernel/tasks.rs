//! A single-threaded task executor that leaves the scheduling decisions to its owner.
//!
//! Wakeups form a *set*, so their order has no effect unless the owner asks for it. This matters
//! because tokio's watch channel wakes its receivers in random order.

use std::{
    collections::BTreeMap,
    pin::{Pin, pin},
    sync::{Arc, Mutex},
    task::{Context, Poll, Wake, Waker},
};

use tokio::task::coop::unconstrained;

use super::{Draws, lock};

/// The keys whose wakers have been woken. Clones share the set.
#[derive(Clone, Debug)]
pub(crate) struct Wakeups<K>(Arc<Mutex<Woken<K>>>);

#[derive(Debug)]
struct Woken<K> {
    /// Each key has the serial number of its first wakeup.
    keys: BTreeMap<K, u64>,
    serial: u64,
}

struct KeyWaker<K>(Wakeups<K>, K);

impl<K: Copy + Ord + Send + Sync + 'static> Wake for KeyWaker<K> {
    fn wake(self: Arc<Self>) {
        self.0.wake(self.1);
    }
}

impl<K> Default for Wakeups<K> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Woken { keys: BTreeMap::new(), serial: 0 })))
    }
}

impl<K: Copy + Ord + Send + Sync + 'static> Wakeups<K> {
    pub(crate) fn waker(&self, key: K) -> Waker {
        Arc::new(KeyWaker(self.clone(), key)).into()
    }

    pub(crate) fn wake(&self, key: K) {
        let woken = &mut *lock(&self.0);
        woken.serial += 1;
        woken.keys.entry(key).or_insert(woken.serial);
    }

    /// Removes the lowest key.
    pub(crate) fn pop(&self) -> Option<K> {
        lock(&self.0).keys.pop_first().map(|(key, _)| key)
    }

    /// Removes the key that was woken first. This is deterministic only if no two keys wait for the
    /// same watch channel.
    pub(crate) fn pop_earliest(&self) -> Option<K> {
        let keys = &mut lock(&self.0).keys;
        let (&key, _) = keys.iter().min_by_key(|(_, serial)| **serial)?;
        keys.remove(&key).map(|_| key)
    }

    /// Removes a random key.
    pub(crate) fn pop_random(&self, draws: &mut Draws) -> Option<K> {
        let keys = &mut lock(&self.0).keys;
        let candidates: Vec<K> = keys.keys().copied().collect();
        if candidates.is_empty() {
            return None;
        }
        keys.remove_entry(draws.pick(&candidates)).map(|(key, _)| key)
    }
}

/// Polls without tokio's task budget, because a simulation may run inside an async test.
pub(crate) fn poll_once<F: Future>(future: F, waker: &Waker) -> Poll<F::Output> {
    pin!(unconstrained(future)).poll(&mut Context::from_waker(waker))
}

/// A set of tasks, each with a value of type `C` and an output of type `T`. Dropping it drops them
/// all, as a crash does.
pub(crate) struct Tasks<C, T = ()> {
    /// The IDs of the tasks that must be polled. It may include completed tasks.
    pub(crate) runnable: Wakeups<u64>,
    tasks: BTreeMap<u64, Task<C, T>>,
    next_id: u64,
}

pub(crate) type TaskFuture<T> = Pin<Box<dyn Future<Output = T>>>;

struct Task<C, T> {
    future: TaskFuture<T>,
    waker: Waker,
    value: C,
}

impl<C, T> Default for Tasks<C, T> {
    fn default() -> Self {
        Self { runnable: Wakeups::default(), tasks: BTreeMap::new(), next_id: 0 }
    }
}

impl<C, T> Tasks<C, T> {
    /// Adds a runnable task.
    pub(crate) fn spawn(&mut self, value: C, future: TaskFuture<T>) {
        let id = self.insert(value, future);
        self.runnable.wake(id);
    }

    /// Adds a task and polls it immediately. Returns its output if it completes without waiting.
    pub(crate) fn start(&mut self, value: C, future: TaskFuture<T>) -> Option<T> {
        let id = self.insert(value, future);
        self.resume(id).map(|(_, output)| output)
    }

    fn insert(&mut self, value: C, future: TaskFuture<T>) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        self.tasks.insert(id, Task { future, waker: self.runnable.waker(id), value });
        id
    }

    /// Returns the value of a task that has not completed.
    pub(crate) fn get(&self, id: u64) -> Option<&C> {
        self.tasks.get(&id).map(|task| &task.value)
    }

    /// Drops the tasks whose value matches. Returns whether there were any.
    pub(crate) fn cancel(&mut self, matches: impl Fn(&C) -> bool) -> bool {
        0 < self.tasks.extract_if(.., |_, task| matches(&task.value)).count()
    }

    /// Polls a task. If it completes, removes it and returns its value and its output.
    pub(crate) fn resume(&mut self, id: u64) -> Option<(C, T)> {
        let task = self.tasks.get_mut(&id)?;
        match poll_once(&mut task.future, &task.waker) {
            Poll::Ready(output) => self.tasks.remove(&id).map(|task| (task.value, output)),
            Poll::Pending => None,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.tasks.clear();
    }
}

impl<C> Tasks<C> {
    /// Polls a task without an output, and drops it if it completes.
    pub(crate) fn poll(&mut self, id: u64) {
        self.resume(id);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    #[test]
    fn outputs_can_be_collected_in_the_order_of_their_wakeups() {
        let mut tasks = Tasks::default();
        assert_eq!(tasks.start('a', Box::pin(async { 0 })), Some(0));
        let [b, c, d] = ['b', 'c', 'd'].map(|name| {
            let (sender, receiver) = oneshot::channel();
            assert_eq!(tasks.start(name, Box::pin(async { receiver.await.unwrap() })), None);
            sender
        });
        for (sender, output) in [(c, 1), (d, 2), (b, 3)] {
            sender.send(output).unwrap();
        }
        let next = || tasks.resume(tasks.runnable.pop_earliest()?);
        assert_eq!(Vec::from_iter(std::iter::from_fn(next)), [('c', 1), ('d', 2), ('b', 3)]);
        assert!(tasks.is_empty());
    }

    /// The budget would suspend the task, and defer its wakeup to a runtime that the simulation blocks.
    #[tokio::test]
    async fn a_task_has_no_budget_inside_a_tokio_runtime() {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        (0..1_000).for_each(|number| sender.send(number).unwrap());
        drop(sender);
        let mut tasks = Tasks::default();
        tasks.spawn((), Box::pin(async move { while receiver.recv().await.is_some() {} }));
        while let Some(id) = tasks.runnable.pop() {
            tasks.poll(id);
        }
        assert!(tasks.is_empty());
    }
}
