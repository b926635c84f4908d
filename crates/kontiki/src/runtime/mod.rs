//! Runs the deterministic [`node_logic`](crate::node_logic) on tokio and on threads.
//!
//! A standalone node and a [`Host`](crate::Host) use the same event loop, scheduler and driver.
//! They differ in the resources that they give to their groups.

pub(crate) mod apply_thread;
pub(crate) mod clock;
pub(crate) mod driver;
pub(crate) mod event_loop;
pub(crate) mod log_thread;
pub(crate) mod mailbox;
pub(crate) mod scheduler;
pub(crate) mod standalone;
pub(crate) mod start;
pub(crate) mod stepped;
