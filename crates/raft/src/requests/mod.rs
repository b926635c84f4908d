//! Proposals and reads.

pub(crate) mod forwarded;
pub(crate) mod forwarded_reads;
pub(crate) mod overlap;
pub(crate) mod read;
