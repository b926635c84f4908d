//! File access for Kontiki: the [`Disk`] trait, its implementations, and checksummed file formats.
//!
//! A *segment* is a preallocated file of zeros to which *frames* are appended. Each frame's
//! checksum is seeded with that of the previous frame, so reading a segment verifies the order and
//! completeness of its frames. Where the chain breaks, [`Scan`] distinguishes a torn write from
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
mod retry;
mod salvage;
mod scan;
mod search;
mod segment;
pub mod sim;
mod small_file;
mod spare;
mod zero_fill;

pub use background_sync::BackgroundSync;
pub use bytes::ByteReader;
pub use disk::{Disk, DiskFile, DiskLock, DiskSpace};
pub use error::DiskError;
pub use frame::{
    Encoded, FRAME_ALIGN, FRAME_USER_BYTES, Frame, FrameSpec, encode_frame, frame_len, unmask,
};
pub use growth::first_segment_bytes;
pub use memory::{Call, MemoryDisk};
pub use real::RealDisk;
pub use reclaim::{FileRemoval, HeldFile};
pub use retry::{spawn_thread, wait_out};
pub use salvage::{Salvage, SalvagedFrame};
pub use scan::{Scan, Tail, read_around};
pub use search::{Survivors, find_survivors};
pub use segment::{SEGMENT_HEADER_BYTES, SEGMENT_USER_BYTES, SegmentHeader, SegmentMagic};
pub use small_file::SmallFile;
pub use spare::{Spare, SparePool};
pub use zero_fill::ZeroFill;
