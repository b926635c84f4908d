//! Variable-length integers (LEB128): seven bits per byte, least significant first.
#![cfg_attr(not(test), warn(clippy::indexing_slicing, clippy::arithmetic_side_effects))]

use kontiki_disk::ByteReader;

use crate::error::DecodeError;

/// Appends a number.
pub(crate) fn put(out: &mut Vec<u8>, mut number: u64) {
    if let (Ok(byte), true) = (u8::try_from(number), number < 0x80) {
        out.push(byte); // the common case
        return;
    }
    let mut bytes = [0; 10];
    let mut len = 0_usize;
    for byte in &mut bytes {
        let [low, ..] = number.to_le_bytes();
        number >>= 7;
        len = len.saturating_add(1);
        if number == 0 {
            *byte = low & 0x7F;
            break;
        }
        *byte = low | 0x80;
    }
    let (used, _) = bytes.split_at(len);
    out.extend_from_slice(used);
}

/// Decodes a number. Accepts only the shortest encoding, which is what [`put`] writes.
#[inline]
pub(crate) fn decode(reader: &mut ByteReader<'_>) -> Result<u64, DecodeError> {
    let mut number = 0_u64;
    for shift in (0..64).step_by(7) {
        let byte = reader.u8().ok_or(DecodeError::Truncated)?;
        let bits = u64::from(byte & 0x7F);
        if shift == 63 && 1 < bits {
            break;
        }
        if byte == 0 && shift != 0 {
            return Err(DecodeError::Malformed("non-canonical varint"));
        }
        number |= bits << shift;
        if byte & 0x80 == 0 {
            return Ok(number);
        }
    }
    Err(DecodeError::Malformed("varint exceeds 64 bits"))
}

/// Like [`decode`], for callers that do not report the cause of an error.
#[inline]
pub(crate) fn take(reader: &mut ByteReader<'_>) -> Option<u64> {
    decode(reader).ok()
}

/// Like [`take`], but converts to a narrower type.
#[inline]
pub(crate) fn take_as<T: TryFrom<u64>>(reader: &mut ByteReader<'_>) -> Option<T> {
    T::try_from(take(reader)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_round_trip_and_invalid_input_is_rejected() {
        for number in [0, 1, 127, 128, 300, 1 << 35, u64::MAX - 1, u64::MAX] {
            let mut bytes = Vec::new();
            put(&mut bytes, number);
            assert_eq!(take(&mut ByteReader::new(&bytes)), Some(number));
            bytes.pop();
            assert_eq!(take(&mut ByteReader::new(&bytes)), None, "{number} truncated");
        }
        assert_eq!(take(&mut ByteReader::new(&[0xFF; 10])), None, "more than 64 bits");
        assert_eq!(take_as::<u32>(&mut ByteReader::new(&[0xFF; 9])), None);
    }
}
