//! Users, roles, permissions and tokens.
//!
//! [`AuthStore`] caches the replicated auth table. The cache is updated before any later write
//! becomes visible. A check made after reading the store therefore sees every revocation that
//! preceded the data it read.

mod change;
mod guard;
mod jwt;
mod jwt_keys;
mod jwt_signatures;
pub(crate) mod legacy;
mod policy;
pub(crate) mod spans;
mod table;
mod tokens;

use std::{
    error::Error,
    fmt,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use kontiki_store::Store;
use tokio::sync::watch;

pub(crate) use change::AuthChange;
pub(crate) use guard::{Guard, Identity, Need};
pub(crate) use policy::{AuthState, Grants};
pub(crate) use table::AuthTable;
pub(crate) use tokens::Tokens;

/// The role that may do everything, and the user that must have it.
pub(crate) const ROOT: &str = "root";

/// Names arrive as strings, so this conversion is lossless.
pub(crate) fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

/// The auth table as this member has applied it.
pub(crate) struct AuthStore {
    pub(crate) tokens: Tokens,
    /// Serializes this member's changes, which would otherwise conflict with each other.
    pub(crate) change_lock: tokio::sync::Mutex<()>,
    store: Arc<Store>,
    state: watch::Sender<Arc<AuthState>>,
    /// While a snapshot is being installed: the applied index that the cache reflects.
    installing_after: Mutex<Option<u64>>,
    has_legacy_key: AtomicBool,
}

impl fmt::Debug for AuthStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthStore").finish_non_exhaustive() // keeps secrets out of logs
    }
}

impl AuthStore {
    pub(crate) fn new(store: Arc<Store>, tokens: Tokens) -> Self {
        let auth = Self {
            tokens,
            change_lock: tokio::sync::Mutex::default(),
            store,
            state: watch::Sender::default(),
            installing_after: Mutex::default(),
            has_legacy_key: AtomicBool::new(false),
        };
        auth.reload();
        auth
    }

    /// The current version of the table.
    pub(crate) fn state(&self) -> Arc<AuthState> {
        let mut installing = self.installing_after.lock().unwrap_or_else(PoisonError::into_inner);
        if installing.take_if(|index| *index != self.store.applied().0).is_some() {
            self.reload();
        }
        Arc::clone(&self.state.borrow())
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.state().table.is_enabled
    }

    /// Notifies of each new version.
    pub(crate) fn changes(&self) -> watch::Receiver<Arc<AuthState>> {
        self.state.subscribe()
    }

    /// Whether the store's key count includes the [`legacy`] form of the table.
    pub(crate) fn has_legacy_key(&self) -> bool {
        self.has_legacy_key.load(Ordering::Relaxed)
    }

    /// Runs `install`, which replaces the store's contents. The new data is visible before
    /// `install` returns, so the first reader that sees it reloads the cache.
    pub(crate) fn install_snapshot<T>(&self, install: impl FnOnce() -> T) -> T {
        let lock = || self.installing_after.lock().unwrap_or_else(PoisonError::into_inner);
        *lock() = Some(self.store.applied().0);
        let result = install();
        let mut installing = lock();
        if installing.take().is_some() {
            self.reload();
        }
        result
    }

    /// Reads the table from the store. An unreadable table denies all access.
    pub(crate) fn reload(&self) {
        let mut state = self.load().unwrap_or_else(|error| {
            tracing::error!(%error, "cannot read users and roles; rejecting all requests");
            AuthState::new(AuthTable { is_enabled: true, ..AuthTable::default() }, -1)
        });
        state.keep_memory(&self.state.borrow());
        self.state.send_replace(Arc::new(state));
    }

    fn load(&self) -> Result<AuthState, Box<dyn Error>> {
        let records = AuthTable::from_records(self.store.metadata(table::PREFIX))?;
        self.has_legacy_key.store(legacy::exists(&self.store)?, Ordering::Relaxed);
        let Some((table, version)) = records else { return legacy::load(&self.store) };
        let mut state = AuthState::new(table, version);
        state.has_records = true;
        Ok(state)
    }
}
