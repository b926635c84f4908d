//! `bench kubernetes`: what the API server of a cluster asks of its store, all at once.
//!
//! Each node writes every ten seconds that it is alive, in a transaction that compares the revision.
//! Watchers of all nodes want the pair before, and ask for progress every 100 ms, as for each list that
//! is answered from a cache. Everything is listed in pages, again and again, and compacted every
//! minute.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::{Duration, Instant},
};

use kontiki_server::proto::etcdserverpb::{
    self as pb,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
    watch_request::RequestUnion,
};
use tokio::{sync::mpsc, task::LocalSet, time};

use super::{
    BenchArgs, live,
    tally::{self, Tally},
    work::Done,
};
use crate::{
    client::{Connection, describe},
    failure::Failure,
};

const PREFIX: &str = "/registry/leases/kube-node-lease/";

const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
const LIST_INTERVAL: Duration = Duration::from_secs(1);
const COMPACTION_INTERVAL: Duration = Duration::from_secs(60);

/// About what such an object takes.
const OBJECT_BYTES: usize = 400;

const PAGE_KEYS: i64 = 500;

/// What is measured, in the order of the table.
#[derive(Clone, Copy)]
enum Kind {
    Update,
    Event,
    Progress,
    Page,
    Compaction,
}

const NAMES: [&str; 5] = ["update", "event", "progress", "list page", "compaction"];

/// What all parts of the load share.
struct Load {
    origin: Instant,
    timeout: Duration,
    tallies: [RefCell<Tally>; 5],
    /// The newest revision that was heard of.
    revision: Cell<i64>,
}

impl Load {
    fn add(&self, kind: Kind, started: Instant, outcome: Result<(), String>) {
        let outcome = outcome.map(|()| Done::Plainly);
        self.tallies[kind as usize].borrow_mut().add(started, Instant::now(), outcome);
    }

    /// Waits for an answer, and takes note of it. `None` after an error.
    async fn record<T>(
        &self,
        kind: Kind,
        started: Instant,
        call: impl Future<Output = Result<T, tonic::Status>>,
    ) -> Option<T> {
        let answer = time::timeout(self.timeout, call).await;
        let answer = match answer {
            Ok(answer) => answer.map_err(|status| describe(&status)),
            Err(_) => Err("request timed out".to_owned()),
        };
        let (answer, outcome) = match answer {
            Ok(answer) => (Some(answer), Ok(())),
            Err(error) => (None, Err(error)),
        };
        self.add(kind, started, outcome);
        answer
    }
}

pub(super) async fn run(args: &BenchArgs, connections: &[Connection]) -> Result<String, Failure> {
    if args.nodes == 0 {
        return Err(Failure::usage("--nodes must be greater than 0"));
    }
    let measured_from = Instant::now() + args.warmup;
    let tally = || RefCell::new(Tally::new(measured_from, None));
    let load = Rc::new(Load {
        origin: Instant::now(),
        timeout: args.timeout,
        tallies: std::array::from_fn(|_| tally()),
        revision: Cell::new(0),
    });
    let clients = LocalSet::new();
    let mut next = connections.iter().cycle().cloned();
    for node in 0..args.nodes {
        let connection = next.next().expect("there is at least one connection");
        clients.spawn_local(keep_node(Rc::clone(&load), connection, node));
    }
    for connection in next.by_ref().take(args.watchers) {
        clients.spawn_local(cache(Rc::clone(&load), connection));
    }
    let (lister, compactor) = (next.next(), next.next());
    let (lister, compactor) = lister.zip(compactor).expect("there is at least one connection");
    clients.spawn_local(list(Rc::clone(&load), lister));
    clients.spawn_local(compact(Rc::clone(&load), compactor));
    clients.run_until(time::sleep_until((measured_from + args.duration).into())).await;
    drop(clients);

    let named = NAMES.iter().zip(&load.tallies).map(|(name, tally)| {
        tally.borrow_mut().finish(Instant::now());
        (*name, tally.borrow())
    });
    let named: Vec<_> = named.collect();
    if let Some(error) = named[0].1.why_nothing_succeeded() {
        return Err(Failure::new(format!("no update succeeded: {error}")));
    }
    let rows: Vec<(&'static str, &Tally)> =
        named.iter().map(|(name, tally)| (*name, &**tally)).collect();
    super::draw(args, &rows)?;
    let rows = rows.into_iter();
    Ok(if args.json { tally::json_of_all(rows) } else { tally::table(rows) })
}

/// One node: it says every ten seconds that it is alive. Late is measured from when it was due.
async fn keep_node(load: Rc<Load>, mut kv: Connection, node: usize) {
    let key = format!("{PREFIX}node-{node:06}").into_bytes();
    let mut known = 0;
    let mut due = Instant::now() + RENEWAL_INTERVAL.mul_f64(fastrand::f64());
    loop {
        time::sleep_until(due.into()).await;
        let mut value = vec![b'.'; OBJECT_BYTES];
        live::stamp(&mut value, load.origin);
        let txn = update(&key, value, known);
        if let Some(answer) = load.record(Kind::Update, due, kv.txn(txn)).await {
            let revision = answer.header.map_or(0, |header| header.revision);
            load.revision.set(load.revision.get().max(revision));
            known = if answer.succeeded { revision } else { found(&answer) };
        }
        due += RENEWAL_INTERVAL;
    }
}

/// As the API server writes: nobody has changed the object meanwhile, or it is read again.
fn update(key: &[u8], value: Vec<u8>, known: i64) -> pb::TxnRequest {
    let is_unchanged = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.to_vec().into(),
        target_union: Some(TargetUnion::ModRevision(known)),
        ..pb::Compare::default()
    };
    let put = pb::PutRequest {
        key: key.to_vec().into(),
        value: value.into(),
        ..pb::PutRequest::default()
    };
    let get = pb::RangeRequest { key: key.to_vec().into(), ..pb::RangeRequest::default() };
    let op = |request| vec![pb::RequestOp { request: Some(request) }];
    pb::TxnRequest {
        compare: vec![is_unchanged],
        success: op(Request::RequestPut(put)),
        failure: op(Request::RequestRange(get)),
    }
}

/// The revision of the object that was there instead.
fn found(answer: &pb::TxnResponse) -> i64 {
    match answer.responses.first().and_then(|op| op.response.as_ref()) {
        Some(pb::response_op::Response::ResponseRange(range)) => {
            range.kvs.first().map_or(0, |pair| pair.mod_revision)
        }
        _ => 0,
    }
}

/// A cache of all nodes: events, and progress.
async fn cache(load: Rc<Load>, mut connection: Connection) {
    loop {
        let (requests, received) = mpsc::channel(4);
        drop(requests.send(live::watch_request(PREFIX.as_bytes(), true)).await);
        let opened = connection.watch_and_ask(received).await;
        let error = match opened {
            Ok(answers) => follow(&load, &requests, answers).await,
            Err(status) => describe(&status),
        };
        load.add(Kind::Event, Instant::now(), Err(error));
        time::sleep(super::BACK_OFF).await;
    }
}

/// Returns why it has ended.
async fn follow(
    load: &Load,
    requests: &mpsc::Sender<pb::WatchRequest>,
    mut answers: tonic::Streaming<pb::WatchResponse>,
) -> String {
    let mut asked = None;
    let mut ticks = time::interval(PROGRESS_INTERVAL);
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                // It is asked again until there is an answer: what counts is the first time.
                asked.get_or_insert_with(Instant::now);
                let ask = RequestUnion::ProgressRequest(pb::WatchProgressRequest::default());
                drop(requests.try_send(pb::WatchRequest { request_union: Some(ask) }));
            }
            answer = answers.message() => match answer {
                Ok(Some(answer)) if !answer.canceled => {
                    if answer.events.is_empty() && !answer.created && let Some(asked) = asked.take() {
                        load.add(Kind::Progress, asked, Ok(()));
                    }
                    for event in answer.events {
                        let value = event.kv.map(|pair| pair.value).unwrap_or_default();
                        if let Some(written) = live::stamped_at(&value, load.origin) {
                            load.add(Kind::Event, written, Ok(()));
                        }
                    }
                }
                Ok(_) => return "a watcher was canceled".to_owned(),
                Err(status) => return describe(&status),
            },
        }
    }
}

/// Lists all nodes in pages, all of one revision.
async fn list(load: Rc<Load>, mut kv: Connection) {
    let first = pb::RangeRequest {
        key: PREFIX.into(),
        range_end: [&PREFIX.as_bytes()[..PREFIX.len() - 1], b"0"].concat().into(),
        limit: PAGE_KEYS,
        ..pb::RangeRequest::default()
    };
    loop {
        time::sleep(LIST_INTERVAL).await;
        let mut request = first.clone();
        loop {
            let page = load.record(Kind::Page, Instant::now(), kv.range(request.clone())).await;
            let Some((page, true)) = page.map(|page| (page.clone(), page.more)) else { break };
            let Some(last) = page.kvs.last() else { break };
            request.key = [&last.key[..], &[0]].concat().into();
            request.revision = match request.revision {
                0 => page.header.map_or(0, |header| header.revision),
                revision => revision,
            };
        }
    }
}

/// Forgets, every minute, what was older than a minute.
async fn compact(load: Rc<Load>, mut kv: Connection) {
    loop {
        let revision = load.revision.get();
        time::sleep(COMPACTION_INTERVAL).await;
        let request = pb::CompactionRequest { revision, physical: false };
        if revision != 0 {
            load.record(Kind::Compaction, Instant::now(), kv.compact(request)).await;
        }
    }
}
