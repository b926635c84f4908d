//! The metrics of a [`Host`](crate::Host). Their number does not depend on the number of groups.

use kontiki_log::shared::HostId;
use metrics::{Gauge, Histogram, Unit, describe_gauge, describe_histogram, gauge, histogram};

use crate::multi::HostStatus;

#[derive(Debug)]
pub(crate) struct HostMetrics {
    running: Gauge,
    quiescent: Gauge,
    stopped: Gauge,
    leaders: Gauge,
    witnesses: Gauge,
    degraded: Gauge,
    single_copy_entries: Gauge,
    memory_bytes: Gauge,
    log_bytes: Gauge,
    is_storage_full: Gauge,
    healthy_peers: Gauge,
}

/// The histogram of the shared log's write durations.
pub(crate) fn log_sync_seconds(host: HostId) -> Histogram {
    let name = "kontiki_host_log_sync_seconds";
    describe_histogram!(name, Unit::Seconds, "Duration of writing and syncing one frame.");
    histogram!(name, "host" => host.0.to_string())
}

impl HostMetrics {
    pub(crate) fn new(host: HostId) -> Self {
        let gauge = |name: &'static str, help: &'static str| {
            describe_gauge!(name, help);
            gauge!(name, "host" => host.0.to_string())
        };
        Self {
            running: gauge("kontiki_host_groups", "Running replicas."),
            quiescent: gauge("kontiki_host_quiescent_groups", "Replicas with suspended timers."),
            stopped: gauge("kontiki_host_stopped_groups", "Replicas that have stopped."),
            leaders: gauge("kontiki_host_leaders", "Replicas that lead their group."),
            witnesses: gauge("kontiki_host_witnesses", "Running replicas that are witnesses."),
            degraded: gauge("kontiki_host_degraded_groups", "Leaders that need their witness."),
            single_copy_entries: gauge(
                "kontiki_host_single_copy_entries",
                "Committed entries on only one data replica.",
            ),
            memory_bytes: gauge("kontiki_host_memory_bytes", "Usage of the memory budget."),
            log_bytes: gauge("kontiki_host_log_bytes", "Size of the shared log's segments."),
            is_storage_full: gauge("kontiki_host_is_storage_full", "Whether the disk is full."),
            healthy_peers: gauge("kontiki_host_healthy_peers", "Other hosts that are healthy."),
        }
    }

    pub(crate) fn set(&self, status: &HostStatus) {
        self.running.set(status.running_groups as f64);
        self.quiescent.set(status.quiescent_groups as f64);
        self.stopped.set(status.stopped_groups as f64);
        self.leaders.set(status.leaders as f64);
        self.witnesses.set(status.witnesses as f64);
        self.degraded.set(status.degraded_groups as f64);
        self.single_copy_entries.set(status.single_copy_entries as f64);
        self.memory_bytes.set(status.memory_bytes as f64);
        self.log_bytes.set(status.log_bytes as f64);
        self.is_storage_full.set(u8::from(status.is_storage_full));
        self.healthy_peers.set(status.peers.iter().filter(|peer| peer.is_healthy).count() as f64);
    }
}
