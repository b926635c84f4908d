//! Limits client connections, so that file descriptors remain for the log, the store and peers.
//!
//! At the limit, the longest-idle connection is evicted. gRPC clients reconnect on their next
//! request.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use rustix::process::{Resource::Nofile, Rlimit, getrlimit, setrlimit};
use tokio::{
    sync::{Notify, Semaphore},
    time,
};

use crate::platform::{highest_file_limit, open_files};

/// A quarter of the file descriptors is reserved.
const RESERVED_DIVISOR: u64 = 4;

/// The reserve's upper bound: about 300 store files of 64 MiB, and three connections per peer.
const RESERVED_MAX: u64 = 512;

/// A lower limit leaves few descriptors for clients and causes a warning.
const FILES_MIN: u64 = 128;

/// The maximum number of evicted connections that are still closing. They use the reserve.
const CLOSING_MAX: usize = 8;

/// An evicted connection waits at least this long for its client to confirm the shutdown.
const CLOSING_TIME_MIN: Duration = Duration::from_millis(20);

/// The minimum interval between counts of open files.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum interval between eviction warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Raises the soft limit on open files to the hard limit. The usual 1,024 only protects programs
/// that use `select`.
pub(crate) fn raise_file_limit() {
    let limit = getrlimit(Nofile);
    let raised = Rlimit { current: highest_file_limit(limit), ..limit };
    if raised != limit
        && let Err(error) = setrlimit(Nofile, raised)
    {
        let files_max = limit.current;
        tracing::info!(files_max, %error, "cannot raise the open file limit");
    }
}

/// What a new connection lacks.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Resource {
    Files,
    Memory,
}

/// The registry of client connections.
#[derive(Debug)]
pub(crate) struct Connections {
    /// The limit on open files, minus the reserve.
    files_max: usize,
    table: Mutex<Table>,
    /// Permits for evicted connections that are still closing.
    closing: Semaphore,
    /// Counts completed requests, as a logical clock for idle times.
    ended_calls: AtomicU64,
}

#[derive(Debug, Default)]
struct Table {
    clients: BTreeMap<u64, Arc<Client>>,
    next_id: u64,
    /// The number of open files other than client sockets, and when they were counted.
    other_files: Option<(Instant, usize)>,
    warned_at: Option<Instant>,
}

/// The activity of one connection.
#[derive(Debug, Default)]
struct Client {
    open_calls: AtomicUsize,
    /// [`Connections::ended_calls`] when it connected or its last request ended.
    idle_since: AtomicU64,
    must_go: Notify,
}

/// An admitted connection, which is unregistered on drop.
#[derive(Debug)]
pub(crate) struct Connection {
    id: u64,
    client: Arc<Client>,
    connections: Arc<Connections>,
}

/// A request in flight.
#[derive(Debug)]
pub(crate) struct OpenCall(Arc<Client>, Arc<Connections>);

impl Connections {
    /// Uses the current limit on open files.
    pub(crate) fn new() -> Self {
        let files_max = getrlimit(Nofile).current;
        if let Some(files_max) = files_max.filter(|&files_max| files_max < FILES_MIN) {
            tracing::warn!(
                files_max,
                "the open file limit is very low; raise it (LimitNOFILE, ulimit -n)",
            );
        }
        Self::with_files(files_max)
    }

    fn with_files(files_max: Option<u64>) -> Self {
        let files_max = files_max.map_or(u64::MAX, |files_max| {
            files_max - (files_max / RESERVED_DIVISOR).min(RESERVED_MAX)
        });
        Self {
            files_max: usize::try_from(files_max).unwrap_or(usize::MAX),
            table: Mutex::default(),
            closing: Semaphore::new(CLOSING_MAX),
            ended_calls: AtomicU64::new(0),
        }
    }

    /// Admits a connection. At the limit, evicts the longest-idle one, or returns `None` if all are
    /// busy.
    pub(crate) async fn admit(self: &Arc<Self>) -> Option<Connection> {
        self.admit_with(open_files).await
    }

    /// As [`admit`](Self::admit); `open_files` counts the files of this process.
    async fn admit_with(
        self: &Arc<Self>,
        open_files: impl FnOnce() -> Option<usize>,
    ) -> Option<Connection> {
        if self.table().is_full(self.files_max, open_files)
            && !self.evict_idle(Resource::Files).await
        {
            return None;
        }
        let idle_since = AtomicU64::new(self.ended_calls.load(Ordering::Relaxed));
        let client = Arc::new(Client { idle_since, ..Client::default() });
        let mut table = self.table();
        let id = table.next_id;
        table.next_id += 1;
        table.clients.insert(id, Arc::clone(&client));
        Some(Connection { id, client, connections: Arc::clone(self) })
    }

    /// Evicts the longest-idle connection. Returns false if none is idle.
    pub(crate) async fn evict_idle(&self, lacking: Resource) -> bool {
        let Ok(permit) = self.closing.acquire().await else { return false };
        let mut table = self.table();
        let idle = table.clients.iter().filter(|(_, client)| client.is_idle());
        let longest = idle.min_by_key(|(id, client)| (client.idle_since(), **id));
        let longest = longest.map(|(&id, _)| id);
        if table.warned_at.is_none_or(|at| WARNING_INTERVAL <= at.elapsed()) {
            table.warned_at = Some(Instant::now());
            let clients = table.clients.len();
            let all_are_busy = longest.is_none();
            match lacking {
                Resource::Files => tracing::warn!(
                    clients,
                    all_are_busy,
                    "too many client connections for the open file limit; closing idle connections \
                     or rejecting new ones. Raise the limit (LimitNOFILE, ulimit -n), or check for \
                     clients that leak connections",
                ),
                Resource::Memory => tracing::warn!(
                    clients,
                    all_are_busy,
                    "too many client connections for the memory limit; closing idle connections. \
                     Raise the limit, or check for clients that leak connections or watchers",
                ),
            }
        }
        let Some(client) = longest.and_then(|id| table.clients.remove(&id)) else { return false };
        client.must_go.notify_one();
        permit.forget(); // restored when the connection is dropped
        true
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        // No code panics while holding the lock.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    /// Whether another client would use the reserve.
    fn is_full(&mut self, files_max: usize, open_files: impl FnOnce() -> Option<usize>) -> bool {
        let clients = self.clients.len();
        if clients < files_max / 2 {
            return false; // counting files is expensive
        }
        let counted = self.other_files.filter(|(at, _)| at.elapsed() < COUNT_INTERVAL);
        let (at, others) = counted.unwrap_or_else(|| {
            let others = open_files().map_or(0, |files| files.saturating_sub(clients));
            (Instant::now(), others)
        });
        self.other_files = Some((at, others));
        files_max <= clients + others
    }
}

impl Client {
    fn is_idle(&self) -> bool {
        self.open_calls.load(Ordering::Relaxed) == 0
    }

    fn idle_since(&self) -> u64 {
        self.idle_since.load(Ordering::Relaxed)
    }
}

impl Connection {
    /// Marks the connection as busy until the guard is dropped.
    pub(crate) fn begin_call(&self) -> OpenCall {
        self.client.open_calls.fetch_add(1, Ordering::Relaxed);
        OpenCall(Arc::clone(&self.client), Arc::clone(&self.connections))
    }

    /// Completes when the connection is evicted.
    pub(crate) async fn must_go(&self) {
        self.client.must_go.notified().await;
    }

    /// Completes when this evicted connection is idle, and keeps new ones from being accepted.
    ///
    /// A client that has leaked its connections never confirms their shutdown. Waiting for it would
    /// admit only [`CLOSING_MAX`] new connections per timeout.
    pub(crate) async fn delays_accept(&self) {
        loop {
            time::sleep(CLOSING_TIME_MIN).await;
            if self.client.is_idle() && self.connections.closing.available_permits() == 0 {
                return;
            }
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let was_evicted = self.connections.table().clients.remove(&self.id).is_none();
        if was_evicted {
            self.connections.closing.add_permits(1);
        }
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        let Self(client, connections) = self;
        let ended_calls = connections.ended_calls.fetch_add(1, Ordering::Relaxed) + 1;
        client.idle_since.store(ended_calls, Ordering::Relaxed);
        client.open_calls.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::{future::Future, pin::pin, task};

    use super::*;

    fn must_go(connection: &Connection) -> bool {
        let waiting = pin!(connection.must_go());
        waiting.poll(&mut task::Context::from_waker(task::Waker::noop())).is_ready()
    }

    /// Connects a client to a process with 20 other open files.
    async fn connect(connections: &Arc<Connections>) -> Option<Connection> {
        let clients = connections.table().clients.len();
        connections.admit_with(|| Some(20 + clients)).await
    }

    #[tokio::test]
    async fn the_longest_idle_connection_is_evicted() {
        let connections = Arc::new(Connections::with_files(Some(100)));
        let mut clients = Vec::new();
        for _ in 0..75 - 20 {
            clients.push(connect(&connections).await.unwrap());
        }
        let busy = clients.iter().skip(1).map(Connection::begin_call).collect::<Vec<_>>();
        drop(clients[0].begin_call());
        assert!(!clients.iter().any(must_go));

        let next = connect(&connections).await.unwrap();
        assert!(must_go(&clients[0]));
        let call = next.begin_call();
        assert!(connect(&connections).await.is_none(), "all are busy");
        drop((busy, call));
        assert!(connect(&connections).await.is_some());
        assert!(!must_go(&next), "its request ended last");
        assert_eq!(clients.iter().filter(|client| must_go(client)).count(), 1);
    }

    /// Otherwise closing connections would exhaust the reserve.
    #[tokio::test]
    async fn accept_waits_for_evicted_connections_to_close() {
        let connections = Arc::new(Connections::with_files(Some(28)));
        let mut clients = vec![connect(&connections).await.unwrap()];
        for _ in 0..9 + CLOSING_MAX {
            clients.push(connect(&connections).await.unwrap());
        }
        let mut next = pin!(connect(&connections));
        let mut context = task::Context::from_waker(task::Waker::noop());
        assert!(next.as_mut().poll(&mut context).is_pending());
        clients.remove(0);
        assert!(next.as_mut().poll(&mut context).is_ready());
    }

    #[tokio::test(start_paused = true)]
    async fn an_evicted_connection_stops_waiting_once_it_delays_new_ones() {
        let delays = async |client: &Connection| {
            time::timeout(5 * CLOSING_TIME_MIN, client.delays_accept()).await.is_ok()
        };
        let connections = Arc::new(Connections::with_files(None));
        let mut clients = Vec::new();
        for _ in 0..CLOSING_MAX {
            clients.push(connect(&connections).await.unwrap());
            assert!(!delays(&clients[0]).await);
            assert!(connections.evict_idle(Resource::Memory).await);
        }
        let late_request = clients[0].begin_call();
        assert!(!delays(&clients[0]).await);
        drop(late_request);
        assert!(delays(&clients[0]).await);
    }

    #[tokio::test]
    async fn connections_are_accepted_without_a_file_descriptor_limit() {
        let connections = Arc::new(Connections::with_files(None));
        assert!(connect(&connections).await.is_some());
    }
}
