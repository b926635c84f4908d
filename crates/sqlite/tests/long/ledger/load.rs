//! Clients that open accounts on all nodes, and remember which ones were acknowledged.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
        mpsc::{self, RecvTimeoutError, Sender},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use kontiki_test_support::raw;

use super::cluster::{Cluster, until};

/// The pause of each client between its writes.
const INTERVAL: Duration = Duration::from_millis(200);

pub(super) type Accounts = BTreeSet<u64>;

/// The migrations create the first accounts.
static NEXT_ACCOUNT: AtomicU64 = AtomicU64::new(100);

/// Each client ends when its sender is dropped.
pub(super) struct Load {
    clients: Vec<(Sender<()>, JoinHandle<()>)>,
    acknowledged: Arc<Mutex<Accounts>>,
}

impl Load {
    /// Starts a client for each address, whether or not its node runs.
    pub(super) fn start(cluster: &Cluster) -> Self {
        let acknowledged = Arc::new(Mutex::new(Accounts::new()));
        let clients = cluster.addresses().into_iter().map(|address| {
            let acknowledged = Arc::clone(&acknowledged);
            let (stop, stopped) = mpsc::channel();
            let client = thread::spawn(move || {
                while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    let account = try_open(&address);
                    acknowledged.lock().unwrap().extend(account);
                }
            });
            (stop, client)
        });
        Self { clients: clients.collect(), acknowledged }
    }

    /// Checks that each running node accepts a write, and has every acknowledged one. Returns those.
    #[track_caller]
    pub(super) fn verify(&self, cluster: &Cluster) -> Accounts {
        let opened = open_on_each(cluster);
        let mut acknowledged = self.acknowledged.lock().unwrap();
        acknowledged.extend(opened);
        let expected = acknowledged.clone();
        drop(acknowledged);
        assert_has(cluster, &expected);
        expected
    }

    /// Waits for the writes in flight, and returns all acknowledged ones.
    pub(super) fn finish(self) -> Accounts {
        let (senders, clients): (Vec<_>, Vec<_>) = self.clients.into_iter().unzip();
        drop(senders);
        clients.into_iter().for_each(|client| client.join().unwrap());
        self.acknowledged.lock().unwrap().clone()
    }
}

/// Returns the body of a successful response.
fn request(address: &str, line: &str) -> Option<String> {
    let reply = raw::exchange(address, &format!("{line} HTTP/1.1\r\nhost: localhost"), &[]).ok()?;
    let (_, body) = reply.strip_prefix("HTTP/1.1 200 ")?.split_once("\r\n\r\n")?;
    Some(body.to_owned())
}

fn try_open(address: &str) -> Option<u64> {
    let account = NEXT_ACCOUNT.fetch_add(1, Ordering::Relaxed);
    request(address, &format!("POST /accounts/{account}")).map(|_| account)
}

/// Opens a new account through each running node.
pub(super) fn open_on_each(cluster: &Cluster) -> Accounts {
    let open = |address| until(&format!("a write at {address}"), || try_open(address));
    let addresses = cluster.running_addresses();
    addresses.iter().map(String::as_str).map(open).collect()
}

pub(super) fn accounts_at(address: &str) -> Accounts {
    let list = until(&format!("a read at {address}"), || request(address, "GET /accounts"));
    list.lines().map(|line| line.split_once(' ').unwrap().0.parse().unwrap()).collect()
}

/// Checks that each running node has the `expected` accounts.
#[track_caller]
pub(super) fn assert_has(cluster: &Cluster, expected: &Accounts) {
    for address in cluster.running_addresses() {
        let lost = expected - &accounts_at(&address);
        assert!(lost.is_empty(), "{address} has lost the accounts {lost:?}");
    }
}
