//! The flags for pods, events and compaction.

use std::time::Duration;

use clap::Args;

use crate::duration;

#[derive(Args, Clone, Copy, Debug)]
#[command(next_help_heading = "Kubernetes workload")]
pub(in crate::bench) struct KubernetesArgs {
    /// Number of pods; --clients writers create the missing ones before the measurement
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    pub(in crate::bench) pods: usize,

    /// Size of a pod
    #[arg(long, value_name = "BYTES", default_value_t = 15_000, value_parser = crate::size::parse::<usize>)]
    pub(in crate::bench) pod_size: usize,

    /// Pod updates per second, over all pods
    #[arg(long, value_name = "COUNT", default_value_t = 100)]
    pub(super) pod_rate: u32,

    /// Pause between full lists of all pods; 0 disables them
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = duration::parse)]
    pub(super) relist_interval: Duration,

    /// Kubernetes events written per second, each attached to a shared lease
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    pub(super) event_rate: u32,

    /// Minimum lifetime of a Kubernetes event
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration::parse)]
    pub(super) event_ttl: Duration,

    /// Interval between compactions, each of which retains one interval of history; 0 disables them
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = duration::parse)]
    pub(super) compact_interval: Duration,
}
