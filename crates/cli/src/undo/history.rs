//! Reads the keys before a mistake and the deletions after it, from the cluster or its archive.

use std::{collections::BTreeSet, io, time::Duration};

use bytes::Bytes;
use kontiki_server::{
    archive::{Archive, Descent, RestorePoint, Selection, Target},
    proto::{
        etcdserverpb::{self as pb, watch_create_request::FilterType, watch_request::RequestUnion},
        kontikipb::TimelineResponse,
        mvccpb::KeyValue,
    },
};
use tokio::{sync::mpsc, time};
use tonic::{Code, Status, Streaming};

use super::Undo;
use crate::{
    client::Connection,
    client::retry::is_transient,
    failure::Failure,
    key_range,
    migration::copy::{Pages, Spool, is_compacted},
    progress::Progress,
};

/// A server ignores a progress request until the watcher has caught up, so it is repeated.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

/// The state before the mistake.
pub(super) struct Earlier {
    /// In key order.
    pub(super) keys: Spool<Bytes>,
    /// The source, unless it is the cluster.
    archive: Option<(Archive, RestorePoint)>,
    /// The way from that point to this cluster, if that has started a later timeline.
    descent: Option<Descent>,
    /// The keys that the mistake has left deleted, if the archive has all of its revisions.
    pub(super) deleted: Option<BTreeSet<Bytes>>,
    /// The keys and revisions of the mistake's puts, according to the archive. Another cluster,
    /// even one with the same ID, can have other writes at those revisions.
    pub(super) puts: BTreeSet<(Bytes, i64)>,
    /// From this revision on, every write at one of the mistake's revisions belongs to it.
    pub(super) assumed_from: i64,
}

/// The writes of a mistake, according to the archive.
#[derive(Default)]
struct Mistake {
    puts: BTreeSet<(Bytes, i64)>,
    deleted: BTreeSet<Bytes>,
    /// The revision up to which the archive has all of them.
    last: i64,
}

/// The deletions that a watch has found so far.
#[derive(Default)]
struct Deletions {
    keys: BTreeSet<Bytes>,
    next_revision: i64,
    /// The compact revision, if the watch had to skip to it.
    compacted: i64,
}

impl Undo<'_> {
    pub(super) async fn read_earlier(&self) -> Result<Earlier, Failure> {
        let (revision, source) = (self.mistake.start() - 1, &self.args.archive);
        let current = self.cluster.header(&self.range().0).await?.revision;

        if source.timeline.is_none() {
            if current < *self.mistake.end() {
                return Err(Failure::new(format!(
                    "the cluster is only at revision {current}; to copy keys from the archive of another cluster, pass --timeline"
                )));
            }
            if let Some(keys) = self.read_history(revision).await? {
                let puts = BTreeSet::new();
                return Ok(Earlier {
                    keys,
                    archive: None,
                    descent: None,
                    deleted: None,
                    puts,
                    assumed_from: 0,
                });
            }
        }
        let Some(archive) = source.location.open()? else {
            if source.timeline.is_some() {
                return Err(Failure::usage("--timeline needs --archive-url"));
            }
            let oldest = self.watch_deletions(revision, revision).await?.compacted;
            return Err(Failure::new(format!(
                "revision {revision} is compacted, and the nearest restorable one is {oldest}; pass --archive-url to read from the archive"
            )));
        };
        let mut selection = Selection::default();
        (selection.target, selection.prefix) =
            (Target::Revision(revision), self.prefix.to_vec().into());
        selection.timeline.clone_from(&source.timeline);
        let point = archive.fetch(&selection, &mut Progress::percent("Downloading")).await?;
        let timeline = point.timeline();
        // The cluster ID does not show whose timeline it is, because a copy has the same ID, as does
        // a cluster that is created with the same flags.
        let own = self.own_timeline().await?;
        let is_own = own.timeline == timeline && point.last_sequence() <= own.sequence;
        if !is_own && source.timeline.is_none() {
            return Err(Failure::new(format!(
                "revision {revision} is in a timeline that may be of another cluster; to use it, pass --timeline {timeline}"
            )));
        }
        self.progress.print_line(&format!("Using {} of timeline {timeline}.", point.point()));
        let mut keys = Spool::new()?;
        point.for_each_key(&mut |pair| {
            keys.add(pair.key.to_vec().into(), &pair)
                .map_err(|failure| io::Error::other(failure.to_string()))
        })?;
        keys.sort()?;
        let Mistake { puts, deleted, last } = self.read_mistake(&archive, &point).await?;
        if last < *self.mistake.end() && !is_own {
            self.progress.print_line(&format!("Warning: the archive ends at revision {last}, so later writes do not count as the mistake"));
        }
        let assumed_from = if is_own { last + 1 } else { i64::MAX };
        let descent = if is_own { None } else { archive.descent(&point, &own.timeline).await? };
        let deleted = (*self.mistake.end() <= last).then_some(deleted);
        Ok(Earlier { keys, archive: Some((archive, point)), descent, deleted, puts, assumed_from })
    }

    /// Returns the timeline to which this cluster has last uploaded. Its name may be empty.
    async fn own_timeline(&self) -> Result<TimelineResponse, Failure> {
        match self.cluster.ask(async |mut server| server.timeline(pb::StatusRequest {}).await).await
        {
            Err(status) if status.code() == Code::Unimplemented => Ok(TimelineResponse::default()),
            result => result.map_err(|status| self.cluster.failure(&status)),
        }
    }

    async fn read_mistake(
        &self,
        archive: &Archive,
        point: &RestorePoint,
    ) -> Result<Mistake, Failure> {
        let mut mistake = Mistake::default();
        let mut collect = |event: &KeyValue| {
            if !event.key.starts_with(self.prefix) {
                return;
            }
            let key = Bytes::copy_from_slice(&event.key);
            if event.version == 0 {
                mistake.deleted.insert(key);
            } else {
                mistake.deleted.remove(&key);
                mistake.puts.insert((key, event.mod_revision));
            }
        };
        let revisions = *self.mistake.start()..self.mistake.end() + 1;
        let mut on_progress = Progress::percent("Reading the mistake");
        let missing =
            archive.events_after(point, revisions, &mut on_progress, &mut collect).await?;
        mistake.last = missing.first().map_or(*self.mistake.end(), |it| it.start - 1);
        Ok(mistake)
    }

    /// Returns `None` if the revision is compacted.
    async fn read_history(&self, revision: i64) -> Result<Option<Spool<Bytes>>, Failure> {
        let failed = |status| {
            if is_compacted(&status) { Ok(None) } else { Err(self.cluster.failure(&status)) }
        };
        let mut pages = match Pages::open(&self.cluster, self.prefix, revision, Vec::new()).await {
            Ok(pages) => pages,
            Err(status) => return failed(status),
        };
        self.progress.begin("Reading", pages.count);
        let mut keys = Spool::new()?;
        loop {
            match pages.next().await {
                Ok(Some(pair)) => keys.add(pair.key.to_vec().into(), &pair)?,
                Ok(None) => return keys.sort().map(|()| Some(keys)),
                Err(status) => return failed(status),
            }
            self.progress.add(1);
        }
    }

    fn range(&self) -> (Vec<u8>, Vec<u8>) {
        key_range::range(&self.args.prefix, None, true, false)
    }

    /// Returns the keys that were deleted after the mistake, up to revision `last`. A deleted key has
    /// no revision, so only the history shows this.
    pub(super) async fn later_deletions(
        &self,
        earlier: &Earlier,
        last: i64,
    ) -> Result<BTreeSet<Bytes>, Failure> {
        let after_mistake = self.mistake.end() + 1;
        // A later timeline has other revisions, which may even be lower.
        let first = earlier.descent.as_ref().map_or(after_mistake, |it| it.start() + 1);
        if self.args.overwrite {
            return Ok(BTreeSet::new());
        }
        let Deletions { mut keys, compacted, .. } = self.watch_deletions(first, last).await?;
        let mut collect = |event: &KeyValue| {
            if event.version == 0 && event.key.starts_with(self.prefix) {
                keys.insert(event.key.to_vec().into());
            }
        };
        let revisions = after_mistake..compacted;
        let on_progress = &mut Progress::percent("Reading later changes");
        let missing = match (&earlier.archive, &earlier.descent) {
            (Some((archive, _)), Some(descent)) => {
                archive.events_along(descent, revisions, on_progress, &mut collect).await?
            }
            _ if revisions.is_empty() => Vec::new(),
            (Some((archive, point)), None) => {
                archive.events_after(point, revisions, on_progress, &mut collect).await?
            }
            (None, _) => vec![revisions],
        };
        for revisions in missing {
            let (first, last) = (revisions.start, revisions.end - 1);
            self.progress.print_line(&format!("Warning: revisions {first} to {last} are not available; if they deleted keys, those are restored too"));
        }
        Ok(keys)
    }

    async fn watch_deletions(&self, first: i64, last: i64) -> Result<Deletions, Failure> {
        let mut found = Deletions { next_revision: first, ..Deletions::default() };
        while found.next_revision <= last {
            let opened = self
                .cluster
                .ask(async |server| self.watch(server, found.next_revision).await)
                .await;
            let (_, generation) = self.cluster.server();
            // Reading a long history can exceed the request timeout.
            match found.follow(opened.map_err(|status| self.cluster.failure(&status))?, last).await
            {
                Err(status) if !is_transient(&status) => return Err(self.cluster.failure(&status)),
                Err(status) => {
                    let reconnected =
                        self.cluster.reconnect(generation, time::Instant::now(), status).await;
                    reconnected.map_err(|status| self.cluster.failure(&status))?;
                }
                Ok(()) => {}
            }
        }
        Ok(found)
    }

    async fn watch(&self, mut server: Connection, start_revision: i64) -> Result<Watch, Status> {
        let ((key, range_end), (sender, requests)) = (self.range(), mpsc::channel(1));
        send(
            &sender,
            RequestUnion::CreateRequest(pb::WatchCreateRequest {
                key: key.into(),
                range_end: range_end.into(),
                start_revision,
                filters: vec![FilterType::Noput.into()],
                ..Default::default()
            }),
        );
        Ok((sender, server.watch_and_ask(requests).await?))
    }
}

type Watch = (mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>);

/// Sends a request, unless the server has not read the previous one yet.
fn send(sender: &mpsc::Sender<pb::WatchRequest>, request: RequestUnion) {
    drop(sender.try_send(pb::WatchRequest { request_union: Some(request) }));
}

impl Deletions {
    /// Reads up to revision `last`, or until the watch must skip compacted history.
    async fn follow(&mut self, (sender, mut responses): Watch, last: i64) -> Result<(), Status> {
        while self.next_revision <= last {
            let Ok(response) = time::timeout(PROGRESS_INTERVAL, responses.message()).await else {
                send(&sender, RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
                continue;
            };
            let response = response?.ok_or_else(|| Status::unavailable("the watch has ended"))?;
            if 0 < response.compact_revision {
                (self.compacted, self.next_revision) =
                    (response.compact_revision, response.compact_revision);
                break;
            } else if response.canceled {
                return Err(Status::aborted(response.cancel_reason));
            } else if !response.created && response.events.is_empty() {
                self.next_revision =
                    self.next_revision.max(response.header.unwrap_or_default().revision + 1);
            }
            for pair in response.events.into_iter().filter_map(|event| event.kv) {
                self.next_revision = pair.mod_revision + 1;
                self.keys.insert(pair.key);
            }
        }
        Ok(())
    }
}
