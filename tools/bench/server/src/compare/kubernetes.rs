//! The lease updates of 100,000 Kubernetes nodes, which three API servers watch.

use std::time::Instant;

use kontiki_test_support::procfs::cpu_by_thread;
use serde_json::{Value, json};

use super::summary::number;
use crate::{
    Result,
    cluster::Cluster,
    server::{Server, output_of, unconfigured},
};

/// Each node is updated every 10 seconds, so the duration covers two updates of each.
const COMMAND: &str =
    "bench kubernetes --json --nodes=100000 --clients=512 --conns=16 --watchers=3 --duration=20s";

/// `kontiki` generates the load, and fails if a watcher misses an event.
pub(super) fn update_nodes(cluster: &Cluster, kontiki: &Server) -> Result<Value> {
    let endpoints: Vec<_> = cluster.endpoints().map(|endpoint| endpoint.to_string()).collect();
    let mut command = unconfigured(&kontiki.path);
    command.args(COMMAND.split(' ')).args(["--endpoints", &endpoints.join(",")]);
    let cpu_seconds = || {
        cluster.pids().flat_map(|pid| cpu_by_thread(pid).into_values()).sum::<u64>() as f64 / 1e9
    };
    let cpu_before = cpu_seconds();
    let start = Instant::now();
    let report: Value = serde_json::from_str(&output_of(&mut command)?)
        .map_err(|error| format!("invalid report of `kontiki {COMMAND}`: {error}"))?;
    let updates = &report["update"];
    let errors = updates["errors"].as_object().into_iter().flatten();
    Ok(json!({
        "errors": errors.filter_map(|(_, count)| count.as_u64()).sum::<u64>(),
        "updates_per_s": updates["rate"],
        "update_p50_ms": number(&updates["latency_us"]["p50"]) / 1000.0,
        "update_p99_ms": number(&updates["latency_us"]["p99"]) / 1000.0,
        "server_cores": (cpu_seconds() - cpu_before) / start.elapsed().as_secs_f64(),
    }))
}
