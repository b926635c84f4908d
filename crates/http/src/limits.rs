//! Bounds the memory, the time and the connections that callers can use.

use std::{sync::Arc, time::Duration};

use axum::{
    body::{Body, HttpBody as _},
    extract::Request,
    http::{HeaderMap, StatusCode, header},
};
use http_body_util::{BodyExt as _, Limited};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

use crate::{
    platform,
    wire::{JSON, Refusal},
};

/// A command has up to 8 MiB by default, and JSON takes up to four characters for a byte.
pub(crate) const REQUEST_BYTES_MAX: usize = 32 << 20;

/// The time limit of a TLS handshake, of a request's headers, and of an idle connection.
pub(crate) const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a caller may leave a response unread.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);

const BODY_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECTIONS_MAX: usize = 8192;

/// Some Windows tools start UTF-8 text with it. RFC 8259 lets a JSON parser ignore it.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Returns the limit of one listener. Two full listeners leave file descriptors for the node's log.
pub(crate) fn connections_max() -> usize {
    platform::open_files_max()
        .map_or(CONNECTIONS_MAX, |files| (files / 3).clamp(2, CONNECTIONS_MAX))
}

/// Limits both the number and the total size of the requests of one kind.
pub(crate) struct Budget {
    kind: &'static str,
    bytes: Arc<Semaphore>,
    /// What even the smallest request costs.
    share: usize,
}

impl Budget {
    pub(crate) fn new(kind: &'static str, count: usize, bytes: usize) -> Self {
        Self { kind, bytes: Arc::new(Semaphore::new(bytes)), share: bytes / count }
    }

    /// Never waits, because the caller can use another server.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Refusal> {
        let cost = u32::try_from(bytes.max(self.share)).unwrap_or(u32::MAX);
        Arc::clone(&self.bytes).try_acquire_many_owned(cost).map_err(|_| {
            Refusal::unavailable(format!("too many {} in progress; retry later", self.kind))
        })
    }
}

/// Receives the bodies of requests.
pub(crate) struct BodyReader {
    bytes_max: usize,
    budget: Budget,
}

impl BodyReader {
    pub(crate) fn new(bytes_max: usize) -> Self {
        let total = 4 * bytes_max;
        Self { bytes_max, budget: Budget::new("uploads", total, total) }
    }

    /// Reads a JSON body.
    pub(crate) async fn read(&self, request: Request) -> Result<Vec<u8>, Refusal> {
        if !has_media_type(request.headers(), JSON) {
            discard(request.into_body());
            let reason = "the request needs the header `Content-Type: application/json`";
            return Err(Refusal::rejected(StatusCode::UNSUPPORTED_MEDIA_TYPE, reason));
        }
        let mut bytes = self.read_bytes(request.into_body()).await?;
        if bytes.starts_with(BYTE_ORDER_MARK) {
            bytes.drain(..BYTE_ORDER_MARK.len());
        }
        Ok(bytes)
    }

    pub(crate) async fn read_bytes(&self, mut body: Body) -> Result<Vec<u8>, Refusal> {
        match timeout(BODY_TIMEOUT, self.collect(&mut body)).await {
            Ok(result) => result.inspect_err(|_| discard(body)),
            Err(_) => Err(Refusal::unavailable("the request body did not arrive in time")
                .with_status(StatusCode::REQUEST_TIMEOUT)),
        }
    }

    async fn collect(&self, body: &mut Body) -> Result<Vec<u8>, Refusal> {
        self.check_size(body.size_hint().lower().try_into().unwrap_or(usize::MAX))?;
        // Only bytes that have arrived count, so a stalled upload takes little from the others.
        let mut reserved = self.budget.reserve(0)?;
        let mut bytes = Vec::new();
        while let Some(frame) = body.frame().await {
            let Ok(data) = frame.map_err(Refusal::invalid)?.into_data() else { continue };
            self.check_size(bytes.len() + data.len())?;
            reserved.merge(self.budget.reserve(data.len())?);
            bytes.extend_from_slice(&data);
        }
        Ok(bytes)
    }

    fn check_size(&self, bytes: usize) -> Result<(), Refusal> {
        if self.bytes_max < bytes {
            return Err(Refusal::rejected(
                StatusCode::PAYLOAD_TOO_LARGE,
                too_large(self.bytes_max),
            ));
        }
        Ok(())
    }
}

pub(crate) fn too_large(bytes_max: usize) -> String {
    format!("the request exceeds the limit of {bytes_max} bytes")
}

pub(crate) fn has_media_type(headers: &HeaderMap, expected: &str) -> bool {
    let value = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let media_type = value.and_then(|value| value.split(';').next());
    media_type.is_some_and(|name| name.trim().eq_ignore_ascii_case(expected))
}

/// Drains the body of a refused request in the background. Closing a socket with unread data resets
/// it, and a caller that is still sending would never see the refusal.
pub(crate) fn discard(body: Body) {
    if !body.is_end_stream() {
        let mut body = Limited::new(body, 2 * REQUEST_BYTES_MAX);
        let drain = async move { while let Some(Ok(_)) = body.frame().await {} };
        tokio::spawn(timeout(HEADER_TIMEOUT, drain));
    }
}
