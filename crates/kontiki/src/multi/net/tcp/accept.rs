//! Incoming connections. They wait only for the engine, never for a group.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::Arc,
    time::Duration,
};

use bytes::BytesMut;
use kontiki_log::shared::HostId;
use tokio::{
    sync::{Mutex, Semaphore},
    task::{AbortHandle, JoinSet},
    time::{sleep, timeout},
};
use tracing::Instrument;

use super::{
    Shared,
    hello::{self, Accepted, HelloError},
};
use crate::{
    codec::frame::take_frame,
    multi::FrameSink,
    transport::tcp::{
        Arrival, Listener,
        keepalive::{Keepalive, PING, PING_INTERVAL},
        stream::{Reader, Stream, split},
    },
};

/// The maximum number of concurrent handshakes. Further connections wait in the listen backlog.
const HANDSHAKES_MAX: usize = 256;

/// The pause after a failed `accept`, which usually means that file descriptors have run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The connections that are kept per peer and lane. A peer's old connection never closes after a
/// power failure, but a second process with the same host ID must not evict the real host's.
const LANE_CONNECTIONS_MAX: usize = 4;

const READ_BYTES: usize = 64 << 10;

pub(super) async fn run(shared: Arc<Shared>, listener: Listener, sink: FrameSink) {
    let (mut handshakes, mut readers) = (JoinSet::new(), JoinSet::new());
    let mut current: BTreeMap<(HostId, u8), VecDeque<AbortHandle>> = BTreeMap::new();
    let mut last_error = String::new();
    loop {
        let error = tokio::select! {
            accepted = listener.accept(), if handshakes.len() < HANDSHAKES_MAX => match accepted {
                Ok(arrival) => {
                    handshakes.spawn(handshake(Arc::clone(&shared), arrival));
                    continue;
                }
                Err(error) => {
                    sleep(ACCEPT_BACKOFF).await;
                    error
                }
            },
            Some(Ok(result)) = handshakes.join_next() => match result {
                Ok((accepted, stream)) => {
                    shared.outdated.on_accepted(accepted.from.0);
                    shared.peer_connected.notify_waiters();
                    let read = serve(Arc::clone(&shared), accepted, stream, sink.clone());
                    let open = current.entry((accepted.from, accepted.lane)).or_default();
                    open.retain(|reader| !reader.is_finished());
                    if open.len() == LANE_CONNECTIONS_MAX && let Some(oldest) = open.pop_front() {
                        oldest.abort();
                    }
                    open.push_back(readers.spawn(read.in_current_span()));
                    continue;
                }
                Err(HelloError::Outdated(host)) => {
                    shared.outdated.on_refused(host.0);
                    continue;
                }
                Err(HelloError::Io(error)) => error,
            },
            Some(_) = readers.join_next() => continue,
        };
        let error = error.to_string();
        if error != last_error {
            tracing::warn!(error, "cannot accept a host connection");
            last_error = error;
        }
    }
}

async fn handshake(
    shared: Arc<Shared>,
    arrival: Arrival,
) -> Result<(Accepted, Stream), HelloError> {
    let greet = async {
        arrival.tune()?;
        let mut stream =
            shared.settings.connector.accept(arrival.stream, arrival.origin.ip()).await?;
        Ok((hello::receive(&mut stream, &shared.settings).await?, stream))
    };
    timeout(hello::TIMEOUT, greet).await.map_err(io::Error::from)?
}

/// Receives frames until the connection ends. The peer then reconnects and reports the failure.
async fn serve(shared: Arc<Shared>, accepted: Accepted, stream: Stream, sink: FrameSink) {
    let _open = shared.open.register(accepted.from);
    let (reader, writer) = split(stream);
    let writer = Mutex::new(writer);
    let keepalive = Keepalive::new(PING_INTERVAL);
    tokio::select! {
        biased;
        () = read_frames(&shared, accepted.from, reader, &keepalive, sink) => {}
        _ = keepalive.expired() => {}
        _ = keepalive.echo(&writer) => {}
    }
}

async fn read_frames(
    shared: &Shared,
    from: HostId,
    mut reader: Reader,
    keepalive: &Keepalive,
    sink: FrameSink,
) {
    let capacity = shared.settings.queue_bytes_max;
    let (permits, mut buf) = (Arc::new(Semaphore::new(capacity)), BytesMut::new());
    loop {
        match take_frame(&mut buf, shared.settings.frame_bytes_max) {
            Ok(Some(frame)) if *frame == *PING => {}
            Ok(Some(frame)) => {
                let bytes = u32::try_from(frame.len().min(capacity)).unwrap_or(u32::MAX);
                let permit = Arc::clone(&permits).acquire_many_owned(bytes).await.ok();
                sink.deliver(from, frame, permit);
            }
            Ok(None) => {
                buf.reserve(READ_BYTES);
                if !keepalive.read(&mut reader, &mut buf).await.is_ok_and(|read| 0 < read) {
                    return;
                }
            }
            Err(error) => {
                let peer = from.0;
                return tracing::warn!(peer, %error, "closing connection");
            }
        }
    }
}
