//! Membership changes.

pub(crate) mod history;
pub(crate) mod promotion;
pub(crate) mod reconfigure;
pub(crate) mod request;
