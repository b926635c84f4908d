//! The encoded responses of a watch stream.
//!
//! Events are encoded once for all watchers. Responses to watchers with the same options differ
//! only in the watch ID:
//!
//! ```text
//!   │ gRPC │ header │ watch_id │ events │ gRPC │ header │ watch_id │ events │ …
//! ```

use std::{collections::VecDeque, sync::Arc};

use bytes::{BufMut, Bytes, BytesMut};
use kontiki_store::WatchEvent;
use prost::{
    Message,
    encoding::{self, encode_varint},
};
use tonic::Status;

use crate::{
    api::to_wire,
    net::{
        buffers,
        grpc::{self, HEADER_LEN},
    },
    proto::{
        etcdserverpb::{self as pb, watch_create_request::FilterType},
        mvccpb,
    },
};

/// Small responses share a buffer of up to this size.
const JOINED_BYTES_MAX: usize = 64 << 10;

/// The field numbers of `WatchResponse`.
const HEADER_FIELD: u32 = 1;
const WATCH_ID_FIELD: u32 = 2;
const FRAGMENT_FIELD: u32 = 7;
const EVENTS_FIELD: u32 = 11;

/// The maximum size of the fields `watch_id` and `fragment`.
const ID_AND_FLAG_BYTES_MAX: usize = 11 + 2;

/// A queue of buffers, each with one large response or several small ones.
#[derive(Debug, Default)]
pub(super) struct Outbox(VecDeque<BytesMut>);

/// The options of a watcher that affect its responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EventOptions {
    /// Include previous values.
    pub(super) prev: bool,
    pub(super) puts: bool,
    pub(super) deletions: bool,
    /// Split large responses.
    pub(super) fragments: bool,
}

/// A batch of events, encoded for all watchers with the same options.
#[derive(Debug)]
pub(super) struct EncodedEvents {
    pub(super) wanted: EventOptions,
    pub(super) event_count: usize,
    /// The field `header`.
    header: BytesMut,
    /// The fields after the watch ID, for each fragment.
    tails: Vec<BytesMut>,
}

/// The number of events, and their length as the field `events`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EventsSize {
    pub(super) count: usize,
    pub(super) bytes: usize,
}

impl EventOptions {
    pub(super) fn of(request: &pb::WatchCreateRequest) -> Self {
        let skips = |kind: FilterType| request.filters.contains(&i32::from(kind));
        Self {
            prev: request.prev_kv,
            puts: !skips(FilterType::Noput),
            deletions: !skips(FilterType::Nodelete),
            fragments: request.fragment,
        }
    }

    /// Encodes the events that pass the filters.
    fn encode(self, events: &[Arc<WatchEvent>]) -> impl Iterator<Item = &[u8]> {
        events
            .iter()
            .filter(move |event| if event.is_deletion() { self.deletions } else { self.puts })
            .map(move |event| encoded(event, self.prev))
    }

    /// The size of the events that pass the filters.
    pub(super) fn measure(self, events: &[Arc<WatchEvent>]) -> EventsSize {
        self.encode(events).fold(EventsSize::default(), |size, event| EventsSize {
            count: size.count + 1,
            bytes: size.bytes + field_len(event),
        })
    }

    /// Encodes the events that pass the filters, as elements of the field `events`.
    pub(super) fn encode_field(self, events: &[Arc<WatchEvent>]) -> Bytes {
        encode_events(&self.encode(events).collect::<Vec<_>>(), false).freeze()
    }

    /// Fails if `events` need a single message of more than `bytes_max`.
    pub(super) fn check_length(
        self,
        header: &pb::ResponseHeader,
        events: &[Arc<WatchEvent>],
        bytes_max: usize,
    ) -> Result<(), Status> {
        if self.fragments {
            return Ok(());
        }
        let fixed = encoding::message::encoded_len(HEADER_FIELD, header) + ID_AND_FLAG_BYTES_MAX;
        grpc::length_prefix(fixed + self.measure(events).bytes, bytes_max).map(drop)
    }
}

impl EncodedEvents {
    /// Fragments are smaller than `bytes_max`, unless a single event exceeds it.
    pub(super) fn new(
        header: &pb::ResponseHeader,
        events: &[Arc<WatchEvent>],
        wanted: EventOptions,
        bytes_max: usize,
    ) -> Self {
        Self::part(header, events, wanted, bytes_max, true)
    }

    /// Like [`new`](Self::new), for some events of a revision. Unless they are its last ones, every
    /// response is a fragment.
    pub(super) fn part(
        header: &pb::ResponseHeader,
        events: &[Arc<WatchEvent>],
        wanted: EventOptions,
        bytes_max: usize,
        is_last: bool,
    ) -> Self {
        let events: Vec<&[u8]> = wanted.encode(events).collect();
        let mut field = BytesMut::new();
        encoding::message::encode(HEADER_FIELD, header, &mut field);
        let (mut tails, mut left) = (Vec::new(), &events[..]);
        while !left.is_empty() {
            let mut bytes = field.len() + ID_AND_FLAG_BYTES_MAX;
            let fits = |event: &&&[u8]| {
                bytes += field_len(event);
                !wanted.fragments || bytes < bytes_max
            };
            let count = left.iter().take_while(fits).count().max(1);
            let (fragment, others) = left.split_at(count);
            tails.push(encode_events(fragment, !(is_last && others.is_empty())));
            left = others;
        }
        Self { wanted, event_count: events.len(), header: field, tails }
    }
}

impl Outbox {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether another response could join the next buffer to be sent.
    pub(super) fn has_capacity(&self) -> bool {
        match self.0.len() {
            0 => true,
            1 => self.0[0].len() < JOINED_BYTES_MAX,
            _ => false,
        }
    }

    /// The memory of the buffers.
    pub(super) fn capacity(&self) -> usize {
        self.0.iter().map(BytesMut::capacity).sum()
    }

    /// Joins all buffers.
    pub(super) fn into_bytes(mut self) -> Bytes {
        match self.0.make_contiguous() {
            [only] => only.split().freeze(),
            buffers => buffers.concat().into(),
        }
    }

    /// The length of the next buffer.
    pub(super) fn next_length(&self) -> Option<usize> {
        self.0.front().map(BytesMut::len)
    }

    pub(super) fn append(&mut self, mut other: Self) {
        self.0.append(&mut other.0);
    }

    pub(super) fn pop(&mut self) -> Option<Bytes> {
        self.0.pop_front().map(buffers::freeze)
    }

    pub(super) fn push(&mut self, response: &pb::WatchResponse) {
        let length = response.encoded_len();
        let frame = self.frame(length, 1);
        response.encode(frame).expect("the buffer grows as needed");
    }

    /// Queues events for one watcher. `watchers` counts it and those that follow, to size the
    /// buffer.
    pub(super) fn push_events(
        &mut self,
        watch_id: i64,
        responses: &EncodedEvents,
        watchers: usize,
    ) {
        for rest in &responses.tails {
            let id_len = encoding::int64::encoded_len(WATCH_ID_FIELD, &watch_id);
            let frame = self.frame(responses.header.len() + id_len + rest.len(), watchers);
            frame.put_slice(&responses.header);
            encoding::int64::encode(WATCH_ID_FIELD, &watch_id, frame);
            frame.put_slice(rest);
        }
    }

    /// Writes a gRPC header and returns the buffer for the message. About `count` similar messages
    /// are expected.
    fn frame(&mut self, length: usize, count: usize) -> &mut BytesMut {
        let framed = HEADER_LEN + length;
        if self.0.back().is_none_or(|last| JOINED_BYTES_MAX < last.len() + framed) {
            let expected = framed.saturating_mul(count).min(JOINED_BYTES_MAX);
            self.0.push_back(buffers::take(framed.max(expected)));
        }
        let frame = self.0.back_mut().expect("the queue is not empty");
        frame.put_u8(0);
        frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
        frame
    }
}

/// The start of a frame, up to the field `events`, which has `events_len` bytes.
pub(super) fn message_head(
    header: &pb::ResponseHeader,
    watch_id: i64,
    events_len: usize,
) -> Result<Vec<u8>, Status> {
    let mut head = vec![0; HEADER_LEN];
    encoding::message::encode(HEADER_FIELD, header, &mut head);
    encoding::int64::encode(WATCH_ID_FIELD, &watch_id, &mut head);
    let length =
        grpc::length_prefix(head.len() - HEADER_LEN + events_len, grpc::RESPONSE_BYTES_MAX)?;
    head[1..HEADER_LEN].copy_from_slice(&length.to_be_bytes());
    Ok(head)
}

/// The size of an encoded event as an element of the field `events`.
fn field_len(event: &[u8]) -> usize {
    encoding::key_len(EVENTS_FIELD) + prost::length_delimiter_len(event.len()) + event.len()
}

/// The fields `fragment` and `events`.
fn encode_events(events: &[&[u8]], is_fragment: bool) -> BytesMut {
    let mut fields =
        BytesMut::with_capacity(events.iter().map(|event| event.len() + 12).sum::<usize>() + 2);
    if is_fragment {
        encoding::bool::encode(FRAGMENT_FIELD, &true, &mut fields);
    }
    for event in events {
        encoding::encode_key(EVENTS_FIELD, encoding::WireType::LengthDelimited, &mut fields);
        encode_varint(event.len() as u64, &mut fields);
        fields.put_slice(event);
    }
    fields
}

/// Returns an encoded event, with or without its previous value. One cached encoding serves both:
///
/// ```text
///   │ length of the event alone │ event │ prev_kv │
/// ```
fn encoded(event: &WatchEvent, with_prev: bool) -> &[u8] {
    let both = event.encoded_by(|event| {
        let kind = if event.is_deletion() {
            mvccpb::event::EventType::Delete
        } else {
            mvccpb::event::EventType::Put
        };
        let kv = Some(to_wire::key_value(event.kv.clone()));
        let alone = mvccpb::Event { r#type: kind.into(), kv, prev_kv: None };
        let prev_kv = event.prev_kv.clone().map(to_wire::key_value);
        let before = mvccpb::Event { prev_kv, ..mvccpb::Event::default() };
        let mut bytes = BytesMut::with_capacity(4 + alone.encoded_len() + before.encoded_len());
        bytes.put_u32(u32::try_from(alone.encoded_len()).expect("requests are far below 4 GiB"));
        alone.encode(&mut bytes).expect("the buffer has enough capacity");
        before.encode(&mut bytes).expect("the buffer has enough capacity");
        bytes.freeze()
    });
    let (length, both) = both.split_first_chunk::<4>().expect("the buffer has a length prefix");
    let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
    if with_prev { both } else { &both[..length] }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unfragmented_responses_can_exceed_the_length_limit() {
        let header = pb::ResponseHeader::default();
        let wanted = EventOptions::of(&pb::WatchCreateRequest::default());
        assert!(wanted.check_length(&header, &[], 100).is_ok());
        let status = wanted.check_length(&header, &[], 1).unwrap_err();
        assert_eq!(status.code(), tonic::Code::ResourceExhausted);
        assert!(EventOptions { fragments: true, ..wanted }.check_length(&header, &[], 1).is_ok());
    }
}
