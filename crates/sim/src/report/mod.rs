//! Traces, the trace viewer and the runs shown in the Learning Raft chapters.

pub mod book;
pub(crate) mod picture;
pub(crate) mod stopwatch;
pub(crate) mod trace;
