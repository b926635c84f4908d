//! The parts that all simulations share: virtual time, randomness, scheduling, finite resources and
//! the minimizer.
//!
//! None of them reads a real clock or starts a thread.

mod channel;
mod clock;
mod events;
mod fifo;
mod meter;
mod minimize;
mod rng;
#[cfg_attr(not(feature = "server"), expect(dead_code, reason = "the server uses all methods"))]
mod tasks;
#[cfg(feature = "server")]
mod threads;
mod timers;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub(crate) use channel::{Channel, UNLIMITED};
pub(crate) use clock::{Clock, nanos};
pub(crate) use events::{EventId, EventQueue};
pub(crate) use fifo::Fifo;
pub(crate) use meter::{Meter, MeteredDisk, Usage};
pub(crate) use minimize::{Candidate, Search};
pub use minimize::{Shrunk, kind_of};
pub(crate) use rng::splitmix;
pub use rng::{Dice, Draws, Stream};
pub(crate) use tasks::{TaskFuture, Tasks, Wakeups, poll_once};
#[cfg(feature = "server")]
pub(crate) use threads::ThreadPool;
pub(crate) use timers::Timers;

/// Locks a mutex even if it is poisoned, because simulated code may panic on purpose.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
