//! The commands that copy one live cluster to another.

pub(crate) mod copy;
pub(crate) mod import;
pub(crate) mod make_mirror;
