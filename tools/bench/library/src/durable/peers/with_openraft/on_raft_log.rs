//! openraft's log on Databend's `raft-log`, whose cache serves the reads.

use std::{
    fs,
    io::{self, Read, Write},
    ops::{Bound, RangeBounds},
    path::Path,
    sync::{Arc, RwLock},
    time::Duration,
};

use openraft::{EntryPayload, storage::*, type_config::alias::*};
use raft_log::{
    RaftLog,
    api::raft_log_writer::RaftLogWriter as _,
    codeq::{Decode, Encode},
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::oneshot;

use super::{Command, T};
use crate::SNAPSHOT_BYTES;

/// A value of at most 255 bytes, stored with its length.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Small<V>(V);

impl<V: Serialize> Encode for Small<V> {
    fn encode<W: Write>(&self, mut to: W) -> io::Result<usize> {
        let mut bytes = [0; 256];
        let length = postcard::to_slice(&self.0, &mut bytes[1..]).map_err(io::Error::other)?.len();
        bytes[0] = length as u8;
        to.write_all(&bytes[..=length])?;
        Ok(1 + length)
    }
}

impl<V: DeserializeOwned> Decode for Small<V> {
    fn decode<R: Read>(mut from: R) -> io::Result<Self> {
        let mut bytes = [0; 256];
        from.read_exact(&mut bytes[..1])?;
        let length = usize::from(bytes[0]);
        from.read_exact(&mut bytes[..length])?;
        postcard::from_bytes(&bytes[..length]).map(Self).map_err(io::Error::other)
    }
}

/// A command is stored as its length and bytes. Length 0 precedes any other payload.
#[derive(Clone, Debug)]
struct Payload(EntryPayloadOf<T>);

impl Encode for Payload {
    fn encode<W: Write>(&self, mut to: W) -> io::Result<usize> {
        let EntryPayload::Normal(Command(bytes)) = &self.0 else {
            to.write_all(&[0; 4])?;
            return Ok(4 + Small(&self.0).encode(to)?);
        };
        to.write_all(&(bytes.len() as u32).to_le_bytes())?;
        to.write_all(bytes)?;
        Ok(4 + bytes.len())
    }
}

impl Decode for Payload {
    fn decode<R: Read>(mut from: R) -> io::Result<Self> {
        let mut length = [0; 4];
        from.read_exact(&mut length)?;
        let mut bytes = vec![0; u32::from_le_bytes(length) as usize];
        if bytes.is_empty() {
            return Small::decode(from).map(|Small(payload)| Self(payload));
        }
        from.read_exact(&mut bytes)?;
        Ok(Self(EntryPayload::Normal(Command(bytes.into()))))
    }
}

enum Flushed {
    Entries(IOFlushed<T>),
    Waiter(oneshot::Sender<io::Result<()>>),
}

impl raft_log::Callback for Flushed {
    fn send(self, result: io::Result<()>) {
        match self {
            Self::Entries(flushed) => flushed.io_completed(result),
            Self::Waiter(waiter) => drop(waiter.send(result)),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Types;

impl raft_log::Types for Types {
    type LogId = Small<LogIdOf<T>>;
    type LogPayload = Payload;
    type Vote = Small<VoteOf<T>>;
    type Callback = Flushed;
    type UserData = Small<()>;

    fn log_index(id: &Self::LogId) -> u64 {
        id.0.index
    }

    fn payload_size(payload: &Payload) -> u64 {
        if let EntryPayload::Normal(Command(bytes)) = &payload.0 { bytes.len() as u64 } else { 0 }
    }
}

#[derive(Clone)]
pub struct ChunkedLog(Arc<RwLock<RaftLog<Types>>>);

impl ChunkedLog {
    pub fn create(dir: &Path) -> io::Result<Self> {
        let dir = dir.join("log");
        fs::create_dir(&dir)?;
        let mut config = raft_log::Config::new(dir.display());
        config.wal.chunk_max_size = Some(2 * SNAPSHOT_BYTES as usize);
        // By default, the writer waits a millisecond for further requests. Zero would end group commit.
        config.wal.flush_batch_wait = Some(Duration::from_micros(5));
        config.log_cache_max_items = Some(usize::MAX);
        Ok(Self(Arc::new(RwLock::new(RaftLog::open(Arc::new(config))?))))
    }

    async fn sync(&self) -> io::Result<()> {
        let (waiter, flushed) = oneshot::channel();
        self.0.write().unwrap().flush(true, Some(Flushed::Waiter(waiter)))?;
        flushed.await.map_err(io::Error::other)?
    }
}

impl RaftLogReader<T> for ChunkedLog {
    async fn try_get_log_entries<R: RangeBounds<u64> + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<T>>> {
        let edge = |bound: Bound<&u64>, is_end: bool| match bound {
            Bound::Included(index) => index + u64::from(is_end),
            Bound::Excluded(index) => index + u64::from(!is_end),
            Bound::Unbounded => u64::from(is_end) * u64::MAX,
        };
        let log = self.0.read().unwrap();
        let read = log.read(edge(range.start_bound(), false), edge(range.end_bound(), true));
        let entry = |(Small(log_id), Payload(payload))| EntryOf::<T> { log_id, payload };
        read.map(|read| read.map(entry)).collect()
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<T>>> {
        Ok(self.0.read().unwrap().log_state().vote().map(|vote| vote.0))
    }
}

impl RaftLogStorage<T> for ChunkedLog {
    type LogReader = Self;

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn get_log_state(&mut self) -> io::Result<LogState<T>> {
        let log = self.0.read().unwrap();
        let state = log.log_state();
        Ok(LogState {
            last_purged_log_id: state.purged().map(|id| id.0),
            last_log_id: state.last().map(|id| id.0),
        })
    }

    async fn save_vote(&mut self, vote: &VoteOf<T>) -> io::Result<()> {
        self.0.write().unwrap().save_vote(Small(*vote))?;
        self.sync().await
    }

    async fn append<I: IntoIterator<Item = EntryOf<T>> + Send>(
        &mut self,
        entries: I,
        flushed: IOFlushed<T>,
    ) -> io::Result<()> {
        let mut log = self.0.write().unwrap();
        log.append(entries.into_iter().map(|entry| (Small(entry.log_id), Payload(entry.payload))))?;
        log.flush(true, Some(Flushed::Entries(flushed)))
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<T>>) -> io::Result<()> {
        self.0.write().unwrap().truncate(last.map_or(0, |last| last.index + 1))?;
        self.sync().await
    }

    async fn purge(&mut self, upto: LogIdOf<T>) -> io::Result<()> {
        self.0.write().unwrap().purge(Small(upto)).map(drop)
    }
}
