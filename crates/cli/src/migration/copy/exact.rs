//! Writes to a Kontiki cluster through its `Import` method, which preserves revisions.
//!
//! Each request names the version of the import state that it follows, so a delayed or repeated
//! request has no effect. The destination rejects other writes and linearizable reads until the
//! import ends.

use std::{cell::Cell, rc::Rc};

use bytes::Bytes;
use kontiki_server::proto::{
    kontikipb::{ImportAction, ImportRequest, ImportResponse, ImportState},
    mvccpb::KeyValue,
};
use tonic::{Code, Status};

use super::{
    Copy, Stop,
    leases::Leases,
    pages::Pages,
    side::{Side, is_compacted},
    spool::Spool,
};
use crate::failure::Failure;

/// Well below the default request size limit.
pub(super) const BATCH_BYTES: usize = 512 << 10;

/// The approximate encoded size of an event.
pub(super) fn size(event: &KeyValue) -> usize {
    event.key.len() + event.value.len() + 64
}

pub(crate) fn request(action: ImportAction) -> ImportRequest {
    let mut request = ImportRequest::default();
    request.set_action(action);
    request
}

/// Sends a request, retrying on transient errors.
pub(crate) async fn send(to: &Side, request: &ImportRequest) -> Result<ImportResponse, Status> {
    to.ask(async |mut server| server.import(request.clone()).await).await
}

pub(crate) struct Importer {
    to: Rc<Side>,
    leases: Rc<Leases>,
    /// The ID of this import's heartbeat lease.
    id: i64,
    /// The ID of the source cluster.
    source: u64,
    version: Cell<u64>,
}

impl Importer {
    pub(crate) fn new(
        to: Rc<Side>,
        leases: Rc<Leases>,
        (id, source): (i64, u64),
        state: ImportState,
    ) -> Self {
        Self { to, leases, id, source, version: Cell::new(state.version) }
    }

    /// Starts or takes over the import. With `reset`, discards what has been imported. Returns the
    /// destination's revision if the import can resume from there.
    pub(crate) async fn begin(&self, reset: bool) -> Result<Option<i64>, Status> {
        let mut begin = request(ImportAction::Begin);
        (begin.source, begin.reset) = (self.source, reset);
        let ImportResponse { header, state, .. } = self.step(begin).await?;
        self.to.set_importing(true);
        Ok(header
            .zip(state)
            .filter(|(_, state)| state.is_contiguous)
            .map(|(header, _)| header.revision))
    }

    /// Appends events, which are ordered by revision. `follows_deletion` is empty, or has
    /// [`ImportRequest::follows_deletion`] for each event.
    pub(super) async fn write(
        &self,
        events: Vec<KeyValue>,
        follows_deletion: &[bool],
    ) -> Result<(), Failure> {
        let leases = || events.iter().map(|event| event.lease);
        self.leases.ensure(leases()).await?;
        self.leases.compare_ttls(leases().collect()).await?;
        // A lease that the source has granted again can be replaced only while it has no keys: after
        // the deletion of its old keys, and before its first new key.
        let mut written = 0;
        for (at, event) in events.iter().enumerate() {
            if self.leases.has_outdated_ttl(event.lease) {
                let flags = follows_deletion.get(written..).unwrap_or_default();
                self.append(&events[written..at], flags).await?;
                written = at;
                self.leases.replace_if(event.lease, <[Bytes]>::is_empty).await?;
            }
        }
        self.append(&events[written..], follows_deletion.get(written..).unwrap_or_default()).await
    }

    /// Sends events in requests that the destination's limits allow.
    async fn append(&self, events: &[KeyValue], follows_deletion: &[bool]) -> Result<(), Failure> {
        let (mut rest, mut bytes_max) = (events, BATCH_BYTES);
        while !rest.is_empty() {
            let mut bytes = 0;
            let count = rest.iter().take_while(|event| {
                bytes += size(event);
                bytes <= bytes_max
            });
            let (batch, after) = rest.split_at(count.count().max(1));
            let mut write = request(ImportAction::Write);
            write.events = batch.to_vec();
            let flags = follows_deletion.iter().skip(events.len() - rest.len());
            let flags: Vec<bool> = flags.take(batch.len()).copied().collect();
            // An empty list is equivalent to one without a set flag, and takes no space in the log.
            if flags.contains(&true) {
                write.follows_deletion = flags;
            }
            match self.step(write).await {
                Ok(_) => rest = after,
                // A lease without keys can expire while this process is suspended.
                Err(status) if status.code() == Code::NotFound => {
                    self.leases.restore(rest.iter().map(|event| event.lease).collect()).await?;
                }
                Err(status) if super::writer::is_too_large(&status) && 1 < batch.len() => {
                    bytes_max /= 2;
                }
                Err(status) => {
                    return Err(super::writer::failure(&self.to, &status, &batch[0].key));
                }
            }
        }
        Ok(())
    }

    /// Raises the destination's revision to one that may have no events. With `compact`, also
    /// records that the history is complete from there on.
    pub(crate) async fn advance(&self, revision: i64, compact: bool) -> Result<(), Failure> {
        let mut write = request(ImportAction::Write);
        (write.revision, write.compact) = (revision, compact);
        self.run(write).await
    }

    pub(crate) async fn save_notes(&self, notes: Bytes) -> Result<(), Failure> {
        let mut write = request(ImportAction::Write);
        write.notes = Some(notes);
        self.run(write).await
    }

    /// Hashes the destination's events of the revisions `first..=last`. Returns the first revision
    /// that is not compacted and the hash.
    pub(super) async fn hash_history(
        &self,
        first: i64,
        last: i64,
    ) -> Result<(i64, Bytes), Failure> {
        let mut hash = request(ImportAction::HashHistory);
        (hash.start_revision, hash.revision) = (first, last);
        loop {
            match send(&self.to, &hash).await {
                // A compaction overtook the scan. The next one starts after it.
                Err(status) if is_compacted(&status) => {}
                Err(status) => return Err(self.to.failure(&status)),
                Ok(response) => return Ok((response.start_revision, response.history_hash)),
            }
        }
    }

    /// Lets the destination serve clients again.
    pub(crate) async fn finish(&self) -> Result<(), Failure> {
        self.run(request(ImportAction::Finish)).await?;
        self.to.set_importing(false);
        Ok(())
    }

    async fn run(&self, request: ImportRequest) -> Result<(), Failure> {
        self.step(request).await.map(drop).map_err(|status| self.to.failure(&status))
    }

    async fn step(&self, mut step: ImportRequest) -> Result<ImportResponse, Status> {
        (step.importer, step.version) = (self.id, self.version.get());
        let response = match send(&self.to, &step).await {
            // An attempt whose response was lost may have been applied.
            Err(status) if status.code() == Code::Aborted => {
                let response = send(&self.to, &request(ImportAction::Get)).await?;
                let state = response.state.unwrap_or_default();
                let importer = if step.action() == ImportAction::Finish { 0 } else { self.id };
                if (state.version, state.importer) != (step.version + 1, importer) {
                    return Err(Status::aborted(
                        "another import has taken over, or this one was aborted",
                    ));
                }
                response
            }
            response => response?,
        };
        self.version.set(step.version + 1);
        Ok(response)
    }
}

impl Copy {
    /// Copies the keys that were last modified before the source's current revision, in revision
    /// order. Returns that revision and the number of keys. The events of the revision itself,
    /// which include deletions, must come from a watch.
    pub(crate) async fn copy_base(&self, importer: &Importer) -> Result<(i64, i64), Stop> {
        let of_source = |status| Self::stop(&self.from, &status);
        let mut pages = Pages::open(&self.from, &[], 0, Vec::new()).await.map_err(of_source)?;
        let mut spool = Spool::new()?;
        self.progress.begin("reading", pages.count);
        while let Some(pair) = pages.next().await.map_err(of_source)? {
            if pair.mod_revision < pages.revision {
                spool.add(pair.mod_revision, &pair)?;
            }
            self.progress.add(1);
        }
        spool.sort()?;
        self.progress.begin("copying", pages.count);
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for position in 0..spool.keys().count() {
            let pair = spool.read(position)?;
            bytes += size(&pair);
            if BATCH_BYTES < bytes {
                importer.write(std::mem::take(&mut batch), &[]).await?;
                bytes = size(&pair);
            }
            batch.push(pair);
            self.progress.add(1);
        }
        importer.write(batch, &[]).await?;
        self.progress.end();
        Ok((pages.revision, pages.count))
    }
}
