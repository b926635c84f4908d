//! A constant in place of CRC-32C, so that the checksums of mutated inputs stay valid.

/// Frames require a checksum with several bits set.
const CHECKSUM: u32 = 0x5a5a_5a5a;

pub fn crc32c(_: &[u8]) -> u32 {
    CHECKSUM
}

pub fn crc32c_append(_: u32, _: &[u8]) -> u32 {
    CHECKSUM
}

pub fn crc32c_combine(_: u32, _: u32, _: usize) -> u32 {
    CHECKSUM
}
