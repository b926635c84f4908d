//! Bounds the cost of decoding a request before the decoder allocates anything.
//!
//! An element of a repeated field takes two bytes on the wire and about a hundred times as much once
//! decoded, so the message size alone is no bound.

use std::any::TypeId;

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::Status;

use crate::{
    config::settings::Limits,
    proto::{etcdserverpb as pb, kontikipb},
    status::{Failure, Refusal},
};

/// The memory of a decoded operation or comparison, including its conversion for the store.
const ELEMENT_BYTES: usize = 256;

/// Deviation: etcd applies `--max-txn-ops` to each path through nested transactions, which allows
/// exponentially many operations. We also limit the total to this multiple. With the default setting,
/// that admits every transaction of two levels.
const NESTED_FACTOR: usize = 256;

/// The decoder stops at 100 nested messages, and each transaction takes two.
const DEPTH_MAX: usize = 50;

const PEER_URLS_MAX: usize = 1024;

/// Field numbers of `TxnRequest` and `RequestOp`.
const COMPARE: u32 = 1;
const FAILURE: u32 = 3;
const REQUEST_TXN: u32 = 4;

impl Limits {
    /// The maximum number of list elements in one request, over all nesting levels.
    pub(crate) fn elements_max(&self) -> usize {
        self.txn_ops_max.max(kontiki_store::TXN_OPS_MAX).saturating_mul(NESTED_FACTOR)
    }
}

/// The repeated fields of a unary request type.
#[derive(Clone, Copy, Debug)]
pub(super) enum Lists {
    None,
    Txn,
    PeerUrls,
    Events,
}

impl Lists {
    pub(super) fn of<M: 'static>() -> Self {
        let with_urls = [
            TypeId::of::<pb::MemberAddRequest>(),
            TypeId::of::<pb::MemberUpdateRequest>(),
            TypeId::of::<kontikipb::MemberReplaceRequest>(),
        ];
        match TypeId::of::<M>() {
            id if id == TypeId::of::<pb::TxnRequest>() => Self::Txn,
            id if with_urls.contains(&id) => Self::PeerUrls,
            id if id == TypeId::of::<kontikipb::ImportRequest>() => Self::Events,
            _ => Self::None,
        }
    }

    /// Returns the memory that decoding `message` takes in addition to its bytes.
    ///
    /// # Errors
    ///
    /// If it has too many elements or is malformed.
    pub(super) fn check(self, mut message: &[u8], limits: &Limits) -> Result<usize, Failure> {
        let mut elements = 0;
        match self {
            Self::None => {}
            Self::Txn => count_txn(message, 0, limits, &mut elements)?,
            Self::Events => {
                while next_delimited(&mut message)?.is_some() {
                    elements += 1;
                    if limits.elements_max() < elements {
                        return Err(Refusal::TooManyOperations.into());
                    }
                }
            }
            Self::PeerUrls => {
                while next_delimited(&mut message)?.is_some() {
                    elements += 1;
                    if PEER_URLS_MAX < elements {
                        return Err(Refusal::InvalidMemberUrls.into());
                    }
                }
            }
        }
        Ok(elements * ELEMENT_BYTES)
    }
}

fn count_txn(
    mut txn: &[u8],
    depth: usize,
    limits: &Limits,
    total: &mut usize,
) -> Result<(), Failure> {
    let mut lengths = [0; 3];
    while let Some((field, mut element)) = next_delimited(&mut txn)? {
        let COMPARE..=FAILURE = field else { continue };
        let length = &mut lengths[(field - COMPARE) as usize];
        *length += 1;
        *total += 1;
        // Nested lists are left to validation, because etcd reports other errors before their length.
        let is_too_long = depth == 0 && limits.txn_ops_max < *length;
        if is_too_long || limits.elements_max() < *total || DEPTH_MAX < depth {
            return Err(Refusal::TooManyOperations.into());
        }
        while field != COMPARE
            && let Some((kind, request)) = next_delimited(&mut element)?
        {
            if kind == REQUEST_TXN {
                count_txn(request, depth + 1, limits, total)?;
            }
        }
    }
    Ok(())
}

/// Returns the number and content of the next length-delimited field.
///
/// Malformed input cannot be left to the decoder: it decodes a field that overruns its parent before
/// it reports the error.
fn next_delimited<'a>(message: &mut &'a [u8]) -> Result<Option<(u32, &'a [u8])>, Failure> {
    let malformed = |error| Status::internal(format!("grpc: error unmarshalling request: {error}"));
    while !message.is_empty() {
        let (field, wire_type) = decode_key(message).map_err(malformed)?;
        if wire_type == WireType::LengthDelimited {
            let length = usize::try_from(decode_varint(message).map_err(malformed)?);
            let content = length.ok().and_then(|length| message.split_off(..length));
            let overrun = || Status::internal("grpc: error unmarshalling request: unexpected EOF");
            return Ok(Some((field, content.ok_or_else(overrun)?)));
        }
        skip_field(wire_type, field, message, DecodeContext::default()).map_err(malformed)?;
    }
    Ok(None)
}

#[cfg(test)]
pub(super) mod tests {
    use prost::encoding;
    use tonic::Code;

    use super::*;

    pub(crate) const LIMITS: Limits =
        Limits { request_bytes_max: 3 << 19, txn_ops_max: 128, quota_bytes: None, learners_max: 1 };

    pub(crate) fn field(number: u32, content: &[u8]) -> Vec<u8> {
        let mut field = Vec::new();
        encoding::bytes::encode(number, &content.to_vec(), &mut field);
        field
    }

    fn count(txn: &[u8]) -> Result<usize, Code> {
        let bytes = Lists::of::<pb::TxnRequest>().check(txn, &LIMITS);
        bytes.map(|bytes| bytes / ELEMENT_BYTES).map_err(|Failure(status)| status.code())
    }

    #[test]
    fn the_widest_two_level_transaction_is_accepted() {
        let txn = |op: &[u8]| [field(1, &[]), field(2, op), field(3, op)].concat().repeat(64);
        assert_eq!(count(&txn(&field(REQUEST_TXN, &txn(&[])))), Ok(192 + 128 * 192));
        assert_eq!(count(&txn(&[]).repeat(2)), Ok(3 * 128));
    }

    #[test]
    fn unusual_encodings_are_counted() {
        let op = field(2, &[]);
        let nested = field(REQUEST_TXN, &op.repeat(40_000));
        let merged = field(REQUEST_TXN, &op).repeat(40_000);
        let after_group = [&[9 << 3 | 3, 9 << 3 | 4], &nested[..]].concat();
        for op in [&nested, &merged, &after_group] {
            assert_eq!(count(&field(2, op)), Err(Code::InvalidArgument));
        }
        let overruns_parent = [&[2 << 3 | 2, 4], &nested[..]].concat();
        assert_eq!(count(&overruns_parent), Err(Code::Internal));
    }
}
