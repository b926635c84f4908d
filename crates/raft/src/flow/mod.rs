//! What a leader knows about each follower, and how fast it sends.

pub(crate) mod heartbeats;
pub(crate) mod link;
pub(crate) mod progress;
pub(crate) mod quiescence;
pub(crate) mod stored;
