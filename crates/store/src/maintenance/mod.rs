//! Background work on the store's files.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `writer`, `write_times` | the writer thread, flushing, and the histograms of durations |
//! | `log_limit` | keeping the files within the Raft log |
//! | `checkpoint` | index checkpoints |
//! | `compaction`, `rewrite` | removal of obsolete versions from the index and the segments |
//! | `schedule` | when checkpoints are due, and how they alternate with compaction |
//! | `scrub` | detection of corruption in cold data |

pub(crate) mod checkpoint;
pub(crate) mod compaction;
pub(crate) mod log_limit;
pub(crate) mod rewrite;
pub(crate) mod schedule;
pub(crate) mod scrub;
pub(crate) mod write_times;
pub(crate) mod writer;
