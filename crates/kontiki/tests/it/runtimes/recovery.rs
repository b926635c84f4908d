//! Forced recovery.
