//! An internal watch on the keys of a lock or an election.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kontiki_store::{
    ReadBounds, StoreError, Told, WatchEvent, WatchRequest, WatchStream, WatcherId,
};
use tokio::sync::Notify;

use crate::{
    api::access::queue_range,
    state::{
        lanes::{Lane, NO_CONNECTION},
        service::Service,
    },
    status::Failure,
};

/// The maximum size of a batch of events.
const BATCH_BYTES: usize = 1 << 20;

/// The idle time after which [`Change::Quiet`] is returned.
const QUIET_INTERVAL: Duration = Duration::from_secs(5);

/// Watches the keys under a name.
pub(super) struct Changes {
    service: Arc<Service>,
    name: Bytes,
    notify: Arc<Notify>,
    stream: WatchStream,
}

pub(super) enum Change {
    /// The next events, in order.
    Events(Vec<Arc<WatchEvent>>),
    /// Events were compacted, or are too many to read. The watch resumes at the current revision.
    Gap,
    /// There were no recent events, possibly because this server is partitioned.
    Quiet,
}

impl Changes {
    /// Starts watching at the current revision.
    pub(super) async fn below(service: &Arc<Service>, name: &Bytes) -> Result<Self, Failure> {
        let notify = Arc::new(Notify::new());
        let woken = Arc::clone(&notify);
        let wakeups = Arc::clone(&service.wakeups);
        let stream = service.store.open_watch_stream(Arc::new(move || wakeups.add(0, &woken)));
        let (key, range_end) = queue_range(name);
        let request = WatchRequest { key, range_end, ..WatchRequest::default() };
        let add = move |service: &Service, _: &dyn Fn() -> bool| {
            service.store.watch(&stream, &request)?;
            Ok(stream)
        };
        let stream = service.run_blocking(add).await?;
        Ok(Self { service: Arc::clone(service), name: name.clone(), notify, stream })
    }

    pub(super) async fn next(&mut self) -> Result<Change, Failure> {
        loop {
            match self.stream.take(BATCH_BYTES) {
                Some(Told::Events(_, events)) => return Ok(Change::Events(events)),
                Some(Told::Behind(watcher)) => return self.catch_up(watcher).await,
                None if self
                    .service
                    .env
                    .timeout(QUIET_INTERVAL, self.notify.notified())
                    .await
                    .is_none() =>
                {
                    return Ok(Change::Quiet);
                }
                None => {}
            }
        }
    }

    /// Reads missed events from history, after the caller lagged or a snapshot was installed.
    async fn catch_up(&mut self, watcher: WatcherId) -> Result<Change, Failure> {
        let read = move |service: &Service, is_wanted: &dyn Fn() -> bool| {
            let bounds = ReadBounds { bytes_max: BATCH_BYTES, is_wanted };
            let missed = service.store.read_missed_in_parts(watcher, bounds, BATCH_BYTES);
            Ok(service.report_corruption(missed))
        };
        match self.service.run_on(Lane::Bulk, NO_CONNECTION, read).await? {
            Ok(missed) if missed.oversized.is_none() => {
                self.stream.go_on(watcher, &missed);
                Ok(Change::Events(missed.events))
            }
            // Reading the current state costs less than reading an oversized revision.
            Ok(_) | Err(StoreError::Compacted) => {
                *self = Self::below(&self.service, &self.name).await?;
                Ok(Change::Gap)
            }
            Err(error) => Err(error.into()),
        }
    }
}
