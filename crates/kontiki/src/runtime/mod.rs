//! Runs the deterministic [`host`](crate::host) code on tokio and on dedicated threads.
//!
//! The simulator replaces this layer.

pub(crate) mod apply_thread;
pub(crate) mod clock;
pub(crate) mod event_loop;
pub(crate) mod log_thread;
pub(crate) mod start;
