//! Passes proposals to the event loop, and their results back, in batches.
//!
//! A caller takes a slot for its result, and adds its command to the open batch. Only the first command
//! of a batch uses the request queue, which keeps proposals in order with other requests. The event loop
//! takes the lock once to collect a batch, and once per turn to fill in the results.

use std::{
    collections::VecDeque,
    mem,
    panic::AssertUnwindSafe,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    task::{Poll, Waker},
    time::Duration,
};

use tokio::runtime::{Handle, Id};

use super::{
    queue_budget::QueueBudget,
    request::{Deadline, Proposed, REQUESTS_MAX, SubmitError, TURN_MAX},
};
use crate::clock::Clock;

/// The number of slots that a node retains after a burst.
const IDLE_SLOTS: usize = 8192;

/// The side of the handles. `T` is the result of a proposal.
pub(crate) struct Intake<T> {
    state: Mutex<State<T>>,
    /// Whether no other request was queued after the last batch.
    is_open: AtomicBool,
    budget: Arc<QueueBudget>,
    /// The node's request timeout, if its clock follows its runtime.
    timeout: Option<Duration>,
    clock: AssertUnwindSafe<Arc<dyn Clock>>,
    #[cfg_attr(not(feature = "serde"), expect(dead_code, reason = "only typed requests use it"))]
    pub(crate) entry_bytes_max: usize,
    /// The runtime of the event loop, from its first batch on.
    runtime: OnceLock<Option<Id>>,
}

/// The settings of a node that its callers need.
#[derive(Clone, Copy, Default)]
pub(crate) struct NodeLimits {
    pub(crate) request_timeout: Duration,
    pub(crate) entry_bytes_max: usize,
}

fn current_runtime() -> Option<Id> {
    Handle::try_current().ok().map(|runtime| runtime.id())
}

struct State<T> {
    queued: VecDeque<(SlotId, Proposed)>,
    /// Divides `queued` into batches of these lengths.
    batches: VecDeque<usize>,
    slots: Vec<Slot<T>>,
    free: Vec<SlotId>,
    is_closed: bool,
}

#[derive(Clone, Copy)]
pub(crate) struct SlotId(usize);

/// A slot is reused once both the caller and the event loop have finished with it.
enum Slot<T> {
    /// It is free, its caller has gone, or the node has stopped.
    Unwatched,
    Waiting(Waker),
    Done(T),
}

/// Whether commands are refused if they exceed the byte limit.
#[derive(Clone, Copy)]
pub(crate) enum Limit {
    Enforced,
    /// For the library's own entries, which an overload must not starve.
    #[cfg(feature = "serde")]
    Waived,
}

impl<T> Intake<T> {
    /// Reserves room for commands of `bytes` in total, which the caller must then push. `announce` adds a
    /// new batch to the request queue.
    #[inline]
    pub(crate) fn reserve(
        &self,
        bytes: usize,
        limit: Limit,
        announce: impl FnOnce() -> Result<(), SubmitError>,
    ) -> Result<OpenBatch<'_, T>, SubmitError> {
        let mut state = self.lock();
        if state.is_closed {
            return Err(SubmitError::Stopped);
        }
        match limit {
            Limit::Enforced
                if state.queued.len() < REQUESTS_MAX && self.budget.try_acquire(bytes) => {}
            Limit::Enforced => return Err(SubmitError::Busy),
            #[cfg(feature = "serde")]
            Limit::Waived => self.budget.acquire(bytes),
        }
        let has_room = state.batches.back().is_some_and(|length| *length < TURN_MAX);
        if !has_room || !self.is_open.load(Ordering::SeqCst) {
            // In this order, a request that follows the announcement always ends the batch.
            self.is_open.store(true, Ordering::SeqCst);
            if let Err(error) = announce() {
                self.end_batch();
                self.budget.release(bytes);
                return Err(error);
            }
            state.batches.push_back(0);
        }
        Ok(OpenBatch { intake: self, state })
    }

    /// Returns the size above which [`reserve`](Self::reserve) always refuses.
    pub(crate) fn bytes_max(&self) -> usize {
        self.budget.bytes_max()
    }

    /// Returns the time in which a proposal completes. A caller on another runtime has no such
    /// guarantee, because the node's runtime may be blocked while its own timers run.
    pub(crate) fn guaranteed_timeout(&self) -> Option<Duration> {
        let runtime = (*self.runtime.get()?)?;
        self.timeout.filter(|_| current_runtime() == Some(runtime))
    }

    /// Returns the deadline that the node reaches after `time`.
    pub(crate) fn deadline_after(&self, time: Duration) -> Deadline {
        Deadline::Node(self.clock.now() + time)
    }

    /// Call this after queuing another request, so that no later command overtakes it.
    pub(crate) fn end_batch(&self) {
        self.is_open.store(false, Ordering::SeqCst);
    }

    #[inline]
    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Locks the intake, so drop it before any [`Ticket`].
pub(crate) struct OpenBatch<'a, T> {
    intake: &'a Intake<T>,
    state: MutexGuard<'a, State<T>>,
}

impl<'a, T> OpenBatch<'a, T> {
    /// Queues a command, whose result wakes `waker`.
    #[inline]
    pub(crate) fn push(&mut self, proposed: Proposed, waker: &Waker) -> Ticket<'a, T> {
        let state = &mut *self.state;
        let slot = state.free.pop().unwrap_or_else(|| {
            state.slots.push(Slot::Unwatched);
            SlotId(state.slots.len() - 1)
        });
        state.slots[slot.0] = Slot::Waiting(waker.clone());
        state.queued.push_back((slot, proposed));
        *state.batches.back_mut().expect("`reserve` has opened a batch") += 1;
        Ticket { intake: self.intake, slot: Some(slot) }
    }
}

/// The claim to the result of a proposal. Dropping it cancels the proposal.
pub(crate) struct Ticket<'a, T> {
    intake: &'a Intake<T>,
    slot: Option<SlotId>,
}

impl<T> Ticket<'_, T> {
    /// The result is `None` if the node has stopped.
    #[inline]
    pub(crate) fn poll_result(&mut self, waker: &Waker) -> Poll<Option<T>> {
        let slot = self.slot.expect("polled after completion");
        let mut state = self.intake.lock();
        match mem::replace(&mut state.slots[slot.0], Slot::Unwatched) {
            Slot::Done(result) => {
                state.free.push(slot);
                self.slot = None;
                Poll::Ready(Some(result))
            }
            Slot::Waiting(former) => {
                state.slots[slot.0] = Slot::Waiting(waker.clone());
                drop((state, former)); // in this order, because a waker may own other tickets
                Poll::Pending
            }
            Slot::Unwatched => Poll::Ready(None),
        }
    }

    fn cancel(&self, slot: SlotId) {
        let mut state = self.intake.lock();
        let former = mem::replace(&mut state.slots[slot.0], Slot::Unwatched);
        if matches!(former, Slot::Done(_)) {
            state.free.push(slot);
        }
        drop((state, former)); // in this order, because dropping a response may run any code
    }
}

impl<T> Drop for Ticket<'_, T> {
    #[inline]
    fn drop(&mut self) {
        if let Some(slot) = self.slot {
            self.cancel(slot);
        }
    }
}

/// The side of the event loop. Dropping it fails all proposals.
pub(crate) struct Collector<T> {
    intake: Arc<Intake<T>>,
    /// The rest of the batch that was collected last.
    batch: VecDeque<(SlotId, Proposed)>,
    results: Vec<(SlotId, T)>,
    wakers: Vec<Waker>,
}

impl<T> Collector<T> {
    pub(crate) fn new(budget: Arc<QueueBudget>, clock: Arc<dyn Clock>, limits: NodeLimits) -> Self {
        let state = Mutex::new(State {
            queued: VecDeque::new(),
            batches: VecDeque::new(),
            slots: Vec::new(),
            free: Vec::new(),
            is_closed: false,
        });
        let intake = Arc::new(Intake {
            state,
            is_open: AtomicBool::new(false),
            budget,
            timeout: clock.follows_runtime().then_some(limits.request_timeout),
            clock: AssertUnwindSafe(clock),
            entry_bytes_max: limits.entry_bytes_max,
            runtime: OnceLock::new(),
        });
        Self { intake, batch: VecDeque::new(), results: Vec::new(), wakers: Vec::new() }
    }

    pub(crate) fn intake(&self) -> Arc<Intake<T>> {
        Arc::clone(&self.intake)
    }

    /// Call this before reading the clock, so that no command is newer than the time of its batch.
    pub(crate) fn end_batch(&self) {
        self.intake.end_batch();
    }

    /// Takes the oldest batch, whose commands [`next`](Self::next) then returns.
    pub(crate) fn collect_batch(&mut self) {
        self.intake.runtime.get_or_init(current_runtime);
        let mut canceled = Vec::new();
        let mut state = self.intake.lock();
        let length = state.batches.pop_front().unwrap_or(0);
        if state.batches.is_empty() {
            mem::swap(&mut self.batch, &mut state.queued);
        } else {
            self.batch.extend(state.queued.drain(..length));
        }
        let mut bytes = 0;
        self.batch.retain_mut(|(slot, proposed)| {
            bytes += proposed.command.len();
            // A caller that has given up may already have written a newer value.
            let is_awaited = matches!(state.slots[slot.0], Slot::Waiting(_));
            if !is_awaited {
                state.free.push(*slot);
                canceled.push(mem::take(proposed)); // dropped without the lock
            }
            is_awaited
        });
        self.intake.budget.release(bytes);
    }

    /// Each command needs exactly one call of [`complete`](Self::complete).
    #[inline]
    pub(crate) fn next(&mut self) -> Option<(SlotId, Proposed)> {
        self.batch.pop_front()
    }

    pub(crate) fn is_canceled(&self, slot: SlotId) -> bool {
        matches!(self.intake.lock().slots[slot.0], Slot::Unwatched)
    }

    /// Returns the number of queued commands that have no place of their own in the request queue.
    pub(crate) fn batched_count(&self) -> usize {
        let state = self.intake.lock();
        state.queued.len().saturating_sub(state.batches.len())
    }

    /// Records a result for the next call of [`deliver`](Self::deliver).
    #[inline]
    pub(crate) fn complete(&mut self, slot: SlotId, result: T) {
        self.results.push((slot, result));
    }

    pub(crate) fn deliver(&mut self) {
        if self.results.is_empty() {
            return;
        }
        let mut unwanted = Vec::new();
        let mut state = self.intake.lock();
        for (slot, result) in self.results.drain(..) {
            let place = &mut state.slots[slot.0];
            match mem::replace(place, Slot::Done(result)) {
                Slot::Waiting(waker) => self.wakers.push(waker),
                Slot::Unwatched => {
                    unwanted.push(mem::replace(place, Slot::Unwatched));
                    state.free.push(slot);
                }
                Slot::Done(_) => unreachable!("a proposal has two results"),
            }
        }
        drop(state);
        self.wakers.drain(..).for_each(Waker::wake);
    }

    /// Frees the buffers that a burst has left behind.
    pub(crate) fn release_excess(&mut self) {
        if IDLE_SLOTS < self.intake.lock().slots.len() {
            self.release_memory();
        }
    }

    /// Frees unused capacity. The slots stay while any proposal is pending.
    pub(crate) fn release_memory(&mut self) {
        let mut state = self.intake.lock();
        if state.free.len() == state.slots.len() {
            state.slots = Vec::new();
            state.free = Vec::new();
        }
        state.queued.shrink_to_fit();
        state.batches.shrink_to_fit();
        self.batch.shrink_to_fit();
        self.results.shrink_to_fit();
        self.wakers.shrink_to_fit();
    }
}

impl<T> Drop for Collector<T> {
    fn drop(&mut self) {
        self.deliver();
        let mut state = self.intake.lock();
        state.is_closed = true;
        for place in &mut state.slots {
            match mem::replace(place, Slot::Unwatched) {
                Slot::Waiting(waker) => self.wakers.push(waker),
                other => *place = other,
            }
        }
        let queued = mem::take(&mut state.queued);
        drop(state);
        // Other groups may share the budget.
        self.intake.budget.release(queued.iter().map(|(_, proposed)| proposed.command.len()).sum());
        self.wakers.drain(..).for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use super::*;

    fn collector(budget: Arc<QueueBudget>) -> Collector<u8> {
        Collector::new(budget, Arc::new(crate::clock::MonotonicClock::new()), NodeLimits::default())
    }

    fn submit<'a>(
        intake: &'a Intake<u8>,
        command: &'static str,
    ) -> Result<Ticket<'a, u8>, SubmitError> {
        let proposed = Proposed { command: command.into(), ..Proposed::default() };
        Ok(intake.reserve(command.len(), Limit::Enforced, || Ok(()))?.push(proposed, Waker::noop()))
    }

    /// Responds to each command of the next batch with its first byte.
    fn echo(collector: &mut Collector<u8>) -> Vec<u8> {
        collector.collect_batch();
        let respond = || {
            let (slot, Proposed { command, .. }) = collector.next()?;
            collector.complete(slot, command[0]);
            Some(command[0])
        };
        iter::from_fn(respond).collect()
    }

    #[test]
    fn a_batch_omits_canceled_commands_and_ends_at_another_request() {
        let mut collector = collector(Arc::new(QueueBudget::new(4)));
        let intake = collector.intake();
        let [_first, second, _third] = ["a", "b", "c"].map(|text| submit(&intake, text).unwrap());
        intake.end_batch();
        let _last = submit(&intake, "d").unwrap();
        drop(second);
        assert_eq!(submit(&intake, "e").err(), Some(SubmitError::Busy));
        assert_eq!([echo(&mut collector), echo(&mut collector)], [&b"ac"[..], b"d"]);
        assert!(submit(&intake, "four").is_ok());
    }

    #[test]
    fn a_late_result_does_not_reach_the_next_caller() {
        let mut collector = collector(Arc::new(QueueBudget::new(4)));
        let intake = collector.intake();
        let first = submit(&intake, "a").unwrap();
        echo(&mut collector);
        drop(first);
        let mut second = submit(&intake, "b").unwrap();
        collector.deliver();
        assert_eq!(second.poll_result(Waker::noop()), Poll::Pending);
        echo(&mut collector);
        collector.deliver();
        collector.release_memory();
        assert_eq!(second.poll_result(Waker::noop()), Poll::Ready(Some(b'b')));
        collector.release_memory();
        assert_eq!(intake.lock().slots.capacity(), 0);
    }

    #[test]
    fn stopping_keeps_results_and_returns_the_budget() {
        let budget = Arc::new(QueueBudget::new(4));
        let mut collector = collector(Arc::clone(&budget));
        let intake = collector.intake();
        assert!(intake.reserve(1, Limit::Enforced, || Err(SubmitError::Busy)).is_err());
        let mut answered = submit(&intake, "a").unwrap();
        echo(&mut collector);
        let mut queued = submit(&intake, "b").unwrap();
        drop(collector);
        assert_eq!(answered.poll_result(Waker::noop()), Poll::Ready(Some(b'a')));
        assert_eq!(queued.poll_result(Waker::noop()), Poll::Ready(None));
        assert_eq!(submit(&intake, "c").err(), Some(SubmitError::Stopped));
        assert!(budget.try_acquire(4));
    }
}
