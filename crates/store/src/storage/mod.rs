//! The on-disk format, the write buffer and crash recovery.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `record`, `frame`, `segment`, `varint` | encoding of events, batches, files and integers |
//! | `compression`, `location` | compressed values, and the positions and sizes of records |
//! | `tables` | persistence of leases and metadata |
//! | `tail`, `segments`, `history` | access to events in memory and on disk |
//! | `files`, `recovery` | directory layout and recovery |
//! | `parallel` | running recovery work on scoped threads |

pub(crate) mod compression;
pub(crate) mod files;
pub(crate) mod frame;
pub(crate) mod history;
pub(crate) mod location;
pub(crate) mod parallel;
pub(crate) mod record;
pub(crate) mod recovery;
pub(crate) mod segment;
pub(crate) mod segments;
pub(crate) mod tables;
pub(crate) mod tail;
pub(crate) mod varint;
