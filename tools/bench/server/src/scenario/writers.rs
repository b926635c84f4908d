//! Closed-loop clients that write small values and record the time of each write.

use std::{
    cell::RefCell,
    rc::Rc,
    time::{Duration, Instant},
};

use etcd_client::Client;
use kontiki_test_support::servers::{Servers, client_of};
use tokio::task::JoinHandle;

/// Longer than any measured outage.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3600);

/// A put that takes longer is abandoned, and retried on another server.
const TIMEOUT: Duration = Duration::from_secs(5);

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
        let done = self.done.borrow();
        let mut moments: Vec<Instant> =
            done.iter().map(|(_, ended)| *ended).filter(|at| from < *at && *at < to).collect();
        moments.push(to);
        moments.sort_unstable();
        let starts = std::iter::once(from).chain(moments.iter().copied());
        starts.zip(&moments).map(|(before, after)| *after - before).max().unwrap_or_default()
    }
}

async fn connections(endpoints: &[String]) -> Vec<Client> {
    let mut connections = Vec::new();
    for endpoint in endpoints {
        connections.push(client_of(endpoint).await);
    }
    connections
}

/// Waits until the server at `endpoint` serves a linearizable read.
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
