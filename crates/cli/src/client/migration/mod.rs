//! The commands that copy one live cluster to another.

pub(super) mod copy;
pub(super) mod import;
pub(super) mod make_mirror;
