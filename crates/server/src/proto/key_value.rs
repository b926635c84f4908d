//! Encodes an `mvccpb.KeyValue` from borrowed bytes, which prost's generated type cannot hold.

use kontiki_store::StoredEvent;
use prost::encoding::encoded_len_varint;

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
