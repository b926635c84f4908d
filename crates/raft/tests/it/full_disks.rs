//! A leader accepts a command that needs space only if a quorum can store it.

use std::time::Duration;

use kontiki_raft::{
    Bytes, Input, NodeId, Proposal, ProposalId, ProposalOutcome, Rejection, Reporting,
};

use crate::{
    timed_cluster::Cluster,
    wide_area::{N1, N2, N3, Setup, WideArea, millis},
};

const SETUP: Setup = Setup {
    round_trip: millis(20),
    configure: |options| options.needs_no_space = Some(|command| command == "delete"),
    ..Setup::THREE
};

/// Longer than a leader relies on a silent follower.
const SILENCE: Duration = millis(2_200);

fn propose(cluster: &mut Cluster<WideArea>, id: NodeId, command: &str) -> Result<(), Rejection> {
    let command = Bytes::from(command.to_owned());
    let proposal = Proposal { id: ProposalId(cluster.now.0), command, is_session: false };
    cluster.step(id, Input::Propose(vec![proposal]));
    match cluster.node(id).proposals.pop().expect("a leader decides at once") {
        ProposalOutcome::Rejected { why, .. } => Err(why),
        _ => Ok(()),
    }
}

fn set_full(cluster: &mut Cluster<WideArea>, id: NodeId, is_full: bool) {
    cluster.step(id, Input::StorageSpace { is_full });
    cluster.run_for(millis(300));
}

/// Returns at the moment at which `id` becomes the leader.
fn transfer_to(cluster: &mut Cluster<WideArea>, id: NodeId) {
    cluster.step(N1, Input::TransferLeadership { to: Some(id) });
    let end = cluster.now + millis(500);
    while cluster.leader() != Some(id) {
        assert!(cluster.now < end, "{id} is not elected");
        cluster.advance();
    }
}

/// Suspends all timers for a minute.
fn idle(cluster: &mut Cluster<WideArea>) {
    let later = cluster.now + Duration::from_secs(60);
    cluster.nodes.values_mut().for_each(|node| node.core.quiesce(later));
    cluster.now = later;
}

#[test]
fn a_silent_follower_does_not_stand_in_for_a_full_one() {
    for witness in [None, Some(N2), Some(N3)] {
        let mut cluster = Setup { witness, ..SETUP }.start();
        cluster.network.isolated = Some(N3);
        cluster.run_for(SILENCE);
        assert_eq!(propose(&mut cluster, N1, "put"), Ok(()), "silence alone rejects nothing");

        set_full(&mut cluster, N2, true);
        assert_eq!(propose(&mut cluster, N1, "put"), Err(Rejection::NoSpace), "{witness:?}");
        assert_eq!(propose(&mut cluster, N1, "delete"), Ok(()));

        set_full(&mut cluster, N2, false);
        assert_eq!(propose(&mut cluster, N1, "put"), Ok(()));
    }
}

#[test]
fn a_follower_with_space_counts_for_as_long_as_it_replies() {
    let mut cluster = SETUP.start();
    set_full(&mut cluster, N2, true);
    cluster.run_for(SILENCE);
    cluster.network.isolated = Some(N3);
    cluster.run_for(millis(1_500));
    assert_eq!(propose(&mut cluster, N1, "put"), Ok(()), "lost heartbeats are tolerated");
    cluster.run_for(millis(700));
    assert_eq!(propose(&mut cluster, N1, "put"), Err(Rejection::NoSpace));
    cluster.network.isolated = None;
    cluster.run_for(millis(200));
    assert_eq!(propose(&mut cluster, N1, "put"), Ok(()));
}

#[test]
fn a_full_and_a_silent_follower_leave_a_quorum_of_five() {
    let mut cluster = Setup { size: 5, ..SETUP }.start();
    cluster.nodes.remove(&N3);
    set_full(&mut cluster, N2, true);
    cluster.run_for(SILENCE);
    assert_eq!(propose(&mut cluster, N1, "put"), Ok(()));
    set_full(&mut cluster, NodeId(4), true);
    assert_eq!(propose(&mut cluster, N1, "put"), Err(Rejection::NoSpace));
}

#[test]
fn quiescence_neither_counts_as_silence_nor_ends_it() {
    for (isolated, expected) in [(None, Ok(())), (Some(N3), Err(Rejection::NoSpace))] {
        let mut cluster = SETUP.start();
        cluster.network.isolated = isolated;
        set_full(&mut cluster, N2, true);
        cluster.run_for(SILENCE);
        idle(&mut cluster);
        assert_eq!(propose(&mut cluster, N1, "put"), expected);
    }
}

#[test]
fn a_new_leader_with_a_full_follower_waits_for_the_other_one() {
    for (extra, expected) in [(millis(400), Ok(())), (millis(60_000), Err(Rejection::NoSpace))] {
        let mut cluster = SETUP.start();
        cluster.network.extra.insert(N3, extra);
        transfer_to(&mut cluster, N2);
        set_full(&mut cluster, N1, true);
        assert_eq!(propose(&mut cluster, N2, "put"), Err(Rejection::NotReady));
        assert_eq!(propose(&mut cluster, N2, "delete"), Ok(()));
        cluster.run_for(SILENCE);
        assert_eq!(propose(&mut cluster, N2, "put"), expected);
    }
}

#[test]
fn a_new_leader_waits_for_the_first_replies_only_if_a_voter_is_full() {
    for (is_full, expected) in [(false, Ok(())), (true, Err(Rejection::NotReady))] {
        let mut cluster = SETUP.start();
        for node in cluster.nodes.values_mut() {
            node.configure(|options| options.reporting = Some(Reporting::OnRequest));
            node.sync_time = millis(1);
        }
        cluster.run_for(SILENCE);
        set_full(&mut cluster, N3, is_full);
        transfer_to(&mut cluster, N2);
        // The first commit may need a deletion, so nothing waits for it.
        cluster.nodes.values_mut().for_each(|node| node.sync_time = millis(500));
        assert_eq!(propose(&mut cluster, N2, "put"), expected);
        assert_eq!(propose(&mut cluster, N2, "delete"), Ok(()));
        cluster.run_for(millis(200));
        assert_eq!(propose(&mut cluster, N2, "put"), Ok(()));
    }
}
