//! The lock and election keys that this member is releasing.
//!
//! A release deletes its key only if the key is unchanged. If it has changed, the release must know
//! why: it may be retried after a proclamation, but not after a takeover, by which the client has
//! acquired the lock again. Both can leave the same event, so the state machine reports takeovers.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use kontiki_store::{CompareTarget, Request, RequestOp, StoreCommand};
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct Releases {
    keys: Mutex<BTreeMap<Bytes, Key>>,
    ended: Notify,
}

#[derive(Debug, Default)]
struct Key {
    releases: usize,
    takeovers: u64,
}

/// A release in progress. It ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Release<'a> {
    all: &'a Releases,
    key: &'a Bytes,
    takeovers_before: u64,
}

impl Releases {
    fn keys(&self) -> MutexGuard<'_, BTreeMap<Bytes, Key>> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn begin<'a>(&'a self, key: &'a Bytes) -> Release<'a> {
        let mut keys = self.keys();
        let state = keys.entry(key.clone()).or_default();
        state.releases += 1;
        Release { all: self, key, takeovers_before: state.takeovers }
    }

    /// Waits until this member is not releasing `key`.
    pub(crate) async fn wait_for(&self, key: &Bytes) {
        loop {
            let ended = self.ended.notified();
            if !self.keys().contains_key(key) {
                return;
            }
            ended.await;
        }
    }

    /// Notes a takeover. Call it before the store applies `command`.
    pub(crate) fn on_command(&self, command: &StoreCommand) {
        if let Some(key) = taken_over(command)
            && let Some(state) = self.keys().get_mut(key)
        {
            state.takeovers += 1;
        }
    }

    /// Assumes that a snapshot contains takeovers. Call it before the store is replaced.
    pub(crate) fn on_snapshot(&self) {
        self.keys().values_mut().for_each(|state| state.takeovers += 1);
    }
}

/// The key of a transaction that joins a queue: it creates the key, or else rewrites it in place.
fn taken_over(command: &StoreCommand) -> Option<&Bytes> {
    let Request::Txn(txn) = command.request()? else { return None };
    match (&txn.compare.first()?.target, txn.failure.first()?) {
        (CompareTarget::Create(0), RequestOp::Put(put)) if put.ignore_value => Some(&put.key),
        _ => None,
    }
}

impl Release<'_> {
    /// Whether the key may have been taken over since the release began.
    pub(crate) fn is_superseded(&self) -> bool {
        self.all.keys()[self.key].takeovers != self.takeovers_before
    }
}

impl Drop for Release<'_> {
    fn drop(&mut self) {
        let mut keys = self.all.keys();
        let state = keys.get_mut(self.key).expect("a release keeps its key registered");
        state.releases -= 1;
        if state.releases == 0 {
            keys.remove(self.key);
            self.all.ended.notify_waiters();
        }
    }
}
