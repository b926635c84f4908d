//! Tests that elections after a leader's exit are quick for any timing of the evidence.

use std::time::Duration;

use kontiki_raft::{Config, Envelope, Input, NodeId, Timestamp};

use crate::timed_cluster::{Cluster, Network};

/// Delays each message by up to 2 ms.
struct Jitter(fastrand::Rng);

impl Network for Jitter {
    fn transmit(&mut self, now: Timestamp, _: &Envelope) -> Option<Timestamp> {
        Some(now + Duration::from_micros(self.0.u64(100..2_000)))
    }
}

/// Returns whether a new leader is elected within 50 ms of the last evidence.
fn fails_over(size: u64, seed: u64) -> bool {
    let config = |id: NodeId| Config::new(id, seed * 10 + id.get());
    let mut cluster =
        Cluster::bootstrap(size, config, Jitter(fastrand::Rng::with_seed(seed)), Timestamp(1));
    cluster
        .nodes
        .values_mut()
        .for_each(|node| node.configure(|options| options.allows_fast_failover = true));
    cluster.run_for(Duration::from_secs(3));
    let leader = cluster.leaders().next().expect("a leader is elected");
    cluster.nodes.remove(&leader);
    cluster.run_for(Duration::from_millis(20));
    let mut unaware: Vec<NodeId> = cluster.nodes.keys().copied().collect();
    while !unaware.is_empty() {
        let next = cluster.network.0.usize(..unaware.len());
        cluster.step(unaware.remove(next), Input::PeerExited { id: leader });
        let delay = Duration::from_micros(cluster.network.0.u64(..1_000));
        cluster.run_for(delay);
    }
    cluster.run_for(Duration::from_millis(50));
    let is_quick = cluster.leaders().count() == 1;
    cluster.run_for(Duration::from_millis(200));
    assert_eq!(cluster.leaders().count(), 1, "{size} nodes, seed {seed}");
    is_quick
}

#[test]
fn split_votes_are_rare() {
    for (size, slow_max) in [(3, 0), (5, 3), (7, 3)] {
        let slow = (1..=300).filter(|&seed| !fails_over(size, seed)).count();
        assert!(slow <= slow_max, "{slow} of 300 failovers of {size} nodes were slow");
    }
}
