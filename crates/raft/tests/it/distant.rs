//! Round-trip budgets and catch-up between distant members.

use std::time::Duration;

use kontiki_raft::{Bytes, Input, NodeId, ReadId, ReadMode};

use crate::{
    timed_cluster::Cluster,
    wide_area::{N1, N2, N3, Setup, WideArea, millis},
};

/// Starts 200 reads at the given interval, and returns the longest time that one takes.
fn slowest_read(setup: Setup, at: NodeId, mode: ReadMode, interval: Duration) -> Duration {
    let mut cluster = setup.start();
    let mut starts = Vec::new();
    for id in (0..200).map(ReadId) {
        starts.push((id, cluster.now));
        cluster.step(at, Input::Read { id, mode });
        cluster.run_for(interval);
    }
    cluster.run_for(millis(500));
    let reads = &cluster.nodes[&at].reads;
    // The first reads measure the round trip.
    starts[50..].iter().map(|(id, start)| reads[id].1 - *start).max().expect("not empty")
}

#[test]
fn a_single_read_takes_the_fewest_round_trips_that_are_safe() {
    let five = Setup { size: 5, ..Setup::THREE };
    let witness = Setup { witness: Some(N3), ..Setup::THREE };
    let leases = Setup { tune: |config| config.clock_drift_ppm_max = 1_000, ..five };
    for (setup, at, mode, expected) in [
        (Setup::THREE, N1, ReadMode::ReadIndex, 50),
        (Setup::THREE, N2, ReadMode::ReadIndex, 50),
        (witness, N2, ReadMode::ReadIndex, 50),
        (five, N1, ReadMode::ReadIndex, 50),
        (five, N2, ReadMode::ReadIndex, 100),
        (five, N2, ReadMode::Lease, 100),
        (leases, N1, ReadMode::Lease, 0),
        (leases, N2, ReadMode::Lease, 50),
        (leases, N2, ReadMode::ReadIndex, 100),
    ] {
        let took = slowest_read(setup, at, mode, millis(130));
        assert_eq!(took, millis(expected), "{mode:?} at {at} of {}", setup.size);
    }
}

#[test]
fn frequent_reads_wait_for_an_eighth_of_a_round_trip() {
    for at in [N1, N2] {
        let took = slowest_read(Setup::THREE, at, ReadMode::ReadIndex, millis(3));
        assert!(took <= millis(57), "{took:?} at {at}");
    }
}

#[test]
fn a_follower_learns_of_a_commit_while_later_entries_are_in_flight() {
    let mut cluster = Setup::THREE.start();
    let applied = |cluster: &Cluster<WideArea>| cluster.nodes[&N2].applied.len();
    let before = applied(&cluster);
    cluster.write_at(N2, Bytes::from_static(b"first"));
    cluster.run_for(millis(40));
    cluster.write_at(N2, Bytes::from_static(b"second"));
    cluster.run_for(millis(61));
    assert_eq!(applied(&cluster), before + 1);
}

/// Returns a cluster in which `N3` lacks `count` entries of 50 kB that are not cached.
fn with_backlog(round_trip: Duration, count: usize) -> (Cluster<WideArea>, Bytes) {
    let setup = Setup { tune: |it| it.log_cache_bytes_max = 1 << 20, ..Setup::THREE };
    let mut cluster = setup.start();
    cluster.network.round_trip = round_trip;
    let command = Bytes::from(vec![7; 50_000]);
    cluster.network.isolated = Some(N3);
    cluster.step(N1, Input::PeerUnreachable { id: N3 });
    for _ in 0..count {
        cluster.write_at(N1, command.clone());
        cluster.run_for(millis(2));
    }
    cluster.run_for(round_trip * 3);
    cluster.network.isolated = None;
    cluster.network.queueing_max = Duration::ZERO;
    (cluster, command)
}

fn lag(cluster: &Cluster<WideArea>) -> u64 {
    let last = |id: NodeId| cluster.nodes[&id].core.status().last.index.get();
    last(N1) - last(N3)
}

#[test]
fn stored_entries_fill_a_long_link() {
    // The link needs 0.8 s for 100 MB, and one message per round trip would need 6 s.
    let (mut cluster, _) = with_backlog(millis(50), 2_000);
    cluster.run_for(millis(1_000));
    assert_eq!(lag(&cluster), 0);
}

#[test]
fn a_follower_catches_up_although_more_than_a_message_is_written_per_round_trip() {
    let (mut cluster, command) = with_backlog(millis(400), 1_200);
    // 3.8 MB/s for 8 s.
    for _ in 0..600 {
        cluster.write_at(N1, command.clone());
        cluster.run_for(millis(13));
    }
    assert!(lag(&cluster) < 20, "{} entries behind", lag(&cluster));
}

#[test]
fn stored_entries_do_not_pile_up_on_a_narrow_link() {
    let (mut cluster, _) = with_backlog(millis(50), 600);
    // One message takes half a second, and the limit on bytes in flight would allow 8 s.
    cluster.network.bytes_per_second = 2_000_000;
    cluster.run_for(Duration::from_secs(17));
    assert_eq!(lag(&cluster), 0);
    assert!(cluster.network.queueing_max < millis(2_000), "{:?}", cluster.network.queueing_max);
}

#[test]
fn health_has_the_round_trip_to_each_peer() {
    let mut cluster = Setup::THREE.start();
    cluster.network.extra.insert(N3, millis(30));
    cluster.run_for(millis(3_000));
    let health = cluster.nodes[&N2].core.health().expect("the node has reports");
    let round_trips: Vec<_> = health.members.iter().map(|it| it.round_trip).collect();
    assert_eq!(round_trips, [Some(millis(50)), None, Some(millis(80))]);
}
