//! Simulations of the lab tests from MIT's distributed systems course (6.824 / 6.5840), parts 2A to
//! 3B.
//!
//! Each scenario keeps the parameters of the original test: delays, message loss, time limits,
//! assertions, and limits on RPCs and bytes. In addition, all invariants are checked after every
//! event, disks have latency, and crashes can tear unsynced writes. Each seed produces a different
//! run.

mod clerk;
mod lab;
mod part_2a;
mod part_2b;
mod part_2c;
mod part_2d;
mod part_3a;
mod part_3b;
mod report;
mod report_page;
mod runner;

pub use lab::Lab;
pub use report::{FailedRun, Report, Row};
pub use runner::{Options, Progress, Run, UnknownScenario, current, run, run_one, run_told};

use crate::report::trace::Failure;

/// A lab scenario.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// The name of the corresponding test in the course.
    pub name: &'static str,
    /// The number of nodes.
    pub nodes: u64,
    /// The log retention of the scenario's servers.
    keeps: Keeps,
    play: fn(&mut Lab) -> Result<(), Failure>,
}

impl Scenario {
    /// Returns the lab part, such as `2a`. This is the suffix of the scenario's name.
    #[must_use]
    pub fn part(&self) -> &'static str {
        self.name.rsplit('_').next().unwrap_or_default()
    }
}

/// The log retention of a scenario's servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Keeps {
    /// No size limit. Servers use the default retention.
    All,
    /// Servers take a snapshot every ten commands and keep at most 2,000 B of entries.
    Commands,
    /// Servers take a snapshot after applying a few hundred bytes and keep at most 2,000 B of
    /// entries (`maxraftstate` 1,000).
    Bytes,
}

/// All scenarios, in course order.
pub const SCENARIOS: [Scenario; 52] = [
    scenario("initial_election_2a", 3, part_2a::initial_election),
    scenario("reelection_2a", 3, part_2a::reelection),
    scenario("many_election_2a", 7, part_2a::many_election),
    scenario("basic_agree_2b", 5, part_2b::basic_agree),
    scenario("rpc_bytes_2b", 3, part_2b::rpc_bytes),
    scenario("follower_failure_2b", 3, part_2b::follower_failure),
    scenario("leader_failure_2b", 3, part_2b::leader_failure),
    scenario("fail_agree_2b", 3, part_2b::fail_agree),
    scenario("fail_no_agree_2b", 5, part_2b::fail_no_agree),
    scenario("concurrent_starts_2b", 3, part_2b::concurrent_starts),
    scenario("rejoin_2b", 3, part_2b::rejoin),
    scenario("backup_2b", 5, part_2b::backup),
    scenario("count_2b", 3, part_2b::count),
    scenario("persist1_2c", 3, part_2c::persist1),
    scenario("persist2_2c", 5, part_2c::persist2),
    scenario("persist3_2c", 3, part_2c::persist3),
    scenario("figure_8_2c", 5, part_2c::figure_8),
    scenario("unreliable_agree_2c", 5, part_2c::unreliable_agree),
    scenario("figure_8_unreliable_2c", 5, part_2c::figure_8_unreliable),
    scenario("figure_8_long_reordering_2c", 5, part_2c::figure_8_long_reordering),
    scenario("reliable_churn_2c", 5, part_2c::reliable_churn),
    scenario("unreliable_churn_2c", 5, part_2c::unreliable_churn),
    compact("snapshot_basic_2d", 3, Keeps::Commands, part_2d::basic),
    compact("snapshot_install_2d", 3, Keeps::Commands, part_2d::install),
    compact("snapshot_install_unreliable_2d", 3, Keeps::Commands, part_2d::install_unreliable),
    compact("snapshot_install_crash_2d", 3, Keeps::Commands, part_2d::install_crash),
    compact(
        "snapshot_install_unreliable_crash_2d",
        3,
        Keeps::Commands,
        part_2d::install_unreliable_crash,
    ),
    compact("snapshot_all_crash_2d", 3, Keeps::Commands, part_2d::all_crash),
    compact("snapshot_init_2d", 3, Keeps::Commands, part_2d::init),
    scenario("basic_3a", 5, part_3a::basic),
    scenario("concurrent_3a", 5, part_3a::concurrent),
    scenario("unreliable_3a", 5, part_3a::unreliable),
    scenario("speed_3a", 5, part_3a::speed),
    scenario("unreliable_one_key_3a", 3, part_3a::unreliable_one_key),
    scenario("one_partition_3a", 5, part_3a::one_partition),
    scenario("many_partitions_one_client_3a", 5, part_3a::many_partitions_one_client),
    scenario("many_partitions_many_clients_3a", 5, part_3a::many_partitions_many_clients),
    scenario("persist_one_client_3a", 5, part_3a::persist_one_client),
    scenario("persist_concurrent_3a", 5, part_3a::persist_concurrent),
    scenario("persist_concurrent_unreliable_3a", 5, part_3a::persist_concurrent_unreliable),
    scenario("persist_partition_3a", 5, part_3a::persist_partition),
    scenario("persist_partition_unreliable_3a", 5, part_3a::persist_partition_unreliable),
    scenario(
        "persist_partition_unreliable_linearizable_3a",
        7,
        part_3a::persist_partition_unreliable_linearizable,
    ),
    compact("snapshot_rpc_3b", 3, Keeps::Bytes, part_3b::snapshot_rpc),
    compact("snapshot_size_3b", 3, Keeps::Bytes, part_3b::snapshot_size),
    compact("speed_3b", 3, Keeps::Bytes, part_3b::speed),
    compact("snapshot_recover_3b", 5, Keeps::Bytes, part_3b::snapshot_recover),
    compact(
        "snapshot_recover_many_clients_3b",
        5,
        Keeps::Bytes,
        part_3b::snapshot_recover_many_clients,
    ),
    compact("snapshot_unreliable_3b", 5, Keeps::Bytes, part_3b::snapshot_unreliable),
    compact(
        "snapshot_unreliable_recover_3b",
        5,
        Keeps::Bytes,
        part_3b::snapshot_unreliable_recover,
    ),
    compact(
        "snapshot_unreliable_recover_concurrent_partition_3b",
        5,
        Keeps::Bytes,
        part_3b::snapshot_unreliable_recover_concurrent_partition,
    ),
    compact(
        "snapshot_unreliable_recover_concurrent_partition_linearizable_3b",
        7,
        Keeps::Bytes,
        part_3b::snapshot_unreliable_recover_concurrent_partition_linearizable,
    ),
];

const fn scenario(
    name: &'static str,
    nodes: u64,
    play: fn(&mut Lab) -> Result<(), Failure>,
) -> Scenario {
    Scenario { name, nodes, keeps: Keeps::All, play }
}

const fn compact(
    name: &'static str,
    nodes: u64,
    keeps: Keeps,
    play: fn(&mut Lab) -> Result<(), Failure>,
) -> Scenario {
    Scenario { name, nodes, keeps, play }
}

/// Looks up a scenario by name.
#[must_use]
pub fn scenario_named(name: &str) -> Option<&'static Scenario> {
    SCENARIOS.iter().find(|scenario| scenario.name == name)
}
