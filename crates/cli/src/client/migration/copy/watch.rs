//! Repeats at the destination what is written to the source, in its order.

use std::time::Duration;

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

use super::{Copy, Stop, batch::Batch, side::is_passing, writer::Change};
use crate::client::commands::kv::after_prefix;

/// How often the leases of the source are looked at.
const LEASES_PAUSE: Duration = Duration::from_secs(5);

/// Between two questions how far the source has told.
const PROGRESS_PAUSE: Duration = Duration::from_millis(100);

/// Some versions of etcd say so before they have sent the last changes. So they are asked again, and
/// what they still have comes before.
const PROGRESS_ANSWERS: u32 = 3;

/// Requests on a stream that the server has not taken yet.
const QUEUE: usize = 8;

pub(in crate::client) struct Follower<'a> {
    copy: &'a Copy,
    batch: Batch,
    open: Option<Open>,
    /// Where another watch goes on.
    next: i64,
    /// The revision of the last change.
    last: i64,
    /// How many there were.
    changes: u64,
    /// Since when the source does not answer.
    missed: Option<Instant>,
    looked: Instant,
}

struct Open {
    requests: mpsc::Sender<pb::WatchRequest>,
    answers: Streaming<pb::WatchResponse>,
    generation: usize,
}

impl<'a> Follower<'a> {
    /// Goes on from `next`.
    pub(in crate::client) fn new(copy: &'a Copy, next: i64, ops_max: usize) -> Self {
        Self {
            copy,
            batch: Batch::new(ops_max),
            open: None,
            next,
            last: 0,
            changes: 0,
            missed: None,
            looked: Instant::now(),
        }
    }

    pub(in crate::client) fn last(&self) -> i64 {
        self.last
    }

    pub(in crate::client) fn changes(&self) -> u64 {
        self.changes
    }

    /// Until an interrupt.
    pub(in crate::client) async fn follow(&mut self, interrupts: &mut Signal) -> Result<(), Stop> {
        loop {
            let answer = tokio::select! {
                answer = self.answer(Duration::from_secs(1)) => answer?,
                _ = interrupts.recv() => return Ok(()),
            };
            if let Some(answer) = answer {
                self.repeat(answer).await?;
            }
            self.look_at_leases().await?;
            let (changes, last) = (self.changes, self.last);
            self.copy
                .progress
                .show(format!("following: {changes} changes, the last at revision {last}"));
        }
    }

    /// Until all changes up to this revision are repeated.
    pub(in crate::client) async fn reach(&mut self, revision: i64) -> Result<(), Stop> {
        let mut answers = 0;
        while self.next <= revision && answers < PROGRESS_ANSWERS {
            self.ask_how_far().await?;
            let end = Instant::now() + PROGRESS_PAUSE;
            while self.next <= revision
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

    async fn ask_how_far(&mut self) -> Result<(), Stop> {
        self.ensure_open().await?;
        if let Some(open) = &self.open {
            let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
            // A stream that takes nothing is about to end, and that is noticed when it is read.
            drop(open.requests.try_send(pb::WatchRequest { request_union: Some(request) }));
        }
        Ok(())
    }

    /// The next answer, if there is one in time.
    async fn answer(&mut self, wait: Duration) -> Result<Option<pb::WatchResponse>, Stop> {
        self.ensure_open().await?;
        let Some(open) = &mut self.open else { return Ok(None) };
        let status = match time::timeout(wait, open.answers.message()).await {
            Err(_) => return Ok(None),
            Ok(Ok(Some(answer))) if answer.canceled => {
                if 0 < answer.compact_revision {
                    return Err(Stop::Behind);
                }
                refusal(&answer.cancel_reason)
            }
            Ok(Ok(Some(answer))) => {
                self.missed = None;
                return Ok(Some(answer));
            }
            Ok(Ok(None)) => Status::unavailable("the server has ended the watch"),
            Ok(Err(status)) => status,
        };
        let generation = open.generation;
        self.open = None;
        self.go_on(generation, status).await?;
        Ok(None)
    }

    async fn go_on(&mut self, generation: usize, status: Status) -> Result<(), Stop> {
        let from = &self.copy.from;
        let stop = |status| Copy::stop(from, &status);
        if !is_passing(&status) {
            return Err(stop(status));
        }
        let since = *self.missed.get_or_insert_with(Instant::now);
        from.go_on(generation, since, status).await.map_err(stop)
    }

    async fn ensure_open(&mut self) -> Result<(), Stop> {
        while self.open.is_none() {
            let prefix = &self.copy.scope.from;
            let first = if prefix.is_empty() { vec![0] } else { prefix.clone() };
            let create = pb::WatchCreateRequest {
                key: first.into(),
                range_end: after_prefix(prefix).into(),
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
                Err(status) => self.go_on(generation, status).await?,
            }
        }
        Ok(())
    }

    async fn repeat(&mut self, answer: pb::WatchResponse) -> Result<(), Stop> {
        for event in answer.events {
            let kind = event.r#type();
            let Some(pair) = event.kv.filter(|pair| !self.copy.is_fence(&pair.key)) else {
                continue;
            };
            let revision = pair.mod_revision;
            let change = if kind == EventType::Put {
                self.copy.change(pair)
            } else {
                Change { key: self.copy.renamed(&pair.key), put: None }
            };
            if let Some(full) = self.batch.add(change, revision) {
                self.copy.writer.apply(full).await?;
            }
            self.changes += 1;
            self.last = revision;
            // What has come in part comes again as a whole if this watch ends.
            self.next = revision;
        }
        if !answer.fragment {
            let rest = self.batch.take();
            if !rest.is_empty() {
                self.copy.writer.apply(rest).await?;
            }
            self.next = self.next.max(self.last + 1);
        }
        Ok(())
    }

    async fn look_at_leases(&mut self) -> Result<(), Stop> {
        let Some(leases) = &self.copy.writer.leases else { return Ok(()) };
        if LEASES_PAUSE <= self.looked.elapsed() {
            self.looked = Instant::now();
            leases.follow(self.copy.scope.from.is_empty()).await?;
        }
        if leases.take_lost() { Err(Stop::Behind) } else { Ok(()) }
    }
}

/// Why a server has ended a watch, in the words of its answer.
fn refusal(reason: &str) -> Status {
    if reason.ends_with("invalid auth token") {
        Status::unauthenticated(reason)
    } else {
        Status::failed_precondition(reason)
    }
}
