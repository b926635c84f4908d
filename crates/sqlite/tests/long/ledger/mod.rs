//! Scales and recovers the ledger example with signals, variables and `kontiki admin` alone.
//!
//! Build both programs first, with `cargo build --workspace --bins --examples`.

mod cluster;
mod load;
mod recovery;
mod scaling;
