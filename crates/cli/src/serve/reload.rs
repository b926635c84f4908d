//! SIGHUP, on which a server reopens its log files and reloads its certificates.

use std::io;

use kontiki_server::CertificateReloader;
use tokio::signal::unix::{SignalKind, signal};

use super::log_outputs::ReopenRequest;

/// The audit log needs no request, because it detects a moved file before each write.
#[derive(Default)]
pub(super) struct Reloader {
    pub(super) log_files: ReopenRequest,
    pub(super) certificates: CertificateReloader,
}

impl Reloader {
    /// Handles SIGHUP until the runtime stops.
    pub(super) fn on_sighup(self) -> io::Result<()> {
        let mut hangup = signal(SignalKind::hangup())?;
        tokio::spawn(async move {
            while hangup.recv().await.is_some() {
                self.log_files.send();
                tracing::info!("received SIGHUP; reopening log files and reloading certificates");
                let certificates = self.certificates.clone();
                // A panic has already been printed, and leaves the previous certificates in place.
                drop(tokio::task::spawn_blocking(move || certificates.reload()).await);
            }
        });
        Ok(())
    }
}
