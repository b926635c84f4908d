//! gRPC framing over HTTP/2, for unary and streaming RPCs.
//!
//! A frame consists of a compression flag, a four-byte length and a message. Unlike tonic's codec,
//! this one returns etcd's errors for oversized messages and avoids copies. A request that arrives
//! in one DATA frame is decoded in place, and its keys and values are slices of that frame.

pub(crate) mod headers;
mod limits;
mod read;
mod requests;
mod stream;
mod unpack;

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, header::CONTENT_TYPE};
use http_body::{Frame, SizeHint};
use prost::Message;
use tonic::{Code, Status};

use crate::{
    config::settings::Limits,
    memory::clients::{Charge, Share},
    net::{
        http2::FRAME_BYTES,
        request_body::{RequestBody, Source},
    },
    status::{Failure, Refusal},
};
use limits::Lists;
use read::{next_data, read_message};
use unpack::{Payload, check_encoding};

pub(crate) use read::read_all;
pub(crate) use requests::Requests;
pub(crate) use stream::{Framing, ResponseReceiver, ResponseSender, answers, stream};

/// An incoming HTTP request.
pub(crate) type Request = http::Request<RequestBody>;
/// The source of an RPC's request messages.
pub(crate) enum Call {
    Http(Box<Request>),
    /// Encoded messages: exactly one for a unary RPC.
    Messages(Vec<Bytes>),
    /// The messages of a WebSocket or of a simulated stream.
    Channel(tokio::sync::mpsc::UnboundedReceiver<Bytes>),
}

/// How the transport of an RPC accepts response messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// It only passes bytes on, so a message can be sent while it is encoded.
    Pieces,
    /// It decodes each message, as the JSON gateway does.
    Whole,
}

impl Call {
    pub(crate) fn delivery(&self) -> Delivery {
        match self {
            Self::Http(_) => Delivery::Pieces,
            Self::Messages(_) | Self::Channel(_) => Delivery::Whole,
        }
    }
}

/// An outgoing HTTP response.
pub(crate) type Response = http::Response<Body>;

pub(crate) const HEADER_LEN: usize = 5;

/// The size limit for a response, which is grpc-go's default.
pub(crate) const RESPONSE_BYTES_MAX: usize = (2 << 30) - 1;

/// Messages up to this size are not charged, because the request's other state takes about as much.
const CHARGED_BYTES_MIN: usize = 4 << 10;

/// The size of the pieces in which a response is passed to the connection.
const PIECE_BYTES: usize = 64 << 10;

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// A decoded request, and how large it was on the wire.
#[derive(Debug)]
pub(crate) struct Received<M> {
    pub(crate) message: M,
    pub(crate) bytes: usize,
    /// The connection's share of the memory budget.
    pub(crate) share: Arc<Share>,
    /// The memory reserved for a large request.
    pub(crate) charge: Option<Charge>,
}

/// Reads the message of a unary request.
///
/// # Errors
///
/// The status for the client, with grpc-go's text.
pub(crate) async fn receive<M, B>(
    call: &mut http::Request<B>,
    limits: &Limits,
    share: &Arc<Share>,
) -> Result<Received<M>, Failure>
where
    M: Message + Default + 'static,
    B: Source,
{
    let body = call.body_mut();
    let mut data = next_data(body).await?.ok_or_else(cut_short)?;
    let is_one_message = announced(&data).is_some_and(|length| length == data.len() - HEADER_LEN);
    let payload = if is_one_message && data.len() <= FRAME_BYTES {
        let is_compressed = data[0] != 0;
        data.advance(HEADER_LEN);
        Payload { bytes: std::mem::take(&mut data), is_compressed, charge: None }
    } else {
        Box::pin(read_message(body, &mut data, limits.message_bytes_max(), share)).await?
    };
    // END_STREAM may arrive in a separate empty frame. Responding before reading it would reset the
    // stream.
    if !data.is_empty()
        || (!body.is_end_stream() && next_data(body).await?.is_some_and(|data| !data.is_empty()))
    {
        return Err(Status::internal("grpc: more than one message in a unary call").into());
    }
    body.release();
    if payload.is_compressed {
        check_encoding(call.headers().get("grpc-encoding"))?;
    }
    decode(payload, limits, share).await
}

/// Like [`receive`], for a message that is already in memory.
pub(crate) async fn received<M: Message + Default + 'static>(
    bytes: Bytes,
    limits: &Limits,
    share: &Arc<Share>,
) -> Result<Received<M>, Failure> {
    check_length(bytes.len(), limits.message_bytes_max())?;
    let charge = if is_charged(&bytes) {
        Some(Box::pin(share.take_holding(bytes.len(), bytes.len())).await?)
    } else {
        None
    };
    decode(Payload { bytes, is_compressed: false, charge }, limits, share).await
}

async fn decode<M: Message + Default + 'static>(
    payload: Payload,
    limits: &Limits,
    share: &Arc<Share>,
) -> Result<Received<M>, Failure> {
    let (message, charge) = if payload.is_small() {
        (payload.bytes, payload.charge)
    } else {
        // Boxed, so that it does not enlarge the future of every small request.
        Box::pin(payload.unpack(Lists::of::<M>(), limits, share)).await?
    };
    let bytes = message.len();
    let message = M::decode(message).map_err(|error| not_decoded(&error))?;
    Ok(Received { message, bytes, share: Arc::clone(share), charge })
}

/// Maps a decoding error to a status.
fn not_decoded(error: &prost::DecodeError) -> Failure {
    let error = error.to_string();
    // Only transactions can reach the recursion limit. The error lists each level before its cause.
    if error.ends_with("recursion limit reached") {
        return Refusal::TooManyOperations.into();
    }
    Status::internal(format!("grpc: error unmarshalling request: {error}")).into()
}

/// The length of the message that begins with `frame`.
fn announced(frame: &[u8]) -> Option<usize> {
    let &[_, a, b, c, d] = frame.first_chunk::<HEADER_LEN>()?;
    Some(usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX))
}

/// Splits off the first frame.
pub(crate) fn split_frame(frames: &mut Bytes) -> Option<Bytes> {
    let length = announced(frames)?.saturating_add(HEADER_LEN);
    Some(frames.split_to(length.min(frames.len())))
}

fn check_length(length: usize, bytes_max: usize) -> Result<(), Status> {
    if bytes_max < length {
        let text = format!("grpc: received message larger than max ({length} vs. {bytes_max})");
        return Err(Status::resource_exhausted(text));
    }
    Ok(())
}

fn cut_short() -> Status {
    Status::internal("grpc: request ended in the middle of a message")
}

/// Builds a small response, without charging it.
pub(crate) fn reply<M: Message>(answer: &M) -> Response {
    encode_response(answer).map_or_else(|status| refuse(&status), message)
}

/// Builds a response and charges it if memory is free. The response to a write must be sent either
/// way.
pub(crate) fn reply_within<M: Message>(answer: &M, share: &Share) -> Response {
    encode_response(answer).map_or_else(|status| refuse(&status), |it| message_within(it, share))
}

/// Like [`reply_within`], for an encoded frame.
pub(crate) fn message_within(frame: Bytes, share: &Share) -> Response {
    message(if is_charged(&frame) { share.hold_required(frame) } else { frame })
}

/// Builds a response, or returns `None` if no memory is free.
pub(crate) fn try_reply<M: Message>(answer: &M, share: &Share) -> Option<Response> {
    let frame = encode_response(answer).ok()?;
    if !is_charged(&frame) {
        return Some(message(frame));
    }
    share.try_take(frame.len()).map(|charge| message(share.hold(frame, charge)))
}

/// Whether a message counts against the memory budget.
fn is_charged(frame: &Bytes) -> bool {
    CHARGED_BYTES_MIN < frame.len()
}

/// Encodes a response as a frame.
///
/// # Errors
///
/// If it exceeds the size limit.
pub(crate) fn encode_response<M: Message>(answer: &M) -> Result<Bytes, Status> {
    encode(answer, RESPONSE_BYTES_MAX)
}

/// Like [`encode_response`], but appends the frame to `frames`.
pub(crate) fn append_response<M: Message>(message: &M, frames: &mut Vec<u8>) -> Result<(), Status> {
    let prefix = length_prefix(message.encoded_len(), RESPONSE_BYTES_MAX)?;
    frames.put_u8(0);
    frames.put_u32(prefix);
    message.encode(frames).expect("the buffer grows as needed");
    Ok(())
}

/// A response message, which may already be partly encoded.
pub(crate) trait IntoFrame {
    /// Like [`encode_response`].
    fn into_frame(self) -> Result<Bytes, Status>;
}

impl<M: Message> IntoFrame for M {
    fn into_frame(self) -> Result<Bytes, Status> {
        encode_response(&self)
    }
}

/// Builds a response from an encoded frame.
pub(crate) fn message(frame: Bytes) -> Response {
    response(Body::Message(frame))
}

/// The frame that holds `message`.
///
/// # Errors
///
/// If it exceeds `bytes_max`.
fn encode<M: Message>(message: &M, bytes_max: usize) -> Result<Bytes, Status> {
    let length = message.encoded_len();
    let prefix = length_prefix(length, bytes_max)?;
    let mut frame = BytesMut::with_capacity(HEADER_LEN + length);
    frame.put_u8(0);
    frame.put_u32(prefix);
    message.encode(&mut frame).expect("the buffer has enough capacity");
    Ok(frame.freeze())
}

/// Returns the length prefix of an outgoing message, or grpc-go's error if it exceeds `bytes_max`.
pub(crate) fn length_prefix(length: usize, bytes_max: usize) -> Result<u32, Status> {
    u32::try_from(length).ok().filter(|_| length <= bytes_max).ok_or_else(|| {
        let text =
            format!("grpc: trying to send message larger than max ({length} vs. {bytes_max})");
        Status::resource_exhausted(text)
    })
}

/// Builds a trailers-only response.
pub(crate) fn refuse(status: &Status) -> Response {
    let mut response = response(Body::Done);
    if status.add_header(response.headers_mut()).is_err() {
        // Only binary details can be invalid in a header, and our statuses have none.
        response.headers_mut().insert("grpc-status", HeaderValue::from(Code::Internal as i32));
    }
    response
}

fn response(body: Body) -> Response {
    let mut response = http::Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, GRPC);
    response
}

/// The body of a response.
#[derive(Debug)]
pub(crate) enum Body {
    /// A message to send, then the trailers.
    Message(Bytes),
    /// The trailers: `grpc-status: 0`.
    Trailers,
    /// An empty or finished body.
    Done,
    /// A plain HTTP body without trailers.
    Plain(Bytes),
    /// A stream of messages.
    Frames(stream::Frames),
    /// A stream that tonic drives.
    Stream(tonic::body::Body),
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = match &mut *self {
            // Sending in pieces reveals whether the client is reading.
            Self::Message(message) if PIECE_BYTES < message.len() => {
                Frame::data(message.split_to(PIECE_BYTES))
            }
            Self::Message(message) => {
                let frame = Frame::data(std::mem::take(message));
                *self = Self::Trailers;
                frame
            }
            Self::Trailers => {
                *self = Self::Done;
                let mut trailers = HeaderMap::with_capacity(1);
                trailers.insert(&headers::STATUS, HeaderValue::from_static("0"));
                Frame::trailers(trailers)
            }
            Self::Plain(bytes) => {
                let frame = Frame::data(std::mem::take(bytes));
                *self = Self::Done;
                frame
            }
            Self::Frames(frames) => {
                let frame = ready!(frames.poll(cx));
                if frame.is_trailers() {
                    *self = Self::Done;
                }
                frame
            }
            Self::Done => return Poll::Ready(None),
            Self::Stream(stream) => return Pin::new(stream).poll_frame(cx),
        };
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Message(_) | Self::Trailers | Self::Plain(_) | Self::Frames(_) => false,
            Self::Done => true,
            Self::Stream(stream) => stream.is_end_stream(),
        }
    }

    /// Lets HTTP/1.1 send `Content-Length`.
    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Plain(bytes) => {
                SizeHint::with_exact(bytes.len().try_into().expect("a length fits in 64 bits"))
            }
            Self::Done => SizeHint::with_exact(0),
            Self::Message(_) | Self::Trailers | Self::Frames(_) => SizeHint::new(),
            Self::Stream(stream) => stream.size_hint(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::VecDeque, io::Read as _};

    use flate2::{Compression, read::GzEncoder};

    use super::{
        limits::tests::{LIMITS, field},
        *,
    };
    use crate::{
        memory::clients::Clients,
        proto::etcdserverpb::{PutRequest, TxnRequest},
    };

    /// A body that arrives in these pieces.
    struct Pieces(VecDeque<Bytes>);

    impl http_body::Body for Pieces {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            Poll::Ready(self.0.pop_front().map(|piece| Ok(Frame::data(piece))))
        }
    }

    impl Source for Pieces {}

    fn receive_pieces(pieces: impl IntoIterator<Item = Bytes>) -> Result<PutRequest, Status> {
        receive_encoded(pieces, "identity")
    }

    fn receive_encoded(
        pieces: impl IntoIterator<Item = Bytes>,
        encoding: &'static str,
    ) -> Result<PutRequest, Status> {
        let mut call = http::Request::new(Pieces(pieces.into_iter().collect()));
        call.headers_mut().insert("grpc-encoding", HeaderValue::from_static(encoding));
        let share = Arc::new(Clients::with_bytes(512 << 20).share());
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let received = runtime.block_on(receive(&mut call, &LIMITS, &share));
        received.map(|received| received.message).map_err(|Failure(status)| status)
    }

    fn request() -> PutRequest {
        PutRequest { key: "key".into(), value: "value".into(), ..PutRequest::default() }
    }

    #[test]
    fn a_message_decodes_the_same_however_it_is_split() {
        let frame = encode(&request(), 100).unwrap();
        for size in 1..=frame.len() {
            let pieces = frame.chunks(size).map(Bytes::copy_from_slice);
            assert_eq!(receive_pieces(pieces).unwrap(), request());
        }
        let then_empty = [frame, Bytes::new()];
        assert_eq!(receive_pieces(then_empty).unwrap(), request());
    }

    #[test]
    fn a_contiguous_message_is_not_copied() {
        let frame = encode(&request(), 100).unwrap();
        let place = frame.as_ptr_range();
        let received = receive_pieces([frame]).unwrap();
        assert!(place.contains(&received.key.as_ptr()));
        assert!(place.contains(&received.value.as_ptr()));
    }

    #[test]
    fn a_frame_that_is_not_one_message_is_rejected() {
        let frame = encode(&request(), 100).unwrap();
        let doubled = Bytes::from([&frame[..], &frame[..]].concat());
        let compressed = Bytes::from([&[1], &frame[1..]].concat());
        let cases = [
            (vec![], Code::Internal),
            (vec![frame.slice(..3)], Code::Internal),
            (vec![frame.slice(..frame.len() - 1)], Code::Internal),
            (vec![doubled], Code::Internal),
            (vec![frame.clone(), frame.clone()], Code::Internal),
            (vec![compressed], Code::Internal),
            (vec![Bytes::from_static(&[0, 0, 32, 0, 1])], Code::ResourceExhausted),
            (vec![Bytes::from_static(&[0, 255, 255, 255, 255])], Code::ResourceExhausted),
        ];
        for (pieces, code) in cases {
            let status = receive_pieces(pieces.clone()).unwrap_err();
            assert_eq!(status.code(), code, "{pieces:?}");
        }
    }

    /// A body that never ends.
    struct Endless(Option<Bytes>);

    impl http_body::Body for Endless {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            self.0.take().map_or(Poll::Pending, |piece| Poll::Ready(Some(Ok(Frame::data(piece)))))
        }
    }

    impl Source for Endless {}

    #[tokio::test(start_paused = true)]
    async fn an_incomplete_request_times_out() {
        let budget = Clients::with_bytes(512 << 20);
        let share = Arc::new(budget.share());
        let begun = Bytes::from_static(&[0, 0, 16, 0, 0, 1, 2, 3]);
        for piece in [None, Some(begun)] {
            let mut call = http::Request::new(Endless(piece));
            let received = receive::<PutRequest, _>(&mut call, &LIMITS, &share).await;
            assert_eq!(received.unwrap_err().0.code(), Code::Cancelled);
            assert_eq!(budget.message_bytes(), 0);
        }
    }

    fn gzipped(message: &[u8]) -> Bytes {
        let mut packed = Vec::new();
        GzEncoder::new(message, Compression::best()).read_to_end(&mut packed).unwrap();
        let length = u32::try_from(packed.len()).unwrap().to_be_bytes();
        [&[1], &length[..], &packed].concat().into()
    }

    #[test]
    fn a_compressed_request_is_decoded() {
        let packed = gzipped(&request().encode_to_vec());
        assert_eq!(receive_encoded([packed.clone()], "gzip").unwrap(), request());
        let unknown = receive_encoded([packed.clone()], "snappy").unwrap_err();
        assert_eq!(unknown.code(), Code::Unimplemented);
        assert!(unknown.message().ends_with("for grpc-encoding \"snappy\""), "{unknown}");
        let mut cut = packed.to_vec();
        cut.truncate(cut.len() - 9);
        cut[4] -= 9;
        assert_eq!(receive_encoded([cut.into()], "gzip").unwrap_err().code(), Code::Internal);
    }

    #[tokio::test]
    async fn a_compressed_request_is_charged_and_limited_at_its_decoded_size() {
        let budget = Clients::with_bytes(512 << 20);
        let share = Arc::new(budget.share());
        let charged = async |message: Vec<u8>| {
            let mut call = http::Request::new(Pieces([gzipped(&message)].into()));
            call.headers_mut().insert("grpc-encoding", HeaderValue::from_static("gzip"));
            let received = receive::<TxnRequest, _>(&mut call, &LIMITS, &share).await;
            received
                .map(|_held| budget.message_bytes() / 100_000)
                .map_err(|failure| failure.0.code())
        };
        assert_eq!(charged(field(1, &field(3, &vec![7; 300_000]))).await, Ok(3));
        assert_eq!(
            charged(field(2, &field(4, &field(2, &[]).repeat(64))).repeat(64)).await,
            Ok(10)
        );
        assert_eq!(charged(field(2, &[]).repeat(100_000)).await, Err(Code::InvalidArgument));
    }

    /// The limit applies after decompression.
    #[test]
    fn a_request_that_decompresses_beyond_the_limit_is_rejected() {
        let refused = receive_encoded([gzipped(&vec![0; (2 << 20) + 1])], "gzip").unwrap_err();
        assert_eq!(refused.code(), Code::ResourceExhausted);
        let text = "grpc: received message after decompression larger than max 2097152";
        assert_eq!(refused.message(), text);
    }

    /// The length prefix is checked before the message is buffered.
    #[test]
    fn the_error_for_an_oversized_message_includes_both_sizes() {
        let status = receive_pieces([Bytes::from_static(&[0, 1, 0, 0, 0])]).unwrap_err();
        assert_eq!(
            status.message(),
            "grpc: received message larger than max (16777216 vs. 2097152)"
        );
    }

    /// A range can exceed the message limit, which must not cause a panic.
    #[test]
    fn an_oversized_response_is_rejected() {
        let length = request().encoded_len();
        assert!(encode(&request(), length).is_ok());
        let status = encode(&request(), length - 1).unwrap_err();
        assert_eq!(status.code(), Code::ResourceExhausted);
        let text =
            format!("grpc: trying to send message larger than max ({length} vs. {})", length - 1);
        assert_eq!(status.message(), text);
    }
}
