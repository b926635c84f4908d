//! Values for tests that depend on the space that data takes.

use kontiki_disk::sim::splitmix;

/// Returns `len` letters that the server cannot compress. A shorter result is a prefix of a
/// longer one.
#[must_use]
pub fn incompressible(len: usize) -> String {
    // LZ4 finds no repetition at a distance above 64 KiB.
    let words = (0..len.min(72 << 10).div_ceil(8) as u64).flat_map(|at| splitmix(at).to_le_bytes());
    let block: String = words.map(|byte| char::from(b'A' + byte % 26 + (byte >> 7) * 32)).collect();
    let mut text = block.repeat(len.div_ceil(block.len().max(1)));
    text.truncate(len);
    text
}
