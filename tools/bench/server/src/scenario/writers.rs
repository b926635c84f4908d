//! Closed-loop clients that write small values and record the time of each write.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::{Duration, Instant},
};

use etcd_client::Client;
use kontiki_test_support::{
    incompressible,
    servers::{Servers, client_of},
};
use tokio::task::JoinHandle;

/// Longer than any measured outage.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3600);

/// A put that takes longer is abandoned, and retried on another server.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The size of the values that fill the store.
const VALUE_BYTES: usize = 16 << 10;

pub(crate) struct Writers {
    /// The start and end of each acknowledged write.
    done: Rc<RefCell<Vec<(Instant, Instant)>>>,
    tasks: Vec<JoinHandle<()>>,
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl Writers {
    pub(crate) async fn start(servers: &Servers, count: usize) -> Self {
        Self::on(&servers.endpoints(), count).await
    }

    pub(crate) async fn on(endpoints: &[String], count: usize) -> Self {
        let done = Rc::new(RefCell::new(Vec::new()));
        let mut tasks = Vec::new();
        for number in 0..count {
            let mut connections = connections(endpoints).await;
            let places = connections.len();
            connections.rotate_left(number % places);
            let done = Rc::clone(&done);
            tasks.push(tokio::task::spawn_local(async move {
                loop {
                    let began = Instant::now();
                    let put = connections[0].put(format!("writer/{number}"), "value", None);
                    match tokio::time::timeout(TIMEOUT, put).await {
                        Ok(Ok(_)) => done.borrow_mut().push((began, Instant::now())),
                        Ok(Err(_)) | Err(_) => connections.rotate_left(1),
                    }
                    // About 1,000 to 2,000 writes per second, which does not saturate the machine.
                    tokio::time::sleep(Duration::from_millis(8)).await;
                }
            }));
        }
        Self { done, tasks }
    }

    pub(crate) fn count(&self) -> usize {
        self.done.borrow().len()
    }

    /// The longest interval between `from` and `to` in which no write was acknowledged.
    pub(crate) fn longest_gap(&self, from: Instant, to: Instant) -> Duration {
        self.gaps(from, to).into_iter().max().unwrap_or_default()
    }

    /// The number of such intervals that exceed `limit`.
    pub(crate) fn gaps_over(&self, from: Instant, to: Instant, limit: Duration) -> usize {
        self.gaps(from, to).into_iter().filter(|gap| limit < *gap).count()
    }

    fn gaps(&self, from: Instant, to: Instant) -> Vec<Duration> {
        let done = self.done.borrow();
        let mut moments: Vec<Instant> =
            done.iter().map(|(_, ended)| *ended).filter(|at| from < *at && *at < to).collect();
        moments.push(to);
        moments.sort_unstable();
        let starts = std::iter::once(from).chain(moments.iter().copied());
        starts.zip(&moments).map(|(before, after)| *after - before).collect()
    }
}

async fn connections(endpoints: &[String]) -> Vec<Client> {
    let mut connections = Vec::new();
    for endpoint in endpoints {
        connections.push(client_of(endpoint).await);
    }
    connections
}

/// Writes `megabytes` of data through the servers other than `down`.
pub(crate) async fn fill(servers: &Servers, down: usize, megabytes: usize) {
    let count = (megabytes << 20) / VALUE_BYTES;
    let next = Rc::new(RefCell::new(0..count));
    let mut tasks = Vec::new();
    for number in 0..32 {
        let endpoint = servers.endpoint((down + 1 + number % 2) % 3);
        let mut client = client_of(&endpoint).await;
        let next = Rc::clone(&next);
        tasks.push(tokio::task::spawn_local(async move {
            let mut value = vec![0; VALUE_BYTES];
            loop {
                let Some(key) = next.borrow_mut().next() else { return };
                value.fill_with(|| fastrand::u8(..));
                let key = format!("state/{key}");
                while client.put(key.as_str(), value.as_slice(), None).await.is_err() {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }));
    }
    for task in tasks {
        task.await.unwrap();
    }
}

/// Keeps writing one megabyte per second to one server, and counts the bytes.
pub(crate) async fn trickle(servers: &Servers, index: usize) -> Rc<Cell<usize>> {
    let written = Rc::new(Cell::new(0));
    let (counter, mut client) = (Rc::clone(&written), servers.client(index).await);
    drop(tokio::task::spawn_local(async move {
        let mut due = tokio::time::interval(Duration::from_micros(VALUE_BYTES as u64));
        let value = incompressible(VALUE_BYTES);
        loop {
            due.tick().await;
            if client.put("trickle", value.as_str(), None).await.is_ok() {
                counter.set(counter.get() + VALUE_BYTES);
            }
        }
    }));
    written
}

/// Waits until a server serves a linearizable read.
pub(crate) async fn until_caught_up(servers: &Servers, index: usize) {
    until_readable(&servers.endpoint(index)).await;
}

/// Like [`until_caught_up`], for an endpoint.
pub(crate) async fn until_readable(endpoint: &str) {
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    let mut client = client_of(endpoint).await;
    loop {
        let read = client.get("caught up?", None);
        if let Ok(Ok(_)) = tokio::time::timeout(Duration::from_secs(1), read).await {
            return;
        }
        assert!(Instant::now() < deadline, "not caught up within {CATCH_UP_TIMEOUT:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
