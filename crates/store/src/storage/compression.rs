//! Compressed values.
//!
//! ```text
//!   0                4              8
//!   │ original length │ block length │ LZ4 block │ zero padding │
//! ```
//!
//! A value is compressed once, before it is replicated. All replicas therefore store the same bytes,
//! even if their compressors differ.

use kontiki_disk::ByteReader;
use lz4_flex::block;

use crate::storage::record::{HEADER_BYTES, ParseError};

/// Smaller values rarely shrink enough.
pub(crate) const VALUE_BYTES_MIN: usize = 1 << 10;

/// Padding limits the compression ratio. Batches, queues and frames are limited by their stored
/// size, so this bounds the memory and time that decompressing one of them takes.
pub(crate) const RATIO_MAX: usize = 16;

/// The limit on a compressed record, whose length shares an index field with its ratio.
pub(crate) const RECORD_BYTES_MAX: usize = (1 << 22) - 1;

/// Compression must save this fraction of a value to be worth decompressing on every read.
const SAVING_DIVISOR: usize = 8;

const PREFIX_BYTES: usize = 8;
const INVALID: ParseError = "compressed value is invalid";

/// Compresses the value of a key, unless it is small or does not shrink enough.
pub(crate) fn compress(key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
    if !(VALUE_BYTES_MIN..=RATIO_MAX * RECORD_BYTES_MAX).contains(&value.len()) {
        return None;
    }
    let block = block::compress(value);
    if value.len() - value.len() / SAVING_DIVISOR < PREFIX_BYTES + block.len() {
        return None;
    }
    let (original, packed) = (u32::try_from(value.len()).ok()?, u32::try_from(block.len()).ok()?);
    let mut stored = [&original.to_le_bytes()[..], &packed.to_le_bytes(), &block].concat();
    stored.resize(stored.len().max(value.len().div_ceil(RATIO_MAX)), 0);
    // No checksum covers the original, so a fault here would be replicated undetected.
    let is_valid =
        original_len(key, &stored).is_ok() && decompress(&stored, &mut Vec::new()) == Ok(value);
    is_valid.then_some(stored)
}

/// Checks the sizes of a key's compressed value, and returns its original length.
pub(crate) fn original_len(key: &[u8], stored: &[u8]) -> Result<usize, ParseError> {
    let fits = HEADER_BYTES + key.len() + stored.len() <= RECORD_BYTES_MAX;
    split(stored).filter(|_| fits).map(|(len, _)| len).ok_or(INVALID)
}

/// Decompresses a value into `buf`, which can be reused.
pub(crate) fn decompress<'a>(stored: &[u8], buf: &'a mut Vec<u8>) -> Result<&'a [u8], ParseError> {
    let (len, block) = split(stored).ok_or(INVALID)?;
    buf.resize(len, 0);
    match block::decompress_into(block, buf) {
        Ok(written) if written == len => Ok(buf),
        _ => Err(INVALID),
    }
}

fn split(stored: &[u8]) -> Option<(usize, &[u8])> {
    let mut reader = ByteReader::new(stored);
    let len = usize::try_from(reader.u32()?).ok()?;
    let block_len = usize::try_from(reader.u32()?).ok()?;
    let is_possible = stored.len() <= len && len.div_ceil(RATIO_MAX) <= stored.len();
    is_possible.then_some((len, reader.bytes(block_len)?))
}
