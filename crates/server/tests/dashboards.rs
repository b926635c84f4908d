//! The server exports the metrics that etcd's dashboards and alerts query.
//!
//! The lists come from the queries of etcd's dashboards and alerting rules (`contrib/mixin`, and
//! the older dashboard from which most others derive). Each item is a series, with the labels by
//! which it is selected or grouped. `up` and `instance` come from Prometheus itself.

mod harness;

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    time::{Duration, Instant},
};

use harness::{Cluster, TIMEOUT, runtime};
use kontiki_server::{metrics, proto::etcdserverpb as pb};
use kontiki_test_support::raw;

/// etcd's alerts and dashboard.
const MIXIN: &[(&str, &[&str])] = &[
    ("etcd_disk_backend_commit_duration_seconds_bucket", &["le"]),
    ("etcd_disk_wal_fsync_duration_seconds_bucket", &["le"]),
    ("etcd_mvcc_db_total_size_in_bytes", &[]),
    ("etcd_mvcc_db_total_size_in_use_in_bytes", &[]),
    ("etcd_network_client_grpc_received_bytes_total", &[]),
    ("etcd_network_client_grpc_sent_bytes_total", &[]),
    ("etcd_network_peer_received_bytes_total", &["From"]),
    ("etcd_network_peer_round_trip_time_seconds_bucket", &["To", "le"]),
    ("etcd_network_peer_sent_bytes_total", &["To"]),
    ("etcd_network_peer_sent_failures_total", &["To"]),
    ("etcd_server_has_leader", &[]),
    ("etcd_server_leader_changes_seen_total", &[]),
    ("etcd_server_proposals_applied_total", &[]),
    ("etcd_server_proposals_committed_total", &[]),
    ("etcd_server_proposals_failed_total", &[]),
    ("etcd_server_proposals_pending", &[]),
    ("etcd_server_quota_backend_bytes", &[]),
    ("grpc_server_handled_total", &["grpc_code", "grpc_method", "grpc_service", "grpc_type"]),
    ("grpc_server_handling_seconds_bucket", &["grpc_method", "grpc_service", "grpc_type", "le"]),
    ("grpc_server_started_total", &["grpc_method", "grpc_service", "grpc_type"]),
    ("process_resident_memory_bytes", &[]),
];

/// Metrics that other dashboards also use, such as Canonical's and Datadog's.
const OTHERS: &[(&str, &[&str])] = &[
    ("etcd_cluster_version", &["cluster_version"]),
    ("etcd_debugging_lease_granted_total", &[]),
    ("etcd_debugging_lease_renewed_total", &[]),
    ("etcd_debugging_lease_revoked_total", &[]),
    ("etcd_debugging_mvcc_compact_revision", &[]),
    ("etcd_debugging_mvcc_current_revision", &[]),
    ("etcd_debugging_mvcc_db_compaction_keys_total", &[]),
    ("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_bucket", &["le"]),
    ("etcd_debugging_mvcc_db_total_size_in_bytes", &[]),
    ("etcd_debugging_mvcc_events_total", &[]),
    ("etcd_debugging_mvcc_keys_total", &[]),
    ("etcd_debugging_mvcc_pending_events_total", &[]),
    ("etcd_debugging_mvcc_slow_watcher_total", &[]),
    ("etcd_debugging_mvcc_watch_stream_total", &[]),
    ("etcd_debugging_mvcc_watcher_total", &[]),
    ("etcd_debugging_server_lease_expired_total", &[]),
    ("etcd_debugging_snap_save_total_duration_seconds_sum", &[]),
    ("etcd_disk_backend_defrag_duration_seconds_sum", &[]),
    ("etcd_disk_backend_snapshot_duration_seconds_sum", &[]),
    ("etcd_disk_wal_write_bytes_total", &[]),
    ("etcd_mvcc_delete_total", &[]),
    ("etcd_mvcc_put_total", &[]),
    ("etcd_mvcc_range_total", &[]),
    ("etcd_mvcc_txn_total", &[]),
    ("etcd_network_active_peers", &["Local", "Remote"]),
    ("etcd_network_disconnected_peers_total", &["Local", "Remote"]),
    ("etcd_network_known_peers", &["Local", "Remote"]),
    ("etcd_network_snapshot_receive_success", &["From"]),
    ("etcd_network_snapshot_send_failures", &["To"]),
    ("etcd_network_snapshot_send_success", &["To"]),
    ("etcd_server_client_requests_total", &["client_api_version", "type"]),
    ("etcd_server_health_failures", &[]),
    ("etcd_server_health_success", &[]),
    ("etcd_server_heartbeat_send_failures_total", &[]),
    ("etcd_server_id", &["server_id"]),
    ("etcd_server_is_leader", &[]),
    ("etcd_server_is_learner", &[]),
    ("etcd_server_read_indexes_failed_total", &[]),
    ("etcd_server_slow_apply_total", &[]),
    ("etcd_server_slow_read_indexes_total", &[]),
    ("etcd_server_snapshot_apply_in_progress_total", &[]),
    ("etcd_server_version", &["server_version"]),
    ("grpc_server_msg_received_total", &["grpc_method", "grpc_service", "grpc_type"]),
    ("grpc_server_msg_sent_total", &["grpc_method", "grpc_service", "grpc_type"]),
    ("os_fd_limit", &[]),
    ("os_fd_used", &[]),
    ("process_cpu_seconds_total", &[]),
    ("process_max_fds", &[]),
    ("process_open_fds", &[]),
    ("process_start_time_seconds", &[]),
];

async fn page(at: SocketAddr) -> String {
    tokio::task::spawn_blocking(move || raw::get(at, "/metrics")).await.expect("a response")
}

/// Waits until `missing` finds nothing missing from a server's metrics.
async fn until_complete(at: SocketAddr, missing: impl Fn(&str) -> Vec<String>) -> String {
    let end = Instant::now() + TIMEOUT;
    loop {
        let page = page(at).await;
        let missing = missing(&page);
        if missing.is_empty() {
            return page;
        }
        assert!(Instant::now() < end, "{} are not in\n{page}", missing.join(", "));
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// The label names of each series with this name.
fn labels<'a>(page: &'a str, name: &str) -> Vec<BTreeSet<&'a str>> {
    let samples = page.lines().filter_map(|line| line.strip_prefix(name));
    samples
        .filter(|rest| rest.starts_with(['{', ' ']))
        .map(|rest| {
            let labels = rest.strip_prefix('{').and_then(|rest| rest.split_once('}'));
            let labels = labels.map_or("", |(labels, _)| labels);
            labels.split(',').filter_map(|label| Some(label.split_once('=')?.0)).collect()
        })
        .collect()
}

/// The sum of all series of this name that have `label`.
fn value(page: &str, name: &str, label: &str) -> f64 {
    let samples = page.lines().filter(|line| line.starts_with(name) && line.contains(label));
    samples.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum()
}

#[test]
fn all_metrics_used_by_dashboards_and_alerts_are_exported() {
    metrics::install();
    runtime().block_on(async {
        let mut cluster = Cluster::start(3).await;
        let leader = (0..3).find(|&at| cluster.server(at).is_leader()).expect("a leader");
        let mut client = cluster.client(leader).await;
        let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        client.put(put).await.expect("a response");
        let at = cluster.server(leader).client_addresses()[0];
        let missing = |page: &str| -> Vec<String> {
            let wanted = MIXIN.iter().chain(OTHERS);
            let is_there = |(name, wanted): &(&str, &[&str])| {
                let found = labels(page, name);
                let wanted: BTreeSet<&str> = wanted.iter().copied().collect();
                !found.is_empty() && found.iter().all(|found| *found == wanted)
            };
            wanted.filter(|it| !is_there(it)).map(|(name, _)| (*name).to_owned()).collect()
        };
        until_complete(at, missing).await;
        // A peer is labeled with its member ID.
        let list: pb::MemberListResponse = client
            .ask("Cluster/MemberList", pb::MemberListRequest::default())
            .await
            .expect("a list");
        let moves = |page: &str| {
            let others = list.members.iter().map(|member| format!("To=\"{:x}\"", member.id));
            let silent = |id: &String| value(page, "etcd_network_peer_sent_bytes_total", id) == 0.0;
            let silent: Vec<String> = others.filter(silent).collect();
            if silent.len() == 1 { Vec::new() } else { silent }
        };
        until_complete(at, moves).await;
        cluster.stop_all().await;
    });
}

#[test]
fn compaction_defragmentation_and_backups_are_timed() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(1).await;
        let at = cluster.server(0).client_addresses()[0];
        let untimed = |page: &str| -> Vec<String> {
            let sums = [
                "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_sum",
                "etcd_disk_backend_defrag_duration_seconds_sum",
                "etcd_disk_backend_snapshot_duration_seconds_sum",
            ];
            sums.into_iter().filter(|sum| value(page, sum, "") == 0.0).map(str::to_owned).collect()
        };
        assert_eq!(untimed(&page(at).await).len(), 3);

        let mut client = cluster.client(0).await;
        let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        client.put(put).await.expect("a response");
        let compaction = pb::CompactionRequest { revision: 2, physical: true };
        client.compact(compaction).await.expect("a response");
        let _: pb::DefragmentResponse = client
            .ask("Maintenance/Defragment", pb::DefragmentRequest {})
            .await
            .expect("a response");
        let request = tokio_stream::once(pb::SnapshotRequest {});
        let mut backup = client
            .stream::<_, pb::SnapshotResponse>("/etcdserverpb.Maintenance/Snapshot", &[], request)
            .await;
        while backup.message().await.expect("a part").is_some() {}
        until_complete(at, untimed).await;
        cluster.stop_all().await;
    });
}

/// etcd's dashboard computes the number of open streams as started minus handled.
#[test]
fn a_stream_is_counted_as_handled_when_it_ends() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(1).await;
        let at = cluster.server(0).client_addresses()[0];
        let open = |page: &str| {
            let of = "grpc_service=\"etcdserverpb.Watch\"";
            value(page, "grpc_server_started_total", of)
                - value(page, "grpc_server_handled_total", of)
        };
        let mut watching = cluster.client(0).await.watch(&[]).await;
        let wanted = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
        watching.create(wanted).await;
        let page = page(at).await;
        assert!((open(&page) - 1.0).abs() < 0.1, "{page}");
        assert!(
            (value(&page, "etcd_debugging_mvcc_watcher_total ", "") - 1.0).abs() < 0.1,
            "{page}"
        );
        drop(watching);
        let is_open = |page: &str| {
            let is_open = 0.0 < open(page).abs();
            is_open.then(|| "the end of the stream".to_owned()).into_iter().collect()
        };
        until_complete(at, is_open).await;
        cluster.stop_all().await;
    });
}
