//! The encoding of a [`Request`] in the replicated log.
//!
//! ```text
//!   0         1
//!   │ version │ body │          version is 1, 2 (bounded) or 3 (compressed); body starts with a tag
//!
//!   bytes     length (varint), then as many bytes
//!   number    i64, zigzag, varint                       list   count (varint), then items
//!   put       1 │ flags │ key │ value │ lease           flags  1 prev_kv  2 ignore_value  4 ignore_lease
//!   delete    2 │ flags │ key │ range_end               flags  1 prev_kv
//!   txn       3 │ list of compare │ list of op │ list of op
//!   compact   4 │ flags │ revision                      flags  1 physical
//!   range     5 │ flags │ key │ range_end │ order │ target │ six numbers
//!                                     flags  1 serializable  2 keys_only  4 count_only
//!   empty     6                                         range and empty only inside of a txn
//!   grant     7 │ id │ ttl                              numbers
//!   revoke    8 │ id
//!   renew     9 │ list of ids
//!   expire    10 │ list of id, index (varint)
//!   metadata  11 │ list of key, flags, value            flags  1 a value follows
//!   compare   result │ target │ operand │ key │ range_end
//! ```
//!
//! The encoding is canonical: each request has exactly one encoding, and unknown flag bits and
//! trailing bytes are errors. Decoding uses memory proportional to the input size, regardless of
//! the lengths that it declares, and nests no deeper than [`DEPTH_MAX`].
#![warn(clippy::indexing_slicing, clippy::arithmetic_side_effects)]

use bytes::Bytes;
use kontiki_disk::ByteReader;

use crate::{
    api::compressed::CompressedRequest,
    api::request::{
        CompactRequest, Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest,
        RangeRequest, Request, RequestOp, SortOrder, SortTarget, TxnRequest,
    },
    error::DecodeError,
    leases::LeaseCommand,
    mvcc::metadata::MetadataCommand,
    storage::varint,
    store::StoreCommand,
};

const VERSION: u8 = 1;
const BOUNDED_VERSION: u8 = 2;
pub(super) const COMPRESSED_VERSION: u8 = 3;

/// The maximum nesting depth. With etcd's default limit of 128 operations, a valid transaction
/// nests at most 129 levels, because each level uses up at least one operation. The rest allows for
/// a larger limit and still fits on the stack.
const DEPTH_MAX: usize = 256;

const PUT: u8 = 1;
const DELETE_RANGE: u8 = 2;
const TXN: u8 = 3;
const COMPACT: u8 = 4;
const RANGE: u8 = 5;
const EMPTY: u8 = 6;
const GRANT: u8 = 7;
const REVOKE: u8 = 8;
const RENEW: u8 = 9;
const EXPIRE: u8 = 10;
const METADATA: u8 = 11;

impl StoreCommand {
    /// Decodes a command from the replicated log.
    ///
    /// # Errors
    ///
    /// Same as [`Request::decode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        Self::decode_from(bytes, None)
    }

    /// Like [`decode`](Self::decode), but a request's keys and values share the memory of `bytes`.
    /// The store does not retain them after it has applied the command.
    ///
    /// # Errors
    ///
    /// Same as [`Request::decode`].
    pub fn decode_shared(bytes: &Bytes) -> Result<Self, DecodeError> {
        Self::decode_from(bytes, Some(bytes))
    }

    fn decode_from(bytes: &[u8], shared: Option<&Bytes>) -> Result<Self, DecodeError> {
        let input = Input { reader: ByteReader::new(bytes), shared };
        match bytes {
            [VERSION, GRANT..=EXPIRE, ..] => LeaseCommand::decode(bytes).map(Self::Lease),
            [VERSION, METADATA, body @ ..] => MetadataCommand::decode(body).map(Self::Metadata),
            [BOUNDED_VERSION, ..] => Request::decode_as(BOUNDED_VERSION, input).map(Self::Bounded),
            [COMPRESSED_VERSION, ..] => Request::decode_as(COMPRESSED_VERSION, input)
                .and_then(CompressedRequest::new)
                .map(Self::Compressed),
            _ => Request::decode_as(VERSION, input).map(Self::Request),
        }
    }
}

impl MetadataCommand {
    /// Encodes the command for the replicated log. [`StoreCommand::decode`] reads it back.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION, METADATA];
        encode_len(self.changes().len(), &mut out);
        for (key, value) in self.changes() {
            encode_bytes(key, &mut out);
            out.push(flags([value.is_some(), false, false]));
            if let Some(value) = value {
                encode_bytes(value, &mut out);
            }
        }
        out
    }

    fn decode(body: &[u8]) -> Result<Self, DecodeError> {
        let mut input = Input::copying(body);
        let changes = input.list(|input| {
            let (key, [has_value, ..]) = (input.bytes()?, input.flags(1)?);
            Ok((key, has_value.then(|| input.bytes()).transpose()?))
        })?;
        input.finish(Self::new(changes))
    }
}

impl LeaseCommand {
    /// Encodes the command for the replicated log.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        match self {
            Self::Grant { id, ttl } => {
                out.push(GRANT);
                encode_number(*id, &mut out);
                encode_number(*ttl, &mut out);
            }
            Self::Revoke { id } => {
                out.push(REVOKE);
                encode_number(*id, &mut out);
            }
            Self::Renew { ids } => {
                out.push(RENEW);
                encode_len(ids.len(), &mut out);
                ids.iter().for_each(|id| encode_number(*id, &mut out));
            }
            Self::Expire { leases } => {
                out.push(EXPIRE);
                encode_len(leases.len(), &mut out);
                for (id, renewed_at) in leases {
                    encode_number(*id, &mut out);
                    varint::put(&mut out, *renewed_at);
                }
            }
        }
        out
    }

    fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut input = Input::copying(bytes);
        let command = match (input.byte()?, input.byte()?) {
            (VERSION, GRANT) => Self::Grant { id: input.number()?, ttl: input.number()? },
            (VERSION, REVOKE) => Self::Revoke { id: input.number()? },
            (VERSION, RENEW) => Self::Renew { ids: input.list(Input::number)? },
            (VERSION, EXPIRE) => {
                let leases = input.list(|input| Ok((input.number()?, input.varint()?)))?;
                Self::Expire { leases }
            }
            _ => return Err(DecodeError::Malformed("unknown command tag")),
        };
        input.finish(command)
    }
}

impl Request {
    /// Encodes the request for the replicated log.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.encode_as(VERSION)
    }

    /// Encodes the request so that [`StoreCommand::decode`] returns [`StoreCommand::Bounded`].
    ///
    /// Such a transaction fails with [`WriteTooLarge`](crate::StoreError::WriteTooLarge) if it
    /// would copy more than 32 MiB through `ignore_value`. Use this encoding only when all
    /// replicas can decode it.
    #[must_use]
    pub fn encode_bounded(&self) -> Vec<u8> {
        self.encode_as(BOUNDED_VERSION)
    }

    pub(super) fn encode_as(&self, version: u8) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.encoded_len_hint());
        out.push(version);
        match self {
            Self::Put(put) => encode_put(put, &mut out),
            Self::DeleteRange(delete) => encode_delete_range(delete, &mut out),
            Self::Txn(txn) => encode_txn(txn, &mut out),
            Self::Compact(compact) => {
                out.push(COMPACT);
                out.push(flags([compact.physical, false, false]));
                encode_number(compact.revision, &mut out);
            }
        }
        out
    }

    /// Decodes a request. Keys and values are copied, so they do not keep the log's buffer alive.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] for any input that [`encode`](Self::encode) could not have produced.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        Self::decode_as(VERSION, Input::copying(bytes))
    }

    fn decode_as(expected: u8, mut input: Input<'_>) -> Result<Self, DecodeError> {
        let version = input.byte()?;
        if version != expected {
            return Err(DecodeError::Version(version));
        }
        let request = match input.byte()? {
            PUT => Self::Put(input.put()?),
            DELETE_RANGE => Self::DeleteRange(input.delete_range()?),
            TXN => Self::Txn(input.txn(DEPTH_MAX)?),
            COMPACT => {
                let [physical, ..] = input.flags(1)?;
                Self::Compact(CompactRequest { revision: input.number()?, physical })
            }
            _ => return Err(DecodeError::Malformed("unknown request tag")),
        };
        input.finish(request)
    }

    /// Estimates the encoded length, closely enough that a put needs only one allocation.
    fn encoded_len_hint(&self) -> usize {
        let content = match self {
            Self::Put(put) => put.key.len().saturating_add(put.value.len()),
            Self::DeleteRange(delete) => delete.key.len().saturating_add(delete.range_end.len()),
            Self::Txn(_) => 256,
            Self::Compact(_) => 0,
        };
        content.saturating_add(32)
    }
}

fn flags(bits: [bool; 3]) -> u8 {
    bits.iter().rev().fold(0, |byte, bit| (byte << 1) | u8::from(*bit))
}

fn encode_number(value: i64, out: &mut Vec<u8>) {
    varint::put(out, ((value << 1) ^ (value >> 63)).cast_unsigned());
}

fn encode_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    encode_len(bytes.len(), out);
    out.extend_from_slice(bytes);
}

fn encode_len(len: usize, out: &mut Vec<u8>) {
    varint::put(out, u64::try_from(len).expect("a length fits in 64 bits"));
}

fn encode_put(put: &PutRequest, out: &mut Vec<u8>) {
    out.push(PUT);
    out.push(flags([put.prev_kv, put.ignore_value, put.ignore_lease]));
    encode_bytes(&put.key, out);
    encode_bytes(&put.value, out);
    encode_number(put.lease, out);
}

fn encode_delete_range(delete: &DeleteRangeRequest, out: &mut Vec<u8>) {
    out.push(DELETE_RANGE);
    out.push(flags([delete.prev_kv, false, false]));
    encode_bytes(&delete.key, out);
    encode_bytes(&delete.range_end, out);
}

fn encode_txn(txn: &TxnRequest, out: &mut Vec<u8>) {
    out.push(TXN);
    encode_len(txn.compare.len(), out);
    for compare in &txn.compare {
        encode_compare(compare, out);
    }
    for branch in [&txn.success, &txn.failure] {
        encode_len(branch.len(), out);
        for op in branch {
            match op {
                RequestOp::Range(range) => encode_range(range, out),
                RequestOp::Put(put) => encode_put(put, out),
                RequestOp::DeleteRange(delete) => encode_delete_range(delete, out),
                RequestOp::Txn(txn) => encode_txn(txn, out),
                RequestOp::Empty => out.push(EMPTY),
            }
        }
    }
}

fn encode_compare(compare: &Compare, out: &mut Vec<u8>) {
    out.push(match compare.result {
        CompareResult::Equal => 0,
        CompareResult::Greater => 1,
        CompareResult::Less => 2,
        CompareResult::NotEqual => 3,
        CompareResult::Unknown => 4,
    });
    let (target, operand) = match &compare.target {
        CompareTarget::Version(operand) => (0, *operand),
        CompareTarget::Create(operand) => (1, *operand),
        CompareTarget::Mod(operand) => (2, *operand),
        CompareTarget::Value(_) => (3, 0),
        CompareTarget::Lease(operand) => (4, *operand),
        CompareTarget::Unknown => (5, 0),
    };
    out.push(target);
    match &compare.target {
        CompareTarget::Value(operand) => encode_bytes(operand, out),
        _ => encode_number(operand, out),
    }
    encode_bytes(&compare.key, out);
    encode_bytes(&compare.range_end, out);
}

fn encode_range(range: &RangeRequest, out: &mut Vec<u8>) {
    out.push(RANGE);
    out.push(flags([range.serializable, range.keys_only, range.count_only]));
    encode_bytes(&range.key, out);
    encode_bytes(&range.range_end, out);
    out.push(match range.sort_order {
        SortOrder::None => 0,
        SortOrder::Ascend => 1,
        SortOrder::Descend => 2,
        SortOrder::Unknown => 3,
    });
    out.push(match range.sort_target {
        SortTarget::Key => 0,
        SortTarget::Version => 1,
        SortTarget::Create => 2,
        SortTarget::Mod => 3,
        SortTarget::Value => 4,
        SortTarget::Unknown => 5,
    });
    encode_number(range.limit, out);
    encode_number(range.revision, out);
    encode_number(range.min_mod_revision, out);
    encode_number(range.max_mod_revision, out);
    encode_number(range.min_create_revision, out);
    encode_number(range.max_create_revision, out);
}

/// The remaining input.
struct Input<'a> {
    reader: ByteReader<'a>,
    /// The buffer that `reader` reads, if keys and values may share it.
    shared: Option<&'a Bytes>,
}

impl<'a> Input<'a> {
    fn copying(bytes: &'a [u8]) -> Self {
        Self { reader: ByteReader::new(bytes), shared: None }
    }

    /// Returns `decoded` if the input is exhausted.
    fn finish<T>(self, decoded: T) -> Result<T, DecodeError> {
        if self.reader.rest().is_empty() {
            Ok(decoded)
        } else {
            Err(DecodeError::Malformed("trailing bytes"))
        }
    }

    fn byte(&mut self) -> Result<u8, DecodeError> {
        self.reader.u8().ok_or(DecodeError::Truncated)
    }

    fn flags(&mut self, known: u8) -> Result<[bool; 3], DecodeError> {
        let byte = self.byte()?;
        if byte & !known != 0 {
            return Err(DecodeError::Malformed("unknown flag"));
        }
        Ok([byte & 1 != 0, byte & 2 != 0, byte & 4 != 0])
    }

    #[inline]
    fn varint(&mut self) -> Result<u64, DecodeError> {
        varint::decode(&mut self.reader)
    }

    fn number(&mut self) -> Result<i64, DecodeError> {
        let value = self.varint()?;
        Ok((value >> 1).cast_signed() ^ (value & 1).cast_signed().wrapping_neg())
    }

    fn bytes(&mut self) -> Result<Bytes, DecodeError> {
        let len = usize::try_from(self.varint()?).map_err(|_| DecodeError::Truncated)?;
        let bytes = self.reader.bytes(len).ok_or(DecodeError::Truncated)?;
        Ok(self.shared.map_or_else(|| Bytes::copy_from_slice(bytes), |all| all.slice_ref(bytes)))
    }

    /// Decodes a list. The count is untrusted, so at most four items are preallocated.
    fn list<T>(
        &mut self,
        mut item: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        let count = self.varint()?;
        let mut items = Vec::with_capacity(usize::try_from(count.min(4)).unwrap_or_default());
        for _ in 0..count {
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn put(&mut self) -> Result<PutRequest, DecodeError> {
        let [prev_kv, ignore_value, ignore_lease] = self.flags(7)?;
        let (key, value, lease) = (self.bytes()?, self.bytes()?, self.number()?);
        Ok(PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease })
    }

    fn delete_range(&mut self) -> Result<DeleteRangeRequest, DecodeError> {
        let [prev_kv, ..] = self.flags(1)?;
        Ok(DeleteRangeRequest { key: self.bytes()?, range_end: self.bytes()?, prev_kv })
    }

    fn txn(&mut self, depth_left: usize) -> Result<TxnRequest, DecodeError> {
        let depth_left = depth_left
            .checked_sub(1)
            .ok_or(DecodeError::Malformed("transaction is nested too deeply"))?;
        Ok(TxnRequest {
            compare: self.list(Self::compare)?,
            success: self.list(|input| input.op(depth_left))?,
            failure: self.list(|input| input.op(depth_left))?,
        })
    }

    fn op(&mut self, depth_left: usize) -> Result<RequestOp, DecodeError> {
        Ok(match self.byte()? {
            PUT => RequestOp::Put(self.put()?),
            DELETE_RANGE => RequestOp::DeleteRange(self.delete_range()?),
            TXN => RequestOp::Txn(self.txn(depth_left)?),
            RANGE => RequestOp::Range(self.range()?),
            EMPTY => RequestOp::Empty,
            _ => return Err(DecodeError::Malformed("unknown operation tag")),
        })
    }

    fn compare(&mut self) -> Result<Compare, DecodeError> {
        let result = match self.byte()? {
            0 => CompareResult::Equal,
            1 => CompareResult::Greater,
            2 => CompareResult::Less,
            3 => CompareResult::NotEqual,
            4 => CompareResult::Unknown,
            _ => return Err(DecodeError::Malformed("unknown comparison operator")),
        };
        let target = match self.byte()? {
            0 => CompareTarget::Version(self.number()?),
            1 => CompareTarget::Create(self.number()?),
            2 => CompareTarget::Mod(self.number()?),
            3 => CompareTarget::Value(self.bytes()?),
            4 => CompareTarget::Lease(self.number()?),
            5 if self.number()? == 0 => CompareTarget::Unknown,
            _ => return Err(DecodeError::Malformed("unknown comparison target")),
        };
        Ok(Compare { result, target, key: self.bytes()?, range_end: self.bytes()? })
    }

    fn range(&mut self) -> Result<RangeRequest, DecodeError> {
        let [serializable, keys_only, count_only] = self.flags(7)?;
        let (key, range_end) = (self.bytes()?, self.bytes()?);
        let sort_order = match self.byte()? {
            0 => SortOrder::None,
            1 => SortOrder::Ascend,
            2 => SortOrder::Descend,
            3 => SortOrder::Unknown,
            _ => return Err(DecodeError::Malformed("unknown sort order")),
        };
        let sort_target = match self.byte()? {
            0 => SortTarget::Key,
            1 => SortTarget::Version,
            2 => SortTarget::Create,
            3 => SortTarget::Mod,
            4 => SortTarget::Value,
            5 => SortTarget::Unknown,
            _ => return Err(DecodeError::Malformed("unknown sort target")),
        };
        Ok(RangeRequest {
            key,
            range_end,
            sort_order,
            sort_target,
            serializable,
            keys_only,
            count_only,
            limit: self.number()?,
            revision: self.number()?,
            min_mod_revision: self.number()?,
            max_mod_revision: self.number()?,
            min_create_revision: self.number()?,
            max_create_revision: self.number()?,
        })
    }
}
