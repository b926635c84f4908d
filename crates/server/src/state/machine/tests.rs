//! Tests of the state machine at the start and the end of its node.

use std::io::{ErrorKind, Read as _};

use kontiki::{
    Change, Config, RealDisk, Recovered, StoreId, clock::Timestamp, health::NodeIdentity,
    storage::HardState, unstable::RaftCore,
};
use kontiki_store::{PutRequest, Request, RestoreError, StoreOptions};
use tempfile::TempDir;

use super::*;
use crate::{
    config::{ServerConfig, options::ServerOptions},
    environment::System,
};

const ME: NodeId = NodeId(1);

fn machine_in(dir: &TempDir) -> KvMachine {
    let store = Arc::new(Store::open(dir.path(), StoreOptions::default()).unwrap());
    let registry = MemberRegistry::new(&[], "t", "a", false);
    registry.recall(ME, &with_me());
    let readiness = Readiness::open(Arc::new(RealDisk), dir.path().to_owned(), &store).unwrap();
    let options = ServerOptions::default();
    let reserve = Reserve::new(Arc::new(RealDisk), dir.path().to_owned(), &options);
    let settings = Settings::new(&ServerConfig::default(), &options);
    let tokens = Tokens::new(&options).unwrap();
    KvMachine::new(&System::current(), &settings, store, registry, readiness, reserve, tokens)
}

fn with_me() -> Membership {
    Membership::of_voters([(ME, "a:2380"), (NodeId(2), "b:2380")])
}

fn without_me() -> Membership {
    Membership::of_voters([(NodeId(2), "b:2380")])
}

fn entry(index: u64) -> EntryId {
    EntryId::new(index, 1)
}

#[tokio::test]
async fn the_log_is_recycled_only_above_the_level_of_the_previous_release() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = machine_in(&dir);
    assert!(!machine.allows_log_recycling());
    for (level, is_allowed) in [(6, false), (features::LOG_RECYCLING, true)] {
        let mut membership = with_me();
        let registry = &machine.registry;
        for (member, mut record) in membership.members.iter_mut().zip(registry.read(&with_me())) {
            record.cluster_level.level = level;
            let Change::Update { context, .. } = registry.update(&record) else { panic!() };
            member.context = context;
        }
        machine.membership_changed(entry(level), &membership);
        assert_eq!(machine.allows_log_recycling(), is_allowed);
    }
}

/// Reports the start of a node whose log has `memberships` after the initial one.
fn start(machine: &KvMachine, memberships: &[(u64, Membership)], commit: u64) {
    let later = memberships.iter().map(|(index, it)| (entry(*index), Arc::new(it.clone())));
    let last = entry(20);
    let recovered = Recovered {
        hard_state: HardState { term: last.term, voted_for: None, commit: Index(commit) },
        term_runs: vec![entry(1)],
        last,
        memberships: [(EntryId::ZERO, Arc::new(with_me()))].into_iter().chain(later).collect(),
        ..Recovered::default()
    };
    let mut config = Config::new(ME, 0);
    config.has_had_peers = true;
    let core = RaftCore::new(config, recovered, Timestamp(0)).unwrap();
    let identity = NodeIdentity { id: ME, cluster: 7, store: StoreId(1) };
    let status = Status::new(identity, Timestamp(0), core.status());
    machine.on_node_started(ME, identity.cluster, &status);
}

/// The rebuild has written entry 8. The node may apply entry 5 before or after its start is reported.
#[tokio::test]
async fn a_removal_that_a_rebuild_has_reversed_does_not_stop_the_member() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = machine_in(&dir);
    machine.membership_changed(entry(5), &without_me());
    assert!(!machine.registry.is_removed(), "the log is not known yet");
    start(&machine, &[(5, without_me()), (8, with_me()), (12, with_me())], 8);
    assert!(!machine.registry.is_removed());
    machine.membership_changed(entry(5), &without_me());
    assert!(!machine.registry.is_removed());
    machine.membership_changed(entry(8), &with_me());
    machine.membership_changed(entry(15), &without_me());
    assert!(machine.registry.is_removed(), "the new cluster can remove the member");
}

#[tokio::test]
async fn a_replayed_removal_that_the_latest_membership_confirms_stops_the_member() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = machine_in(&dir);
    machine.membership_changed(entry(5), &without_me());
    start(&machine, &[(5, without_me()), (8, without_me())], 5);
    assert!(machine.registry.is_removed());
}

#[tokio::test]
async fn a_removal_that_replaces_an_uncommitted_membership_stops_the_member() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = machine_in(&dir);
    start(&machine, &[(8, with_me())], 4);
    machine.membership_changed(EntryId::new(6, 2), &without_me());
    assert!(machine.registry.is_removed());
}

/// A shutdown cancels a restore by failing its reads.
#[tokio::test]
async fn a_canceled_restore_leaves_a_store_that_closes_and_restores_again() {
    struct Canceled;

    impl io::Read for Canceled {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::Error::other("canceled"))
        }
    }

    let put = |machine: &KvMachine, index| {
        let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
        machine.store.apply(&[(index, 1, Request::Put(put))], (index, 1)).unwrap();
    };
    let leader_dir = tempfile::tempdir().unwrap();
    let mut leader = machine_in(&leader_dir);
    (1..=3).for_each(|index| put(&leader, index));
    let mut snapshot = Vec::new();
    leader.snapshot().unwrap().write_to(&mut snapshot).unwrap();

    for length in [0, snapshot.len() / 2, snapshot.len()] {
        let dir = tempfile::tempdir().unwrap();
        let mut machine = machine_in(&dir);
        put(&machine, 1);
        machine.restore(entry(3), &mut snapshot[..length].chain(Canceled)).unwrap_err();
        machine.store.finish().unwrap();
        drop(machine);
        let mut machine = machine_in(&dir);
        assert_eq!(machine.durable_applied(), Some(Index(1)));
        machine.restore(entry(3), &mut &snapshot[..]).unwrap();
        assert_eq!(machine.store.revision(), leader.store.revision());
    }
}

#[test]
fn a_restore_error_preserves_its_kind_and_corruption_details() {
    let full = Arc::new(io::Error::from(ErrorKind::StorageFull));
    let full = Fatal::Io { op: "restore", source: full };
    assert_eq!(io::Error::from(RestoreError::Fatal(full)).kind(), ErrorKind::StorageFull);
    let corrupt = Fatal::Corrupt { file: "1.seg".into(), offset: 7, what: String::new() };
    assert!(repair::damage_in(&io::Error::from(RestoreError::Fatal(corrupt))).is_some());
    let other = io::Error::from(RestoreError::Truncated);
    assert!(repair::damage_in(&other).is_none());
    assert_eq!(other.kind(), ErrorKind::Other);
}

#[tokio::test]
async fn the_first_write_of_a_term_is_dated_apart_from_replayed_ones() {
    let dir = TempDir::new().unwrap();
    let mut machine = machine_in(&dir);
    let tracker = Arc::new(ArchiveTracker::new(&machine.env));
    machine.archive = Some(Arc::clone(&tracker));
    tracker.on_election(2);
    let put = Request::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
    let data = &put.encode().into();
    let commands = [(1, 1), (2, 1), (4, 2)]
        .map(|(index, term)| Command { id: EntryId::new(index, term), data });
    let mut replies = 0;
    let batch = Batch { commands: &commands, upto: EntryId::new(5, 2) };
    machine.apply_batch(batch, &mut |_| replies += 1).unwrap();
    assert_eq!(replies, 3);
    let marks = tracker.due_marks(0, &tracker.clock());
    let bounds: Vec<_> =
        marks.iter().map(|it| (it.upto.index, 0 < it.label.not_before())).collect();
    assert_eq!(bounds, [(2, false), (5, true)]);
}
