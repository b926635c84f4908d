//! Simulated clients and the commands that they send.

pub(crate) mod caller;
pub(crate) mod command;
pub(crate) mod leases;
pub(crate) mod locks;
pub(crate) mod versions;
pub(crate) mod watchers;
