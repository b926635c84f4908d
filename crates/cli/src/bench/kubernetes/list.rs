//! Lists a resource in pages, all at one revision.

use std::{
    rc::Rc,
    time::{Duration, Instant},
};

use kontiki_server::proto::etcdserverpb as pb;
use tokio::time;

use super::{metrics::Metrics, resource::Resource};
use crate::client::Connection;

/// The default page size of Kubernetes clients.
const KEYS_PER_PAGE: i64 = 500;

/// A list in progress.
pub(super) struct Pages<'a> {
    resource: &'a Resource,
    slot: usize,
    request: pb::RangeRequest,
    has_ended: bool,
}

impl<'a> Pages<'a> {
    /// Sets the key range of `request` to that of the resource.
    pub(super) fn new(resource: &'a Resource, slot: usize, mut request: pb::RangeRequest) -> Self {
        request.key = resource.prefix.into();
        request.range_end = format!("{}0", resource.prefix.trim_end_matches('/')).into();
        Self { resource, slot, request, has_ended: false }
    }

    /// The revision of the list, once the first page has arrived.
    pub(super) fn revision(&self) -> i64 {
        self.request.revision
    }

    /// `None` after the last page or an error.
    pub(super) async fn next(&mut self) -> Option<Result<pb::RangeResponse, String>> {
        if std::mem::replace(&mut self.has_ended, true) {
            return None;
        }
        let range = async |mut connection: Connection| connection.range(self.request.clone()).await;
        let outcome = self.resource.pool.call(self.slot, range).await;
        if let Ok(page) = &outcome {
            if self.request.revision == 0 {
                self.request.revision = page.header.as_ref().map_or(0, |header| header.revision);
            }
            if let Some(last) = page.kvs.last().filter(|_| page.more) {
                self.request.key = [&last.key[..], &[0]].concat().into();
                self.has_ended = false;
            }
        }
        Some(outcome)
    }
}

/// Lists the resource at `first`, and then repeatedly with a pause in between.
pub(super) async fn run(
    resource: Rc<Resource>,
    metrics: Rc<Metrics>,
    slot: usize,
    first: Instant,
    pause: Duration,
) {
    time::sleep_until(first.into()).await;
    loop {
        let started = Instant::now();
        let outcome = list(&resource, &metrics, slot).await;
        if let Some(kind) = resource.kinds.list {
            let complete = outcome.and_then(|count| {
                let expected = resource.len();
                let error = || format!("the list has {count} of {expected} objects");
                (count == expected).then_some(()).ok_or_else(error)
            });
            metrics.record(kind, started, &complete);
        }
        time::sleep(pause).await;
    }
}

/// Returns how many objects of this run were listed. Only one page is in memory at a time.
async fn list(resource: &Resource, metrics: &Metrics, slot: usize) -> Result<usize, String> {
    let options = pb::RangeRequest { limit: KEYS_PER_PAGE, ..pb::RangeRequest::default() };
    let mut pages = Pages::new(resource, slot, options);
    let mut count = 0;
    loop {
        let started = Instant::now();
        let Some(page) = pages.next().await else { return Ok(count) };
        metrics.record(resource.kinds.page, started, &page);
        count += page?.kvs.iter().filter_map(|pair| resource.index_of(&pair.key)).count();
    }
}
