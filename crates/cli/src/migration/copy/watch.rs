//! Replicates the source's writes to the destination in order.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use kontiki_server::proto::{
    etcdserverpb::{self as pb, watch_request::RequestUnion},
    mvccpb::event::EventType,
};
use tokio::{
    signal::unix::Signal,
    sync::mpsc,
    time::{self, Instant},
};
use tonic::{Status, Streaming};

use super::{
    Copy, Stop,
    batch::Batch,
    exact::{self, Importer},
    history::Recorder,
    writer::Change,
};
use crate::{client::retry::is_transient, key_range::prefix_end};

/// Interval for polling the source's leases and verifying the history.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Interval between progress requests.
const PROGRESS_PAUSE: Duration = Duration::from_millis(100);

/// Some etcd versions report progress before sending the last events. Repeating the request flushes
/// those events.
const PROGRESS_RESPONSES: u32 = 3;

/// Capacity of the stream's request queue.
const QUEUE: usize = 8;

pub(crate) struct Follower<'a> {
    copy: &'a Copy,
    batch: Batch,
    open: Option<Open>,
    /// The revision at which a new watch resumes.
    next: i64,
    /// The revision of the last change.
    last: i64,
    /// Whether the last revision was received only in part.
    is_partial: bool,
    /// The keys that the last revision has deleted, as far as the current watch has delivered it.
    deleted: BTreeSet<Bytes>,
    /// The number of changes.
    changes: u64,
    /// When the source became unreachable.
    missed: Option<Instant>,
    looked: Instant,
    /// The first revision whose history is not verified yet.
    unverified: i64,
    /// The source's compact revision, if it has canceled the watch.
    compact_revision: i64,
    /// Receives the events instead of the destination.
    recorder: Option<Recorder>,
}

struct Open {
    requests: mpsc::Sender<pb::WatchRequest>,
    answers: Streaming<pb::WatchResponse>,
    generation: usize,
}

impl<'a> Follower<'a> {
    /// Starts at revision `next`.
    pub(crate) fn new(copy: &'a Copy, next: i64, ops_max: usize) -> Self {
        Self {
            copy,
            batch: Batch::new(ops_max),
            open: None,
            next,
            last: 0,
            is_partial: false,
            deleted: BTreeSet::new(),
            changes: 0,
            missed: None,
            looked: Instant::now(),
            unverified: 0,
            compact_revision: 0,
            recorder: None,
        }
    }

    /// Creates a follower that writes nothing.
    pub(super) fn recording(copy: &'a Copy, recorder: Recorder) -> Self {
        let follower = Self::new(copy, recorder.first, 1);
        Self { recorder: Some(recorder), ..follower }
    }

    pub(super) fn into_recorder(self) -> Option<Recorder> {
        self.recorder
    }

    pub(super) fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    /// Verifies the complete revisions that an exact import has written since the last call. The
    /// first call includes those of an interrupted import.
    pub(crate) async fn verify_history(&mut self) -> Result<(), Stop> {
        let Some(importer) = &self.copy.importer else { return Ok(()) };
        self.copy.verify_history(importer, &mut self.unverified, self.next - 1).await
    }

    pub(crate) fn last(&self) -> i64 {
        self.last
    }

    pub(crate) fn changes(&self) -> u64 {
        self.changes
    }

    /// Replicates until interrupted.
    pub(crate) async fn follow(&mut self, interrupts: &mut Signal) -> Result<(), Stop> {
        loop {
            let answer = tokio::select! {
                answer = self.answer(Duration::from_secs(1)) => answer?,
                _ = interrupts.recv() => return Ok(()),
            };
            if let Some(answer) = answer {
                self.repeat(answer).await?;
            }
            self.poll().await?;
            let (changes, last) = (self.changes, self.last);
            self.copy
                .progress
                .show(format!("following the source: {changes} changes, latest revision {last}"));
        }
    }

    /// Replicates all changes up to this revision.
    pub(crate) async fn reach(&mut self, revision: i64) -> Result<(), Stop> {
        let mut answers = 0;
        while self.is_partial || (self.next <= revision && answers < PROGRESS_RESPONSES) {
            self.request_progress().await?;
            let end = Instant::now() + PROGRESS_PAUSE;
            while (self.is_partial || self.next <= revision)
                && let Some(answer) = self.answer(end - Instant::now()).await?
            {
                let header = answer.header.unwrap_or_default();
                if !answer.events.is_empty() {
                    answers = 0;
                    self.repeat(answer).await?;
                } else if !answer.created && revision <= header.revision {
                    answers += 1;
                    time::sleep_until(end).await;
                }
            }
        }
        Ok(())
    }

    async fn request_progress(&mut self) -> Result<(), Stop> {
        self.ensure_open().await?;
        if let Some(open) = &self.open {
            let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
            // A stream that rejects requests is about to end, which the next read detects.
            drop(open.requests.try_send(pb::WatchRequest { request_union: Some(request) }));
        }
        Ok(())
    }

    /// Returns the next response, unless it times out.
    async fn answer(&mut self, wait: Duration) -> Result<Option<pb::WatchResponse>, Stop> {
        self.ensure_open().await?;
        let Some(open) = &mut self.open else { return Ok(None) };
        let status = match time::timeout(wait, open.answers.message()).await {
            Err(_) => return Ok(None),
            Ok(Ok(Some(answer))) if answer.canceled => {
                if 0 < answer.compact_revision {
                    self.compact_revision = answer.compact_revision;
                    return Err(Stop::COMPACTED);
                }
                Status::failed_precondition(&answer.cancel_reason)
            }
            Ok(Ok(Some(answer))) => {
                self.missed = None;
                return Ok(Some(answer));
            }
            Ok(Ok(None)) => Status::unavailable("the server closed the watch stream"),
            Ok(Err(status)) => status,
        };
        let generation = open.generation;
        self.open = None;
        self.reconnect(generation, status).await?;
        Ok(None)
    }

    async fn reconnect(&mut self, generation: usize, status: Status) -> Result<(), Stop> {
        let from = &self.copy.from;
        let stop = |status| Copy::stop(from, &status);
        if !is_transient(&status) {
            return Err(stop(status));
        }
        let since = *self.missed.get_or_insert_with(Instant::now);
        from.reconnect(generation, since, status).await.map_err(stop)
    }

    async fn ensure_open(&mut self) -> Result<(), Stop> {
        while self.open.is_none() {
            self.deleted.clear();
            if let Some(recorder) = &mut self.recorder {
                recorder.restart();
                (self.next, self.is_partial) = (recorder.first, false);
            }
            let prefix = &self.copy.scope.from;
            let first = if prefix.is_empty() { vec![0] } else { prefix.clone() };
            let create = pb::WatchCreateRequest {
                key: first.into(),
                range_end: prefix_end(prefix).into(),
                start_revision: self.next,
                progress_notify: true,
                fragment: true,
                ..pb::WatchCreateRequest::default()
            };
            let create =
                pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            let generation = self.copy.from.server().1;
            let opened = self.copy.from.once(async |mut server| {
                let (requests, queued) = mpsc::channel(QUEUE);
                drop(requests.try_send(create.clone()));
                let answers = server.watch_and_ask(queued).await?;
                Ok(Open { requests, answers, generation })
            });
            match opened.await {
                Ok(open) => self.open = Some(open),
                Err(status) => self.reconnect(generation, status).await?,
            }
        }
        Ok(())
    }

    async fn repeat(&mut self, answer: pb::WatchResponse) -> Result<(), Stop> {
        if let Some(recorder) = &mut self.recorder {
            recorder.add(&answer);
            if let Some(event) = answer.events.last().and_then(|event| event.kv.as_ref()) {
                self.is_partial = answer.fragment;
                self.next = event.mod_revision + i64::from(!answer.fragment);
            }
            return Ok(());
        }
        if let Some(importer) = &self.copy.importer {
            return self.repeat_exactly(importer, answer).await;
        }
        if !answer.events.is_empty() {
            self.is_partial = answer.fragment;
        }
        for event in answer.events {
            let kind = event.r#type();
            let Some(pair) = event.kv.filter(|pair| !self.copy.is_fence(&pair.key)) else {
                continue;
            };
            let revision = pair.mod_revision;
            let change = if kind == EventType::Put {
                self.copy.change(pair)
            } else {
                Change { key: self.copy.renamed(&pair.key), put: None, created: 0 }
            };
            if let Some(full) = self.batch.add(change, revision) {
                self.copy.writer.apply(full).await?;
            }
            self.changes += 1;
            self.last = revision;
            // If this watch ends, a partially received revision is delivered again in full.
            self.next = revision;
        }
        if !self.is_partial {
            let rest = self.batch.take();
            if !rest.is_empty() {
                self.copy.writer.apply(rest).await?;
            }
            self.next = self.next.max(self.last + 1);
        }
        Ok(())
    }

    /// Writes the events of `answer` and of the responses that have already arrived after it.
    async fn repeat_exactly(
        &mut self,
        importer: &Importer,
        answer: pb::WatchResponse,
    ) -> Result<(), Stop> {
        let (mut events, mut bytes, mut next) = (Vec::new(), 0, Some(answer));
        let mut follows_deletion = Vec::new();
        while let Some(answer) = next.take().filter(|answer| !answer.events.is_empty()) {
            for event in answer.events.into_iter().filter_map(|event| event.kv) {
                if self.last != event.mod_revision {
                    self.deleted.clear();
                }
                follows_deletion.push(self.deleted.contains(&event.key));
                if event.version == 0 {
                    self.deleted.insert(event.key.clone());
                }
                (self.changes, self.last) = (self.changes + 1, event.mod_revision);
                bytes += exact::size(&event);
                events.push(event);
            }
            // If the watch ends, a partial revision is delivered again. The destination skips the
            // events that it has.
            self.is_partial = answer.fragment;
            self.next = self.last + i64::from(!answer.fragment);
            if bytes < exact::BATCH_BYTES / 2 && self.open.is_some() {
                next = self.answer(Duration::ZERO).await?;
            }
        }
        Ok(importer.write(events, &follows_deletion).await?)
    }

    async fn poll(&mut self) -> Result<(), Stop> {
        let Some(leases) = &self.copy.writer.leases else { return Ok(()) };
        if POLL_INTERVAL <= self.looked.elapsed() {
            leases.follow(self.copy.scope.from.is_empty()).await?;
            self.verify_history().await?;
            self.looked = Instant::now();
        }
        if self.copy.has_lost_keys() { Err(Stop::LOST_KEYS) } else { Ok(()) }
    }
}
