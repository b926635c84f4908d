//! Derives the settings of the Raft node from the server's.

use std::sync::Arc;

use kontiki::{Builder, Disk, LogOptions, Raft, StateMachine, unstable::lifecycle::sole_founder};

use crate::{
    ServerOptions,
    config::{BootstrapMode, ENTRY_BYTES_MAX, ServerConfig, settings::Settings},
    net::{sockets, tls::Protection},
    state::machine::KvMachine,
    storage::{
        data_dir::log_dir,
        sizing::{QueueSizing, Sizing},
    },
};

/// Configures the storage and the leadership of a data node.
pub(super) fn data_node(
    config: &ServerConfig,
    options: &ServerOptions,
    disk: &Arc<dyn Disk>,
    machine: KvMachine,
    bootstrap_mode: BootstrapMode,
) -> Builder<KvMachine> {
    let sizing = Sizing::of_log(&**disk, config);
    let builder = match bootstrap_mode {
        // kubeadm's first member lists only itself for life, and its cluster must grow.
        BootstrapMode::Founder { me, voters } => {
            Raft::builder(me, machine).bootstrap(voters).bootstrap_once()
        }
        BootstrapMode::Joiner { others } | BootstrapMode::Known { others } => {
            Raft::joiner(machine).join(others)
        }
    };
    let builder = if options.requires_two_copies { builder.require_two_copies() } else { builder };
    let builder = if options.keeps_slow_leader { builder } else { builder.yield_when_slow() };
    builder
        .apply_early()
        .disk(Arc::clone(disk))
        .log_options(LogOptions {
            segment_bytes: sizing.log_segment_bytes,
            ..LogOptions::default()
        })
        .priority(config.priority)
        .tune(|tuned| {
            tuned.log_keep_bytes = config.log_keep_bytes;
            tuned.log_bytes_max = sizing.log_bytes_max;
            tuned.purge_entries_min = sizing.purge_entries_min;
            // A server without this flag is rarely a member of a larger cluster, and should start fast.
            if !config.initial_cluster.is_empty() {
                tuned.sole_founder_delay = sole_founder::CAMPAIGN_DELAY;
            }
        })
}

/// Applies the Raft settings that data nodes and witnesses share.
pub(super) fn configure_node<S: StateMachine>(
    mut builder: Builder<S>,
    config: &ServerConfig,
    options: &ServerOptions,
    settings: &Settings,
    listen: &[String],
    protection: &Protection,
) -> Builder<S> {
    if let Some(tls) = protection.peers.clone() {
        builder = builder.tls(tls);
    }
    if let Some(faults) = &options.faults {
        builder = kontiki::unstable::with_isolation(builder, faults.isolation());
    }
    let mut listen = listen.iter().map(|address| sockets::everywhere(address));
    let builder = builder.listen(listen.next().unwrap_or_default());
    listen
        .fold(builder, Builder::also_listen)
        // As in etcd, the peer URLs and the TLS flags decide how peers are authenticated.
        .trust_network()
        .data_dir(log_dir(&config.data_dir))
        // The server has its own reserve, which also counts the store's tombstones.
        .without_disk_reserve()
        .cluster_token(config.initial_cluster_token.clone())
        .scope(options.scope.clone().unwrap_or_default())
        .previous_scope(options.previous_scope.clone().unwrap_or_default())
        .request_timeout(config.request_timeout())
        .lease_reads(config.lease_reads_drift_ppm)
        .snapshot_buffer_bytes(queue_sizing(settings).snapshot_buffer_bytes())
        .tune(|tuned| {
            tuned.heartbeat_interval = config.heartbeat_interval;
            tuned.election_timeout = config.election_timeout;
            tuned.entry_bytes_max = ENTRY_BYTES_MAX;
            queue_sizing(settings).tune(tuned);
        })
}

pub(super) fn queue_sizing(settings: &Settings) -> QueueSizing {
    QueueSizing::new(settings.memory.capacity())
}
