//! Which node leads.

pub(crate) mod failover;
pub(crate) mod priority;
pub(crate) mod slowness;
pub(crate) mod stuck;
pub(crate) mod transfer;
