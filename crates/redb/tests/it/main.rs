//! Tests of the redb adapter.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod adapter;
mod example;
mod mistakes;
mod power_loss;
