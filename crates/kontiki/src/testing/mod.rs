//! Test support: an in-process [`Cluster`], and [`conformance`] suites for custom logs and
//! transports. Requires the `testing` feature.
//!
//! For deterministic simulation with injected faults, see the `kontiki-sim` crate.

mod cluster;
pub mod conformance;
mod release;

use std::time::Duration;

use kontiki_raft::Config;

pub use cluster::Cluster;
pub use release::Release;

/// The fuzzer's access to private decoders. It has no stability guarantee.
#[doc(hidden)]
pub mod decoders {
    pub use crate::{
        multi::is_host_frame, node_logic::transfer::is_transfer_message,
        transport::tcp::handshake::is_handshake,
    };
}

/// Far longer than any step takes, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Shortens failover, but tolerates the scheduling delays of a busy machine. Also lets short logs be
/// purged.
fn tune_for_tests(config: &mut Config) {
    config.heartbeat_interval = Duration::from_millis(25);
    config.election_timeout = Duration::from_millis(500);
    config.purge_entries_min = 1;
}
