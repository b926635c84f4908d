//! The refusal of peers whose release is too old, for both peer protocols.

use std::{
    collections::BTreeSet,
    sync::{Mutex, MutexGuard, PoisonError},
};

/// The number of refused peers to remember. The set is cleared when full.
const PEERS_MAX: usize = 1024;

/// The error returned when a peer predates the oldest supported protocol.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "the peer runs a release of Kontiki that is too old; upgrade the cluster to 0.1.5 first, or \
     stop all members and upgrade them at once"
)]
pub(crate) struct Outdated;

/// The peers whose refusal has been logged. Both sides keep reconnecting, on several lanes.
#[derive(Debug, Default)]
pub(crate) struct OutdatedPeers(Mutex<BTreeSet<u64>>);

impl OutdatedPeers {
    /// Logs the first refusal of `peer` since it was last accepted.
    pub(crate) fn on_refused(&self, peer: u64) {
        let mut peers = self.peers();
        if PEERS_MAX <= peers.len() {
            peers.clear();
        }
        if peers.insert(peer) {
            tracing::error!(peer, error = %Outdated, "rejected an outdated peer");
        }
    }

    pub(crate) fn on_accepted(&self, peer: u64) {
        self.peers().remove(&peer);
    }

    fn peers(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        // Each update is a single call.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Captures the log of the current thread, and so of a single-threaded runtime.
#[cfg(test)]
pub(crate) mod capture {
    use std::io::{Read, Seek};

    use super::Outdated;

    pub(crate) struct Log {
        file: std::fs::File,
        _guard: tracing::subscriber::DefaultGuard,
    }

    impl Log {
        pub(crate) fn start() -> Self {
            let file = tempfile::tempfile().unwrap();
            let subscriber = tracing_subscriber::fmt().with_writer(file.try_clone().unwrap());
            Self { file, _guard: tracing::subscriber::set_default(subscriber.finish()) }
        }

        /// Returns all lines at the level `INFO` or above.
        pub(crate) fn finish(mut self) -> String {
            let mut text = String::new();
            self.file.rewind().unwrap();
            self.file.read_to_string(&mut text).unwrap();
            text
        }

        /// Asserts that one line reports an outdated peer, and that it names the upgrade step.
        pub(crate) fn assert_one_refusal(self) {
            let text = self.finish();
            assert_eq!(text.matches(&Outdated.to_string()).count(), 1, "{text}");
            assert!(text.contains("upgrade the cluster to 0.1.5 first"), "{text}");
        }
    }
}
