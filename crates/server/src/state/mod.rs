//! The replicated state of a member, and the in-memory views derived from it.

pub(crate) mod admission;
pub(crate) mod alarms;
mod apply;
pub(crate) mod archive;
pub(crate) mod auth;
pub(crate) mod backup;
mod base_latency;
mod bulk_window;
mod bulk_writes;
pub(crate) mod command;
pub(crate) mod deadline;
pub(crate) mod failover;
mod founding;
pub(crate) mod import;
pub(crate) mod lanes;
pub(crate) mod leases;
pub(crate) mod machine;
pub(crate) mod members;
mod memory;
pub(crate) mod readiness;
pub(crate) mod releases;
pub(crate) mod renewals;
pub(crate) mod restrictions;
pub(crate) mod service;
pub(crate) mod wakeups;
pub(crate) mod witness;
