//! Per-server counters and gauges.

use std::{
    fmt,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use super::{
    calls::Methods, client_versions::ClientVersions, counter, gauge, head, histogram::CallTimes,
};

/// Counters of one server.
#[derive(Debug, Default)]
pub(crate) struct Meters {
    pub(crate) methods: Methods,
    pub(crate) client_versions: ClientVersions,
    /// The durations of the backups that were sent completely.
    pub(crate) backups: CallTimes,
    leader_changes: AtomicU64,
    /// When this server first saw the current leader.
    leader_since: Mutex<Option<Instant>>,
    proposals_pending: AtomicU64,
    proposals_failed: AtomicU64,
    reads_failed: AtomicU64,
    reads_slow: AtomicU64,
    ranges: AtomicU64,
    events_sent: AtomicU64,
    leases_renewed: AtomicU64,
    leases_expired: AtomicU64,
    healthy: AtomicU64,
    unhealthy: AtomicU64,
    /// Free space on the store's disk.
    free_bytes: AtomicU64,
    scrubbed_bytes: AtomicU64,
    scrub_errors: AtomicU64,
}

/// A guard that counts a proposal as pending. If it is dropped before the result arrives, the
/// proposal counts as failed.
#[derive(Debug)]
pub(crate) struct Pending<'a> {
    meters: &'a Meters,
    is_complete: bool,
}

impl Pending<'_> {
    /// Marks the proposal as completed, successfully or not.
    pub(crate) fn answered(mut self) {
        self.is_complete = true;
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.meters.proposals_pending.fetch_sub(1, Ordering::Relaxed);
        if !self.is_complete {
            self.meters.proposal_failed();
        }
    }
}

impl Meters {
    /// Meters for the methods of `api`: `(service, [method, …])`.
    pub(crate) fn new(api: &[(&'static str, &[&'static str])]) -> Self {
        Self {
            methods: Methods::new(api),
            free_bytes: AtomicU64::new(u64::MAX), // not known yet
            ..Self::default()
        }
    }

    pub(crate) fn leader_seen(&self) {
        self.leader_changes.fetch_add(1, Ordering::Relaxed);
        let mut since = self.leader_since.lock().unwrap_or_else(PoisonError::into_inner);
        *since = Some(Instant::now());
    }

    /// The time since this server first saw the current leader.
    pub(crate) fn leader_for(&self) -> Option<Duration> {
        let since = self.leader_since.lock().unwrap_or_else(PoisonError::into_inner);
        since.map(|since| since.elapsed())
    }

    pub(crate) fn proposal(&self) -> Pending<'_> {
        self.proposals_pending.fetch_add(1, Ordering::Relaxed);
        Pending { meters: self, is_complete: false }
    }

    pub(crate) fn proposal_failed(&self) {
        self.proposals_failed.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn read_failed(&self) {
        self.reads_failed.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a slow read barrier, whether or not it succeeded.
    pub(crate) fn read_slow(&self) {
        self.reads_slow.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts range reads.
    pub(crate) fn ranges(&self, count: usize) {
        self.ranges.fetch_add(count.try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Counts events sent to a watcher.
    pub(crate) fn events_sent(&self, count: usize) {
        self.events_sent.fetch_add(count.try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(crate) fn lease_renewed(&self) {
        self.leases_renewed.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn leases_expired(&self, count: usize) {
        self.leases_expired.fetch_add(count.try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// The number of range reads outside write transactions.
    pub(crate) fn range_count(&self) -> u64 {
        self.ranges.load(Ordering::Relaxed)
    }

    pub(crate) fn health(&self, is_healthy: bool) {
        let meter = if is_healthy { &self.healthy } else { &self.unhealthy };
        meter.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn set_free_bytes(&self, bytes: u64) {
        self.free_bytes.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn scrubbed(&self, bytes: u64) {
        self.scrubbed_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn scrub_failed(&self) {
        self.scrub_errors.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn write(&self, out: &mut String) -> fmt::Result {
        let read = |meter: &AtomicU64| meter.load(Ordering::Relaxed);
        let what = "The number of leader changes seen.";
        counter(out, "etcd_server_leader_changes_seen_total", what, read(&self.leader_changes))?;
        let what = "The current number of pending proposals to commit.";
        gauge(out, "etcd_server_proposals_pending", what, read(&self.proposals_pending))?;
        let what = "The total number of failed proposals seen.";
        counter(out, "etcd_server_proposals_failed_total", what, read(&self.proposals_failed))?;
        let what = "The total number of failed read indexes seen.";
        counter(out, "etcd_server_read_indexes_failed_total", what, read(&self.reads_failed))?;
        let what =
            "The total number of read index requests that took over 500 ms or never completed.";
        counter(out, "etcd_server_slow_read_indexes_total", what, read(&self.reads_slow))?;
        let what = "Total number of events sent by this member.";
        counter(out, "etcd_debugging_mvcc_events_total", what, read(&self.events_sent))?;
        let what = "The total number of lease renewals served by this member.";
        counter(out, "etcd_debugging_lease_renewed_total", what, read(&self.leases_renewed))?;
        let what = "The total number of expired leases.";
        counter(
            out,
            "etcd_debugging_server_lease_expired_total",
            what,
            read(&self.leases_expired),
        )?;
        let what = "The total number of successful health checks.";
        counter(out, "etcd_server_health_success", what, read(&self.healthy))?;
        let what = "The total number of failed health checks.";
        counter(out, "etcd_server_health_failures", what, read(&self.unhealthy))?;
        let what = "Bytes of the store that the background scrub has verified.";
        counter(out, "kontiki_store_scrubbed_bytes_total", what, read(&self.scrubbed_bytes))?;
        let what = "Number of corruption errors found by the background scrub.";
        counter(out, "kontiki_store_scrub_errors_total", what, read(&self.scrub_errors))?;
        let name = "etcd_disk_backend_snapshot_duration_seconds";
        head(out, name, "histogram", "Duration of sending a backup to a client.")?;
        self.backups.write(out, name, "")?;
        self.client_versions.write(out)?;
        self.methods.write(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// etcd's alerting rules use this metric.
    #[test]
    fn a_canceled_proposal_counts_as_failed() {
        let meters = Meters::new(&[]);
        drop(meters.proposal());
        meters.proposal().answered();
        let mut out = String::new();
        meters.write(&mut out).unwrap();
        assert!(out.contains("\netcd_server_proposals_failed_total 1\n"), "{out}");
    }

    #[test]
    fn a_proposal_is_pending_until_it_is_dropped() {
        let meters = Meters::new(&[]);
        let shown = || {
            let mut out = String::new();
            meters.write(&mut out).unwrap();
            out.contains("\netcd_server_proposals_pending 1\n")
        };
        let pending = meters.proposal();
        assert!(shown());
        drop(pending);
        assert!(!shown());
    }
}
