//! Simulated clients and the commands that they send.

#[cfg(feature = "store")]
pub(crate) mod caller;
pub(crate) mod command;
#[cfg(feature = "store")]
pub(crate) mod leases;
#[cfg(feature = "store")]
pub(crate) mod locks;
pub(crate) mod versions;
#[cfg(feature = "store")]
pub(crate) mod watchers;
