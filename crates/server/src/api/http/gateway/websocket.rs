//! The gateway over WebSocket (RFC 6455), which lets a browser send requests on an open stream.
//!
//! Each incoming message is a JSON request, and each line of the response is a text message.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::{Arc, Mutex, PoisonError},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _, stream::SplitSink};
use http::{HeaderValue, StatusCode, Version, header};
use http_body::Body as _;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use sha1::{Digest as _, Sha1};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Message,
        protocol::{
            Role, WebSocketConfig,
            frame::{
                Frame,
                coding::{Data, OpCode},
            },
        },
    },
};
use tonic::Status;

use super::{Invocation, error_body, request};
use crate::{
    environment::BoxFuture,
    net::grpc::{Body, Call, Request, Response},
    status::Failure,
};

/// Incoming messages are buffered outside the memory budget. Stream requests are far smaller.
const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// Larger responses are fragmented, so that they stay in the memory budget until they are sent.
const FRAME_BYTES: usize = 64 << 10;

/// Reading pauses while this many requests wait for the handler.
const QUEUED_MAX: usize = 8;

/// Appended to the client's key to compute the accept header.
const GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

type Sink = SplitSink<WebSocketStream<TokioIo<Upgraded>>, Message>;

/// Passes a session to the task of its connection, which runs it once HTTP has ended.
#[derive(Clone, Default)]
pub(crate) struct SessionSlot(Arc<Mutex<Option<BoxFuture<'static, ()>>>>);

impl SessionSlot {
    /// Lets the handler of `request` start a session, if it asks for one.
    pub(crate) fn offer_to(&self, request: &mut Request) {
        if is_upgrade(request) {
            request.extensions_mut().insert(self.clone());
        }
    }

    pub(crate) fn take(&self) -> Option<BoxFuture<'static, ()>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// Whether a request asks for an upgrade to WebSocket.
pub(super) fn is_upgrade(request: &Request) -> bool {
    request.version() == Version::HTTP_11
        && request
            .headers()
            .get(header::UPGRADE)
            .is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Browsers cannot set headers, so etcd reads a token from the subprotocol `Bearer, TOKEN`.
pub(super) fn token(request: &Request) -> Option<&str> {
    let protocols = request.headers().get(header::SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    Some(protocols.strip_prefix("Bearer,")?.trim())
}

/// Completes the handshake, and schedules the session.
pub(super) fn accept(invocation: Invocation, mut request: Request) -> Result<Response, Failure> {
    let headers = request.headers();
    let is_current = headers.get(header::SEC_WEBSOCKET_VERSION).is_some_and(|it| it == "13");
    let key = headers.get(header::SEC_WEBSOCKET_KEY).filter(|_| is_current);
    let (Some(key), Some(slot)) = (key, request.extensions().get::<SessionSlot>().cloned()) else {
        return Err(Status::invalid_argument("invalid WebSocket handshake; use version 13").into());
    };
    let accept = STANDARD.encode(Sha1::digest([key.as_bytes(), GUID].concat()));
    let mut response = Response::new(Body::Done);
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::SEC_WEBSOCKET_ACCEPT, accept.parse().expect("base64 is a valid header"));
    if token(&request).is_some() {
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
    }
    let session = Box::pin(run(invocation, hyper::upgrade::on(&mut request)));
    *slot.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(session);
    Ok(response)
}

/// Serves one RPC. Closing the socket cancels it.
async fn run(invocation: Invocation, upgrade: OnUpgrade) {
    let Ok(upgraded) = upgrade.await else { return };
    let config = WebSocketConfig::default()
        .read_buffer_size(4 << 10)
        .max_message_size(Some(MESSAGE_BYTES_MAX))
        .max_frame_size(Some(MESSAGE_BYTES_MAX));
    let socket =
        WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config));
    let (mut sink, mut source) = socket.await.split();
    let (requests, received) = mpsc::unbounded_channel();
    let read = async {
        let slots = Arc::new(Semaphore::new(QUEUED_MAX));
        while let Some(message) = source.next().await {
            let text = match message.map_err(|error| Status::invalid_argument(error.to_string()))? {
                message @ (Message::Text(_) | Message::Binary(_)) => message.into_data(),
                Message::Close(_) => break,
                _ => continue,
            };
            let Invocation { service, share, method, .. } = &invocation;
            for message in request::translate(service, share, method, text).await? {
                let Ok(_slot) = Arc::clone(&slots).acquire_owned().await else { break };
                // A handler that has stopped reading needs no more requests.
                drop(requests.send(Bytes::from_owner(Queued { message, _slot })));
            }
        }
        Ok(())
    };
    let ended: Result<(), Failure> = tokio::select! {
        ended = read => ended,
        ended = Box::pin(respond(&invocation, received, &mut sink)) => ended,
    };
    // The client may already be gone.
    if let Err(Failure(status)) = ended {
        drop(sink.send(Message::text(error_body(&status))).await);
    }
    drop(sink.close().await);
}

/// A request that occupies a slot until the handler has read it.
struct Queued {
    message: Bytes,
    _slot: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Queued {
    fn as_ref(&self) -> &[u8] {
        &self.message
    }
}

async fn respond(
    invocation: &Invocation,
    mut requests: mpsc::UnboundedReceiver<Bytes>,
    sink: &mut Sink,
) -> Result<(), Failure> {
    let call = if invocation.is_streaming() {
        Call::Channel(requests)
    } else {
        let first = requests.recv().await;
        drop(requests);
        Call::Messages(first.into_iter().collect())
    };
    let mut body = pin!(invocation.run(call).await?);
    let (mut line, mut opcode) = (Vec::new(), Data::Text);
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await {
        invocation.share.moved();
        let chunk = frame?.into_data().unwrap_or_default();
        let lines = chunk.split_inclusive(|byte| *byte == b'\n');
        for piece in lines.flat_map(|line| line.chunks(FRAME_BYTES)) {
            line.extend_from_slice(piece);
            let is_final = line.pop_if(|byte| *byte == b'\n').is_some();
            if is_final || FRAME_BYTES <= line.len() {
                send(sink, std::mem::take(&mut line), opcode, is_final).await?;
                opcode = if is_final { Data::Text } else { Data::Continue };
                invocation.share.moved();
            }
        }
    }
    if line.is_empty() && opcode == Data::Text {
        Ok(())
    } else {
        send(sink, line, opcode, true).await
    }
}

async fn send(sink: &mut Sink, data: Vec<u8>, opcode: Data, is_final: bool) -> Result<(), Failure> {
    let frame = Frame::message(data, OpCode::Data(opcode), is_final);
    Ok(sink
        .send(Message::Frame(frame))
        .await
        .map_err(|error| Status::cancelled(error.to_string()))?)
}
