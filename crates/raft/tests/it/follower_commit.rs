//! The latency of writes and reads when followers commit. The scripts have the rules.

use std::time::Duration;

use kontiki_raft::{Bytes, Input, NodeId, ReadId, ReadMode};

use crate::{
    timed_cluster::Cluster,
    wide_area::{N1, N2, N3, Setup, WideArea, millis},
};

const COMMITTING: Setup = Setup {
    tune: |config| config.clock_drift_ppm_max = 1_000,
    configure: |options| options.allows_follower_commit = true,
    ..Setup::THREE
};

/// Returns a cluster with 50 ms per round trip, and 5 ms per sync.
fn start(setup: Setup) -> Cluster<WideArea> {
    let mut cluster = setup.start();
    cluster.network.bytes_per_second = u64::MAX;
    cluster.nodes.values_mut().for_each(|node| node.sync_time = millis(5));
    cluster
}

/// Returns the milliseconds until `id` has applied its own command.
fn time_write(cluster: &mut Cluster<WideArea>, id: NodeId) -> u64 {
    let before = cluster.nodes[&id].applied.len();
    cluster.write_at(id, Bytes::new());
    let is_applied = |_: &u64| {
        cluster.run_for(millis(1));
        before < cluster.nodes[&id].applied.len()
    };
    (1..1_000).find(is_applied).expect("the entry is applied")
}

#[test]
fn a_write_takes_one_round_trip_if_two_nodes_are_a_quorum() {
    for (setup, id, expected) in [
        (COMMITTING, N1, 55),
        (COMMITTING, N2, 55),
        (Setup { size: 2, ..COMMITTING }, N2, 55),
        (Setup { size: 5, ..COMMITTING }, N2, 105),
        (Setup { witness: Some(N3), ..COMMITTING }, N2, 105),
        (Setup::THREE, N2, 105),
    ] {
        let mut cluster = start(setup);
        // The longest pause outlasts the follower's offer.
        for pause in [0, 0, 30, 3_000] {
            cluster.run_for(millis(pause));
            assert_eq!(time_write(&mut cluster, id), expected, "{id} of {}", setup.size);
        }
    }
}

#[test]
fn a_read_during_writes_takes_at_most_one_round_trip_and_one_sync() {
    for mode in [ReadMode::ReadIndex, ReadMode::Lease] {
        for at in [N1, N2, N3] {
            let mut cluster = start(COMMITTING);
            for id in (0..20).map(ReadId) {
                let began = cluster.now;
                let acknowledged = cluster.nodes[&N2].core.status().applied_index;
                cluster.step(at, Input::Read { id, mode });
                while !cluster.nodes[&at].reads.contains_key(&id) {
                    assert!(cluster.now - began <= millis(55), "{mode:?} at {at}");
                    cluster.write_at(N2, Bytes::new());
                    cluster.run_for(millis(1));
                }
                assert!(acknowledged <= cluster.nodes[&at].reads[&id].0, "{mode:?} at {at}");
                cluster.write_at(N2, Bytes::new());
                cluster.run_for(millis(7));
            }
        }
    }
}

/// Reads would wait for an announced entry, so none is announced behind a backlog.
#[test]
fn a_write_on_a_slow_link_does_not_delay_reads() {
    fn one_huge_entry(cluster: &mut Cluster<WideArea>) {
        cluster.write_at(N2, vec![0; 2_000_000].into());
    }
    fn a_second_large_entry(cluster: &mut Cluster<WideArea>) {
        cluster.write_at(N2, vec![0; 400_000].into());
        cluster.run_for(Duration::from_secs(20));
        cluster.write_at(N2, vec![0; 400_000].into());
    }
    fn many_entries_of_the_leader(cluster: &mut Cluster<WideArea>) {
        for _ in 0..80 {
            cluster.write_at(N1, vec![0; 10_000].into());
            cluster.run_for(millis(20));
        }
        cluster.write_at(N2, Bytes::new());
    }
    let loads = [one_huge_entry, a_second_large_entry, many_entries_of_the_leader];
    let served = loads.map(|load| {
        let mut cluster = start(COMMITTING);
        cluster.network.bytes_per_second = 100_000;
        load(&mut cluster);
        cluster.run_for(millis(300));
        [N1, N2, N3].map(|at| {
            cluster.step(at, Input::Read { id: ReadId(1), mode: ReadMode::ReadIndex });
            cluster.run_for(millis(55));
            cluster.nodes[&at].reads.contains_key(&ReadId(1))
        })
    });
    assert_eq!(served, [[true; 3]; 3]);
}

/// The leader has no report of the stall yet.
#[test]
fn a_follower_that_applies_early_gets_the_commit_index_when_its_disk_stalls() {
    let mut cluster = start(Setup { round_trip: Duration::from_micros(200), ..COMMITTING });
    for node in cluster.nodes.values_mut() {
        node.configure(|options| options.needs_durable_log = Some(|_| false));
    }
    cluster.node(N1).sync_time = Duration::ZERO;
    cluster.node(N2).sync_time = Duration::from_secs(60);
    cluster.node(N3).sync_time = Duration::ZERO;
    cluster.write_at(N2, Bytes::new());
    cluster.run_for(millis(1));
    let status = cluster.nodes[&N2].core.status();
    assert!(status.durable_index < status.commit_index, "{status:?}");
}
