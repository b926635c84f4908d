//! Which members work.

pub(crate) mod assessment;
pub(crate) mod disk;
pub(crate) mod reports;
