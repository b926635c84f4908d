//! The signal that ends work whose result is no longer needed.

use std::{
    fmt, io,
    panic::AssertUnwindSafe,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use super::SpaceProbe;
use crate::{machine::cancellation::Cancellation, platform::lock};

/// A fast disk takes a few megabytes in this time.
const SPACE_INTERVAL: Duration = Duration::from_millis(2);

/// Set once the caller has left, a rehearsal has reached its limit of time or space, or the node has
/// stopped.
#[derive(Clone, Default)]
pub struct Interrupt {
    flag: Cancellation,
    caller: Option<Cancellation>,
    deadline: Option<Instant>,
    space: Option<Arc<SpaceLimit>>,
}

struct SpaceLimit {
    probe: AssertUnwindSafe<SpaceProbe>,
    free_min: u64,
    measured_at: Mutex<Instant>,
    is_reached: AtomicBool,
}

impl Interrupt {
    pub(super) fn new(flag: Cancellation) -> Self {
        Self { flag, ..Self::default() }
    }

    /// Returns an interrupt that is also set after `timeout`.
    #[doc(hidden)] // public for `kontiki-sqlite`
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { deadline: Instant::now().checked_add(timeout), ..self.clone() }
    }

    pub(super) fn with_caller(self, caller: &Self) -> Self {
        Self { caller: Some(caller.flag.clone()), ..self }
    }

    /// Returns an interrupt that is also set once less than `free_min` bytes are free.
    pub(super) fn with_space_limit(self, probe: &SpaceProbe, free_min: u64) -> Self {
        let limit = SpaceLimit {
            probe: AssertUnwindSafe(Arc::clone(probe)),
            free_min,
            measured_at: Mutex::new(Instant::now()),
            is_reached: AtomicBool::new(false),
        };
        Self { space: Some(Arc::new(limit)), ..self }
    }

    /// Returns whether the work should end. The flag is never cleared.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.flag.is_canceled()
            || self.caller.as_ref().is_some_and(Cancellation::is_canceled)
            || self.is_overdue()
            || self.space.as_ref().is_some_and(|limit| limit.measure(SPACE_INTERVAL))
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= Instant::now())
    }

    pub(super) fn is_out_of_space(&self) -> bool {
        self.space.as_ref().is_some_and(|limit| limit.measure(Duration::ZERO))
    }

    /// Checks that the work may continue.
    ///
    /// # Errors
    ///
    /// Fails if the flag is set.
    pub fn check(&self) -> io::Result<()> {
        // Callers would retry the kind `Interrupted`.
        if self.is_set() { Err(io::Error::other("the operation was interrupted")) } else { Ok(()) }
    }
}

impl SpaceLimit {
    fn measure(&self, interval: Duration) -> bool {
        let mut measured_at = lock(&self.measured_at);
        if interval <= measured_at.elapsed() {
            *measured_at = Instant::now();
            let is_reached = (self.probe.0)().is_some_and(|space| space.free < self.free_min);
            self.is_reached.fetch_or(is_reached, Relaxed);
        }
        self.is_reached.load(Relaxed)
    }
}

impl fmt::Debug for Interrupt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Interrupt").field("deadline", &self.deadline).finish_non_exhaustive()
    }
}

/// Sets its interrupt when it is dropped.
#[derive(Default)]
pub(super) struct InterruptOnDrop(Interrupt);

impl InterruptOnDrop {
    pub(super) fn interrupt(&self) -> Interrupt {
        self.0.clone()
    }
}

impl Drop for InterruptOnDrop {
    fn drop(&mut self) {
        self.0.flag.cancel();
    }
}
