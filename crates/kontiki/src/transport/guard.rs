//! The [`Record`] and the [`Summary`] of a running node, which its transport, its event loop and its
//! handles share.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use kontiki_disk::Disk;
use kontiki_raft::StoreId;
use tokio::sync::watch;

use crate::{
    node_logic::lifecycle::{history::Summary, record::Record},
    with_causes,
};

/// The delay after a failed write.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// Changes take effect at once, and are written in the background. One that a crash loses is made
/// again, because it follows from the log or from what the peers send.
#[derive(Debug)]
pub(crate) struct Guard {
    record: watch::Sender<Record>,
    summary: watch::Sender<Summary>,
    /// `None` without a data directory.
    file: Option<Mutex<RecordFile>>,
}

#[derive(Debug)]
struct RecordFile {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    written: Record,
    has_warned: bool,
}

impl Default for Guard {
    /// Returns the guard of a node that cannot store a record.
    fn default() -> Self {
        let record = watch::Sender::new(Record::without_lineage(0, StoreId(0)));
        Self { record, summary: watch::Sender::default(), file: None }
    }
}

impl Guard {
    pub(crate) fn new(record: Record, disk: Arc<dyn Disk>, dir: PathBuf) -> Self {
        let file = RecordFile { disk, dir, written: record.clone(), has_warned: false };
        Self {
            record: watch::Sender::new(record),
            summary: watch::Sender::default(),
            file: Some(Mutex::new(file)),
        }
    }

    pub(crate) fn record(&self) -> watch::Ref<'_, Record> {
        self.record.borrow()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Record> {
        self.record.subscribe()
    }

    pub(crate) fn summary(&self) -> Summary {
        self.summary.borrow().clone()
    }

    /// Returns a receiver that is notified when the history changes.
    pub(crate) fn subscribe_history(&self) -> watch::Receiver<Summary> {
        self.summary.subscribe()
    }

    pub(crate) fn publish(&self, summary: Summary) {
        self.summary.send_if_modified(|published| {
            let is_new = published.history != summary.history;
            *published = summary;
            is_new
        });
    }

    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut Record) -> T) -> T {
        let mut result = None;
        self.record.send_if_modified(|record| {
            let before = record.clone();
            result = Some(change(record));
            *record != before
        });
        result.expect("`send_if_modified` calls its closure")
    }

    /// Writes each change, until the future is dropped.
    pub(crate) async fn keep_saved(self: Arc<Self>) {
        let mut changes = self.subscribe();
        loop {
            while !self.save().await {
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Writes the record if it has changed, after any write that is in flight. Returns whether it is
    /// durable.
    pub(crate) async fn save(self: &Arc<Self>) -> bool {
        let is_saved =
            |file: &Mutex<RecordFile>| file.try_lock().is_ok_and(|it| it.written == *self.record());
        if self.file.as_ref().is_none_or(is_saved) {
            return true;
        }
        let guard = Arc::clone(self);
        tokio::task::spawn_blocking(move || guard.write()).await.unwrap_or(false)
    }

    fn write(&self) -> bool {
        let Some(file) = &self.file else { return true };
        // A write that panicked has not changed `written`.
        let mut file = file.lock().unwrap_or_else(PoisonError::into_inner);
        let record = self.record().clone();
        if record == file.written {
            return true;
        }
        match record.write(&*file.disk, &file.dir) {
            Ok(()) => file.written = record,
            Err(error) => {
                if !std::mem::replace(&mut file.has_warned, true) {
                    let error = with_causes(&error);
                    tracing::warn!(error, "cannot write the lineage file; retrying");
                }
                return false;
            }
        }
        true
    }
}
