//! Requests whose values are compressed before replication, and stored without decompressing them.
//!
//! Each non-empty value of a put ends with a tag that says whether the rest is compressed.

use crate::{
    api::{
        codec::COMPRESSED_VERSION,
        request::{PutRequest, Request, RequestOp, TxnRequest},
    },
    error::DecodeError,
    storage::compression,
};

const PLAIN: u8 = 0;
const LZ4: u8 = 1;

/// A request from [`Request::encode_compressed`], as
/// [`StoreCommand::decode`](crate::StoreCommand::decode) returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompressedRequest(pub(crate) Request);

/// How the puts of a command hold their values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Values {
    Plain,
    Tagged,
}

impl Values {
    /// Returns the bytes to store for a value, and whether they are compressed.
    pub(crate) fn stored(self, value: &[u8]) -> (&[u8], bool) {
        match (self, value) {
            (Self::Tagged, [stored @ .., tag]) => (stored, *tag == LZ4),
            _ => (value, false),
        }
    }
}

impl Request {
    /// Values below this size are never compressed.
    pub const COMPRESSED_BYTES_MIN: usize = compression::VALUE_BYTES_MIN;

    /// Like [`encode_bounded`](Self::encode_bounded), but compresses large values. The store keeps
    /// them compressed, and reads return the original values. Returns `None` if no value shrinks.
    ///
    /// Use this encoding only when all replicas can decode it.
    #[must_use]
    pub fn encode_compressed(&self) -> Option<Vec<u8>> {
        let mut request = self.clone();
        let puts = puts(&mut request);
        let values: Vec<_> =
            puts.iter().map(|put| compression::compress(&put.key, &put.value)).collect();
        if values.iter().all(Option::is_none) {
            return None;
        }
        for (put, value) in puts.into_iter().zip(values).filter(|(put, _)| !put.value.is_empty()) {
            let (stored, tag) = value.as_deref().map_or((&put.value[..], PLAIN), |it| (it, LZ4));
            put.value = [stored, &[tag]].concat().into();
        }
        Some(request.encode_as(COMPRESSED_VERSION))
    }
}

impl CompressedRequest {
    /// Checks the tags and sizes of a decoded request's values.
    pub(crate) fn new(mut request: Request) -> Result<Self, DecodeError> {
        for put in puts(&mut request) {
            match &put.value[..] {
                [] | [_, .., PLAIN] => {}
                [stored @ .., LZ4] => {
                    compression::original_len(&put.key, stored).map_err(DecodeError::Malformed)?;
                }
                _ => return Err(DecodeError::Malformed("unknown value tag")),
            }
        }
        Ok(Self(request))
    }
}

fn puts(request: &mut Request) -> Vec<&mut PutRequest> {
    let mut puts = Vec::new();
    match request {
        Request::Put(put) => puts.push(put),
        Request::Txn(txn) => collect_puts(txn, &mut puts),
        Request::DeleteRange(_) | Request::Compact(_) => {}
    }
    puts
}

fn collect_puts<'a>(txn: &'a mut TxnRequest, puts: &mut Vec<&'a mut PutRequest>) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match op {
            RequestOp::Put(put) => puts.push(put),
            RequestOp::Txn(txn) => collect_puts(txn, puts),
            RequestOp::Range(_) | RequestOp::DeleteRange(_) | RequestOp::Empty => {}
        }
    }
}
