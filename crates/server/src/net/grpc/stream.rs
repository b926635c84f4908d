//! Calls with more than one message, in either direction.

use std::{
    marker::PhantomData,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderValue};
use http_body::{Body as _, Frame};
use prost::Message;
use tokio::sync::mpsc;
use tonic::Status;

use super::{
    Body, HEADER_LEN, PIECE_BYTES, Request, Response, announced, cut_short, decompress,
    not_decoded, response,
};
use crate::{net::request_body::RequestBody, status::Failure, telemetry::metrics::Method};

/// What a client sends on a stream.
#[derive(Debug)]
pub(crate) struct Requests<M> {
    /// None if all of it is here.
    body: Option<RequestBody>,
    /// Replaces `body` under the simulator.
    channel: Option<mpsc::UnboundedReceiver<Bytes>>,
    received: BytesMut,
    encoding: Option<HeaderValue>,
    bytes_max: usize,
    method: Option<Arc<Method>>,
    of: PhantomData<fn() -> M>,
}

impl<M: Message + Default> Requests<M> {
    pub(crate) fn new(call: Request, bytes_max: usize) -> Self {
        let (head, body) = call.into_parts();
        let encoding = head.headers.get("grpc-encoding").cloned();
        let received = BytesMut::new();
        Self {
            body: Some(body),
            channel: None,
            received,
            encoding,
            bytes_max,
            method: None,
            of: PhantomData,
        }
    }

    /// A client that sends these messages, and no others.
    pub(crate) fn all(messages: &[Bytes]) -> Self {
        let mut received = BytesMut::new();
        for message in messages {
            received.put_u8(0);
            received.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
            received.put_slice(message);
        }
        let bytes_max = usize::MAX;
        Self {
            body: None,
            channel: None,
            received,
            encoding: None,
            bytes_max,
            method: None,
            of: PhantomData,
        }
    }

    pub(crate) fn from_channel(channel: mpsc::UnboundedReceiver<Bytes>) -> Self {
        Self { channel: Some(channel), ..Self::all(&[]) }
    }

    /// Each message counts for this method.
    pub(crate) fn counted(self, method: Option<Arc<Method>>) -> Self {
        Self { method, ..self }
    }

    /// The next message; `None` when the client has no more. Can be dropped and asked again.
    ///
    /// # Errors
    ///
    /// What the client is to hear, or that it has gone.
    pub(crate) async fn next(&mut self) -> Result<Option<M>, Failure> {
        loop {
            if let Some(message) = self.split()? {
                return Ok(Some(message));
            }
            if let Some(channel) = &mut self.channel
                && let Some(message) = channel.recv().await
            {
                self.received = Self::all(&[message]).received;
                continue;
            }
            let Some(body) = &mut self.body else { return Ok(None) };
            let frame = std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await;
            match frame.transpose().map_err(|error| Status::cancelled(error.to_string()))? {
                Some(frame) => {
                    if let Ok(data) = frame.into_data() {
                        self.received.extend_from_slice(&data);
                    }
                }
                None if self.received.is_empty() => return Ok(None),
                None => return Err(cut_short().into()),
            }
        }
    }

    /// The first message of what has come, if it is whole.
    fn split(&mut self) -> Result<Option<M>, Failure> {
        let Some(length) = announced(&self.received) else { return Ok(None) };
        let bytes_max = self.bytes_max;
        if bytes_max < length {
            let text = format!("grpc: received message larger than max ({length} vs. {bytes_max})");
            return Err(Status::resource_exhausted(text).into());
        }
        if self.received.len() < HEADER_LEN + length {
            return Ok(None);
        }
        let mut frame = self.received.split_to(HEADER_LEN + length).freeze();
        let is_compressed = frame[0] != 0;
        frame.advance(HEADER_LEN);
        if is_compressed {
            frame = decompress(&frame, self.encoding.as_ref(), bytes_max)?;
        }
        if let Some(method) = &self.method {
            method.received(frame.len());
        }
        M::decode(frame).map(Some).map_err(|error| not_decoded(&error))
    }
}

/// Where the frames of the answers are put, one or some at a time: they wait while the client takes
/// those before. To drop it ends the stream well, a status ends it with that.
pub(crate) type ResponseSender = mpsc::Sender<Result<Bytes, Status>>;

/// What is put in there, for whoever does not send it as gRPC.
pub(crate) type ResponseReceiver = mpsc::Receiver<Result<Bytes, Status>>;

/// A place for answers, and where they come out.
pub(crate) fn answers() -> (ResponseSender, ResponseReceiver) {
    mpsc::channel(1)
}

/// An answer of many messages, which count for `method`.
pub(crate) fn stream(method: Option<Arc<Method>>) -> (ResponseSender, Response) {
    let (answers, frames) = answers();
    (answers, response(Body::Frames(Frames { frames, rest: Bytes::new(), method })))
}

/// The frames of a stream on their way out.
#[derive(Debug)]
pub(crate) struct Frames {
    frames: mpsc::Receiver<Result<Bytes, Status>>,
    /// Of the frame that is being taken.
    rest: Bytes,
    method: Option<Arc<Method>>,
}

impl Frames {
    /// The next piece, or the trailers, after which there is nothing.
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

/// How many messages there are in some frames.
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
