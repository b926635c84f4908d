//! Encodes and decodes an `mvccpb.KeyValue` with borrowed bytes, which prost's generated type cannot
//! hold.

use std::io;

use kontiki_store::StoredEvent;
use prost::encoding::{
    DecodeContext, WireType, check_wire_type, decode_key, decode_varint, encoded_len_varint,
    skip_field,
};

// Each is a field number followed by three bits for the wire type.
const KEY: u8 = 1 << 3 | 2;
const CREATE_REVISION: u8 = 2 << 3;
const MOD_REVISION: u8 = 3 << 3;
const VERSION: u8 = 4 << 3;
const VALUE: u8 = 5 << 3 | 2;
const LEASE: u8 = 6 << 3;

/// The varint of each field, which is the length of a byte string.
fn varints(pair: &StoredEvent<'_>) -> [u64; 6] {
    let StoredEvent { key, create_revision, mod_revision, version, value, lease, .. } = *pair;
    let [created, modified, version, lease] =
        [create_revision, mod_revision, version, lease].map(i64::cast_unsigned);
    [key.len() as u64, created, modified, version, value.len() as u64, lease]
}

pub(crate) fn encoded_len(pair: &StoredEvent<'_>) -> usize {
    let field_len = |varint| if varint == 0 { 0 } else { 1 + encoded_len_varint(varint) };
    varints(pair).into_iter().map(field_len).sum::<usize>() + pair.key.len() + pair.value.len()
}

pub(crate) fn encode(pair: &StoredEvent<'_>, out: &mut Vec<u8>) {
    let [key, created, modified, version, value, lease] = varints(pair);
    put_field(KEY, key, out);
    out.extend_from_slice(pair.key);
    put_field(CREATE_REVISION, created, out);
    put_field(MOD_REVISION, modified, out);
    put_field(VERSION, version, out);
    put_field(VALUE, value, out);
    out.extend_from_slice(pair.value);
    put_field(LEASE, lease, out);
}

/// Appends a one-byte field key and a varint, unless that has the default value.
#[inline]
pub(crate) fn put_field(key: u8, mut varint: u64, out: &mut Vec<u8>) {
    if varint == 0 {
        return;
    }
    out.push(key);
    while 0x80 <= varint {
        out.push(varint.to_le_bytes()[0] | 0x80);
        varint >>= 7;
    }
    out.push(varint.to_le_bytes()[0]);
}

/// Accepts the same input as prost, including unknown fields.
pub(crate) fn decode(mut input: &[u8]) -> io::Result<StoredEvent<'_>> {
    let mut pair = StoredEvent::new(&[], &[], 0).with_history(0, 0);
    while !input.is_empty() {
        let (number, wire_type) = decode_key(&mut input)?;
        match number {
            1 => pair.key = take_bytes(wire_type, &mut input)?,
            2 => pair.create_revision = take_integer(wire_type, &mut input)?,
            3 => pair.mod_revision = take_integer(wire_type, &mut input)?,
            4 => pair.version = take_integer(wire_type, &mut input)?,
            5 => pair.value = take_bytes(wire_type, &mut input)?,
            6 => pair.lease = take_integer(wire_type, &mut input)?,
            _ => skip_field(wire_type, number, &mut input, DecodeContext::default())?,
        }
    }
    Ok(pair)
}

fn take_integer(wire_type: WireType, input: &mut &[u8]) -> io::Result<i64> {
    check_wire_type(WireType::Varint, wire_type)?;
    Ok(decode_varint(input)?.cast_signed())
}

fn take_bytes<'a>(wire_type: WireType, input: &mut &'a [u8]) -> io::Result<&'a [u8]> {
    check_wire_type(WireType::LengthDelimited, wire_type)?;
    let length = usize::try_from(decode_varint(input)?).unwrap_or(usize::MAX);
    let truncated = || io::Error::new(io::ErrorKind::InvalidData, "truncated key-value pair");
    input.split_off(..length).ok_or_else(truncated)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::{proto::mvccpb, state::backup::kept};

    #[test]
    fn decoding_agrees_with_prost_on_valid_and_corrupt_input() {
        let pair = StoredEvent::new(b"key", &[7; 130], 1 << 40).with_history(300, 2).with_lease(-5);
        let mut valid = Vec::new();
        encode(&pair, &mut valid);
        assert_eq!(decode(&valid).unwrap(), pair);
        for at in 0..valid.len() {
            let altered =
                (0..=u8::MAX).map(|byte| [&valid[..at], &[byte], &valid[at + 1..]].concat());
            for input in altered.chain([valid[..at].to_vec()]) {
                let expected = mvccpb::KeyValue::decode(&input[..]).ok();
                assert_eq!(decode(&input).ok().as_ref().map(kept), expected, "{input:?}");
            }
        }
    }
}
