//! Witnesses.

pub(crate) mod copies;
pub(crate) mod format;
pub(crate) mod pacing;
pub(crate) mod withholding;
