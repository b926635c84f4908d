//! Pitfall D8. Recovered state is validated: a node either starts or returns an error, and never
//! panics.

use std::{sync::Arc, time::Duration};

use kontiki_raft::{
    Config, Effects, EntryId, HardState, Index, Input, Membership, NodeId, RaftCore, Recovered,
    RestoreError, Term, Timestamp,
};

const NOW: Timestamp = Timestamp(1);

/// A log of three entries, `1@1 2@1 3@2`, committed and applied up to 2.
fn valid() -> Recovered {
    let genesis = Membership::of_voters([1, 2, 3].map(|id| (NodeId(id), "")));
    Recovered {
        hard_state: HardState { term: Term(2), voted_for: None, commit: Index(2) },
        log_start: EntryId::ZERO,
        term_runs: vec![EntryId::new(1, 1), EntryId::new(3, 2)],
        last: EntryId::new(3, 2),
        memberships: vec![(EntryId::ZERO, Arc::new(genesis))],
        applied: Index(2),
        is_pristine: false,
        ..Recovered::default()
    }
}

fn start(recovered: Recovered) -> Result<RaftCore, RestoreError> {
    RaftCore::new(Config::new(NodeId(1), 7), recovered, NOW)
}

#[test]
fn valid_recovered_state_is_restored() {
    let core = start(valid()).unwrap();
    let status = core.status();
    assert_eq!(status.term(), Term(2));
    assert_eq!(status.last, EntryId::new(3, 2));
    assert_eq!(status.commit_index, Index(2));
    assert_eq!(status.durable_index, Index(3));
}

#[test]
fn only_an_unused_sole_founder_campaigns_at_once_without_a_vote() {
    let deadline = |voters: &[u64], index, term| {
        let start_id = EntryId::new(index, 3);
        let membership = Membership::of_voters(voters.iter().map(|id| (NodeId(*id), "")));
        let recovered = Recovered {
            hard_state: HardState { term: Term(term), voted_for: None, commit: Index(index) },
            log_start: start_id,
            last: start_id,
            memberships: vec![(start_id, Arc::new(membership))],
            applied: Index(index),
            ..Recovered::default()
        };
        start(recovered).unwrap().next_deadline()
    };
    assert_eq!(deadline(&[1], 1, 3), Some(NOW));
    for (voters, index, term) in [(&[1, 2][..], 1, 3), (&[1], 9, 3), (&[1], 1, 4)] {
        assert_ne!(deadline(voters, index, term), Some(NOW), "{voters:?} {index} {term}");
    }
}

/// The commit index on disk is a hint that may lag behind what the state machine has applied.
#[test]
fn the_commit_index_is_at_least_the_applied_index() {
    let core = start(Recovered { applied: Index(3), ..valid() }).unwrap();
    assert_eq!(core.status().commit_index, Index(3));
}

#[test]
fn a_log_that_lacks_acknowledged_entries_is_rejected() {
    let error = start(Recovered { applied: Index(4), ..valid() }).unwrap_err();
    assert!(matches!(error, RestoreError::AppliedBeyondLog { .. }), "{error}");

    let hard_state = HardState { commit: Index(9), ..valid().hard_state };
    let error = start(Recovered { hard_state, ..valid() }).unwrap_err();
    assert!(matches!(error, RestoreError::CommitBeyondLog { .. }), "{error}");
}

/// Pitfall D10. Entries between the applied index and the start of the log are never skipped. A
/// node with peers waits for a snapshot, and a node without peers fails to start.
#[test]
fn a_log_that_starts_after_the_state_machine_needs_a_snapshot() {
    let recovered = Recovered {
        log_start: EntryId::new(2, 1),
        term_runs: vec![EntryId::new(3, 2)],
        applied: Index(1),
        ..valid()
    };
    let alone = Membership::of_voters([(NodeId(1), "")]).into();
    let alone = Recovered { memberships: vec![(EntryId::ZERO, alone)], ..recovered.clone() };
    let error = start(alone.clone()).unwrap_err();
    assert!(matches!(error, RestoreError::LogStartsAfterApplied { .. }), "{error}");

    // The entries that added the peers may be in the corrupt range.
    let damaged = Some(Index(3)..=Index(3));
    let restore = |has_had_peers| {
        let recovered = Recovered { damaged: damaged.clone(), ..alone.clone() };
        let mut config = Config::new(NodeId(1), 7);
        config.has_had_peers = has_had_peers;
        RaftCore::new(config, recovered, NOW)
    };
    assert_eq!(restore(true).unwrap().status().needs_snapshot, Some(Index(2)));
    assert!(restore(false).is_err());
    assert_eq!(start(recovered).unwrap().status().needs_snapshot, Some(Index(2)));
}

#[test]
fn out_of_order_terms_are_rejected() {
    let runs = [
        vec![EntryId::new(1, 2), EntryId::new(3, 1)],
        vec![EntryId::new(1, 1), EntryId::new(1, 2)],
        vec![EntryId::new(1, 1), EntryId::new(4, 2)],
        vec![EntryId::new(2, 1), EntryId::new(3, 2)],
        vec![],
    ];
    for term_runs in runs {
        let shown = format!("{term_runs:?}");
        let error = start(Recovered { term_runs, ..valid() }).unwrap_err();
        assert!(matches!(error, RestoreError::TermsOutOfOrder { .. }), "{shown}: {error}");
    }
    let hard_state = HardState { term: Term(1), ..valid().hard_state };
    let error = start(Recovered { hard_state, ..valid() }).unwrap_err();
    assert!(matches!(error, RestoreError::TermsOutOfOrder { .. }), "{error}");
}

/// A node that was removed, or has not yet learned that it was added, starts and waits.
#[test]
fn a_non_member_starts_and_does_not_campaign() {
    let mut core = start(Recovered { memberships: vec![bootstrap(2..=3)], ..valid() }).unwrap();
    let mut effects = Effects::default();
    for second in 1..60 {
        let now = NOW + Duration::from_secs(second);
        core.step(now, Input::Campaign);
        core.step(now, Input::Timeout);
        core.poll(now, &mut effects);
        assert!(effects.messages.is_empty(), "a non-member campaigned: {:?}", effects.messages);
    }
    assert_eq!(core.status().term(), Term(2));
}

fn bootstrap(ids: impl IntoIterator<Item = u64>) -> (EntryId, Arc<Membership>) {
    (EntryId::ZERO, Arc::new(Membership::of_voters(ids.into_iter().map(|id| (NodeId(id), "")))))
}

#[test]
fn an_invalid_voter_count_is_rejected() {
    let error = start(Recovered { memberships: Vec::new(), ..valid() }).unwrap_err();
    assert_eq!(error, RestoreError::NoVoters);
    let error = start(Recovered { memberships: vec![bootstrap([])], ..valid() }).unwrap_err();
    assert_eq!(error, RestoreError::NoVoters);
    let error = start(Recovered { memberships: vec![bootstrap(1..=8)], ..valid() }).unwrap_err();
    assert_eq!(error, RestoreError::TooManyVoters { count: 8 });
}

#[test]
fn a_membership_inconsistent_with_the_log_is_rejected() {
    let (_, membership) = bootstrap(1..=3);
    let mut no_ids_left = Membership::clone(&membership);
    no_ids_left.next_id = NodeId(3);
    let cases = [
        vec![(EntryId::ZERO, Arc::new(no_ids_left))],
        // Beyond the end of the log; duplicated; only an uncommitted membership.
        vec![bootstrap(1..=3), (EntryId::new(4, 2), Arc::clone(&membership))],
        vec![bootstrap(1..=3), bootstrap(1..=3)],
        vec![(EntryId::new(3, 2), membership)],
    ];
    for memberships in cases {
        let shown = format!("{memberships:?}");
        let error = start(Recovered { memberships, ..valid() }).unwrap_err();
        assert!(matches!(error, RestoreError::MembershipImpossible { .. }), "{shown}: {error}");
    }
}

/// A corrupt log may end before the commit index and the applied index.
#[test]
fn a_corrupt_log_may_end_before_the_applied_index() {
    let damaged = Recovered {
        hard_state: HardState { commit: Index(9), ..valid().hard_state },
        applied: Index(8),
        damaged: Some(Index(4)..=Index(12)),
        ..valid()
    };
    let core = start(damaged).unwrap();
    let status = core.status();
    assert_eq!(status.damaged, Some(Index(4)..=Index(12)));
    assert_eq!(status.commit_index, Index(3));
    assert_eq!(status.applied_index, Index(8));
}

#[test]
fn a_corrupt_lone_voter_fails_to_start() {
    let damaged = Some(Index(4)..=Index(12));
    let memberships = vec![bootstrap(1..=1)];
    let error = start(Recovered { memberships, damaged, ..valid() }).unwrap_err();
    assert!(matches!(error, RestoreError::DamagedAlone { .. }), "{error}");
}

/// The entries that added the peers may be in the corrupt range.
#[test]
fn a_corrupt_voter_that_has_had_peers_waits_for_them() {
    let damaged = Some(Index(4)..=Index(12));
    let recovered =
        Recovered { memberships: vec![bootstrap(1..=1)], damaged: damaged.clone(), ..valid() };
    let mut config = Config::new(NodeId(1), 7);
    config.has_had_peers = true;
    let core = RaftCore::new(config, recovered, NOW).unwrap();
    assert_eq!(core.status().damaged, damaged);
}

#[test]
fn the_status_reports_the_recovered_log_size() {
    let log_sizes = vec![(Index(1), 1_000), (Index(3), 500)];
    let core = start(Recovered { log_sizes, ..valid() }).unwrap();
    assert_eq!(core.status().log_bytes, 1_500);
}

/// Generates a small, plausible number, or occasionally an extreme one.
fn any(random: &mut u64) -> u64 {
    *random = random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
    match *random >> 56 {
        0..=3 => u64::MAX,
        4..=7 => u64::MAX / 2,
        drawn => drawn % 5,
    }
}

#[test]
fn arbitrary_recovered_state_never_panics() {
    let mut random = 1;
    let mut started = 0;
    for _ in 0..100_000 {
        let has_runs = any(&mut random) < 2;
        let mut id = || EntryId::new(any(&mut random), any(&mut random));
        let recovered = Recovered {
            log_start: id(),
            last: id(),
            term_runs: if has_runs { vec![id(), id()] } else { Vec::new() },
            ..valid()
        };
        let is_damaged = any(&mut random) == 0;
        let damaged = Index(any(&mut random))..=Index(any(&mut random));
        let log_sizes = vec![
            (Index(any(&mut random)), any(&mut random)),
            (Index(any(&mut random)), any(&mut random)),
        ];
        let damaged = is_damaged.then_some(damaged);
        let recovered = Recovered { damaged, log_sizes, ..recovered };
        let hard_state = HardState {
            term: Term(any(&mut random)),
            voted_for: Some(NodeId(any(&mut random))),
            commit: Index(any(&mut random)),
        };
        let recovered = Recovered { hard_state, applied: Index(any(&mut random)), ..recovered };
        // A node that starts must also run without panicking.
        if let Ok(mut core) = start(recovered) {
            started += 1;
            let later = NOW + Duration::from_secs(3);
            core.step(later, Input::Timeout);
            core.poll(later, &mut Effects::default());
        }
    }
    assert!(100 < started, "only {started} cases started: too few are valid");
}
