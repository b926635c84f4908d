//! Detects a connection that is open but no longer delivers anything.
//!
//! TCP keepalive only shows that the next hop is alive, which may be a proxy that has stopped
//! reading. Both ends therefore send pings, and close a connection on which nothing arrives. A
//! timeout is no evidence that the peer has exited.

use std::{
    io,
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
    time::Duration,
};

use bytes::BytesMut;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    sync::Mutex,
    time::{Instant, Interval, MissedTickBehavior, interval_at},
};

use super::stream::Writer;
use crate::codec::frame::put_frame;

/// The payload of a ping frame. It is not a valid message of either peer protocol.
pub(crate) const PING: &[u8] = b"ping";

/// The interval between pings.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(1);

/// A connection is closed after this many intervals without input.
const SILENT_INTERVALS_MAX: u32 = 5;

/// The accepting side stops its pings after this many, so that the dialer notices a failure in either
/// direction at about the same time. The closure of a stalled connection may never reach it.
const ECHOED_INTERVALS_MAX: u32 = 2;

/// The liveness of one connection's input.
#[derive(Debug)]
pub(crate) struct Keepalive {
    interval: Duration,
    /// Whether a read is pending. While the node applies backpressure, silence means nothing.
    is_reading: AtomicBool,
    silent_intervals: AtomicU32,
}

impl Keepalive {
    pub(crate) fn new(interval: Duration) -> Self {
        Self { interval, is_reading: AtomicBool::new(false), silent_intervals: AtomicU32::new(0) }
    }

    /// Reads from the connection, and records that it is alive.
    pub(crate) async fn read<R: AsyncRead + Unpin>(
        &self,
        reader: &mut R,
        buf: &mut BytesMut,
    ) -> io::Result<usize> {
        self.is_reading.store(true, Ordering::Relaxed);
        let result = reader.read_buf(buf).await;
        self.is_reading.store(false, Ordering::Relaxed);
        self.silent_intervals.store(0, Ordering::Relaxed);
        result
    }

    /// Completes once the connection has been silent for too long.
    pub(crate) async fn expired(&self) -> io::Error {
        let mut ticks = ticks(self.interval);
        loop {
            ticks.tick().await;
            if self.is_reading.load(Ordering::Relaxed)
                && SILENT_INTERVALS_MAX <= self.silent_intervals.fetch_add(1, Ordering::Relaxed)
            {
                return io::Error::new(io::ErrorKind::TimedOut, "the peer has stopped sending");
            }
        }
    }

    /// Sends the pings of the accepting side, until a write fails. Another task that holds `writer`
    /// must send them itself.
    pub(crate) async fn echo(&self, writer: &Mutex<Writer>) -> io::Error {
        let mut frame = Vec::new();
        put_ping(&mut frame);
        let mut ticks = ticks(self.interval);
        loop {
            ticks.tick().await;
            if self.silent_intervals.load(Ordering::Relaxed) <= ECHOED_INTERVALS_MAX
                && let Ok(mut writer) = writer.try_lock()
                && let Err(error) = writer.write_all(&frame).await.and(writer.flush().await)
            {
                return error;
            }
        }
    }
}

/// Returns a timer on which a pause of this process counts as one interval.
pub(crate) fn ticks(interval: Duration) -> Interval {
    let mut ticks = interval_at(Instant::now() + interval, interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

pub(crate) fn put_ping(out: &mut Vec<u8>) {
    put_frame(out, |out| out.extend_from_slice(PING));
}

#[cfg(test)]
mod tests {
    use tokio::{io::duplex, time::timeout};

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn silence_counts_only_while_a_read_is_pending() {
        let (mut reader, _writer) = duplex(64);
        let mut buf = BytesMut::new();
        let keepalive = Keepalive::new(PING_INTERVAL);
        assert!(timeout(MINUTE, keepalive.expired()).await.is_err(), "under backpressure");
        let started = Instant::now();
        tokio::select! {
            _ = keepalive.read(&mut reader, &mut buf) => panic!("nothing was sent"),
            _ = keepalive.expired() => assert_eq!(started.elapsed(), 6 * PING_INTERVAL),
        }
    }
}
