//! A leader confirms reads with a quorum of nearby followers.

use std::time::Duration;

use kontiki_raft::{Input, ReadId, ReadMode};

use crate::{
    timed_cluster::Cluster,
    wide_area::{N1, N2, N3, Setup, WideArea, millis},
};

const ROUND_TRIP: Duration = Duration::from_micros(200);
const NEARBY: Setup = Setup {
    round_trip: ROUND_TRIP,
    configure: |options| options.narrows_read_rounds = true,
    ..Setup::THREE
};

/// Reads at the leader. Returns the time that it took, and the heartbeats that the read sent at once.
fn read(cluster: &mut Cluster<WideArea>) -> (Duration, usize) {
    let start = cluster.now;
    let id = ReadId(start.0);
    let before = cluster.network.appends;
    cluster.step(N1, Input::Read { id, mode: ReadMode::ReadIndex });
    let heartbeats = cluster.network.appends - before;
    cluster.run_for(millis(7));
    (cluster.nodes[&N1].reads[&id].1 - start, heartbeats)
}

#[test]
fn only_nearby_followers_are_spared() {
    for (setup, heartbeats) in [
        (NEARBY, 1),
        (Setup { size: 4, ..NEARBY }, 2),
        (Setup { size: 5, ..NEARBY }, 2),
        (Setup { witness: Some(N3), ..NEARBY }, 1),
        (Setup { round_trip: millis(2), ..NEARBY }, 2),
        (Setup { configure: |_| {}, ..NEARBY }, 2),
    ] {
        let mut cluster = setup.start();
        cluster.run_for(millis(10));
        assert_eq!(read(&mut cluster), (setup.round_trip, heartbeats), "{} voters", setup.size);
    }
}

#[test]
fn a_failed_follower_delays_at_most_one_read() {
    let mut delays = Vec::new();
    for failed in [N2, N3] {
        let mut cluster = NEARBY.start();
        cluster.run_for(millis(10));
        cluster.network.isolated = Some(failed);
        delays.push(read(&mut cluster).0 - ROUND_TRIP);
        assert!((0..300).all(|_| read(&mut cluster).0 == ROUND_TRIP), "without {failed}");
        assert_eq!(read(&mut cluster).1, 2, "there is no follower left to spare");
    }
    delays.sort();
    assert_eq!(delays, [Duration::ZERO, millis(2)]);
}

#[test]
fn a_distant_follower_is_not_chosen() {
    for distant in [N2, N3] {
        let mut cluster = NEARBY.start();
        cluster.network.extra.insert(distant, millis(5));
        cluster.run_for(Duration::from_secs(2));
        let reads: Vec<_> = (0..300).map(|_| read(&mut cluster)).collect();
        assert!(reads.iter().all(|&(took, _)| took == ROUND_TRIP), "with {distant}");
        assert!(reads.iter().filter(|&&(_, heartbeats)| heartbeats == 1).count() > 200);
    }
}

#[test]
fn reads_do_not_keep_the_other_follower_from_its_heartbeats() {
    let leases = Setup { tune: |config| config.clock_drift_ppm_max = 1_000, ..NEARBY };
    let mut cluster = leases.start();
    for _ in 0..1_000 {
        read(&mut cluster);
        let leader = cluster.nodes[&N1].core.status();
        assert!(leader.lease_until.is_some_and(|until| cluster.now < until));
        assert!(
            leader.progress.iter().all(|follower| cluster.now < follower.acked_at + millis(110))
        );
    }
}

#[test]
fn a_failed_follower_is_not_chosen_although_it_is_the_only_nearby_one() {
    let mut cluster = NEARBY.start();
    cluster.network.extra.insert(N2, millis(3));
    cluster.run_for(Duration::from_secs(2) + millis(10));
    cluster.network.isolated = Some(N3);
    assert_eq!(read(&mut cluster).0, ROUND_TRIP + millis(5));
    assert!((0..300).all(|_| read(&mut cluster).0 == ROUND_TRIP + millis(3)));
}
