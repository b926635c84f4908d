//! The gateway over WebSocket (RFC 6455), which lets a browser send requests on an open stream.
//!
//! Each incoming message is a JSON request, and each line of the response is a text message.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures_util::{
    SinkExt as _, StreamExt as _,
    stream::{SplitSink, SplitStream},
};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Version, header};
use http_body::Body as _;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use sha1::{Digest as _, Sha1};
use tokio::{
    io::{self, AsyncWriteExt as _},
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time,
};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Error, Message,
        protocol::{
            CloseFrame, Role, WebSocketConfig,
            frame::{
                Frame,
                coding::{CloseCode, Data, OpCode},
            },
        },
    },
};
use tonic::Status;

use super::{Invocation, error_body, request};
use crate::{
    environment::BoxFuture,
    memory::clients::{Kept, Purpose},
    net::grpc::{Body, Call, Request, Response},
    status::{Failure, Refusal},
};

/// Incoming messages are in memory before they are charged. Stream requests are far smaller.
const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// Larger responses are fragmented, so that they stay in the memory budget until they are sent.
const FRAME_BYTES: usize = 64 << 10;

/// The memory of a session and its RPC, in addition to that of the connection.
const SESSION_BYTES: usize = 24 << 10;

/// Reading pauses while this many requests wait for the handler.
const QUEUED_MAX: usize = 8;

/// Appended to the client's key to compute the accept header.
const GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// The length of a decoded `Sec-WebSocket-Key`.
const KEY_BYTES: usize = 16;

/// How long a client has to read the close frame after a protocol error.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

type Socket = WebSocketStream<TokioIo<Upgraded>>;
type Sink = SplitSink<Socket, Message>;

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
pub(crate) fn is_upgrade(request: &Request) -> bool {
    request.version() == Version::HTTP_11 && lists(request.headers(), header::UPGRADE, "websocket")
}

/// Whether a header with comma-separated values includes `token`.
fn lists(headers: &HeaderMap, name: HeaderName, token: &str) -> bool {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|it| it.trim().eq_ignore_ascii_case(token))
}

/// Validates the opening handshake (RFC 6455, 4.2.1), and returns the client's key.
fn client_key(headers: &HeaderMap) -> Result<&HeaderValue, &'static str> {
    if !lists(headers, header::CONNECTION, "upgrade") {
        return Err("the Connection header must include Upgrade");
    }
    if !lists(headers, header::SEC_WEBSOCKET_VERSION, "13") {
        return Err("use version 13");
    }
    let is_valid = |key: &&HeaderValue| STANDARD.decode(key).is_ok_and(|it| it.len() == KEY_BYTES);
    let key = headers.get(header::SEC_WEBSOCKET_KEY).filter(is_valid);
    key.ok_or("Sec-WebSocket-Key must be 16 bytes in base64")
}

/// Browsers cannot set headers, so etcd reads a token from the subprotocol `Bearer, TOKEN`.
pub(super) fn token(request: &Request) -> Option<&str> {
    let protocols = request.headers().get(header::SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    Some(protocols.strip_prefix("Bearer,")?.trim())
}

/// Completes the handshake, and schedules the session.
pub(super) fn accept(invocation: Invocation, mut request: Request) -> Result<Response, Failure> {
    let invalid = |why| Status::invalid_argument(format!("invalid WebSocket handshake: {why}"));
    let key = client_key(request.headers()).map_err(invalid)?;
    let slot = request.extensions().get::<SessionSlot>().cloned();
    let slot = slot.ok_or_else(|| invalid("use HTTP/1.1"))?;
    let is_renewal = super::is_keepalive(request.uri().path());
    let purpose = if is_renewal { Purpose::Session } else { Purpose::Stream };
    let memory =
        invocation.share.try_charge(purpose, SESSION_BYTES).ok_or(Refusal::TooManyRequests)?;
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
    let session = Box::pin(run(invocation, hyper::upgrade::on(&mut request), memory));
    *slot.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(session);
    Ok(response)
}

/// Serves one RPC. Closing the socket cancels it.
async fn run(invocation: Invocation, upgrade: OnUpgrade, _memory: Kept) {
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
            let text = match message {
                Ok(message @ (Message::Text(_) | Message::Binary(_))) => message.into_data(),
                Ok(Message::Close(_)) => break,
                Ok(_) => continue,
                Err(error) => return Ok(close_frame(&error)),
            };
            let Invocation { service, share, method, .. } = &invocation;
            share.on_received();
            for message in request::translate(service, share, method, text).await? {
                let _memory = share.charge_used(Purpose::Large, message.len());
                let Ok(_slot) = Arc::clone(&slots).acquire_owned().await else { break };
                // A handler that has stopped reading needs no more requests.
                drop(requests.send(Bytes::from_owner(Queued { message, _slot, _memory })));
            }
        }
        Ok(None)
    };
    let ended: Result<Option<CloseFrame>, Failure> = tokio::select! {
        ended = read => ended,
        ended = Box::pin(respond(&invocation, received, &mut sink)) => ended.map(|()| None),
    };
    // The client may already be gone.
    match ended {
        Ok(None) => {}
        Ok(Some(frame)) => {
            return drop(time::timeout(CLOSE_TIMEOUT, fail(sink, source, frame)).await);
        }
        Err(Failure(status)) => drop(sink.send(Message::text(error_body(&status))).await),
    }
    drop(sink.close().await);
}

/// The close frame for invalid input (RFC 6455, 7.4.1), or `None` if the connection is broken.
fn close_frame(error: &Error) -> Option<CloseFrame> {
    let (code, reason) = match error {
        Error::Protocol(_) => (CloseCode::Protocol, "invalid WebSocket frame"),
        Error::Utf8(_) => (CloseCode::Invalid, "a text message must be valid UTF-8"),
        Error::Capacity(_) => (CloseCode::Size, "a request must not exceed 64 KiB"),
        _ => return None,
    };
    Some(CloseFrame { code, reason: reason.into() })
}

/// Sends `frame` and discards the remaining input. Closing with unread input would reset the
/// connection, and the client could lose the frame.
async fn fail(mut sink: Sink, source: SplitStream<Socket>, frame: CloseFrame) -> Result<(), Error> {
    sink.send(Message::Close(Some(frame))).await?;
    let mut stream = sink.reunite(source).expect("both halves have one origin").into_inner();
    stream.shutdown().await?;
    io::copy(&mut stream, &mut io::sink()).await?;
    Ok(())
}

/// A request that occupies a slot until the handler has read it.
struct Queued {
    message: Bytes,
    _slot: OwnedSemaphorePermit,
    _memory: Kept,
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
    let mut buffer_memory = invocation.share.charge_used(Purpose::Stream, 0);
    let mut memory = invocation.share.charge_used(Purpose::Large, 0);
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await {
        invocation.share.moved();
        let chunk = frame?.into_data().unwrap_or_default();
        // The frame that is being sent is a copy.
        memory.resize(chunk.len() + chunk.len().min(FRAME_BYTES));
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
        memory.resize(line.len());
        // The socket's write buffer never shrinks.
        buffer_memory.resize(buffer_memory.bytes().max(chunk.len().min(FRAME_BYTES)));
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
