//! Values for tests that depend on the space that data takes.

use std::sync::LazyLock;

use kontiki_disk::sim::splitmix;

/// LZ4 finds no repetition at a distance above 64 KiB.
const BLOCK_BYTES: u64 = 72 << 10;

/// Generated once, because that is slow in unoptimized builds.
static BLOCK: LazyLock<String> = LazyLock::new(|| {
    let bytes = (0..BLOCK_BYTES / 8).flat_map(|at| splitmix(at).to_le_bytes());
    bytes.map(|byte| char::from(b'A' + byte % 26 + (byte >> 7) * 32)).collect()
});

/// Returns `len` letters that the server cannot compress. A shorter result is a prefix of a
/// longer one.
#[must_use]
pub fn incompressible(len: usize) -> String {
    let mut text = String::with_capacity(len);
    while text.len() < len {
        text.push_str(&BLOCK[..BLOCK.len().min(len - text.len())]);
    }
    text
}
