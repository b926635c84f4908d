//! One outgoing connection, which reconnects until the host stops.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::BytesMut;
use kontiki_log::shared::HostId;
use tokio::{
    io::AsyncWriteExt,
    sync::{mpsc, watch},
    time::{Instant, sleep, timeout},
};

use super::{
    Shared,
    hello::{self, HelloError},
};
use crate::{
    codec::frame::put_frame,
    multi::{FrameSink, HostLane},
    transport::tcp::{
        Endpoint,
        keepalive::{self, Keepalive, PING_INTERVAL},
        outage::Outage,
        stream::{Reader, Stream, Writer, split},
    },
};

const BACKOFF_MIN: Duration = Duration::from_millis(25);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Queued frames are coalesced into writes of about this size.
const WRITE_BYTES: usize = 256 << 10;

#[derive(Debug, Default)]
pub(super) struct LaneState {
    pub(super) is_connected: AtomicBool,
    pub(super) queued_bytes: AtomicUsize,
}

pub(super) struct Dialer {
    pub(super) shared: Arc<Shared>,
    pub(super) host: HostId,
    pub(super) lane: HostLane,
    pub(super) address: watch::Receiver<String>,
    pub(super) frames: mpsc::UnboundedReceiver<Vec<u8>>,
    pub(super) state: Arc<LaneState>,
}

impl Dialer {
    pub(super) async fn run(mut self, sink: FrameSink) {
        let mut outage = Outage::default();
        let (mut backoff, mut last_error) = (BACKOFF_MIN, String::new());
        loop {
            let address = self.address.borrow_and_update().clone();
            let started = Instant::now();
            let connected = timeout(hello::TIMEOUT, self.connect(&address)).await;
            let error =
                match connected.unwrap_or_else(|elapsed| Err(io::Error::from(elapsed).into())) {
                    Ok(stream) => {
                        (backoff, last_error) = (BACKOFF_MIN, String::new());
                        self.shared.outdated.on_accepted(self.host.0);
                        let error = self.serve(stream).await;
                        outage.on_closed(Instant::now(), true);
                        Some(error)
                    }
                    Err(HelloError::Outdated(host)) => {
                        self.shared.outdated.on_refused(host.0);
                        None
                    }
                    Err(HelloError::Io(error)) => {
                        if self.lane == HostLane::Control
                            && outage.on_failed(started, Instant::now(), &error)
                            && !self.shared.open.contains(self.host)
                        {
                            sink.peer_exited(self.host);
                        }
                        Some(error)
                    }
                };
            if self.frames.is_closed() {
                return;
            }
            if let Some(error) = error.map(|error| error.to_string())
                && self.lane == HostLane::Control
                && error != last_error
            {
                let peer = self.host.0;
                tracing::warn!(peer, address, error, "no connection to host");
                last_error = error;
            }
            if let Some(delay) = outage.take_delay(Instant::now()) {
                sleep(delay).await;
                continue;
            }
            sleep(BACKOFF_MIN).await;
            drop(timeout(backoff - BACKOFF_MIN, self.shared.peer_connected.notified()).await);
            backoff = BACKOFF_MAX.min(backoff * 2);
        }
    }

    async fn connect(&self, address: &String) -> Result<Stream, HelloError> {
        let settings = &self.shared.settings;
        let at = Endpoint::Name(address.as_str().into());
        let stream = settings.connector.dial(&at).await?;
        let mut stream =
            settings.connector.connect(stream, &at, std::slice::from_ref(address)).await?;
        hello::send(&mut stream, settings, self.host, self.lane).await?;
        Ok(stream)
    }

    /// Sends frames until the connection fails or the address changes.
    async fn serve(&mut self, stream: Stream) -> io::Error {
        let _open = self.shared.open.register(self.host);
        let Self { frames, state, address, .. } = self;
        // Frames for an earlier connection are outdated.
        while let Ok(frame) = frames.try_recv() {
            state.queued_bytes.fetch_sub(frame.len(), Ordering::Relaxed);
        }
        state.is_connected.store(true, Ordering::Relaxed);
        let (mut reader, mut writer) = split(stream);
        let keepalive = Keepalive::new(PING_INTERVAL);
        let error = tokio::select! {
            error = write_frames(frames, state, &mut writer) => error,
            error = discard_pings(&mut reader, &keepalive) => error,
            error = keepalive.expired() => error,
            _ = address.changed() => io::Error::other("the address has changed"),
        };
        state.is_connected.store(false, Ordering::Relaxed);
        error
    }
}

/// Reads until the connection ends. The peer sends nothing but pings after the handshake.
async fn discard_pings(reader: &mut Reader, keepalive: &Keepalive) -> io::Error {
    let mut buf = BytesMut::new();
    loop {
        match keepalive.read(reader, &mut buf).await {
            Ok(0) => return io::ErrorKind::UnexpectedEof.into(),
            Ok(_) => buf.clear(),
            Err(error) => return error,
        }
    }
}

async fn write_frames(
    frames: &mut mpsc::UnboundedReceiver<Vec<u8>>,
    state: &LaneState,
    writer: &mut Writer,
) -> io::Error {
    let mut buf = Vec::new();
    let mut pings = keepalive::ticks(PING_INTERVAL);
    loop {
        let mut next = tokio::select! {
            biased;
            first = frames.recv() => match first {
                None => return io::Error::other("the host has stopped"),
                first => first,
            },
            _ = pings.tick() => {
                keepalive::put_ping(&mut buf);
                None
            }
        };
        while let Some(frame) = next {
            state.queued_bytes.fetch_sub(frame.len(), Ordering::Relaxed);
            put_frame(&mut buf, |buf| buf.extend_from_slice(&frame));
            next = if buf.len() < WRITE_BYTES { frames.try_recv().ok() } else { None };
        }
        if let Err(error) = writer.write_all(&buf).await.and(writer.flush().await) {
            return error;
        }
        buf.clear();
        buf.shrink_to(2 * WRITE_BYTES);
    }
}
