//! The request messages of a streaming RPC.
//!
//! A stream may be idle indefinitely. Once a message has begun, it is subject to the same memory
//! budget and timeout as a unary request.

use std::{collections::VecDeque, future::poll_fn, marker::PhantomData, mem, sync::Arc};

use bytes::{Buf as _, Bytes};
use http::HeaderValue;
use prost::Message;
use tokio::sync::mpsc;

use super::{
    CHARGED_BYTES_MIN, Call, HEADER_LEN, announced, check_length,
    limits::Lists,
    not_decoded,
    read::{poll_data, read_message},
    unpack::check_encoding,
};
use crate::{
    config::settings::Limits,
    environment::BoxFuture,
    memory::clients::{Charge, Share},
    net::request_body::{RequestBody, Source as _},
    status::Failure,
    telemetry::metrics::Method,
};

/// What a client sends on a stream.
pub(crate) struct Requests<M> {
    input: Input,
    limits: Limits,
    share: Arc<Share>,
    /// Counts the received messages.
    method: Option<Arc<Method>>,
    of: PhantomData<fn() -> M>,
}

enum Input {
    /// A body between two messages.
    Body(Reader),
    /// A body within a message that is incomplete, large or compressed. The future is stored here,
    /// so that it survives the cancellation of [`Requests::next`].
    Reading(BoxFuture<'static, Result<(Reader, Bytes), Failure>>),
    /// Messages from a WebSocket or the simulator.
    Channel(mpsc::UnboundedReceiver<Bytes>),
    /// All messages of a gateway request, and their memory once reading has begun.
    Queue(VecDeque<Bytes>, Option<Charge>),
    Ended,
}

struct Reader {
    body: RequestBody,
    /// Received bytes that begin at a message boundary.
    data: Bytes,
    encoding: Option<HeaderValue>,
}

/// A large message, which the keys of a watcher or an observer can keep alive indefinitely.
struct Retained {
    message: Bytes,
    _reservation: Charge,
}

impl AsRef<[u8]> for Retained {
    fn as_ref(&self) -> &[u8] {
        &self.message
    }
}

impl<M: Message + Default> Requests<M> {
    pub(crate) fn new(
        call: Call,
        limits: Limits,
        share: Arc<Share>,
        method: Option<Arc<Method>>,
    ) -> Self {
        let input = match call {
            Call::Http(call) => {
                let encoding = call.headers().get("grpc-encoding").cloned();
                Input::Body(Reader { body: call.into_body(), data: Bytes::new(), encoding })
            }
            Call::Channel(channel) => Input::Channel(channel),
            Call::Messages(messages) => Input::Queue(messages.into(), None),
        };
        Self { input, limits, share, method, of: PhantomData }
    }

    pub(crate) fn share(&self) -> &Share {
        &self.share
    }

    /// Returns the next message, or `None` if the client has sent its last. Cancel safe.
    ///
    /// # Errors
    ///
    /// If the message is invalid, stalls or finds no memory, or if the client has canceled.
    pub(crate) async fn next(&mut self) -> Result<Option<M>, Failure> {
        let next = self.next_encoded().await;
        if !matches!(next, Ok(Some(_))) {
            self.input = Input::Ended;
        }
        let Some(message) = next? else { return Ok(None) };
        if let Some(method) = &self.method {
            method.received(message.len());
        }
        let decoded = if message.len() <= CHARGED_BYTES_MIN {
            // Decoding from a slice copies the keys, so that they do not retain the whole buffer.
            M::decode(&message[..])
        } else {
            let _reservation = self.share.retain(message.len())?;
            M::decode(Bytes::from_owner(Retained { message, _reservation }))
        };
        decoded.map(Some).map_err(|error| not_decoded(&error))
    }

    async fn next_encoded(&mut self) -> Result<Option<Bytes>, Failure> {
        loop {
            match &mut self.input {
                Input::Body(Reader { body, data, .. }) if data.is_empty() => {
                    match poll_fn(|cx| poll_data(body, cx)).await? {
                        Some(more) => *data = more,
                        None => return Ok(None),
                    }
                }
                Input::Body(reader) => {
                    if let Some(message) = reader.split_small() {
                        return Ok(Some(message));
                    }
                    if let Input::Body(reader) = mem::replace(&mut self.input, Input::Ended) {
                        let read = reader.read(self.limits, Arc::clone(&self.share));
                        self.input = Input::Reading(Box::pin(read));
                    }
                }
                Input::Reading(read) => {
                    let (reader, message) = read.await?;
                    self.input = Input::Body(reader);
                    return Ok(Some(message));
                }
                Input::Channel(channel) => return Ok(channel.recv().await),
                Input::Queue(messages, reservation) => {
                    let Some(message) = messages.pop_front() else { return Ok(None) };
                    check_length(message.len(), self.limits.message_bytes_max())?;
                    if reservation.is_none() && !messages.is_empty() {
                        let bytes = messages.iter().map(|it| it.len() + size_of::<Bytes>());
                        *reservation = Some(self.share.retain(bytes.sum())?);
                    }
                    return Ok(Some(message));
                }
                Input::Ended => return Ok(None),
            }
        }
    }
}

impl Reader {
    /// Splits off the next message if it is complete, small and uncompressed.
    fn split_small(&mut self) -> Option<Bytes> {
        let length = announced(&self.data).filter(|length| *length <= CHARGED_BYTES_MIN)?;
        if self.data[0] != 0 || self.data.len() < HEADER_LEN + length {
            return None;
        }
        self.data.advance(HEADER_LEN);
        let message = self.data.split_to(length);
        self.release();
        Some(message)
    }

    /// Frees the buffer and its part of the window once it is consumed. Some handlers never read
    /// again.
    fn release(&mut self) {
        if self.data.is_empty() {
            self.data = Bytes::new();
            self.body.release();
        }
    }

    async fn read(mut self, limits: Limits, share: Arc<Share>) -> Result<(Self, Bytes), Failure> {
        let bytes_max = limits.message_bytes_max();
        let payload = read_message(&mut self.body, &mut self.data, bytes_max, &share).await?;
        self.release();
        if payload.is_compressed {
            check_encoding(self.encoding.as_ref())?;
        }
        // A stream must not keep a charge: a large read needs the connection's entire share.
        let (message, _charge) = payload.unpack(Lists::None, &limits, &share).await?;
        Ok((self, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        memory::clients::Clients,
        net::grpc::{encode_response, limits::tests::LIMITS},
        proto::etcdserverpb::RangeRequest,
    };

    #[tokio::test]
    async fn large_messages_count_for_as_long_as_they_are_retained() {
        let request = RangeRequest { key: vec![7; 1_000_000].into(), ..Default::default() };
        let frame = encode_response(&request).unwrap();
        let body =
            || Call::Http(Box::new(http::Request::new(RequestBody::Complete(frame.clone()))));
        let gateway = || Call::Messages(vec![frame.slice(HEADER_LEN..)]);
        let budget = Clients::with_bytes(64 << 20);
        let share = Arc::new(budget.share());
        let next = async |call| {
            Requests::<RangeRequest>::new(call, LIMITS, Arc::clone(&share), None).next().await
        };
        let mut keys = Vec::new();
        for call in (0..8).flat_map(|_| [body(), gateway()]) {
            keys.push(next(call).await.unwrap().unwrap().key);
        }
        assert_eq!(budget.message_bytes(), 0);
        for call in [body(), gateway()] {
            assert_eq!(next(call).await.unwrap_err().0.code(), tonic::Code::ResourceExhausted);
        }
        keys.pop();
        assert_eq!(next(body()).await.unwrap(), Some(request));
    }
}
