//! Traces and the trace viewer.

pub(crate) mod picture;
pub(crate) mod stopwatch;
pub(crate) mod trace;
