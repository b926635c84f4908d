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

/// Sends encoded response frames, one or several at a time, with backpressure from the client.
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
    (answers, response(Body::Frames(Frames { frames, rest: Bytes::new(), method })))
}

/// The outgoing frames of a stream.
#[derive(Debug)]
pub(crate) struct Frames {
    frames: mpsc::Receiver<Result<Bytes, Status>>,
    /// The unsent part of the current frame.
    rest: Bytes,
    method: Option<Arc<Method>>,
}

impl Frames {
    /// Returns the next piece, or the trailers, which end the stream.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Frame<Bytes>> {
        if self.rest.is_empty() {
            let mut trailers = HeaderMap::with_capacity(2);
            match ready!(self.frames.poll_recv(cx)) {
                Some(Ok(frame)) => {
                    if let Some(method) = &self.method {
                        method.sent(count_messages(&frame));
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

/// Counts the messages in a sequence of frames.
fn count_messages(mut frames: &[u8]) -> u64 {
    let mut count = 0;
    while let Some(length) = announced(frames) {
        count += 1;
        frames = frames.get(HEADER_LEN + length..).unwrap_or_default();
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_in_their_frames() {
        let frames = [&[0, 0, 0, 0, 2, 7, 7][..], &[0; 5], &[0, 0, 0, 0, 1, 7]].concat();
        assert_eq!(count_messages(&frames), 3);
        assert_eq!(count_messages(&[]), 0);
    }
}
