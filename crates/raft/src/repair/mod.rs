//! Recovery from lost data.

pub(crate) mod corruption;
pub(crate) mod force;
pub(crate) mod state_loss;
