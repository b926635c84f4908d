//! Admits incoming messages to the memory budget.
//!
//! Two limits apply in addition to the budget itself:
//!
//! - The incomplete messages of one connection take at most half of the small pool. A client that
//!   stops sending then leaves the other half to other clients.
//! - Request bytes that are in memory without being processed need a [`Charge`] from a separate
//!   backlog pool. These are the bytes of requests that wait for their turn, and large messages that
//!   a stream retains. Nothing waits for that pool: if it is full, the request is rejected.
//!
//! The duration of a message that keeps arriving slowly is not limited, so two such connections can
//! occupy the small pool.

use std::{
    pin::pin,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use tokio::{sync::OwnedSemaphorePermit, time};

use super::{Charge, Limits, Pool, Purpose, Share, WAIT_TIMEOUT};
use crate::status::Refusal;

/// A connection's part of the backlog holds at least this many stream windows.
const WAITING_MIN: usize = 64;

/// The limits of one connection.
#[derive(Debug)]
pub(super) struct Intake {
    receiving: Pool,
    backlog: Pool,
    /// Counts the calls to [`Share::on_received`].
    progress: AtomicUsize,
}

/// The memory for a message that is being received.
#[derive(Debug)]
pub(crate) struct Admission {
    charge: Charge,
    _receiving: OwnedSemaphorePermit,
}

impl Intake {
    pub(super) fn new(limits: Limits) -> Self {
        let bytes = limits.connection_bytes();
        Self { receiving: Pool::new(bytes / 2), backlog: Pool::new(bytes), progress: 0.into() }
    }
}

impl Admission {
    /// Call this once the message is complete.
    pub(crate) fn into_charge(self) -> Charge {
        self.charge
    }
}

impl Share {
    /// Reserves memory from the backlog pool.
    ///
    /// # Errors
    ///
    /// If the pool or the connection's part of it is full, or the member has no memory to spare.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<Charge, Refusal> {
        let own = &self.account.intake.backlog;
        let take =
            |pool: &Pool| pool.try_take(bytes.min(own.bytes())).ok_or(Refusal::TooManyRequests);
        let permits = [Some(take(&self.account.clients.backlog)?), None, Some(take(own)?)];
        let memory = self.try_charge(Purpose::Large, bytes).ok_or(Refusal::TooManyRequests)?;
        Ok(Charge { permits, memory })
    }

    /// Like [`reserve`](Self::reserve), for a message that has arrived and stays in use.
    pub(crate) fn retain(&self, bytes: usize) -> Result<Charge, Refusal> {
        let mut charge = self.reserve(bytes)?;
        charge.memory.set_allocated();
        Ok(charge)
    }

    /// Like [`take`](Self::take), for a caller that holds `held` uncharged bytes while it waits.
    ///
    /// # Errors
    ///
    /// On timeout, or if the backlog pool is full.
    pub(crate) async fn take_holding(&self, bytes: usize, held: usize) -> Result<Charge, Refusal> {
        if let Some(charge) = self.try_take(bytes) {
            return Ok(charge);
        }
        let _held = self.reserve(held)?;
        self.take(bytes).await
    }

    /// Like [`admit`](Self::admit), but returns `None` instead of waiting.
    pub(crate) fn try_admit(&self, bytes: usize) -> Option<Admission> {
        let _receiving = self.account.intake.receiving.try_take(bytes)?;
        Some(Admission { charge: self.try_take(bytes)?, _receiving })
    }

    /// Waits for the memory to receive a message.
    ///
    /// # Errors
    ///
    /// On timeout. The time that earlier messages of the connection take to arrive does not count.
    pub(crate) async fn admit(&self, bytes: usize) -> Result<Admission, Refusal> {
        let Intake { receiving, progress, .. } = &self.account.intake;
        let mut acquire = pin!(receiving.take(bytes));
        let _receiving = loop {
            let before = progress.load(Relaxed);
            match time::timeout(WAIT_TIMEOUT, &mut acquire).await {
                Ok(permit) => break permit,
                Err(_) if progress.load(Relaxed) != before => {}
                Err(_) => return Err(Refusal::TooManyRequests),
            }
        };
        Ok(Admission { charge: self.take(bytes).await?, _receiving })
    }

    /// The largest stream window that the budget allows. A request that waits for memory reserves up
    /// to one window.
    pub(crate) fn window_bytes_max(&self) -> u32 {
        u32::try_from(self.account.intake.backlog.bytes() / WAITING_MIN).unwrap_or(u32::MAX)
    }

    /// The number of calls to [`on_received`](Self::on_received) on this connection. It wraps.
    pub(crate) fn received_count(&self) -> usize {
        self.account.intake.progress.load(Relaxed)
    }

    /// Records that data of an admitted message has arrived, or that a request has left the
    /// connection's read buffer.
    pub(crate) fn on_received(&self) {
        self.account.intake.progress.fetch_add(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use super::*;
    use crate::memory::clients::Clients;

    const MIB: usize = 1 << 20;

    #[tokio::test(start_paused = true)]
    async fn the_backlog_is_limited_per_connection_and_in_total() {
        let budget = Clients::with_bytes(64 * MIB);
        let held: Vec<Vec<_>> = iter::repeat_with(|| budget.share())
            .map(|share| iter::from_fn(|| share.reserve(MIB).ok()).collect())
            .take(3)
            .collect();
        assert!(held.iter().map(Vec::len).eq([16, 16, 0]));

        let share = budget.share();
        let _all = share.take_holding(16 * MIB, MIB).await.expect("admission must not block");
        let began = time::Instant::now();
        assert_eq!(share.take_holding(MIB, MIB).await.unwrap_err(), Refusal::TooManyRequests);
        assert!(began.elapsed().is_zero());
    }
}
