//! The `/metrics` endpoint.

use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use kontiki::{
    Role, Status,
    health::{Health, SoftState},
};
use kontiki_store::{Store, WriteTimes};

use super::peer_metrics;
use crate::{
    AuditLog,
    api::maintenance::quota_bytes,
    proto::{API_VERSION, etcdserverpb::AlarmType},
    state::{
        members::{Member, MemberRegistry},
        service::Service,
        witness::{WitnessService, is_learner},
    },
    telemetry::{
        Certificates,
        metrics::{counter, gauge, head, histogram::write_histogram, process, recorder, sample},
    },
};

/// Writes all metrics of a server.
pub(crate) async fn write(service: &Service, out: &mut String) -> fmt::Result {
    write_member(&service.registry.me(), service.soft_state(), out)?;
    write_server(service, out)?;
    if let Ok(status) = service.raft.status().await {
        write_raft(&status, out)?;
        write_limit(&service.registry, &status, out)?;
        write_slowness(&service.registry, &status, out)?;
    }
    write_store(service, out)?;
    write_maintenance(&service.store, out)?;
    write_memory(service, out)?;
    write_watchers(service, out)?;
    write_applied(service, out)?;
    write_archive(service, out)?;
    if let Some((lost, failures)) = service.settings.audit_log.as_ref().map(AuditLog::counts) {
        counter(out, "kontiki_audit_lost_records_total", "Audit records that were dropped.", lost)?;
        counter(
            out,
            "kontiki_audit_write_failures_total",
            "Failed writes to the audit log.",
            failures,
        )?;
    }
    write_certificates(&service.telemetry.certificates, out)?;
    service.telemetry.meters.write(out)?;
    if !service.settings.http.has_basic_metrics {
        service.telemetry.meters.methods.write_latencies(out)?;
    }
    write_process(&service.registry, out)
}

/// Writes all metrics of a witness.
pub(super) fn write_witness(
    service: &WitnessService,
    status: &Status,
    out: &mut String,
) -> fmt::Result {
    let me = Member { is_learner: is_learner(status), ..service.registry.me() };
    write_member(&me, status.soft_state, out)?;
    write_raft(status, out)?;
    write_limit(&service.registry, status, out)?;
    write_slowness(&service.registry, status, out)?;
    write_certificates(&service.certificates, out)?;
    write_process(&service.registry, out)
}

/// Writes the metrics of the process and of the Raft library.
fn write_process(registry: &MemberRegistry, out: &mut String) -> fmt::Result {
    process::write(out)?;
    if let Some(recorder) = recorder::installed() {
        recorder.write(out)?;
        peer_metrics::write(recorder, registry, out)?;
    }
    Ok(())
}

fn write_certificates(certificates: &Certificates, out: &mut String) -> fmt::Result {
    let name = "kontiki_tls_certificate_expiry_timestamp_seconds";
    head(out, name, "gauge", "Unix time at which a certificate expires, by side and file.")?;
    for (side, path, expires) in &*certificates.borrow() {
        let file = recorder::escaped(&path.to_string_lossy());
        let seconds = expires.duration_since(std::time::UNIX_EPOCH).unwrap_or_default().as_secs();
        sample(out, name, &format!("side=\"{side}\",file=\"{file}\""), seconds)?;
    }
    Ok(())
}

fn write_server(service: &Service, out: &mut String) -> fmt::Result {
    let me = service.registry.me();
    let what = "Number of members with this alarm active, as seen by this member.";
    head(out, "kontiki_alarms", "gauge", what)?;
    let alarms = service.alarms();
    for kind in [AlarmType::Nospace, AlarmType::Corrupt] {
        let count = alarms.iter().filter(|alarm| alarm.alarm() == kind).count();
        sample(out, "kontiki_alarms", &format!("alarm=\"{}\"", kind.as_str_name()), count)?;
    }
    let what = "Approximate memory used by in-flight client requests and responses.";
    gauge(out, "kontiki_client_memory_bytes", what, service.clients.message_bytes())?;
    let what = "Memory limit for in-flight client requests and responses.";
    gauge(out, "kontiki_client_memory_max_bytes", what, service.clients.message_bytes_max())?;
    write_levels(service, out)?;
    let name = "etcd_network_known_peers";
    head(out, name, "gauge", "The current number of known peers.")?;
    for member in service.registry.members().iter().filter(|member| member.id != me.id) {
        sample(out, name, &format!("Local=\"{:x}\",Remote=\"{:x}\"", me.id, member.id), 1)?;
    }
    Ok(())
}

/// Writes the role, ID and version of this member.
fn write_member(me: &Member, soft_state: SoftState, out: &mut String) -> fmt::Result {
    let flag = |is_so: bool| u64::from(is_so);
    let has_leader = flag(soft_state.leader.is_some());
    gauge(out, "etcd_server_has_leader", "Whether or not a leader exists.", has_leader)?;
    let is_leader = flag(soft_state.role == Role::Leader);
    gauge(out, "etcd_server_is_leader", "Whether or not this member is a leader.", is_leader)?;
    let is_learner = flag(me.is_learner);
    gauge(out, "etcd_server_is_learner", "Whether or not this member is a learner.", is_learner)?;
    gauge(out, "kontiki_is_witness", "Whether this member is a witness.", flag(me.is_witness))?;
    let id = format!("server_id=\"{:x}\"", me.id);
    head(out, "etcd_server_id", "gauge", "Server or member ID in hexadecimal format.")?;
    sample(out, "etcd_server_id", &id, 1)?;
    let version = format!("server_version=\"{API_VERSION}\"");
    head(out, "etcd_server_version", "gauge", "The etcd API version that this server implements.")?;
    sample(out, "etcd_server_version", &version, 1)?;
    // A cluster version has no patch number.
    let version = API_VERSION.rsplit_once('.').map_or(API_VERSION, |(version, _)| version);
    let version = format!("cluster_version=\"{version}\"");
    head(out, "etcd_cluster_version", "gauge", "The etcd API version of the cluster.")?;
    sample(out, "etcd_cluster_version", &version, 1)?;
    head(out, "kontiki_build_info", "gauge", "The Kontiki version of this server.")?;
    sample(out, "kontiki_build_info", concat!("version=\"", env!("CARGO_PKG_VERSION"), "\""), 1)
}

/// Writes the feature levels. A member with the lowest level, or no sample, holds the cluster back.
fn write_levels(service: &Service, out: &mut String) -> fmt::Result {
    let (level, members) = service.registry.levels();
    gauge(out, "kontiki_feature_level", "The current feature level of the cluster.", level)?;
    let name = "kontiki_member_feature_level";
    head(out, name, "gauge", "The highest feature level that each member supports.")?;
    for (member, known) in members {
        if let Some(known) = known {
            sample(out, name, &format!("server_id=\"{:x}\"", member.id), known)?;
        }
    }
    Ok(())
}

fn write_raft(status: &Status, out: &mut String) -> fmt::Result {
    let committed = status.commit_index.get();
    let what = "The total number of consensus proposals committed.";
    gauge(out, "etcd_server_proposals_committed_total", what, committed)?;
    let applied = status.applied_index.get();
    let what = "The total number of consensus proposals applied.";
    gauge(out, "etcd_server_proposals_applied_total", what, applied)?;
    let first = status.log_start.index.get() + 1;
    gauge(out, "kontiki_log_first_index", "Index of the first entry in the Raft log.", first)?;
    gauge(
        out,
        "kontiki_log_last_index",
        "Index of the last entry in the Raft log.",
        status.last.index.get(),
    )?;
    gauge(
        out,
        "kontiki_log_last_term",
        "Term of the last Raft log entry.",
        status.last.term.get(),
    )?;
    let durable = status.durable_index.get();
    gauge(out, "kontiki_log_durable_index", "Index of the last entry synced to disk.", durable)
}

/// Names the member that limits the failure tolerance. The library's metric has only its node ID.
fn write_limit(registry: &MemberRegistry, status: &Status, out: &mut String) -> fmt::Result {
    let name = "kontiki_limiting_member";
    head(out, name, "gauge", "The member and problem that limit the tolerated failures.")?;
    let Some((node, problem)) = status.health.as_ref().and_then(Health::limited_by) else {
        return Ok(());
    };
    sample(out, name, &problem_labels(registry, node, problem.name()), 1)
}

/// Names the members that are much slower than their peers.
fn write_slowness(registry: &MemberRegistry, status: &Status, out: &mut String) -> fmt::Result {
    let name = "kontiki_slow_member";
    head(out, name, "gauge", "The members that are much slower than their peers, and the cause.")?;
    for member in status.health.iter().flat_map(|health| &health.members) {
        if let Some(cause) = member.slowness {
            sample(out, name, &problem_labels(registry, member.id, cause.name()), 1)?;
        }
    }
    Ok(())
}

fn problem_labels(registry: &MemberRegistry, node: kontiki::NodeId, problem: &str) -> String {
    format!(
        "member=\"{}\",server_id=\"{:x}\",problem=\"{problem}\"",
        recorder::escaped(&registry.name_of(node)),
        registry.id_of(Some(node)),
    )
}

fn write_store(service: &Service, out: &mut String) -> fmt::Result {
    let store = &service.store;
    let what = "Total size of the underlying database physically allocated in bytes.";
    gauge(out, "etcd_mvcc_db_total_size_in_bytes", what, store.size_bytes())?;
    let what = "The size of the database under its name until etcd 3.4, for older dashboards.";
    gauge(out, "etcd_debugging_mvcc_db_total_size_in_bytes", what, store.size_bytes())?;
    let what = "The database size at which writes stop, because of the quota or the disk reserve.";
    gauge(out, "etcd_server_quota_backend_bytes", what, quota_bytes(service))?;
    let what = "Total size of the underlying database logically in use in bytes.";
    gauge(out, "etcd_mvcc_db_total_size_in_use_in_bytes", what, store.size_needed_bytes())?;
    let revision = store.revision();
    let what = "The current revision of the store.";
    gauge(out, "etcd_debugging_mvcc_current_revision", what, revision)?;
    let what = "The revision of the most recent compaction.";
    gauge(out, "etcd_debugging_mvcc_compact_revision", what, store.compact_revision())?;
    let keys = store.key_count().saturating_sub(usize::from(service.auth.has_legacy_key()));
    gauge(out, "etcd_debugging_mvcc_keys_total", "Total number of keys.", keys)
}

/// Writes the metrics of the store's background work.
fn write_maintenance(store: &Store, out: &mut String) -> fmt::Result {
    let what = "Versions and tombstones that compaction has removed.";
    counter(out, "etcd_debugging_mvcc_db_compaction_keys_total", what, store.compacted_versions())?;
    let name = "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds";
    head(out, name, "histogram", "Duration of compactions, until their space is reclaimed.")?;
    write_times(out, name, &store.compaction_times(), Duration::from_millis(1))?;
    let name = "etcd_disk_backend_defrag_duration_seconds";
    head(out, name, "histogram", "Duration of defragmentations.")?;
    write_times(out, name, &store.defragmentation_times(), Duration::from_secs(1))?;
    let name = "etcd_disk_backend_commit_duration_seconds";
    head(out, name, "histogram", "Latency of store commits, including fsync.")?;
    write_times(out, name, &store.write_times(), Duration::from_secs(1))
}

/// Writes a histogram of the store in multiples of `unit`.
fn write_times(out: &mut String, name: &str, times: &WriteTimes, unit: Duration) -> fmt::Result {
    let bounds: Vec<f64> =
        times.buckets.iter().map(|(bound, _)| bound.div_duration_f64(unit)).collect();
    let counts = times.buckets.iter().map(|(_, count)| *count).chain([times.longer]);
    write_histogram(out, name, "", (&bounds, counts), times.total.div_duration_f64(unit))
}

fn write_memory(service: &Service, out: &mut String) -> fmt::Result {
    let Service { memory, clients, store, readiness, signals, .. } = service;
    let what = "Memory used by keys, history, leases and metadata.";
    gauge(out, "kontiki_memory_data_bytes", what, store.memory_bytes())?;
    let what = "Memory used by the value cache.";
    gauge(out, "kontiki_memory_cache_bytes", what, store.cached_bytes())?;
    let name = "kontiki_memory_charged_bytes";
    head(out, name, "gauge", "Upper bounds on the memory of clients and other work, by kind.")?;
    let ledger = memory.ledger();
    for (kind, bytes) in clients.charges().into_iter().chain([("temporary", ledger.temporary())]) {
        sample(out, name, &format!("kind=\"{kind}\""), bytes)?;
    }
    let Some(limit) = ledger.limits.limit_bytes else { return Ok(()) };
    let what =
        "Measured memory of the data and the clients. Above the capacity, clients are refused.";
    gauge(out, "kontiki_memory_used_bytes", what, memory.used_bytes())?;
    let what = "How often a client had to wait for memory, or was refused.";
    counter(out, "kontiki_memory_shortages_total", what, clients.shortages())?;
    let what = "Connections that were closed because they used the most memory.";
    counter(out, "kontiki_memory_evictions_total", what, clients.evictions())?;
    let what = "1 while writes are refused because the process stays at its limit.";
    gauge(
        out,
        "kontiki_memory_is_exhausted",
        what,
        u64::from(signals.is_exhausted.load(Ordering::Relaxed)),
    )?;
    gauge(out, "kontiki_memory_limit_bytes", "The memory limit of this member.", limit)?;
    let what = "The size of the data at which writes are rejected.";
    gauge(out, "kontiki_memory_capacity_bytes", what, memory.capacity_bytes())?;
    let what = "1 while the data has reached the memory capacity.";
    gauge(out, "kontiki_memory_is_full", what, u64::from(memory.is_full()))?;
    let what = "1 while this member applies no entries for lack of memory.";
    gauge(out, "kontiki_memory_is_blocked", what, u64::from(readiness.is_out_of_memory()))
}

fn write_archive(service: &Service, out: &mut String) -> fmt::Result {
    let Some(archive) = &service.archive else { return Ok(()) };
    let seconds = |age: Option<Duration>| age.unwrap_or_else(|| service.uptime()).as_secs_f64();
    let (lag, verified_age) = archive.ages();
    let what = "Age of the latest state that this member knows to be uploaded to the archive.";
    gauge(out, "kontiki_archive_lag_seconds", what, seconds(lag))?;
    let what = "Age of the latest state that was read back from the archive and found restorable.";
    gauge(out, "kontiki_archive_verified_age_seconds", what, seconds(verified_age))?;
    let what = "Whether this follower's last test of the archive has failed.";
    let lacks_access = archive.lacks_access.load(Ordering::Relaxed);
    gauge(out, "kontiki_archive_lacks_access", what, u64::from(lacks_access))?;
    let what = "Whether this leader cannot date the archive, because the members' clocks disagree.";
    let is_disputed = archive.is_uploading.load(Ordering::Relaxed) && archive.clock().is_disputed();
    gauge(out, "kontiki_archive_clock_is_disputed", what, u64::from(is_disputed))?;
    let counts = &archive.counts;
    let counters = [
        (
            "kontiki_archive_failures_total",
            "Failed attempts to update the archive.",
            &counts.failures,
        ),
        (
            "kontiki_archive_retention_failures_total",
            "Failed attempts to delete expired objects from the archive.",
            &counts.retention_failures,
        ),
        (
            "kontiki_archive_damaged_objects_total",
            "Unusable objects that this member has replaced with a snapshot.",
            &counts.damaged_objects,
        ),
        (
            "kontiki_archive_gaps_total",
            "Gaps that this member has recorded in the archive.",
            &counts.gaps,
        ),
        (
            "kontiki_archive_uploaded_bytes_total",
            "Bytes uploaded to the archive.",
            &counts.uploaded_bytes,
        ),
    ];
    counters
        .into_iter()
        .try_for_each(|(name, what, count)| counter(out, name, what, count.load(Ordering::Relaxed)))
}

fn write_watchers(service: &Service, out: &mut String) -> fmt::Result {
    let counts = service.store.watch_counts();
    let what = "Total number of watch streams.";
    gauge(out, "etcd_debugging_mvcc_watch_stream_total", what, counts.streams)?;
    gauge(out, "etcd_debugging_mvcc_watcher_total", "Total number of watchers.", counts.watchers)?;
    let what = "Total number of unsynced slow watchers.";
    gauge(out, "etcd_debugging_mvcc_slow_watcher_total", what, counts.behind)?;
    let what = "Total number of pending events to be sent.";
    gauge(out, "etcd_debugging_mvcc_pending_events_total", what, counts.pending_events)
}

fn write_applied(service: &Service, out: &mut String) -> fmt::Result {
    let applied = &service.telemetry.applied;
    let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
    let what = "Total number of puts seen by this member.";
    counter(out, "etcd_mvcc_put_total", what, read(&applied.puts))?;
    let what = "Total number of deletes seen by this member.";
    counter(out, "etcd_mvcc_delete_total", what, read(&applied.deletions))?;
    let what = "Total number of ranges seen by this member.";
    let ranges = read(&applied.ranges) + service.telemetry.meters.range_count();
    counter(out, "etcd_mvcc_range_total", what, ranges)?;
    let what = "Total number of txns with several operations seen by this member.";
    counter(out, "etcd_mvcc_txn_total", what, read(&applied.transactions))?;
    let what = "The total number of granted leases.";
    counter(out, "etcd_debugging_lease_granted_total", what, read(&applied.leases_granted))?;
    let what = "The total number of revoked or expired leases.";
    counter(out, "etcd_debugging_lease_revoked_total", what, read(&applied.leases_revoked))?;
    let what = "The total number of reads and writes that exceeded --warning-apply-duration.";
    let slow = read(&applied.slow) + service.telemetry.slow_log.slow_reads();
    counter(out, "etcd_server_slow_apply_total", what, slow)?;
    let what = "1 while a snapshot is being applied, otherwise 0.";
    let is_restoring = u64::from(applied.is_restoring.load(Ordering::Relaxed));
    gauge(out, "etcd_server_snapshot_apply_in_progress_total", what, is_restoring)
}
