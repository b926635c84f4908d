//! Shutdown during snapshots and restores.
