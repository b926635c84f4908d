//! Translates a response to JSON incrementally, so that a slow client holds only the encoded
//! message in memory.
//!
//! Fields are translated in wire order. Large nested messages are split recursively:
//!
//! ```text
//!   message   │ header │ kvs │ kvs │ … │ count │
//!   JSON      {"header":{…},"kvs":[{…},{…},…],"count":"2"}
//! ```

use std::{
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::{Buf, Bytes};
use http_body::Frame;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, SerializeOptions};
use tokio::sync::mpsc;
use tonic::Status;

use crate::{
    net::grpc::Body,
    state::{
        lanes::{Lane, NO_CONNECTION},
        service::Service,
    },
    status::Failure,
};

/// The approximate size of one piece of output.
const PIECE_BYTES: usize = 64 << 10;

/// A translation in progress.
#[derive(Debug)]
pub(super) struct Json {
    is_begun: bool,
    /// The stack of open messages, outermost first.
    open: Vec<Open>,
}

#[derive(Debug)]
struct Open {
    kind: MessageDescriptor,
    rest: Bytes,
    /// The repeated field whose JSON array is open.
    list: Option<u32>,
    has_fields: bool,
}

impl Open {
    fn new(kind: MessageDescriptor, rest: Bytes) -> Self {
        Self { kind, rest, list: None, has_fields: false }
    }

    /// Writes the separator and key that precede a value.
    fn begin(&mut self, number: u32, name: &str, is_list: bool, text: &mut String) {
        if self.list == Some(number) {
            return text.push(',');
        }
        if self.list.take().is_some() {
            text.push(']');
        }
        if self.has_fields {
            text.push(',');
        }
        self.has_fields = true;
        text.push('"');
        text.push_str(name); // protobuf field names need no escaping
        text.push_str("\":");
        if is_list {
            text.push('[');
            self.list = Some(number);
        }
    }
}

impl Json {
    pub(super) fn of(kind: MessageDescriptor, message: Bytes) -> Self {
        Self { is_begun: false, open: vec![Open::new(kind, message)] }
    }

    /// Appends the next piece. Returns false after the last one.
    ///
    /// # Errors
    ///
    /// If the message is malformed.
    pub(super) fn add_piece(&mut self, text: &mut String) -> Result<bool, Status> {
        let end = text.len() + PIECE_BYTES;
        if !mem::replace(&mut self.is_begun, true) {
            text.push('{');
        }
        while text.len() < end {
            let Some(open) = self.open.last_mut() else { return Ok(false) };
            if open.rest.is_empty() {
                text.push_str(if open.list.is_some() { "]}" } else { "}" });
                self.open.pop();
            } else if let Some(inner) = add_field(open, text)? {
                text.push('{');
                self.open.push(inner);
            }
        }
        Ok(!self.open.is_empty())
    }
}

/// Adds the next field, or returns it if it is large.
fn add_field(open: &mut Open, text: &mut String) -> Result<Option<Open>, Status> {
    let (number, record, content) = split_field(&mut open.rest)?;
    let Some(field) = open.kind.get_field(number) else { return Ok(None) };
    if PIECE_BYTES < content.len()
        && let Kind::Message(kind) = field.kind()
    {
        open.begin(number, field.name(), field.is_list(), text);
        return Ok(Some(Open::new(kind, content)));
    }
    // The record translates to an object with this one field, or none if it has the default value.
    let object = translate(open.kind.clone(), record)?;
    let value = object.split_once(':').and_then(|(_, value)| value.strip_suffix('}'));
    let Some(value) = value else { return Ok(None) };
    let elements = value.strip_prefix('[').and_then(|value| value.strip_suffix(']'));
    open.begin(number, field.name(), elements.is_some(), text);
    text.push_str(elements.unwrap_or(value));
    Ok(None)
}

/// Splits off the first field. Returns its number, its full encoding and its payload.
fn split_field(message: &mut Bytes) -> Result<(u32, Bytes, Bytes), Status> {
    let internal = |error: prost::DecodeError| Status::internal(error.to_string());
    let mut left = &message[..];
    let (number, wire_type) = decode_key(&mut left).map_err(internal)?;
    let length = match wire_type {
        WireType::LengthDelimited => decode_varint(&mut left).map_err(internal)?,
        WireType::Varint => decode_varint(&mut left).map(|_| 0).map_err(internal)?,
        WireType::ThirtyTwoBit => 4,
        WireType::SixtyFourBit => 8,
        WireType::StartGroup | WireType::EndGroup => u64::MAX, // the API has no groups
    };
    let start = message.len() - left.len();
    let length = usize::try_from(length).unwrap_or(usize::MAX);
    if left.remaining() < length {
        return Err(Status::internal("field extends past the end of its message"));
    }
    let record = message.split_to(start + length);
    let content = record.slice(start..);
    Ok((number, record, content))
}

/// Translates a message in one step. The fields keep their order, which `serde_json::Value` would lose.
pub(super) fn translate(kind: MessageDescriptor, message: Bytes) -> Result<String, Status> {
    let message = DynamicMessage::decode(kind, message)
        .map_err(|error| Status::internal(error.to_string()))?;
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .stringify_64_bit_integers(true)
        .skip_default_fields(true);
    let mut text = Vec::new();
    message
        .serialize_with_options(&mut serde_json::Serializer::new(&mut text), &options)
        .map_err(|error| Status::internal(error.to_string()))?;
    String::from_utf8(text).map_err(|error| Status::internal(error.to_string()))
}

/// Returns the response body. A large message is translated on a blocking thread as the client
/// reads it.
pub(super) fn body(service: &Arc<Service>, mut json: Json) -> Result<Body, Failure> {
    let mut text = String::new();
    if !json.open.iter().any(|open| PIECE_BYTES < open.rest.len()) {
        while json.add_piece(&mut text)? {}
        return Ok(Body::Plain(text.into()));
    }
    let (pieces, taken) = mpsc::channel(1);
    tokio::spawn(send(Arc::clone(service), json, pieces));
    Ok(Body::Stream(tonic::body::Body::new(Pieces(taken))))
}

async fn send(service: Arc<Service>, mut json: Json, pieces: mpsc::Sender<Result<Bytes, Status>>) {
    while let Ok(place) = pieces.reserve().await {
        let made = service.run_on(Lane::Bulk, NO_CONNECTION, move |_, _| {
            let mut text = String::with_capacity(PIECE_BYTES + PIECE_BYTES / 4);
            let has_more = json.add_piece(&mut text)?;
            Ok((text, has_more.then_some(json)))
        });
        match made.await {
            Ok((text, rest)) => {
                place.send(Ok(text.into()));
                let Some(rest) = rest else { return };
                json = rest;
            }
            // Abort the body, so that the client cannot mistake it for a complete one.
            Err(Failure(status)) => return place.send(Err(status)),
        }
    }
}

/// A body that is fed by a channel.
struct Pieces(mpsc::Receiver<Result<Bytes, Status>>);

impl http_body::Body for Pieces {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.0.poll_recv(cx).map(|piece| Some(piece?.map(Frame::data)))
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::{
        api::http::gateway::method_at,
        proto::{etcdserverpb as pb, mvccpb},
    };

    /// A response with `count` values of `size` bytes.
    fn range(count: usize, size: usize) -> pb::RangeResponse {
        let kv = |number| mvccpb::KeyValue {
            key: format!("k{number}").into(),
            value: vec![b'x'; size].into(),
            lease: 7,
            ..mvccpb::KeyValue::default()
        };
        let header = Some(pb::ResponseHeader { revision: 3, ..pb::ResponseHeader::default() });
        let kvs = (0..count).map(kv).collect();
        pb::RangeResponse { header, kvs, more: false, count: i64::try_from(count).unwrap() }
    }

    fn in_pieces(kind: MessageDescriptor, message: Bytes) -> (usize, String) {
        let mut json = Json::of(kind, message);
        let (mut text, mut pieces) = (String::new(), 1);
        while json.add_piece(&mut text).unwrap() {
            pieces += 1;
        }
        (pieces, text)
    }

    #[test]
    fn chunked_output_equals_unchunked_output() {
        let kind = method_at("/kv/range").unwrap().output();
        for (response, pieces) in [
            (pb::RangeResponse::default(), 1..=1),
            (range(2, 10), 1..=1),
            (range(3_000, 100), 5..=20),
            (range(3, PIECE_BYTES + 1), 3..=4),
        ] {
            let message = Bytes::from(response.encode_to_vec());
            let (made, value) = in_pieces(kind.clone(), message.clone());
            assert_eq!(value, translate(kind.clone(), message).unwrap());
            assert!(pieces.contains(&made), "{made} pieces, not {pieces:?}");
        }
    }

    #[test]
    fn a_large_response_in_a_transaction_is_also_chunked() {
        use pb::response_op::Response::{ResponsePut, ResponseRange};
        let op = |response| pb::ResponseOp { response: Some(response) };
        let responses = vec![
            op(ResponsePut(pb::PutResponse::default())),
            op(ResponseRange(range(3_000, 100))),
            op(ResponseRange(range(1, 1))),
        ];
        let response = pb::TxnResponse { header: None, succeeded: true, responses };
        let kind = method_at("/kv/txn").unwrap().output();
        let message = Bytes::from(response.encode_to_vec());
        let (made, value) = in_pieces(kind.clone(), message.clone());
        assert_eq!(value, translate(kind, message).unwrap());
        assert!(5 < made, "{made} pieces");
    }

    #[test]
    fn a_malformed_message_is_rejected() {
        let kind = method_at("/kv/range").unwrap().output();
        for bytes in [&[0x0a, 9, 1][..], &[0x0a], &[0x0b], &[0x20]] {
            let mut json = Json::of(kind.clone(), Bytes::copy_from_slice(bytes));
            assert!(json.add_piece(&mut String::new()).is_err(), "{bytes:?}");
        }
    }
}
