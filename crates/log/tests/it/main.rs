//! Integration tests of the log.

mod faults;
mod full_disk;
mod golden;
mod growth;
mod real_disk;
mod replay;
mod torn_sector;
