//! Reloads a server's certificates on request.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kontiki_tls::Tls;

/// Reloads the TLS files of the server whose [`ServerOptions`](crate::ServerOptions) contain it.
/// Clones share the same state.
///
/// A server reloads files whose size or modification time has changed. This also covers other
/// changes, such as corrected permissions.
#[derive(Clone, Debug, Default)]
pub struct CertificateReloader(Arc<Mutex<Vec<Tls>>>);

impl CertificateReloader {
    /// Reloads the certificates, keys, CA files and revocation lists of the client and peer ports.
    /// An invalid file is logged, and the previous version stays in use. Performs blocking I/O.
    pub fn reload(&self) {
        let endpoints = self.endpoints().clone();
        endpoints.iter().for_each(Tls::reload);
    }

    /// Replaces the endpoints, which a server creates again when it recovers from a fault.
    pub(crate) fn register(&self, endpoints: impl Iterator<Item = Tls>) {
        *self.endpoints() = endpoints.collect();
    }

    fn endpoints(&self) -> MutexGuard<'_, Vec<Tls>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PartialEq for CertificateReloader {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for CertificateReloader {}
