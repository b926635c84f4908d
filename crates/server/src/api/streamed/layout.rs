//! The encoding of a response whose key-value pairs are not in memory.
//!
//! ```text
//!   │ gRPC prefix │ header │ op length │ … │ pairs │ more │ count │ op length │ … │ pairs │ … │
//!   └──────────────── fields ──────────────┘       └──────────── fields ──────────┘
//! ```
//!
//! Every enclosing message needs the length of the pairs, which are therefore measured first. The
//! result has the same bytes as prost's encoding of the whole message.

use std::{collections::BTreeMap, mem};

use kontiki_store::{PinnedRange, RangeResponse};
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint},
};
use tonic::Status;

use crate::{
    net::grpc,
    proto::etcdserverpb::{self as pb, response_op::Response},
};

/// The field numbers of `RangeResponse.kvs`, `PutResponse.prev_kv` and `DeleteRangeResponse.prev_kvs`.
/// Their keys have the same length.
pub(super) const KVS_FIELD: u32 = 2;
const PREV_KV_FIELD: u32 = 2;
const PREV_KVS_FIELD: u32 = 3;

/// The field number of `TxnResponse.responses`, and those of `ResponseOp`.
const RESPONSES_FIELD: u32 = 3;
const RANGE_FIELD: u32 = 1;
const PUT_FIELD: u32 = 2;
const DELETE_FIELD: u32 = 3;
const TXN_FIELD: u32 = 4;

/// The pairs of one operation.
pub(super) struct Measured {
    /// At its first page.
    pub(super) range: PinnedRange,
    /// The length of the encoded pairs, including their field keys.
    pub(super) len: usize,
    pub(super) totals: RangeResponse,
}

pub(super) enum Section {
    Fields(Vec<u8>),
    Pairs { field: u32, pairs: Box<Measured> },
}

/// The sections of an encoded message, in order.
#[derive(Default)]
pub(super) struct Layout {
    sections: Vec<Section>,
    len: usize,
}

/// Hands out the measured pairs while the operations of a response are visited in order.
struct Operations {
    next: usize,
    measured: BTreeMap<usize, Measured>,
}

impl Operations {
    fn take(&mut self) -> Option<Measured> {
        self.next += 1;
        self.measured.remove(&(self.next - 1))
    }
}

impl Layout {
    /// Lays out `outline`, with the pairs of the operations at the given flattened indexes.
    pub(super) fn new(outline: Response, measured: BTreeMap<usize, Measured>) -> Self {
        Self::of(outline, &mut Operations { next: 0, measured })
    }

    /// Returns the sections of the gRPC frame, unless the message exceeds its size limit.
    pub(super) fn into_frame(self) -> Result<Vec<Section>, Status> {
        let length = grpc::length_prefix(self.len, grpc::RESPONSE_BYTES_MAX)?;
        let mut frame = Self::default();
        frame.push_bytes([&[0], &length.to_be_bytes()[..]].concat());
        frame.append(self);
        Ok(frame.sections)
    }

    fn of(outline: Response, operations: &mut Operations) -> Self {
        let mut layout = Self::default();
        match outline {
            Response::ResponseRange(range) => match operations.take() {
                Some(pairs) => layout.push_range(range.header.unwrap_or_default(), pairs),
                None => layout.push(&range),
            },
            // The previous values are the last field of these two.
            Response::ResponsePut(put) => {
                layout.push(&put);
                layout.push_pairs(PREV_KV_FIELD, operations.take());
            }
            Response::ResponseDeleteRange(delete) => {
                layout.push(&delete);
                layout.push_pairs(PREV_KVS_FIELD, operations.take());
            }
            Response::ResponseTxn(mut txn) => {
                let responses = mem::take(&mut txn.responses);
                layout.push(&txn);
                for response in responses.into_iter().filter_map(|op| op.response) {
                    let mut op = Self::default();
                    op.push_nested(field_of(&response), Self::of(response, operations));
                    layout.push_nested(RESPONSES_FIELD, op);
                }
            }
        }
        layout
    }

    fn push_range(&mut self, header: pb::ResponseHeader, pairs: Measured) {
        let RangeResponse { revision, more, count, .. } = pairs.totals;
        let header = Some(pb::ResponseHeader { revision, ..header });
        self.push(&pb::RangeResponse { header, ..Default::default() });
        self.push_pairs(KVS_FIELD, Some(pairs));
        self.push(&pb::RangeResponse { more, count, ..Default::default() });
    }

    fn push(&mut self, fields: &impl Message) {
        self.push_bytes(fields.encode_to_vec());
    }

    fn push_bytes(&mut self, bytes: Vec<u8>) {
        self.len += bytes.len();
        match self.sections.last_mut() {
            Some(Section::Fields(last)) => last.extend(bytes),
            _ if bytes.is_empty() => {}
            _ => self.sections.push(Section::Fields(bytes)),
        }
    }

    fn push_pairs(&mut self, field: u32, pairs: Option<Measured>) {
        if let Some(pairs) = pairs.filter(|pairs| 0 < pairs.len) {
            self.len += pairs.len;
            self.sections.push(Section::Pairs { field, pairs: Box::new(pairs) });
        }
    }

    fn push_nested(&mut self, field: u32, message: Self) {
        let mut head = Vec::new();
        encode_key(field, WireType::LengthDelimited, &mut head);
        encode_varint(message.len as u64, &mut head);
        self.push_bytes(head);
        self.append(message);
    }

    fn append(&mut self, other: Self) {
        for section in other.sections {
            match section {
                Section::Fields(bytes) => self.push_bytes(bytes),
                Section::Pairs { field, pairs } => self.push_pairs(field, Some(*pairs)),
            }
        }
    }
}

fn field_of(response: &Response) -> u32 {
    match response {
        Response::ResponseRange(_) => RANGE_FIELD,
        Response::ResponsePut(_) => PUT_FIELD,
        Response::ResponseDeleteRange(_) => DELETE_FIELD,
        Response::ResponseTxn(_) => TXN_FIELD,
    }
}
