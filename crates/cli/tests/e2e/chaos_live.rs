//! Watchers, leases and locks while servers are killed.

use std::{
    cell::Cell,
    collections::BTreeMap,
    rc::Rc,
    time::{Duration, Instant},
};

use etcd_client::{
    Client, Compare, CompareOp, Event, EventType, GetOptions, LockOptions, PutOptions, Txn, TxnOp,
    WatchOptions,
};
use tokio::{task::JoinHandle, time};

use crate::{
    load::{CLIENTS, Load, pause},
    servers::{Servers, client_of, run, shared, until},
};

/// The request timeout, after which the next server is tried.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Exceeds the time without a leader by enough that no renewal is missed.
const TTL: i64 = 5;

/// Tries each server in turn until one responds.
async fn ask<T, E>(
    endpoints: &[String],
    mut request: impl AsyncFnMut(Client) -> Result<T, E>,
) -> T {
    let mut turn = fastrand::usize(..endpoints.len());
    until("any server responds", async || {
        turn += 1;
        let client = client_of(&endpoints[turn % endpoints.len()]).await;
        time::timeout(TIMEOUT, request(client)).await.ok()?.ok()
    })
    .await
}

/// The revision and version of a key, as a watcher last saw them. A deletion has version 0.
type Seen = BTreeMap<Vec<u8>, (i64, i64)>;

/// Watches a prefix from a start revision. When a stream ends, resumes on the next server. Returns
/// what it has seen up to revision `last`.
async fn follow(endpoints: Vec<String>, prefix: &str, start: i64, last: Rc<Cell<i64>>) -> Seen {
    let (mut seen, mut revision) = (Seen::new(), start - 1);
    for endpoint in endpoints.iter().cycle() {
        let mut client = client_of(endpoint).await;
        let options = WatchOptions::new().with_prefix().with_prev_key();
        let options = options.with_start_revision(revision + 1).with_progress_notify();
        let opened = time::timeout(TIMEOUT, client.watch(prefix, Some(options))).await;
        let Ok(Ok(mut watch)) = opened else { continue };
        loop {
            if last.get() <= revision {
                return seen;
            }
            let message = time::timeout(Duration::from_millis(100), watch.message()).await;
            let Ok(message) = message else { continue }; // no event; recheck for the end
            let Ok(Some(answer)) = message else { break };
            assert!(!answer.canceled(), "{}", answer.cancel_reason());
            for event in answer.events() {
                let at = event.kv().unwrap().mod_revision();
                assert!(revision < at, "an event of revision {at} came after those of {revision}");
                check_event(&mut seen, event);
            }
            let latest = answer.events().last().map(|event| event.kv().unwrap().mod_revision());
            revision = latest.unwrap_or(revision);
        }
    }
    unreachable!("there is always a next server")
}

/// The version counts the writes to a key, so it reveals missing and duplicate events.
fn check_event(seen: &mut Seen, event: &Event) {
    let kv = event.kv().unwrap();
    let (before, version) = seen.get(kv.key()).copied().unwrap_or_default();
    let told = event.prev_kv().map_or((0, 0), |pair| (pair.mod_revision(), pair.version()));
    let known = if version == 0 { (0, 0) } else { (before, version) };
    assert_eq!(told, known, "wrong previous value in the event of {}", kv.mod_revision());
    let next = if event.event_type() == EventType::Put { version + 1 } else { 0 };
    assert_eq!(kv.version(), next, "{:?} at {}", kv.key_str(), kv.mod_revision());
    seen.insert(kv.key().to_vec(), (kv.mod_revision(), next));
}

/// Renews a lease once a second while `goes_on` is set. Returns when the last renewal was sent.
async fn keep(endpoints: Vec<String>, lease: i64, goes_on: Rc<Cell<bool>>) -> Instant {
    let mut renewed = Instant::now();
    loop {
        let asked = Instant::now();
        let is_kept = ask(&endpoints, async |mut client| {
            match client.lease_keep_alive(lease).await {
                Ok(_) => Ok(true),
                Err(etcd_client::Error::LeaseKeepAliveError(_)) => Ok(false), // no such lease
                Err(error) => Err(error),
            }
        });
        let is_kept = is_kept.await;
        assert!(is_kept, "a lease expired {:?} after its last renewal", renewed.elapsed());
        if !goes_on.get() {
            return asked;
        }
        renewed = asked;
        pause(Duration::from_secs(1)).await;
    }
}

/// Repeatedly acquires a lock and writes while holding it. Each write records the revision at which
/// the lock was acquired.
async fn take_turns(endpoints: Vec<String>, goes_on: Rc<Cell<bool>>) -> usize {
    let mut turns = 0;
    while goes_on.get() {
        let lease =
            ask(&endpoints, async |mut client| client.lease_grant(2, None).await).await.id();
        let options = LockOptions::new().with_lease(lease);
        let mut client = client_of(&endpoints[fastrand::usize(..endpoints.len())]).await;
        let lock = time::timeout(TIMEOUT, client.lock("turn", Some(options))).await;
        if let Ok(Ok(held)) = lock {
            let key = held.key();
            for _ in 0..3 {
                let is_held = Compare::create_revision(key, CompareOp::Greater, 0);
                let write = TxnOp::put("guarded", key, None);
                let guarded = client.txn(Txn::new().when([is_held]).and_then([write]));
                let written = time::timeout(TIMEOUT, guarded).await;
                turns += usize::from(written.is_ok_and(|it| it.is_ok_and(|it| it.succeeded())));
            }
        }
        // Release the lock regardless of the outcome. This server may be down, and an abandoned
        // lease would block every client for seconds, because each election extends it.
        ask(&endpoints, async |mut client| match client.lease_revoke(lease).await {
            Err(error) if !error.to_string().contains("lease not found") => Err(error),
            _ => Ok(()),
        })
        .await;
    }
    turns
}

/// Checks mutual exclusion, using the values that were written under the lock.
async fn check_turns(servers: &Servers, start: i64) {
    let mut client = servers.client(0).await;
    let last = client.get("guarded", None).await.unwrap().kvs()[0].mod_revision();
    let options = WatchOptions::new().with_start_revision(start);
    let mut watch = client.watch("guarded", Some(options)).await.unwrap();
    let (mut holders, mut revision) = (Vec::<Vec<u8>>::new(), 0);
    while revision < last {
        for event in watch.message().await.unwrap().unwrap().events() {
            let kv = event.kv().unwrap();
            revision = kv.mod_revision();
            if holders.last().is_none_or(|holder| holder != kv.value()) {
                assert!(!holders.iter().any(|it| it == kv.value()), "the lock had two holders");
                holders.push(kv.value().to_vec());
            }
        }
    }
    assert!(3 < holders.len(), "only {} clients acquired the lock", holders.len());
}

struct Leases {
    ids: Vec<i64>,
    keepers: Vec<JoinHandle<Instant>>,
}

impl Leases {
    async fn start(endpoints: &[String], goes_on: &Rc<Cell<bool>>) -> Self {
        let (mut ids, mut keepers) = (Vec::new(), Vec::new());
        for number in 0..20 {
            let grant = ask(endpoints, async |mut client| client.lease_grant(TTL, None).await);
            let lease = grant.await.id();
            ask(endpoints, async |mut client| {
                let options = PutOptions::new().with_lease(lease);
                client.put(format!("leased/{number}"), "", Some(options)).await
            })
            .await;
            ids.push(lease);
            let keeper = keep(endpoints.to_vec(), lease, Rc::clone(goes_on));
            keepers.push(tokio::task::spawn_local(keeper));
        }
        Self { ids, keepers }
    }

    /// Checks that no lease has expired early, and that all expire once renewals stop.
    async fn end(self, servers: &Servers) {
        let mut first = None::<Instant>;
        for keeper in self.keepers {
            let renewed = keeper.await.unwrap();
            first = Some(first.map_or(renewed, |first| first.min(renewed)));
        }
        let leased = async || {
            let options = GetOptions::new().with_prefix().with_count_only();
            servers.client(0).await.get("leased/", Some(options)).await.unwrap().count()
        };
        let there = leased().await;
        let lived = first.unwrap().elapsed();
        let ttl = Duration::from_secs(TTL.unsigned_abs());
        assert!(ttl < lived || there == i64::try_from(self.ids.len()).unwrap(), "{there} left");
        until("the leases expire", async || (leased().await == 0).then_some(())).await;
        let lived = first.unwrap().elapsed();
        eprintln!("leases of {ttl:?} expired within {lived:?} of their last renewal");
        assert!(ttl < lived, "expired after {lived:?}");
    }
}

/// Kills and restarts the leader several times, and finally all servers at once.
async fn kill_leaders(servers: &mut Servers) {
    for _ in 0..5 {
        pause(Duration::from_millis(700)).await;
        let leader = servers.leader().await;
        servers.kill(leader);
        pause(Duration::from_millis(700)).await;
        servers.start(leader);
        servers.until_ready(leader).await;
    }
    (0..3).for_each(|index| servers.kill(index));
    (0..3).for_each(|index| servers.start(index));
    servers.until_ready(0).await;
}

async fn revision(servers: &Servers) -> i64 {
    servers.client(0).await.get("x", None).await.unwrap().header().unwrap().revision()
}

#[test]
fn watchers_miss_no_events_across_server_crashes() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        let start = revision(&servers).await;
        let last = Rc::new(Cell::new(i64::MAX));
        let watchers: Vec<JoinHandle<Seen>> = (0..9)
            .map(|number| {
                let mut endpoints = servers.endpoints();
                endpoints.rotate_left(number % 3);
                let watcher = follow(endpoints, "register/", start + 1, Rc::clone(&last));
                tokio::task::spawn_local(watcher)
            })
            .collect();
        let load = Load::start(&servers, CLIENTS).await;
        kill_leaders(&mut servers).await;
        load.resumed_after(Instant::now()).await;
        let writes = load.finish().await;

        let options = GetOptions::new().with_prefix();
        let now = servers.client(0).await.get("register/", Some(options)).await.unwrap();
        let pairs = now.kvs().iter();
        let now: Seen =
            pairs.map(|kv| (kv.key().to_vec(), (kv.mod_revision(), kv.version()))).collect();
        last.set(now.values().map(|(revision, _)| *revision).max().unwrap());
        for watcher in watchers {
            assert_eq!(watcher.await.unwrap(), now);
        }
        eprintln!("9 watchers saw all of {writes} acknowledged writes");
    });
}

#[test]
fn leases_and_locks_survive_server_crashes() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        let (start, endpoints) = (revision(&servers).await, servers.endpoints());
        let goes_on = Rc::new(Cell::new(true));
        let leases = Leases::start(&endpoints, &goes_on).await;
        let turns: Vec<_> = (0..3)
            .map(|_| tokio::task::spawn_local(take_turns(endpoints.clone(), Rc::clone(&goes_on))))
            .collect();
        kill_leaders(&mut servers).await;
        pause(Duration::from_secs(1)).await;
        goes_on.set(false);
        leases.end(&servers).await;
        for turn in turns {
            assert_ne!(turn.await.unwrap(), 0, "a client never acquired the lock");
        }
        check_turns(&servers, start + 1).await;
    });
}
