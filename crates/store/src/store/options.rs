//! Configuration of a store.

use std::time::Duration;

#[cfg(doc)]
use super::Store;

/// Configuration for a [`Store`]. The defaults are suitable for a server.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// The size of the in-memory cache of latest values, in bytes. Defaults to 256 MiB.
    pub value_cache_bytes: usize,
    /// The number of buffered bytes that triggers a flush. Defaults to 8 MiB.
    pub flush_bytes: usize,
    /// The maximum time that an event is buffered before a flush starts. Defaults to 100 ms.
    pub flush_interval: Duration,
    /// The number of unflushed bytes above which [`Store::apply`] blocks. Defaults to 64 MiB.
    #[doc(alias = "backpressure")]
    pub pending_bytes_max: usize,
    /// The size at which a segment file is sealed, at most 1 GiB. Defaults to 64 MiB.
    pub segment_bytes: u64,
    /// The number of event bytes written between index checkpoints. Recovery loads the latest
    /// checkpoint and replays the events after it. Defaults to 256 MiB.
    pub checkpoint_bytes: u64,
    /// The secret that salts the checksums of a new store, so that client data cannot be mistaken
    /// for a frame. Defaults to a random value.
    pub secret: u64,
    /// Whether a background thread flushes and compacts. Defaults to `true`. If it is `false`, as
    /// in deterministic simulation, the caller must call [`Store::flush`] and
    /// [`Store::compact_step`].
    pub background: bool,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            value_cache_bytes: 256 << 20,
            flush_bytes: 8 << 20,
            flush_interval: Duration::from_millis(100),
            pending_bytes_max: 64 << 20,
            segment_bytes: 64 << 20,
            checkpoint_bytes: 256 << 20,
            secret: random_u64(),
            background: true,
        }
    }
}

/// Returns an unpredictable number.
pub(crate) fn random_u64() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(())
}
