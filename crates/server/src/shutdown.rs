//! The signal that tells streams and listeners that the server is shutting down.

use tokio::sync::watch;

/// Observes the shutdown of one server. Dropping the sender also signals shutdown.
#[derive(Clone, Debug)]
pub(crate) struct Shutdown(watch::Receiver<bool>);

impl Shutdown {
    /// Returns the signal and its trigger. Send `true` to begin shutdown.
    pub(crate) fn channel() -> (watch::Sender<bool>, Self) {
        let (sender, receiver) = watch::channel(false);
        (sender, Self(receiver))
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<bool> {
        self.0.clone()
    }

    /// Waits until shutdown begins.
    pub(crate) async fn wait(&self) {
        drop(self.subscribe().wait_for(|is_stopping| *is_stopping).await);
    }
}
