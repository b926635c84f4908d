//! The commands that run the deterministic simulator.

pub(crate) mod labs;
mod run_files;
pub(crate) mod sim;
