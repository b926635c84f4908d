//! A slow member is named, and does not stay the leader.

use std::time::Duration;

use kontiki_raft::{Bytes, Input, NodeId, Options, Slowness};

use crate::{
    timed_cluster::Cluster,
    wide_area::{N1, N2, N3, Setup, WideArea, millis},
};

const NEARBY: Setup = Setup {
    round_trip: millis(2),
    configure: |options| options.yields_when_slow = true,
    ..Setup::THREE
};
const PREFERS_N1: Setup =
    Setup { tune: |config| config.priority = u8::from(config.id == N1), ..NEARBY };

fn set_sync_time(cluster: &mut Cluster<WideArea>, id: NodeId, time: Duration) {
    cluster.node(id).sync_time = time;
}

/// Writes ten times per second, and returns how often the term has changed.
fn run(cluster: &mut Cluster<WideArea>, seconds: u32) -> u64 {
    let term = |cluster: &Cluster<WideArea>| cluster.nodes[&N2].core.status().term().get();
    let before = term(cluster);
    for _ in 0..seconds * 10 {
        cluster.write_at(cluster.leader().unwrap_or(N2), Bytes::from_static(b"x"));
        cluster.run_for(millis(100));
    }
    term(cluster) - before
}

fn slow_members(cluster: &Cluster<WideArea>, observer: NodeId) -> Vec<(NodeId, Slowness)> {
    let health = cluster.nodes[&observer].core.health().expect("the node has reports");
    health.members.iter().filter_map(|it| Some((it.id, it.slowness?))).collect()
}

#[test]
fn a_leader_with_slow_links_is_replaced_once() {
    for size in [3, 5] {
        let mut cluster = Setup { size, ..NEARBY }.start();
        cluster.network.extra.insert(N1, millis(200));
        assert_eq!(run(&mut cluster, 4), 0);
        assert_eq!(run(&mut cluster, 4), 1);
        assert_eq!(run(&mut cluster, 60), 0);
        assert_ne!(cluster.leader(), Some(N1));
        for observer in [N1, N2] {
            assert_eq!(slow_members(&cluster, observer), [(N1, Slowness::Links)]);
        }
    }
}

#[test]
fn a_leader_with_a_slow_disk_is_replaced_even_if_idle() {
    let mut cluster = NEARBY.start();
    set_sync_time(&mut cluster, N1, millis(200));
    cluster.run_for(Duration::from_secs(12));
    assert_ne!(cluster.leader(), Some(N1));
    assert_eq!(slow_members(&cluster, N2), [(N1, Slowness::Disk)]);

    set_sync_time(&mut cluster, N1, Duration::ZERO);
    assert_eq!(run(&mut cluster, 2), 0);
    assert_eq!(slow_members(&cluster, N2), []);
}

#[test]
fn with_a_witness_the_leader_yields_only_if_its_peer_would_bypass_it() {
    let witness = Setup { witness: Some(N3), ..NEARBY };
    let configure = |options: &mut Options| {
        options.yields_when_slow = true;
        options.single_copy_filter = Some(|_| false);
    };
    for (setup, sync_time, changes) in
        [(witness, 2_000, 1), (witness, 200, 0), (Setup { configure, ..witness }, 700, 0)]
    {
        let mut cluster = setup.start();
        set_sync_time(&mut cluster, N1, millis(sync_time));
        assert_eq!(run(&mut cluster, 12), changes, "{sync_time} ms");
        assert_eq!(run(&mut cluster, 30), 0, "{sync_time} ms");
    }
}

#[test]
fn a_leader_stays_unless_it_has_opted_in() {
    let mut cluster = Setup { configure: |_| {}, ..NEARBY }.start();
    set_sync_time(&mut cluster, N1, millis(200));
    assert_eq!(run(&mut cluster, 20), 0);
    assert_eq!(slow_members(&cluster, N1), [(N1, Slowness::Disk)]);
}

#[test]
fn equal_slowness_and_slow_followers_cause_no_transfer() {
    let faults: [fn(&mut Cluster<WideArea>); 5] = [
        |cluster| [N1, N2, N3].into_iter().for_each(|id| set_sync_time(cluster, id, millis(200))),
        |cluster| cluster.network.extra = [N1, N2, N3].map(|id| (id, millis(100))).into(),
        |cluster| set_sync_time(cluster, N2, millis(200)),
        |cluster| cluster.network.extra = [(N2, millis(200))].into(),
        |cluster| set_sync_time(cluster, N1, millis(40)),
    ];
    for (number, fault) in faults.into_iter().enumerate() {
        let mut cluster = NEARBY.start();
        fault(&mut cluster);
        assert_eq!(run(&mut cluster, 30), 0, "fault {number}");
    }
}

#[test]
fn intermittent_slowness_causes_no_transfer() {
    let mut cluster = NEARBY.start();
    for _ in 0..10 {
        set_sync_time(&mut cluster, N1, millis(300));
        assert_eq!(run(&mut cluster, 3), 0);
        set_sync_time(&mut cluster, N1, Duration::ZERO);
        assert_eq!(run(&mut cluster, 2), 0);
        assert_eq!(slow_members(&cluster, N2), []);
    }
}

#[test]
fn slowness_that_follows_the_leader_moves_it_ever_more_rarely() {
    let mut cluster = NEARBY.start();
    let mut changed_at = Vec::new();
    for second in 0..330 {
        let leader = cluster.leader();
        for id in [N1, N2, N3] {
            set_sync_time(&mut cluster, id, millis(if Some(id) == leader { 200 } else { 1 }));
        }
        changed_at.extend((0 < run(&mut cluster, 1)).then_some(second));
    }
    // After 5, 10, 20, 40, 80 and 160 seconds.
    assert_eq!(changed_at.len(), 6, "{changed_at:?}");
}

#[test]
fn a_higher_priority_outweighs_slow_links_but_not_a_slow_disk() {
    let mut cluster = PREFERS_N1.start();
    cluster.network.extra.insert(N1, millis(200));
    assert_eq!(run(&mut cluster, 20), 0);

    let mut cluster = PREFERS_N1.start();
    set_sync_time(&mut cluster, N1, millis(200));
    assert_eq!(run(&mut cluster, 60), 1);
    set_sync_time(&mut cluster, N1, Duration::ZERO);
    assert_eq!(run(&mut cluster, 5), 1);
    assert_eq!(cluster.leader(), Some(N1));
}

#[test]
fn a_leader_does_not_yield_because_its_own_snapshot_fills_its_links() {
    let mut cluster = Setup { size: 5, ..NEARBY }.start();
    cluster.snapshot_time = Duration::from_secs(40);
    cluster.node(N3).core.request_snapshot();
    cluster.network.extra.insert(N1, millis(200));
    assert_eq!(run(&mut cluster, 42), 0);
    assert_eq!(cluster.snapshots_sent, 1);
    // The links have stayed slow, so the snapshot was not the cause.
    assert_eq!(run(&mut cluster, 8), 1);
}

#[test]
fn a_snapshot_does_not_excuse_a_slow_disk() {
    let mut cluster = Setup { size: 5, ..NEARBY }.start();
    cluster.snapshot_time = Duration::from_secs(40);
    cluster.node(N3).core.request_snapshot();
    set_sync_time(&mut cluster, N1, millis(200));
    assert_eq!(run(&mut cluster, 10), 1);
}

#[test]
fn a_leader_that_applies_early_yields_only_if_clients_wait_for_its_disk() {
    let configure = |options: &mut Options| {
        options.yields_when_slow = true;
        options.needs_durable_log = Some(|_| false);
    };
    for (witness, sync_time, changes) in
        [(None, 200, 0), (None, 1_500, 0), (None, 3_000, 1), (Some(N3), 1_500, 1)]
    {
        let mut cluster = Setup { witness, configure, ..NEARBY }.start();
        set_sync_time(&mut cluster, N1, millis(sync_time));
        assert_eq!(run(&mut cluster, 30), changes, "{witness:?}, {sync_time} ms");
    }
}

#[test]
fn a_priority_works_if_both_data_disks_are_slower_than_the_witness() {
    let mut cluster = Setup { witness: Some(N3), ..PREFERS_N1 }.start();
    for id in [N1, N2] {
        set_sync_time(&mut cluster, id, millis(80));
    }
    run(&mut cluster, 2);
    cluster.step(N1, Input::TransferLeadership { to: Some(N2) });
    run(&mut cluster, 2);
    assert_eq!(cluster.leader(), Some(N2));
    run(&mut cluster, 15);
    assert_eq!(cluster.leader(), Some(N1));
    assert_eq!(slow_members(&cluster, N2), []);
}

/// On full disks, a follower that needs a snapshot cannot get one.
#[test]
fn a_purge_for_space_waits_briefly_for_entries_in_flight() {
    for (sync_time, waits) in [(millis(300), millis(300)), (millis(60_000), millis(1_100))] {
        let mut cluster = NEARBY.start();
        cluster.node(N1).is_state_durable = true;
        set_sync_time(&mut cluster, N3, sync_time);
        cluster.write_at(N1, Bytes::from_static(b"x"));
        let last = cluster.node(N1).core.status().last.index;
        cluster.node(N1).core.request_purge(last);
        cluster.run_for(millis(200));
        assert_eq!(cluster.node(N1).purged, last.prev());
        cluster.run_for(waits);
        assert_eq!(cluster.node(N1).purged, last);
    }
}
