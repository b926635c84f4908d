//! File access for Kontiki: the [`Disk`] trait, its implementations, and checksummed file formats.
//!
//! **This crate is internal.** Only the items documented here are supported, through their paths in
//! `kontiki::storage` and `kontiki_sim`. The others can change in any release.
//!
//! A *segment* is a preallocated file of zeros to which *frames* are appended. Each frame's
//! checksum is seeded with that of the previous frame, so reading a segment verifies the order and
//! completeness of its frames. Where the chain breaks, `Scan` distinguishes a torn write from
//! corruption. A torn write was never acknowledged and can be discarded. Corruption affects
//! acknowledged data and is reported as an error.
//!
//! This crate does not interpret frame payloads. `docs/internals/log-format.md` specifies the
//! layouts.
//!
//! ```
//! use kontiki_disk::{DiskError, RealDisk, SmallFile};
//!
//! # fn main() -> Result<(), DiskError> {
//! let dir = tempfile::tempdir().expect("create a temporary directory");
//! let file = SmallFile::new(dir.path().join("name"), *b"AN EXAMP");
//! assert_eq!(file.read(&RealDisk)?, None);
//! file.replace(&RealDisk, b"Kon-Tiki")?; // atomic and durable
//! assert_eq!(file.read(&RealDisk)?.as_deref(), Some(&b"Kon-Tiki"[..]));
//! # Ok(())
//! # }
//! ```

mod background_sync;
mod bytes;
mod disk;
mod error;
mod frame;
mod growth;
mod memory;
mod permissions;
mod platform;
mod real;
mod reclaim;
mod recycled;
mod retry;
mod salvage;
mod scan;
mod search;
mod segment;
#[doc(hidden)]
pub mod sim;
mod small_file;
mod spare;
mod zero_fill;

pub use disk::{Disk, DiskFile, DiskLock, DiskSpace};
pub use error::DiskError;
pub use memory::MemoryDisk;
pub use real::RealDisk;
pub use reclaim::{FileRemoval, HeldFile};
pub use small_file::SmallFile;
// For Kontiki's own crates.
#[doc(hidden)]
pub use {
    self::bytes::ByteReader,
    background_sync::BackgroundSync,
    frame::{
        Encoded, FRAME_ALIGN, FRAME_USER_BYTES, Frame, FrameSpec, encode_frame, frame_len, unmask,
    },
    growth::first_segment_bytes,
    memory::Call,
    recycled::{Erasure, Recycled, RecycledFile, RecyclingPool},
    retry::{spawn_thread, wait_out},
    salvage::{Salvage, SalvagedFrame},
    scan::{Scan, Tail, read_around},
    search::{Survivors, find_survivors},
    segment::{SEGMENT_HEADER_BYTES, SEGMENT_USER_BYTES, SegmentHeader, SegmentMagic},
    spare::{Spare, SparePool},
    zero_fill::ZeroFill,
};
