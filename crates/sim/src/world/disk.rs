//! A simulated disk with seeded lost writes, torn writes, full disks, I/O errors and bit rot.
//!
//! [`kontiki_disk::sim`] describes the fault model.

pub use kontiki_disk::sim::{Fault, Habits, SECTOR_BYTES, SimDisk};
