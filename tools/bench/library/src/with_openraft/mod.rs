//! Three openraft nodes with in-memory logs, connected by direct calls.

mod memory_log;

use std::{
    collections::BTreeSet,
    fmt, io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use futures_util::{Stream, StreamExt};
use openraft::{
    Config, EntryPayload, RaftNetworkFactory, RaftNetworkV2, SnapshotPolicy,
    base::{BoxFuture, BoxStream},
    errors::{RPCError, ReplicationClosed, StreamingError},
    network::RPCOption,
    raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse},
    storage::*,
    type_config::alias::*,
};

use self::memory_log::MemoryLog;
use crate::{
    ENTRIES_KEPT, ENTRIES_PER_SNAPSHOT, Outcome,
    load::{self, Caller, Length, Measured},
};

/// The feature `durable` makes openraft require serde.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Empty;

impl fmt::Display for Empty {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}

openraft::declare_raft_types!(pub T: D = Empty, R = (), Node = ());

type Node = openraft::Raft<T, Counter>;
type Saved = SnapshotOf<T, u64>;

static NODES: OnceLock<Vec<Node>> = OnceLock::new();

#[derive(Default)]
struct Counter {
    count: Arc<AtomicU64>,
    at: SnapshotMetaOf<T>,
    saved: Option<Saved>,
}

struct ReadySnapshot(Saved);

impl RaftSnapshotBuilder<T> for ReadySnapshot {
    type SnapshotData = u64;
    async fn build_snapshot(&mut self) -> io::Result<Saved> {
        Ok(self.0.clone())
    }
}

impl RaftStateMachine<T> for Counter {
    type SnapshotData = u64;
    type SnapshotBuilder = ReadySnapshot;
    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<T>>, StoredMembershipOf<T>)> {
        Ok((self.at.last_log_id, self.at.last_membership.clone()))
    }
    async fn apply<S: Stream<Item = io::Result<EntryResponder<T>>> + Unpin + Send>(
        &mut self,
        mut batch: S,
    ) -> io::Result<()> {
        let mut commands = 0;
        while let Some(item) = batch.next().await {
            let (entry, waiter) = item?;
            self.at.last_log_id = Some(entry.log_id);
            commands += u64::from(matches!(entry.payload, EntryPayload::Normal(_)));
            if let EntryPayload::Membership(members) = entry.payload {
                self.at.last_membership =
                    StoredMembershipOf::<T>::new(self.at.last_log_id, members);
            }
            waiter.into_iter().for_each(|waiter| waiter.send(()));
        }
        self.count.fetch_add(commands, Relaxed);
        Ok(())
    }
    async fn get_snapshot_builder(&mut self) -> ReadySnapshot {
        ReadySnapshot(
            self.saved
                .insert(Saved { meta: self.at.clone(), snapshot: self.count.load(Relaxed) })
                .clone(),
        )
    }
    async fn install_snapshot(&mut self, at: &SnapshotMetaOf<T>, count: u64) -> io::Result<()> {
        self.at = at.clone();
        self.count.store(count, Relaxed);
        self.saved = Some(Saved { meta: at.clone(), snapshot: count });
        Ok(())
    }
    async fn get_current_snapshot(&mut self) -> io::Result<Option<Saved>> {
        Ok(self.saved.clone())
    }
}

/// How the leader sends entries to a follower.
#[derive(Clone, Copy)]
pub enum Appends {
    /// Each request waits for the previous response, which is openraft's default.
    Sequential,
    Pipelined,
}

struct Network(Appends);

struct Peer {
    node: &'static Node,
    appends: Appends,
}

type AppendOutcome = Result<AppendResult<T>, RPCError<T>>;

impl RaftNetworkFactory<T> for Network {
    type Network = Peer;
    async fn new_client(&mut self, id: u64, _: &()) -> Peer {
        Peer { node: &NODES.get().expect("all nodes are started")[id as usize], appends: self.0 }
    }
}

impl RaftNetworkV2<T> for Peer {
    type SnapshotData = u64;
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<T>,
        _: RPCOption,
    ) -> AppendOutcome {
        Ok(self.node.append_entries(request).await.expect("the peer runs"))
    }
    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendOutcome>, RPCError<T>>>
    where
        S: Stream<Item = AppendEntriesRequest<T>> + Send + Unpin + 'static,
    {
        let node = self.node;
        let results = match self.appends {
            Appends::Sequential => requests
                .then(move |request| node.append_entries(request))
                .map(|result| Ok(result.expect("the peer runs")))
                .boxed(),
            Appends::Pipelined => node
                .stream_append(requests)
                .map(|result| Ok(result.expect("the peer runs")))
                .boxed(),
        };
        Box::pin(async { Ok(results) })
    }
    async fn vote(
        &mut self,
        request: VoteRequest<T>,
        _: RPCOption,
    ) -> Result<VoteResponse<T>, RPCError<T>> {
        Ok(self.node.vote(request).await.expect("the peer runs"))
    }
    async fn full_snapshot(
        &mut self,
        vote: VoteOf<T>,
        saved: Saved,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<T>, StreamingError<T>> {
        Ok(self.node.install_full_snapshot(vote, saved).await.expect("the peer runs"))
    }
}

impl Caller for &'static Node {
    async fn call(&self) -> bool {
        self.client_write(Empty).await.is_ok()
    }
}

pub async fn run(callers: usize, length: Length, appends: Appends) -> Outcome<Measured> {
    // Kontiki's timers, the same retained log, and messages that hold a command of every caller.
    let mut config = Config::default();
    (config.heartbeat_interval, config.election_timeout_min, config.election_timeout_max) =
        (100, 1000, 2000);
    (config.max_payload_entries, config.purge_batch_size, config.max_in_snapshot_log_to_keep) =
        (4096, 1024, ENTRIES_KEPT);
    config.snapshot_policy = SnapshotPolicy::LogsSinceLast(ENTRIES_PER_SNAPSHOT);
    let config = Arc::new(config.validate()?);
    let counts: [Arc<AtomicU64>; 3] = Default::default();
    let mut nodes = Vec::new();
    for (id, count) in (0..).zip(counts.clone()) {
        nodes.push(
            Node::new(
                id,
                config.clone(),
                Network(appends),
                MemoryLog::default(),
                Counter { count, ..Counter::default() },
            )
            .await?,
        );
    }
    let leader = &NODES.get_or_init(|| nodes)[0];
    leader.initialize(BTreeSet::from([0, 1, 2])).await?;
    leader
        .wait(Some(std::time::Duration::from_secs(5)))
        .applied_index_at_least(Some(1), "a leader")
        .await?;
    let result = load::drive(vec![leader; callers], length).await?;
    load::until("all applied everywhere", || {
        counts.iter().all(|count| result.total <= count.load(Relaxed))
    })
    .await?;
    Ok(result)
}
