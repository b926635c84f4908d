//! Support for state machines: async stores, divergence checks, migrations and feature levels.
//!
//! See the guides to [state machines](crate::guides::state_machines) and their
//! [upgrades](crate::guides::upgrades).

#[cfg(feature = "serde")]
pub use crate::typed::{StoredState, TypedResponse, TypedSnapshot};
pub use crate::{
    api::{
        async_machine::{AsyncStateMachine, BlockOn},
        feature_levels::{FeatureLevelTooLow, LevelStatement},
    },
    machine::{StateHash, applied_hash::AppliedHash, durable_log::DurableLog},
};
