//! The replicated state of a member, and the in-memory views derived from it.

pub(crate) mod alarms;
pub(crate) mod announcer;
pub(crate) mod archive;
pub(crate) mod auth;
pub(crate) mod backup;
pub(crate) mod lanes;
pub(crate) mod leases;
pub(crate) mod machine;
pub(crate) mod members;
pub(crate) mod proposals;
pub(crate) mod readiness;
pub(crate) mod service;
pub(crate) mod wakeups;
pub(crate) mod witness;
