//! Forced recovery after the loss of a quorum.
