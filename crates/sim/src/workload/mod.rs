//! The commands of simulated clients and their meaning, which the nodes and the checkers share.

pub(crate) mod command;
pub(crate) mod envelope;
#[cfg(feature = "store")]
pub(crate) mod keys;
pub(crate) mod machine;
