//! Stops, removals and transfers agree on which members work.

use std::time::Duration;

use kontiki_raft::{
    Bytes, Change, ChangeSet, Config, Input, NodeId, Payload, Problem, ProposalId, RaftCore,
    Reporting, Role, Tolerance,
};

use crate::{
    timed_cluster::Cluster,
    wide_area::{N1, N2, N3, Setup, WideArea, millis},
};

const NEARBY: Setup = Setup { round_trip: millis(2), ..Setup::THREE };
const PREFERS_N2: fn(&mut Config) = |config| config.priority = u8::from(config.id == N2);
const HUNG: Duration = Duration::from_secs(3_600);

const FAULTS: [fn(&mut RaftCore, bool); 2] =
    [RaftCore::set_state_corrupt, RaftCore::set_state_stalled];

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn is_safe_to_stop(cluster: &Cluster<WideArea>, observer: NodeId, id: NodeId) -> bool {
    cluster.nodes[&observer]
        .core
        .health()
        .expect("reports")
        .member(id)
        .expect("a member")
        .is_safe_to_stop
}

/// Asks the leader to remove `id`, and returns whether it has appended the change.
fn remove(cluster: &mut Cluster<WideArea>, id: NodeId) -> bool {
    let leader = cluster.leader().expect("there is a leader");
    let change = ChangeSet::one(Change::Remove(id));
    cluster.step(leader, Input::ChangeMembership { id: ProposalId(1), change });
    cluster.run_for(millis(700));
    cluster.nodes[&leader].core.status().membership.voters().all(|voter| voter != id)
}

/// Returns whether a new write is committed within `limit`.
fn commits_within(cluster: &mut Cluster<WideArea>, limit: Duration) -> bool {
    let end = cluster.now + limit;
    let command = Bytes::from(end.0.to_le_bytes().to_vec());
    let payload = Payload::Command(command.clone());
    while cluster.now < end {
        if let Some(leader) = cluster.leader() {
            cluster.write_at(leader, command.clone());
        }
        cluster.run_for(millis(500));
        let mut applied = cluster.nodes.values().flat_map(|node| &node.applied);
        if applied.any(|entry| entry.payload == payload) {
            return true;
        }
    }
    false
}

#[test]
fn a_quiet_cluster_never_relies_on_a_voter_whose_syncs_outlast_an_election() {
    for witness in [None, Some(N3)] {
        for sync_time in [1_700, 2_000, 3_000].map(millis) {
            let mut cluster = Setup { witness, ..NEARBY }.start();
            cluster.node(N3).sync_time = sync_time;
            cluster.run_for(seconds(8));
            for _ in 0..100 {
                cluster.run_for(millis(130));
                assert!(!is_safe_to_stop(&cluster, N1, N1), "{sync_time:?}");
            }

            cluster.node(N3).sync_time = millis(300);
            cluster.run_for(sync_time + seconds(3));
            assert_eq!(cluster.node(N1).core.health().unwrap().tolerance, Tolerance::Failures(1));
        }
    }
}

#[test]
fn slow_disks_still_hold_the_data_and_let_a_failed_voter_be_removed() {
    let mut cluster = NEARBY.start();
    cluster.nodes.remove(&N3);
    cluster.nodes.values_mut().for_each(|node| node.sync_time = millis(1_700));
    cluster.run_for(seconds(10));
    let health = cluster.node(N1).core.health().unwrap();
    assert_eq!(health.tolerance, Tolerance::Failures(0));
    assert_eq!(health.member(N2).unwrap().problems, [Problem::DiskTooSlow]);
    assert!(health.member(N2).unwrap().is_serving);
    assert!(remove(&mut cluster, N3));
}

#[test]
fn old_syncs_do_not_count_against_a_disk_that_is_not_probed() {
    let mut cluster = NEARBY.start();
    cluster
        .nodes
        .values_mut()
        .for_each(|node| node.configure(|options| options.reporting = Some(Reporting::OnRequest)));
    cluster.node(N3).sync_time = seconds(3);
    for _ in 0..2 {
        cluster.write_at(N1, Bytes::from_static(b"x"));
        cluster.run_for(seconds(10));
    }
    assert!(remove(&mut cluster, N2));
}

#[test]
fn corrupt_members_without_periodic_reports_do_not_trade_the_leadership() {
    let mut cluster = NEARBY.start();
    for node in cluster.nodes.values_mut() {
        node.configure(|options| options.reporting = Some(Reporting::OnRequest));
        node.core.set_state_corrupt(true);
    }
    let term = cluster.node(N1).core.status().term();
    cluster.run_for(seconds(30));
    assert_eq!(cluster.node(N1).core.status().term(), term);
}

#[test]
fn a_quorum_with_slow_disks_elects_a_leader() {
    // The failed members, and the slow ones. Every remaining voter is needed.
    let cases: [(u64, &[u64], &[u64]); 4] =
        [(3, &[1], &[3]), (3, &[1], &[2, 3]), (5, &[1, 2], &[5]), (5, &[1, 2], &[4, 5])];
    for (size, failed, slow) in cases {
        for sync_time in [1_700, 2_300, 3_000].map(millis) {
            let mut cluster = Setup { size, ..NEARBY }.start();
            slow.iter().for_each(|&id| cluster.node(NodeId(id)).sync_time = sync_time);
            cluster.nodes.retain(|id, _| !failed.contains(&id.get()));
            assert!(commits_within(&mut cluster, seconds(60)), "{size} {slow:?} {sync_time:?}");
        }
    }
}

#[test]
fn elections_are_quick_again_once_there_has_been_a_leader() {
    let mut cluster = Setup { size: 5, ..NEARBY }.start();
    cluster.node(NodeId(5)).sync_time = seconds(3);
    let returning = cluster.nodes.remove(&N2).unwrap();
    cluster.nodes.remove(&N1);
    assert!(commits_within(&mut cluster, seconds(60)));
    cluster.node(NodeId(5)).sync_time = Duration::ZERO;
    cluster.nodes.insert(N2, returning);
    cluster.run_for(seconds(10));

    // The first candidate fails after its voters have granted their votes.
    let voter = cluster.nodes.keys().copied().find(|&id| id != N2 && Some(id) != cluster.leader());
    let voter = voter.unwrap();
    let term = cluster.node(voter).core.status().term();
    cluster.step(cluster.leader().unwrap(), Input::TransferLeadership { to: Some(N2) });
    while cluster.node(voter).core.status().term() == term {
        cluster.advance();
    }
    cluster.nodes.retain(|&id, _| id == voter);
    cluster.run_for(millis(2_001));
    assert_eq!(cluster.node(voter).core.status().soft_state.role, Role::PreCandidate);
}

#[test]
fn only_a_disk_that_completes_nothing_is_hung() {
    for is_busy in [false, true] {
        for (sync_time, is_hung) in [(seconds(3), false), (seconds(30), true)] {
            let mut cluster = NEARBY.start();
            cluster.node(N3).sync_time = sync_time;
            let mut was_hung = false;
            for _ in 0..100 {
                if is_busy {
                    cluster.write_at(N1, Bytes::from_static(b"x"));
                }
                cluster.run_for(millis(200));
                was_hung |= cluster.node(N3).core.is_disk_hung();
            }
            assert_eq!(was_hung, is_hung, "{sync_time:?}");
            cluster.node(N3).sync_time = Duration::ZERO;
            cluster.run_for(seconds(31));
            assert!(!cluster.node(N3).core.is_disk_hung());
        }
    }
}

#[test]
fn a_disk_with_a_long_queue_is_not_hung_while_it_completes_writes() {
    let mut cluster = NEARBY.start();
    for sync_time in [3, 6, 9].map(seconds) {
        cluster.node(N3).sync_time = sync_time;
        for _ in 0..50 {
            cluster.write_at(N1, Bytes::from_static(b"x"));
            cluster.run_for(millis(200));
            assert!(!cluster.node(N3).core.is_disk_hung(), "{sync_time:?}");
        }
    }
}

#[test]
fn a_leader_with_a_long_queue_steps_down_only_if_its_peers_are_a_quorum() {
    for is_needed in [false, true] {
        let mut cluster = NEARBY.start();
        cluster.nodes.retain(|&id, _| id != N3 || !is_needed);
        let term = cluster.node(N1).core.status().term();
        for sync_time in [3, 6].map(seconds) {
            cluster.node(N1).sync_time = sync_time;
            for _ in 0..75 {
                cluster.write_at(N1, Bytes::from_static(b"x"));
                cluster.run_for(millis(200));
            }
        }
        let state = cluster.node(N1).core.status().soft_state;
        assert_eq!(state.role == Role::Leader && state.term == term, is_needed);
    }
}

#[test]
fn a_voter_is_not_removed_in_favor_of_a_broken_disk_which_can_be_removed() {
    for witness in [None, Some(N3)] {
        for sync_time in [seconds(2), HUNG] {
            let mut cluster = Setup { witness, ..NEARBY }.start();
            cluster.node(N3).sync_time = sync_time;
            // The healthy voter is the last to respond.
            cluster.network.extra.insert(N2, millis(20));
            cluster.run_for(seconds(10));
            assert!(!remove(&mut cluster, N2), "{sync_time:?}");
            assert!(!remove(&mut cluster, N1), "{sync_time:?}");
            assert!(remove(&mut cluster, N3), "{sync_time:?}");
            assert!(commits_within(&mut cluster, seconds(1)));
        }
    }
}

#[test]
fn a_failed_voter_is_removed_unless_that_leaves_a_hung_disk_in_every_quorum() {
    for (sync_time, is_removed) in [(seconds(2), true), (HUNG, false)] {
        let mut cluster = NEARBY.start();
        cluster.node(N3).sync_time = sync_time;
        cluster.nodes.remove(&N2);
        cluster.run_for(seconds(10));
        assert_eq!(remove(&mut cluster, N2), is_removed, "{sync_time:?}");
    }
}

#[test]
fn a_hung_voter_is_not_removed_if_the_removal_needs_a_hung_disk() {
    for size in [2, 4] {
        let mut cluster = Setup { size, ..NEARBY }.start();
        (size / 2 + 1..=size).for_each(|id| cluster.node(NodeId(id)).sync_time = HUNG);
        cluster.run_for(seconds(10));
        assert!(!remove(&mut cluster, NodeId(size)), "{size} voters");
    }
}

#[test]
fn a_hung_voter_and_a_failed_one_do_not_add_up_to_a_working_one() {
    let mut cluster = Setup { size: 4, ..NEARBY }.start();
    cluster.node(N3).sync_time = HUNG;
    cluster.nodes.remove(&NodeId(4));
    cluster.run_for(seconds(10));
    assert!(!remove(&mut cluster, NodeId(4)));
}

#[test]
fn a_slow_voter_is_removed_under_load_although_the_removal_needs_it() {
    // The second case is a queue that outlasts the stall timeout.
    for sync_time in [3, 6].map(seconds) {
        let mut cluster = Setup { size: 2, ..NEARBY }.start();
        cluster.node(N2).sync_time = sync_time;
        for _ in 0..75 {
            cluster.write_at(N1, Bytes::from_static(b"x"));
            cluster.run_for(millis(200));
        }
        assert!(remove(&mut cluster, N2), "{sync_time:?}");
    }
}

#[test]
fn an_approved_stop_or_removal_leaves_a_cluster_that_serves() {
    let mut approved = 0;
    for seed in 0..300 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let size = rng.u64(3..=5);
        let witness = rng.bool().then_some(NodeId(size));
        let mut cluster = Setup { size, witness, ..NEARBY }.start();
        for _ in 0..rng.u64(0..=2) {
            let sync_time = rng.choice([millis(300), millis(1_700), seconds(3), HUNG]).unwrap();
            cluster.node(NodeId(rng.u64(2..=size))).sync_time = sync_time;
        }
        if rng.bool() {
            cluster.write_at(N1, Bytes::from_static(b"x"));
        }
        cluster.run_for(millis(rng.u64(8_000..12_000)));
        let id = NodeId(rng.u64(1..=size));
        if rng.bool() {
            if !remove(&mut cluster, id) {
                continue;
            }
        } else if is_safe_to_stop(&cluster, N1, id) {
            cluster.nodes.remove(&id);
        } else {
            continue;
        }
        approved += 1;
        assert!(commits_within(&mut cluster, seconds(15)), "seed {seed}");
    }
    assert!(150 < approved, "{approved}");
}

#[test]
fn a_transfer_without_a_target_avoids_a_broken_state_machine() {
    for set_fault in FAULTS {
        for (broken, healthy) in [(N2, N3), (N3, N2)] {
            let mut cluster = NEARBY.start();
            set_fault(&mut cluster.node(broken).core, true);
            cluster.run_for(seconds(1));
            cluster.step(N1, Input::TransferLeadership { to: None });
            cluster.run_for(millis(20));
            assert_eq!(cluster.leader(), Some(healthy));
        }
    }
}

#[test]
fn a_transfer_avoids_a_broken_state_machine_without_periodic_reports() {
    for set_fault in FAULTS {
        for (broken, recovered) in [(N2, N3), (N3, N2)] {
            let mut cluster = NEARBY.start();
            cluster.nodes.values_mut().for_each(|node| {
                node.configure(|options| options.reporting = Some(Reporting::OnRequest));
            });
            for (id, is_broken) in [(recovered, true), (recovered, false), (broken, true)] {
                set_fault(&mut cluster.node(id).core, is_broken);
                cluster.run_for(seconds(10));
            }
            cluster.step(N1, Input::TransferLeadership { to: None });
            cluster.run_for(millis(20));
            assert_eq!(cluster.leader(), Some(recovered));
        }
    }
}

#[test]
fn a_transfer_without_a_target_takes_a_broken_successor_over_none() {
    let mut cluster = NEARBY.start();
    cluster.nodes.values_mut().for_each(|node| node.core.set_state_stalled(true));
    cluster.run_for(seconds(1));
    cluster.step(N1, Input::TransferLeadership { to: None });
    cluster.run_for(millis(20));
    assert!(cluster.leader().is_some_and(|leader| leader != N1));
}

#[test]
fn a_priority_waits_until_the_state_machine_works() {
    for reporting in [Reporting::Periodic, Reporting::OnRequest] {
        for set_fault in FAULTS {
            let prepare = |core: &mut RaftCore| core.set_state_corrupt(core.status().id == N2);
            let mut cluster = Setup { tune: PREFERS_N2, prepare, ..NEARBY }.start();
            cluster
                .nodes
                .values_mut()
                .for_each(|node| node.configure(|options| options.reporting = Some(reporting)));
            cluster.node(N2).core.set_state_corrupt(false);
            set_fault(&mut cluster.node(N2).core, true);
            let term = cluster.node(N1).core.status().term();
            cluster.run_for(seconds(20));
            assert_eq!(cluster.node(N1).core.status().term(), term, "{reporting:?}");

            set_fault(&mut cluster.node(N2).core, false);
            cluster.run_for(seconds(4));
            assert_eq!(cluster.leader(), Some(N2), "{reporting:?}");
        }
    }
}

/// A server that is blocked for memory reports both a full disk and an unusable state.
#[test]
fn a_leader_without_a_usable_state_yields_even_to_a_full_peer() {
    let mut cluster = NEARBY.start();
    for id in [N2, N3] {
        cluster.step(id, Input::StorageSpace { is_full: true });
    }
    cluster.node(N2).core.set_state_corrupt(true);
    cluster.run_for(seconds(1));
    cluster.step(N1, Input::StorageSpace { is_full: true });
    cluster.run_for(seconds(20));
    assert_eq!(cluster.leader(), Some(N1));

    cluster.node(N1).core.set_state_corrupt(true);
    cluster.run_for(millis(200));
    assert_eq!(cluster.leader(), Some(N3));
}

#[test]
fn a_leader_with_a_broken_state_stays_unless_a_peer_is_better_off() {
    for set_fault in FAULTS {
        let mut cluster = NEARBY.start();
        for id in [N2, N3, N1] {
            set_fault(&mut cluster.node(id).core, true);
            cluster.run_for(seconds(1));
        }
        let term = cluster.node(N1).core.status().term();
        cluster.run_for(seconds(30));
        assert_eq!(cluster.node(N1).core.status().term(), term);
        let health = cluster.node(N1).core.health().unwrap();
        assert!(matches!(
            health.limited_by(),
            Some((_, Problem::StateCorrupt | Problem::StateStalled))
        ));
    }
}

#[test]
fn a_stalled_leader_yields_only_to_a_peer_that_has_got_further() {
    let mut cluster = NEARBY.start();
    cluster.node(N1).is_applying = false;
    cluster.node(N1).core.set_state_stalled(true);
    cluster.run_for(seconds(5));
    assert_eq!(cluster.leader(), Some(N1));

    cluster.write_at(N1, Bytes::from_static(b"x"));
    cluster.run_for(seconds(2));
    assert!(cluster.leader().is_some_and(|leader| leader != N1));
}
