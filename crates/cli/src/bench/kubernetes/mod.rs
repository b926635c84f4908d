//! `bench kubernetes`: the combined load that Kubernetes API servers put on their store.
//!
//! Each node renews its lease object every ten seconds. Pods and events are optional. Watchers
//! follow the nodes and the pods, listers read them in pages, and history is compacted periodically.
//!
//! Writes are an open loop: their schedule does not depend on responses, and their latency counts
//! from the scheduled start.

mod args;
mod checker;
mod compaction;
mod events;
mod list;
mod metrics;
mod pool;
mod preload;
mod report;
mod resource;
mod schedule;
mod txn;
mod watch;

use std::{
    io::{self, Write as _},
    rc::Rc,
    time::{Duration, Instant},
};

use tokio::{task::LocalSet, time};

use super::BenchArgs;
use crate::{client::Connection, failure::Failure};
use metrics::Metrics;
use pool::Pool;
use report::Report;
use resource::Resource;
use watch::Watcher;

pub(super) use args::KubernetesArgs;

const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
const NODE_LIST_PAUSE: Duration = Duration::from_secs(1);

pub(super) async fn run(args: &BenchArgs, connections: Vec<Connection>) -> Result<String, Failure> {
    if args.nodes == 0 {
        return Err(Failure::usage("--nodes must be greater than 0"));
    }
    let pods = load_pods(args).await?;
    let nodes = Rc::new(Resource::nodes(args.nodes, Pool::new(args, connections)));
    preload::read_existing(&nodes).await?;
    let resources = || std::iter::once(&nodes).chain(&pods);

    let metrics = Rc::new(Metrics::new(args.warmup));
    let (watching, loading) = (LocalSet::new(), LocalSet::new());
    let mut watchers = Vec::new();
    for resource in resources() {
        for number in 0..args.watchers {
            let watcher = Rc::new(Watcher::new(Rc::clone(resource)));
            let slot = resource.len() + number;
            watching.spawn_local(Rc::clone(&watcher).run(Rc::clone(&metrics), slot));
            watchers.push(watcher);
        }
    }
    spawn_node_load(args, &loading, &nodes, &metrics);
    if let Some(pods) = &pods {
        spawn_pod_load(args, &loading, pods, &metrics);
    }
    let end = metrics.measured_from + args.duration;
    watching.run_until(loading.run_until(time::sleep_until(end.into()))).await;
    let rows = metrics.finish(args);
    // Writes in flight are abandoned. They were not acknowledged, so watchers need not see them.
    drop(loading);
    if let Some(error) = rows[0].1.why_nothing_succeeded() {
        return Err(Failure::new(format!("no update succeeded: {error}")));
    }
    let counts = watching.run_until(watch::verify(&watchers, args.timeout)).await;
    let retries = pool::retries(resources().map(|resource| &*resource.pool));
    Report { rows, watchers: watchers.len(), counts, retries }.publish(args)
}

/// Creates the missing pods. As in the API server, pods have their own connections, so that a large
/// page does not block the responses for nodes.
async fn load_pods(args: &BenchArgs) -> Result<Option<Rc<Resource>>, Failure> {
    let KubernetesArgs { pods: count, pod_size, .. } = args.kubernetes;
    if count == 0 {
        return Ok(None);
    }
    let started = Instant::now();
    let pool = Pool::new(args, super::connect(args).await?);
    let pods = Rc::new(Resource::pods(count, pod_size, pool));
    preload::read_existing(&pods).await?;
    let created = preload::create_missing(&pods, args.clients).await?;
    let seconds = started.elapsed().as_secs_f64();
    drop(writeln!(io::stderr(), "loaded {count} pods ({created} new) in {seconds:.1} s"));
    Ok(Some(pods))
}

/// Starts everything that uses the connections of the nodes, except the watchers.
fn spawn_node_load(args: &BenchArgs, set: &LocalSet, nodes: &Rc<Resource>, metrics: &Rc<Metrics>) {
    let KubernetesArgs { event_rate, event_ttl, compact_interval, .. } = args.kubernetes;
    let slot = nodes.len() + args.watchers;
    set.spawn_local(schedule::run(Rc::clone(nodes), Rc::clone(metrics), RENEWAL_INTERVAL));
    let first = Instant::now() + NODE_LIST_PAUSE;
    set.spawn_local(list::run(Rc::clone(nodes), Rc::clone(metrics), slot, first, NODE_LIST_PAUSE));
    set.spawn_local(compaction::run(
        Rc::clone(nodes),
        Rc::clone(metrics),
        slot + 1,
        compact_interval,
    ));
    if event_rate != 0 {
        let pool = Rc::clone(&nodes.pool);
        set.spawn_local(events::run(pool, Rc::clone(metrics), event_rate, event_ttl));
    }
}

fn spawn_pod_load(args: &BenchArgs, set: &LocalSet, pods: &Rc<Resource>, metrics: &Rc<Metrics>) {
    let KubernetesArgs { pod_rate, relist_interval, .. } = args.kubernetes;
    if pod_rate != 0 {
        let period = Duration::from_secs(pods.len() as u64) / pod_rate;
        set.spawn_local(schedule::run(Rc::clone(pods), Rc::clone(metrics), period));
    }
    if !relist_interval.is_zero() {
        let (slot, first) = (pods.len() + args.watchers, metrics.measured_from);
        set.spawn_local(list::run(
            Rc::clone(pods),
            Rc::clone(metrics),
            slot,
            first,
            relist_interval,
        ));
    }
}
