//! The types that a driver exchanges with the core. They contain no protocol logic.

pub(crate) mod change;
pub(crate) mod config;
pub(crate) mod effect;
pub(crate) mod entry;
pub(crate) mod extension;
pub(crate) mod health;
pub(crate) mod id;
pub(crate) mod input;
pub(crate) mod membership;
pub(crate) mod message;
pub(crate) mod options;
pub(crate) mod recovered;
pub(crate) mod status;
