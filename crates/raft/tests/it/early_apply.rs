//! A member that applies entries early serves its clients without waiting for its own slow disk.

use std::time::Duration;

use kontiki_raft::{Bytes, Change, ChangeSet, Input, NodeId, ProposalId};

use crate::{
    timed_cluster::Cluster,
    wide_area::{N1, N2, N3, Setup, WideArea, millis},
};

const PLAIN: Bytes = Bytes::from_static(b"plain");
const FLUSHED: Bytes = Bytes::from_static(b"flushed");

const EARLY: Setup = Setup {
    round_trip: millis(1),
    configure: |options| options.needs_durable_log = Some(|command| *command == FLUSHED),
    ..Setup::THREE
};

/// Returns a cluster whose members have measured that the syncs of `id` take `sync_time`.
fn with_slow_disk(setup: Setup, id: NodeId, sync_time: Duration) -> Cluster<WideArea> {
    let mut cluster = setup.start();
    cluster.nodes.get_mut(&id).expect("the node runs").sync_time = sync_time;
    cluster.run_for(Duration::from_secs(3));
    cluster
}

fn applied(cluster: &Cluster<WideArea>, id: NodeId) -> usize {
    cluster.nodes[&id].applied.len()
}

/// Returns the milliseconds until `id` has applied everything that the other followers have.
fn time_to_apply(cluster: &mut Cluster<WideArea>, id: NodeId) -> u64 {
    let before = applied(cluster, N3);
    let is_applied = |_: &u64| {
        cluster.run_for(millis(1));
        before < applied(cluster, N3) && applied(cluster, id) == applied(cluster, N3)
    };
    (1..1_000).find(is_applied).expect("the entry is applied")
}

fn time_write(cluster: &mut Cluster<WideArea>, id: NodeId, command: Bytes) -> u64 {
    cluster.write_at(id, command);
    time_to_apply(cluster, id)
}

#[test]
fn a_slow_disk_delays_no_write() {
    for id in [N1, N2] {
        let mut cluster = with_slow_disk(EARLY, id, millis(200));
        for pause in [0, 0, 330, 0] {
            assert!(time_write(&mut cluster, id, PLAIN) <= 3, "{id}");
            let core = &cluster.nodes[&id].core;
            assert!(core.is_apply_ahead() && core.settled_index() < core.status().applied_index);
            cluster.run_for(millis(pause));
        }
    }
}

#[test]
fn a_disk_is_awaited_if_it_is_fast_or_the_node_has_not_opted_in() {
    let mut cluster = with_slow_disk(EARLY, N2, millis(8));
    assert_eq!(time_write(&mut cluster, N2, PLAIN), 10);
    let mut cluster = with_slow_disk(Setup { configure: |_| {}, ..EARLY }, N2, millis(200));
    assert!(200 <= time_write(&mut cluster, N2, PLAIN));
}

#[test]
fn memberships_and_designated_commands_wait_for_the_disk() {
    let mut cluster = with_slow_disk(EARLY, N2, millis(200));
    assert!(200 <= time_write(&mut cluster, N2, FLUSHED));

    // It also ends a batch that begins with another command.
    let before = applied(&cluster, N2);
    let commands = [PLAIN, FLUSHED, PLAIN].into_iter().zip(1..).map(|(command, id)| {
        kontiki_raft::Proposal { id: ProposalId(id), command, is_session: false }
    });
    cluster.step(N1, Input::Propose(commands.collect()));
    cluster.run_for(millis(50));
    assert_eq!(applied(&cluster, N2), before + 1);
    cluster.run_for(millis(200));

    let change = Change::Update { id: N3, address: "moved".into(), context: Bytes::new() };
    cluster.step(N1, Input::ChangeMembership { id: ProposalId(9), change: ChangeSet::one(change) });
    assert!(200 <= time_to_apply(&mut cluster, N2));
}

#[test]
fn a_full_disk_and_a_pause_suspend_it() {
    let mut cluster = with_slow_disk(EARLY, N2, millis(200));
    cluster.step(N2, Input::StorageSpace { is_full: true });
    assert!(200 <= time_write(&mut cluster, N2, PLAIN));
    cluster.step(N2, Input::StorageSpace { is_full: false });
    cluster.nodes.get_mut(&N2).expect("the node runs").core.pause_early_apply(true);
    assert!(200 <= time_write(&mut cluster, N2, PLAIN));
}

#[test]
fn a_stalled_follower_keeps_up_with_more_messages_than_the_window_has_slots() {
    let mut cluster = with_slow_disk(EARLY, N2, Duration::from_secs(60));
    let before = applied(&cluster, N2);
    for written in 1..3_000 {
        cluster.write_at(N1, PLAIN);
        cluster.run_for(Duration::from_micros(100));
        assert!(before + written <= applied(&cluster, N2) + 20, "after {written} writes");
    }
}

#[test]
fn unsynced_entries_are_bounded() {
    let narrow = Setup { tune: |config| config.inflight_bytes_max = 100_000, ..EARLY };
    for (setup, id, space) in [(narrow, N1, None), (narrow, N2, None), (EARLY, N2, Some(100_000))] {
        let mut cluster = with_slow_disk(setup, id, millis(900));
        cluster.nodes.get_mut(&id).expect("the node runs").core.set_write_window(space);
        let before = applied(&cluster, id);
        for _ in 0..100 {
            cluster.write_at(N1, vec![7; 10_000].into());
            cluster.run_for(millis(3));
        }
        let count = applied(&cluster, id) - before;
        assert!((10..=11).contains(&count), "{id} applied {count} entries");
    }
}

/// A peer deletes its corrupt state if it believes that this member has another copy.
#[test]
fn reports_omit_what_a_crash_would_take_back() {
    let mut cluster = with_slow_disk(EARLY, N2, Duration::from_secs(60));
    let durable = cluster.nodes[&N2].core.settled_index();
    time_write(&mut cluster, N2, PLAIN);
    cluster.run_for(Duration::from_secs(2));
    let health = cluster.nodes[&N3].core.health().expect("the node has reports");
    let reported = health.members.iter().find(|it| it.id == N2).and_then(|it| it.applied);
    assert_eq!(reported, Some(durable));
}
