//! The responses of a streaming RPC.

use std::{
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use http_body::Frame;
use tokio::sync::mpsc;
use tonic::Status;

use super::{Body, HEADER_LEN, PIECE_BYTES, Response, announced, response};
use crate::telemetry::metrics::Method;

/// Sends encoded response frames, one or several at a time, with backpressure from the client. If the
/// transport [allows](super::Delivery) it, a frame may also be sent in pieces. The first piece then
/// has the whole prefix.
///
/// Dropping it ends the stream with `OK`. Sending a status ends the stream with that status.
pub(crate) type ResponseSender = mpsc::Sender<Result<Bytes, Status>>;

/// Receives the frames, for callers that do not send them as a gRPC response.
pub(crate) type ResponseReceiver = mpsc::Receiver<Result<Bytes, Status>>;

/// Creates a response channel.
pub(crate) fn answers() -> (ResponseSender, ResponseReceiver) {
    mpsc::channel(1)
}

/// Creates a streaming response. Its messages are counted in the metrics of `method`.
pub(crate) fn stream(method: Option<Arc<Method>>) -> (ResponseSender, Response) {
    let (answers, frames) = answers();
    let frames = Frames { frames, rest: Bytes::new(), method, framing: Framing::default() };
    (answers, response(Body::Frames(frames)))
}

/// The outgoing frames of a stream.
#[derive(Debug)]
pub(crate) struct Frames {
    frames: mpsc::Receiver<Result<Bytes, Status>>,
    /// The unsent part of the current frame.
    rest: Bytes,
    method: Option<Arc<Method>>,
    framing: Framing,
}

impl Frames {
    /// Returns the next piece, or the trailers, which end the stream.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Frame<Bytes>> {
        if self.rest.is_empty() {
            let mut trailers = HeaderMap::with_capacity(2);
            match ready!(self.frames.poll_recv(cx)) {
                Some(Ok(frame)) => {
                    if let Some(method) = &self.method {
                        method.sent(self.framing.advance(&frame));
                    }
                    self.rest = frame;
                }
                Some(Err(status)) if status.add_header(&mut trailers).is_ok() => {
                    return Poll::Ready(Frame::trailers(trailers));
                }
                _ => {
                    trailers.insert("grpc-status", HeaderValue::from_static("0"));
                    return Poll::Ready(Frame::trailers(trailers));
                }
            }
        }
        let piece = self.rest.len().min(PIECE_BYTES);
        Poll::Ready(Frame::data(self.rest.split_to(piece)))
    }
}

/// Follows the message boundaries of a response stream.
#[derive(Debug, Default)]
pub(crate) struct Framing {
    /// The bytes that the current message still lacks.
    missing: usize,
}

impl Framing {
    pub(crate) fn is_between_messages(&self) -> bool {
        self.missing == 0
    }

    /// Passes over the next bytes, and returns the number of messages that begin in them.
    pub(crate) fn advance(&mut self, mut bytes: &[u8]) -> u64 {
        let mut count = 0;
        loop {
            let skipped = self.missing.min(bytes.len());
            self.missing -= skipped;
            bytes = &bytes[skipped..];
            let Some(length) = announced(bytes) else { return count };
            self.missing = length.saturating_add(HEADER_LEN);
            count += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_in_their_frames() {
        let frames = [&[0, 0, 0, 0, 2, 7, 7][..], &[0; 5], &[0, 0, 0, 0, 1, 7]].concat();
        let mut framing = Framing::default();
        assert_eq!(framing.advance(&frames), 3);
        assert_eq!(framing.advance(&[]), 0);
        assert_eq!(framing.advance(&[0, 0, 0, 0, 11, 7]), 1);
        assert_eq!(framing.advance(&[0; 5]), 0, "a piece that looks like a frame");
        assert!(!framing.is_between_messages());
        assert_eq!(framing.advance(&[0; 5]), 0);
        assert!(framing.is_between_messages());
    }
}
