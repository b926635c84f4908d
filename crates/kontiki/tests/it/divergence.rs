//! Tests that a diverged state machine is detected and its node is repaired.

use std::{
    io,
    ops::RangeInclusive,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use kontiki::{
    Bytes, Command, Entry, EntryId, Fault, Index, LogFailure, LogReader, MemberRole, Membership,
    NodeId, Raft, StateMachine,
    protocol::{Payload, Promotion},
    state::{AppliedHash, StateHash},
    unstable::{Applier, ApplierParts, ApplyEvent, ApplyJob, Comparison, Finding, Position},
};
use kontiki_raft::Apply;

use tokio::time::timeout;

use crate::support::{Cluster, WAIT_LIMIT, eventually, quick, small_log};

/// Sums the lengths of all applied commands. Skips one command on request.
#[derive(Clone, Debug, Default)]
struct Length(u64, Arc<AtomicBool>);

impl StateMachine for Length {
    type Response = u64;
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) -> u64 {
        if !self.1.swap(false, Ordering::Relaxed) {
            self.0 += command.data.len() as u64;
        }
        self.0
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(self.0.to_le_bytes().into())
    }

    fn restore(&mut self, _: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        let mut bytes = [0; 8];
        from.read_exact(&mut bytes)?;
        self.0 = u64::from_le_bytes(bytes);
        Ok(())
    }

    fn state_hash(&self) -> Option<StateHash> {
        Some(StateHash::new(1, self.0))
    }
}

async fn start(cluster: &Cluster, id: u64, machine: Length) -> Raft<Length> {
    let builder = Raft::builder(id, machine)
        .data_dir(cluster.data_dir(id))
        .bootstrap(cluster.members.clone())
        .log_options(small_log())
        .tune(quick);
    builder.start().await.unwrap()
}

async fn start_all(cluster: &Cluster) -> (Vec<Raft<Length>>, Vec<Arc<AtomicBool>>) {
    let (mut nodes, mut skips) = (Vec::new(), Vec::new());
    for &(id, _) in &cluster.members {
        let machine = Length::default();
        skips.push(Arc::clone(&machine.1));
        nodes.push(start(cluster, id, machine).await);
    }
    (nodes, skips)
}

/// n3 skips a command and takes a snapshot of the diverged state. It stops, and has the same state
/// as its peers after a restart.
#[tokio::test]
async fn a_diverged_node_stops_and_is_resynchronized() {
    let cluster = Cluster::new(3);
    let (mut nodes, skips) = start_all(&cluster).await;
    nodes[0].propose("one").await.unwrap();
    nodes[2].read(|_| ()).await.unwrap();
    skips[2].store(true, Ordering::Relaxed);
    nodes[0].propose("two").await.unwrap();
    assert_eq!(nodes[2].read(|length| length.0).await.unwrap(), 3, "n3 has skipped a command");
    nodes[2].snapshot_now().await.unwrap();

    let third = nodes.pop().unwrap();
    let fault = timeout(WAIT_LIMIT, third.stopped()).await.expect("n3 detects the divergence");
    assert!(matches!(fault, Fault::Diverged { .. }), "{fault:?}");
    let files = std::fs::read_dir(cluster.data_dir(3).join("snapshot")).unwrap();
    let kinds: Vec<_> =
        files.map(|file| file.unwrap().path().extension().unwrap().to_owned()).collect();
    assert_eq!(kinds, ["damaged"], "the operator can still back up the state");
    let third = start(&cluster, 3, Length::default()).await;
    assert_eq!(third.read(|length| length.0).await.unwrap(), 6);
    nodes[0].propose("three").await.unwrap();
    assert_eq!(nodes[1].status().await.unwrap().conflict, None);
}

/// With two members, neither state has a quorum. Both report the conflict and keep running.
#[tokio::test]
async fn two_diverged_members_report_a_conflict_and_keep_running() {
    let cluster = Cluster::new(2);
    let (nodes, skips) = start_all(&cluster).await;
    skips[1].store(true, Ordering::Relaxed);
    nodes[0].propose("one").await.unwrap();
    for node in &nodes {
        eventually("the conflict is known", || async { node.status().await.unwrap().conflict })
            .await;
    }
    nodes[1].propose("two").await.unwrap();
}

#[derive(Debug)]
struct NoLog;

impl LogReader for NoLog {
    fn read(&self, _: RangeInclusive<Index>, _: usize) -> Result<Vec<Entry>, LogFailure> {
        Err("there is no log".into())
    }
}

/// Returns the hashes of a node that applies these batches, with windows of four entries.
fn hashes(applied: u64, machine: Length, batches: &[RangeInclusive<u64>]) -> Vec<AppliedHash> {
    let position =
        Position { applied: EntryId::new(applied, 1), membership: None, has_state: true };
    let (log, sessions, snapshots) = (Arc::new(NoLog), None, None);
    let parts = ApplierParts { machine, position, log, sessions, snapshots };
    let (mut applier, mut events) = (Applier::with_window(parts, 4), Vec::new());
    for batch in batches {
        let entry = |index: u64| {
            let command = Bytes::from(vec![b'x'; usize::try_from(index).unwrap()]);
            Entry::new(EntryId::new(index, 1), Payload::Command(command))
        };
        let what = Apply::Entries(batch.clone().map(entry).collect());
        applier.step(ApplyJob::Apply { what, waiters: Vec::new() }, &mut events);
        applier.flush(&mut events);
    }
    applier.step(ApplyJob::Hash, &mut events);
    let hash = |event| match event {
        ApplyEvent::Hashed(hash) => Some(hash),
        _ => None,
    };
    events.into_iter().filter_map(hash).collect()
}

#[test]
#[expect(clippy::single_range_in_vec_init, reason = "each range is one batch")]
fn hashes_do_not_depend_on_batching() {
    let all = hashes(0, Length::default(), &[1..=10]);
    assert_eq!(all.iter().map(|hash| hash.at.get()).collect::<Vec<_>>(), [4, 8, 10]);
    assert_eq!(hashes(0, Length::default(), &[1..=1, 2..=8, 9..=9, 10..=10]), all);
    // A node that starts from a snapshot at 6 has not applied the entire second window.
    let later = hashes(6, Length(21, Arc::default()), &[7..=10]);
    assert_eq!(later, [AppliedHash { history: None, ..all[1] }, all[2]]);
    // A node that starts at the end of a window reports no history for the empty window that
    // follows.
    let still = hashes(8, Length(36, Arc::default()), &[]);
    assert_eq!(still, [AppliedHash { history: None, ..all[1] }]);
}

#[test]
fn a_skipped_command_changes_all_later_hashes() {
    let right = hashes(0, Length::default(), &[1..=4, 5..=12]);
    let machine = Length::default();
    machine.1.store(true, Ordering::Relaxed);
    let wrong = hashes(0, machine, &[1..=4, 5..=12]);
    assert!(right.iter().zip(&wrong).all(|(right, wrong)| right.state != wrong.state));
}

fn hash(at: u64, state: u64) -> AppliedHash {
    AppliedHash { at: Index(at), scheme: 1, state, history: None }
}

fn voters(count: u64) -> Membership {
    Membership::of_voters((1..=count).map(|id| (NodeId(id), "x")))
}

/// Returns the findings of n1, whose state hash at index 5 is 7, given these reports from its
/// peers.
fn finds(membership: &Membership, others: &[(u64, AppliedHash)]) -> (bool, bool) {
    let mut comparison = Comparison::new(NodeId(1));
    comparison.hear(NodeId(1), [hash(5, 7)]);
    for &(id, hash) in others {
        comparison.hear(NodeId(id), [hash]);
    }
    let mut has_diverged = false;
    for _ in 0..10 {
        let findings = comparison.turn(Index(5), membership);
        has_diverged |= findings.contains(&Finding::Diverged(Index(5)));
    }
    (has_diverged, comparison.conflict().is_some())
}

#[test]
fn a_quorum_of_voters_is_authoritative() {
    let (well, diverged, conflict) = ((false, false), (true, false), (false, true));
    let (same, other, third) = (hash(5, 7), hash(5, 8), hash(5, 9));
    assert_eq!(finds(&voters(3), &[]), well);
    assert_eq!(finds(&voters(3), &[(2, same), (3, other)]), well);
    assert_eq!(finds(&voters(3), &[(2, other), (3, other)]), diverged);
    assert_eq!(finds(&voters(3), &[(2, other)]), conflict, "n3 is down");
    assert_eq!(finds(&voters(3), &[(2, other), (3, third)]), conflict);
    assert_eq!(finds(&voters(2), &[(2, other)]), conflict);
    assert_eq!(finds(&voters(3), &[(2, other), (4, other)]), conflict, "n4 was removed");
    let unlike = AppliedHash { scheme: 2, ..other };
    assert_eq!(finds(&voters(3), &[(2, unlike), (3, unlike)]), well, "different hash schemes");
    assert_eq!(finds(&voters(3), &[(2, hash(4, 8)), (3, hash(6, 8))]), well, "different indexes");

    let mut learners = voters(4);
    for member in &mut learners.members[2..] {
        member.role = MemberRole::Learner { promotion: Promotion::ByHand };
    }
    assert_eq!(finds(&learners, &[(3, other), (4, other)]), conflict, "learners do not count");
    let of_past = |history| AppliedHash { history: Some(history), ..same };
    assert_eq!(
        finds(&voters(3), &[(2, of_past(1)), (3, of_past(1))]),
        well,
        "the local window is incomplete"
    );
}

/// n3 was down when n1 and n2 detected their conflict. It returns with the same state as n1.
#[test]
fn a_conflict_ends_when_a_quorum_agrees_later() {
    let (voters, mut comparison) = (voters(3), Comparison::new(NodeId(1)));
    comparison.hear(NodeId(1), [hash(5, 7)]);
    comparison.hear(NodeId(2), [hash(5, 8)]);
    for _ in 0..5 {
        assert_eq!(comparison.conflict(), None);
        comparison.turn(Index(5), &voters);
    }
    assert_eq!(comparison.conflict(), Some(Index(5)));
    comparison.hear(NodeId(1), [hash(6, 9)]);
    comparison.hear(NodeId(3), [hash(6, 9)]);
    comparison.turn(Index(6), &voters);
    assert_eq!(comparison.conflict(), None);
}

/// Idle members hash the same index and broadcast the result. The broadcast is repeated in case it
/// was lost.
#[test]
fn idle_members_compare_their_hashes() {
    let (voters, mut comparison) = (voters(3), Comparison::new(NodeId(1)));
    assert_eq!(comparison.turn(Index(5), &voters), []);
    assert_eq!(comparison.turn(Index(5), &voters), [Finding::Hash]);
    comparison.hear(NodeId(1), [hash(5, 7)]);
    let tell = [Finding::Tell(vec![hash(5, 7)])];
    assert_eq!(comparison.turn(Index(5), &voters), tell);
    let later: Vec<_> = (0..20).map(|_| comparison.turn(Index(5), &voters)).collect();
    assert_eq!(later.iter().filter(|findings| **findings == tell).count(), 2, "{later:?}");
    assert_eq!(comparison.turn(Index(6), &voters), [], "the applied index is still advancing");
}
