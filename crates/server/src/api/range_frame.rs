//! Encodes a range response while the store reads it, so that each value is copied once.
//!
//! ```text
//!   │ unused │ gRPC prefix │ header │ kvs … │ more │ count │
//! ```
//!
//! The prefix and the header are known last, and are written into reserved space.

use bytes::Bytes;
use kontiki_store::{RangeSink, ReadBounds, StoredEvent};
use prost::{Message as _, encoding};
use tonic::Status;

use crate::{
    memory::clients::SMALL_BYTES_MAX,
    net::grpc::{self, IntoFrame},
    proto::{etcdserverpb as pb, key_value},
};

/// The keys of the fields `RangeResponse.kvs` and `RangeStreamResponse.range_response`.
const KVS: u8 = 2 << 3 | 2;
const RANGE_RESPONSE: u8 = 1 << 3 | 2;

/// The most that precedes the pairs: the gRPC prefix, the start of a chunk, and the header.
const RESERVED_BYTES: usize = grpc::HEADER_LEN + 11 + 2 + 5 * 11;

/// The typical size of the field keys, lengths and revisions of a pair.
const PAIR_OVERHEAD: usize = 32;

/// A `RangeResponse`, or a chunk of `RangeStream`.
#[derive(Debug, Default)]
pub(super) struct RangeFrame {
    bytes: Vec<u8>,
    /// The memory that is reserved for the read.
    bytes_max: usize,
    header: Option<pb::ResponseHeader>,
    /// The maximum number of pairs and bytes, if this is a chunk.
    chunk: Option<(usize, usize)>,
    pub(super) pairs: usize,
    /// The last key of a chunk.
    pub(super) last_key: Vec<u8>,
    /// Whether a pair did not fit into the chunk.
    pub(super) is_truncated: bool,
}

impl RangeFrame {
    pub(super) fn within(bounds: ReadBounds<'_>) -> Self {
        Self { bytes: vec![0; RESERVED_BYTES], bytes_max: bounds.bytes_max, ..Self::default() }
    }

    /// Makes the frame a chunk, which ignores pairs beyond its limits. The first pair always fits.
    pub(super) fn chunk(self, pairs_max: usize, bytes_max: usize) -> Self {
        Self { chunk: Some((pairs_max, bytes_max)), ..self }
    }

    /// The size of the fields so far.
    pub(super) fn len(&self) -> usize {
        self.bytes.len() - RESERVED_BYTES
    }

    /// Sets the other fields, after the last pair.
    pub(super) fn set_totals(&mut self, header: pb::ResponseHeader, more: bool, count: i64) {
        self.header = Some(header);
        let totals = pb::RangeResponse { more, count, ..Default::default() };
        totals.encode(&mut self.bytes).expect("a vector grows as needed");
    }
}

impl RangeSink for RangeFrame {
    fn clear(&mut self) {
        self.bytes.truncate(RESERVED_BYTES);
        (self.pairs, self.is_truncated) = (0, false);
        // The limit of a large read is its measured size. Growing would copy under the store's lock.
        if SMALL_BYTES_MAX < self.bytes_max {
            self.bytes.reserve(self.bytes_max);
        }
    }

    fn reserve(&mut self, pairs: usize, pair_bytes: usize) {
        self.bytes.reserve(pairs.saturating_mul(pair_bytes + PAIR_OVERHEAD).min(self.bytes_max));
    }

    fn push(&mut self, pair: StoredEvent<'_>) {
        let len = key_value::encoded_len(&pair);
        if let Some((pairs_max, bytes_max)) = self.chunk {
            let total = self.len() + 1 + prost::length_delimiter_len(len) + len;
            self.is_truncated |= 0 < self.pairs && (pairs_max <= self.pairs || bytes_max < total);
            if self.is_truncated {
                return;
            }
            pair.key.clone_into(&mut self.last_key);
        }
        key_value::put_field(KVS, len as u64, &mut self.bytes);
        key_value::encode(&pair, &mut self.bytes);
        self.pairs += 1;
    }
}

impl IntoFrame for RangeFrame {
    fn into_frame(mut self) -> Result<Bytes, Status> {
        let header = pb::RangeResponse { header: self.header, ..Default::default() };
        let mut head = Vec::with_capacity(RESERVED_BYTES);
        if self.chunk.is_some() {
            head.push(RANGE_RESPONSE);
            encoding::encode_varint((header.encoded_len() + self.len()) as u64, &mut head);
        }
        header.encode(&mut head).expect("a vector grows as needed");
        let length = grpc::length_prefix(head.len() + self.len(), grpc::RESPONSE_BYTES_MAX)?;
        let head = [&[0], &length.to_be_bytes()[..], &head].concat();
        let start = RESERVED_BYTES - head.len();
        self.bytes[start..RESERVED_BYTES].copy_from_slice(&head);
        // Only the length of a response is charged to the memory budget.
        if self.bytes.len() < self.bytes.capacity() / 2 {
            self.bytes.shrink_to_fit();
        }
        Ok(Bytes::from(self.bytes).slice(start..))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::backup::kept;

    #[test]
    fn the_encoding_equals_that_of_prost() {
        let value = [7; 20_000];
        let pairs = [
            StoredEvent::new(b"a", &[], 1),
            StoredEvent::new(b"b", &value[..128], 127).with_lease(-1),
            StoredEvent::new(&value[..300], &value, i64::MAX).with_history(128, 16_384),
        ];
        let max = u64::MAX;
        let header = pb::ResponseHeader {
            cluster_id: max,
            member_id: max,
            revision: -1,
            raft_term: max,
            leader_id: max,
        };
        let response = |count: usize| {
            let kvs = pairs[..count].iter().map(kept).collect();
            pb::RangeResponse { header: Some(header), kvs, more: true, count: 9 }
        };
        let new = || RangeFrame::within(ReadBounds { bytes_max: 1_000, ..ReadBounds::NONE });
        let encode = |mut frame: RangeFrame| {
            for _ in 0..2 {
                frame.clear();
                pairs.iter().for_each(|&pair| frame.push(pair));
            }
            frame.set_totals(header, true, 9);
            frame.into_frame().unwrap()
        };
        assert_eq!(encode(new()), response(3).into_frame().unwrap());
        for (pairs_max, bytes_max, count) in
            [(3, 30_000, 3), (2, 30_000, 2), (3, 200, 2), (3, 0, 1)]
        {
            let chunk = pb::RangeStreamResponse { range_response: Some(response(count)) };
            assert_eq!(encode(new().chunk(pairs_max, bytes_max)), chunk.into_frame().unwrap());
        }
    }
}
