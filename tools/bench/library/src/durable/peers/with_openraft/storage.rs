//! openraft's log and state machine.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use openraft::{EntryPayload, storage::*, type_config::alias::*};
use serde::Serialize;
use tokio::{sync::oneshot, task::spawn_blocking};

use super::{T, memory_log::MemoryLog};
use crate::peers::{
    disk::{self, Log},
    sessions::{Client, Machine},
};

/// Serves all reads from memory.
pub struct DurableLog {
    cache: MemoryLog,
    file: Log,
}

impl DurableLog {
    pub fn create(dir: &Path) -> io::Result<Self> {
        Ok(Self { cache: MemoryLog::default(), file: Log::create(dir)? })
    }

    async fn persist(&self, record: &impl Serialize) -> io::Result<()> {
        let (reply, durable) = oneshot::channel();
        self.file.append(encode(record)?, move || reply.send(()).unwrap_or_default());
        durable.await.map_err(io::Error::other)
    }
}

fn encode(record: &impl Serialize) -> io::Result<Vec<u8>> {
    postcard::to_vec(record).map_err(io::Error::other)
}

impl RaftLogStorage<T> for DurableLog {
    type LogReader = MemoryLog;

    async fn get_log_reader(&mut self) -> MemoryLog {
        self.cache.clone()
    }

    async fn get_log_state(&mut self) -> io::Result<LogState<T>> {
        self.cache.get_log_state().await
    }

    async fn save_vote(&mut self, vote: &VoteOf<T>) -> io::Result<()> {
        self.persist(vote).await?;
        self.cache.save_vote(vote).await
    }

    async fn append<I: IntoIterator<Item = EntryOf<T>> + Send>(
        &mut self,
        entries: I,
        flushed: IOFlushed<T>,
    ) -> io::Result<()> {
        let entries: Vec<EntryOf<T>> = entries.into_iter().collect();
        self.file.append(encode(&entries)?, move || flushed.io_completed(Ok(())));
        self.cache.append(entries, IOFlushed::noop()).await
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<T>>) -> io::Result<()> {
        self.persist(&last).await?;
        self.cache.truncate_after(last).await
    }

    async fn purge(&mut self, upto: LogIdOf<T>) -> io::Result<()> {
        self.cache.purge(upto).await
    }
}

pub struct StateMachine {
    machine: Machine,
    client: Arc<Client>,
    at: SnapshotMetaOf<T>,
    dir: PathBuf,
    latest: Option<SnapshotOf<T, Bytes>>,
}

impl StateMachine {
    pub fn new(dir: &Path, client: Arc<Client>) -> Self {
        Self {
            machine: Machine::default(),
            client,
            at: Default::default(),
            dir: dir.to_owned(),
            latest: None,
        }
    }
}

pub struct SnapshotWriter {
    snapshot: SnapshotOf<T, Bytes>,
    dir: PathBuf,
}

impl RaftSnapshotBuilder<T> for SnapshotWriter {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<T, Bytes>> {
        let dir = self.dir.clone();
        let index = self.snapshot.meta.last_log_id.map_or(0, |last| last.index);
        let state = self.snapshot.snapshot.clone();
        spawn_blocking(move || disk::save_snapshot(&dir, index, &state)).await??;
        Ok(self.snapshot.clone())
    }
}

impl RaftStateMachine<T> for StateMachine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = SnapshotWriter;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<T>>, StoredMembershipOf<T>)> {
        Ok((self.at.last_log_id, self.at.last_membership.clone()))
    }

    async fn apply<S: Stream<Item = io::Result<EntryResponder<T>>> + Unpin + Send>(
        &mut self,
        mut batch: S,
    ) -> io::Result<()> {
        while let Some((entry, responder)) = batch.next().await.transpose()? {
            self.at.last_log_id = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(command) => self.machine.apply(&command.0, &self.client),
                EntryPayload::Membership(members) => {
                    self.at.last_membership =
                        StoredMembershipOf::<T>::new(self.at.last_log_id, members);
                }
            }
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotWriter {
        let snapshot = Snapshot { meta: self.at.clone(), snapshot: self.machine.snapshot().into() };
        SnapshotWriter { snapshot: self.latest.insert(snapshot).clone(), dir: self.dir.clone() }
    }

    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<T>, _: Bytes) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<T, Bytes>>> {
        Ok(self.latest.clone())
    }
}
