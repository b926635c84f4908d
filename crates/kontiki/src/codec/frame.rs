//! Message framing for byte streams.
//!
//! ```text
//!   0        4        8        8 + n
//!   │ length │ crc32c │ payload │        integers are little-endian
//! ```
//!
//! `length` is the payload size; `crc32c` covers the length and the payload. An invalid frame
//! closes the connection, because later frame boundaries are unknown.

use bytes::{Buf, Bytes, BytesMut};

/// Smaller payloads are copied, so that long-lived entries do not pin the receive buffer.
pub(crate) const COPIED_BYTES_MAX: usize = 16 << 10;

/// Bytes before the payload.
pub(crate) const HEADER_BYTES: usize = 8;

/// An invalid frame on a peer connection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// The frame exceeds the size limit.
    #[error("frame of {bytes} bytes exceeds the limit of {bytes_max} bytes")]
    TooLarge {
        /// The frame's length in bytes.
        bytes: usize,
        /// The size limit in bytes.
        bytes_max: usize,
    },
    /// The frame's checksum does not match its contents.
    #[error("frame checksum mismatch")]
    Checksum,
}

/// Appends a frame to `out`. `encode` appends its payload.
///
/// # Panics
///
/// If the payload is 4 GiB or larger. Message size limits are far below that.
pub(crate) fn put_frame(out: &mut Vec<u8>, encode: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_BYTES]); // filled in below
    encode(out);
    let (_, frame) = out.split_at_mut(start);
    let (header, payload) = frame.split_at_mut(HEADER_BYTES);
    let length = u32::try_from(payload.len()).expect("messages are bounded").to_le_bytes();
    let checksum = checksum(length, payload).to_le_bytes();
    header.copy_from_slice([length, checksum].as_flattened());
}

/// Removes the first frame from `buf` and returns its payload, or `None` if the frame is
/// incomplete. A large payload shares memory with `buf`.
pub(crate) fn take_frame(
    buf: &mut BytesMut,
    bytes_max: usize,
) -> Result<Option<Bytes>, FrameError> {
    let Some(&[l0, l1, l2, l3, c0, c1, c2, c3]) = buf.first_chunk::<HEADER_BYTES>() else {
        return Ok(None);
    };
    let length = [l0, l1, l2, l3];
    let bytes = usize::try_from(u32::from_le_bytes(length)).unwrap_or(usize::MAX);
    if bytes_max < bytes {
        return Err(FrameError::TooLarge { bytes, bytes_max });
    }
    let end = HEADER_BYTES.saturating_add(bytes);
    let Some(payload) = buf.get(HEADER_BYTES..end) else { return Ok(None) };
    let payload = if bytes <= COPIED_BYTES_MAX {
        let payload = Bytes::copy_from_slice(payload);
        buf.advance(end);
        payload
    } else {
        buf.advance(HEADER_BYTES);
        buf.split_to(bytes).freeze()
    };
    if checksum(length, &payload) != u32::from_le_bytes([c0, c1, c2, c3]) {
        return Err(FrameError::Checksum);
    }
    Ok(Some(payload))
}

/// Returns how many bytes the first frame in `buf` lacks, if its header is complete.
pub(crate) fn missing_bytes(buf: &[u8]) -> Option<usize> {
    let (&[l0, l1, l2, l3, ..], payload) = buf.split_first_chunk::<HEADER_BYTES>()?;
    usize::try_from(u32::from_le_bytes([l0, l1, l2, l3])).ok()?.checked_sub(payload.len())
}

fn checksum(length: [u8; 4], payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&length), payload)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(payload: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        put_frame(&mut out, |out| out.extend_from_slice(payload));
        out
    }

    #[test]
    fn frames_round_trip_for_any_read_size() {
        let sent: [&[u8]; 4] = [b"one", b"", b"three", &[7; 1000]];
        let bytes: Vec<u8> = sent.iter().flat_map(|payload| frame(payload)).collect();
        for step in [1, 7, 100, bytes.len()] {
            let (mut buf, mut received) = (BytesMut::new(), Vec::new());
            for part in bytes.chunks(step) {
                buf.extend_from_slice(part);
                while let Some(payload) = take_frame(&mut buf, 1000).unwrap() {
                    received.push(payload);
                }
            }
            assert_eq!(received, sent, "in steps of {step}");
        }
    }

    #[test]
    fn every_bit_flip_is_detected() {
        let whole = frame(b"a message");
        for bit in 0..whole.len() * 8 {
            let mut bytes = BytesMut::from(&whole[..]);
            *bytes.get_mut(bit / 8).unwrap() ^= 1 << (bit % 8);
            // A larger length leaves the frame incomplete. Any other corruption is an error.
            assert!(!matches!(take_frame(&mut bytes, 1 << 20), Ok(Some(_))), "bit {bit}");
        }
    }

    #[test]
    fn an_oversized_frame_is_rejected_before_allocation() {
        let mut bytes = BytesMut::from(&[0xff; HEADER_BYTES][..]);
        let too_large = FrameError::TooLarge { bytes: 0xffff_ffff, bytes_max: 1000 };
        assert_eq!(take_frame(&mut bytes, 1000), Err(too_large));
    }

    #[test]
    fn a_small_payload_does_not_pin_the_buffer() {
        let mut buf = BytesMut::with_capacity(64 << 10);
        buf.extend_from_slice(&frame(b"small"));
        let payload = take_frame(&mut buf, 1000).unwrap().unwrap();
        assert!(buf.try_reclaim(64 << 10), "the receive buffer must be reusable");
        assert_eq!(payload, b"small"[..]);
    }
}
