//! Measures failover time with 10% message loss, in virtual time.

use std::time::Duration;

use kontiki_raft::{Config, Envelope, NodeId, Timestamp};

use crate::timed_cluster::{Cluster, Network};

const LOST_PERCENT: u64 = 10;

/// Links with random latency and loss.
struct LossyNetwork {
    random: u64,
}

impl LossyNetwork {
    fn pick(&mut self, below: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) % below
    }
}

impl Network for LossyNetwork {
    fn transmit(&mut self, now: Timestamp, _: &Envelope) -> Option<Timestamp> {
        let delay = Duration::from_micros(500 + self.pick(2_000));
        (LOST_PERCENT <= self.pick(100)).then_some(now + delay)
    }
}

fn wait_for_leader(cluster: &mut Cluster<LossyNetwork>) -> NodeId {
    loop {
        if let Some(leader) = cluster.leaders().next() {
            return leader;
        }
        cluster.advance();
    }
}

/// Returns the time to elect a new leader after the leader fails.
fn failover_time(seed: u64, size: u64) -> Duration {
    let config = |id: NodeId| Config::new(id, seed * 16 + id.get());
    let network = LossyNetwork { random: seed };
    let mut cluster = Cluster::bootstrap(size, config, network, Timestamp(1_000_000_000));
    let end = cluster.now + Duration::from_millis(3_000 + cluster.network.pick(1_000));
    while cluster.now < end {
        cluster.advance();
    }
    let leader = wait_for_leader(&mut cluster);
    cluster.nodes.remove(&leader);
    let began = cluster.now;
    wait_for_leader(&mut cluster);
    cluster.now - began
}

/// A lost vote request or response costs only a fraction of an election timeout (§5.1).
#[test]
fn lost_votes_do_not_cost_whole_elections() {
    for size in [3, 5] {
        let mut times: Vec<Duration> = (0..2_000).map(|seed| failover_time(seed, size)).collect();
        times.sort_unstable();
        let [median, p99, longest] = [1_000, 1_980, 1_999].map(|at| times[at]);
        println!("{size} servers: median {median:?}, p99 {p99:?}, longest {longest:?}");
        let timeout = Config::new(NodeId(1), 0).election_timeout;
        assert!(p99 < timeout * 9 / 4, "{size} servers: p99 is {p99:?}");
    }
}
