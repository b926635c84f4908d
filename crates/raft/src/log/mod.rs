//! The log, from the write of an entry to its purge.

pub(crate) mod apply;
pub(crate) mod early;
pub(crate) mod memory;
pub(crate) mod retention;
pub(crate) mod sizes;
pub(crate) mod view;
pub(crate) mod writes;
