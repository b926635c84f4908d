//! The arguments of a node, and the settings that make elections and snapshots frequent.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use kontiki::{Builder, Compaction, Config, LogOptions, StateMachine};
use serde::Deserialize;

/// All nodes read the same clock.
pub const DRIFT_PPM_MAX: u32 = 1_000;

pub const COMPACTION: Compaction = Compaction {
    snapshot_after_bytes: 64 << 10,
    keep_bytes: 16 << 10,
    slow_follower_bytes_max: 64 << 10,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    pub dir: PathBuf,
    /// The address for peers.
    pub address: String,
    /// The address for clients.
    pub http: String,
    pub leases: bool,
    pub segment_bytes: u64,
    pub kind: Kind,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Kind {
    Typed { seeds: Vec<String> },
    Sql(Database),
    Host { id: u64, peers: BTreeMap<u64, String> },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Database {
    pub seeds: Vec<String>,
    /// The file that a new cluster imports. It has the first migration.
    pub import: Option<PathBuf>,
    pub migrations: Vec<String>,
}

impl Settings {
    pub fn configure<S: StateMachine>(&self, node: Builder<S>) -> Builder<S> {
        let node =
            node.trust_network().tune(tune).compaction(COMPACTION).log_options(self.log_options());
        if self.leases { node.lease_reads(DRIFT_PPM_MAX) } else { node }
    }

    pub fn log_options(&self) -> LogOptions {
        LogOptions { segment_bytes: self.segment_bytes, ..LogOptions::default() }
    }
}

pub fn tune(config: &mut Config) {
    config.heartbeat_interval = Duration::from_millis(40);
    config.election_timeout = Duration::from_millis(400);
    config.purge_entries_min = 16;
}
