//! Integration tests of the log.

mod full_disk;
mod golden;
mod growth;
mod real_disk;
mod replay;
mod torn_sector;
