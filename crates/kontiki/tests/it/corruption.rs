//! Tests nodes whose corrupt log has lost a membership that the state machine has already applied.

use std::{
    fs, io,
    sync::{Arc, Mutex},
};

use kontiki::{
    Batch, Bytes, Change, ChangeSet, Command, EntryId, Index, Membership, Raft, SnapshotError,
    StartError, StateMachine, protocol::RestoreError,
};

use crate::{
    faults::Durable,
    support::{Cluster, List, WAIT_LIMIT, eventually, free_address, leader, quick, small_log},
};

/// Flips one bit in the entry that contains `needle`.
pub(crate) fn flip(cluster: &Cluster, id: u64, needle: &[u8]) {
    for file in fs::read_dir(cluster.data_dir(id).join("wal")).unwrap() {
        let path = file.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        let found = bytes.windows(needle.len()).position(|window| window == needle);
        if let Some(at) = found {
            bytes[at] ^= 0x10;
            return fs::write(&path, bytes).unwrap();
        }
    }
    panic!("no segment contains the needle");
}

/// Zeroes the last written block of a stopped node's log.
fn zero_last_block(cluster: &Cluster, id: u64) {
    let files = fs::read_dir(cluster.data_dir(id).join("wal")).unwrap();
    let paths = files.map(|file| file.unwrap().path());
    let path = paths.filter(|path| path.extension().is_some_and(|end| end == "wal")).max().unwrap();
    let mut bytes = fs::read(&path).unwrap();
    let last = bytes.iter().rposition(|&byte| byte != 0).unwrap();
    bytes[last - last % 4096..].fill(0);
    fs::write(path, bytes).unwrap();
}

async fn count_to(node: &Raft<List>, count: usize) {
    for expected in 1..=count {
        assert_eq!(node.propose("one more").await.unwrap().response, expected);
    }
}

#[tokio::test]
async fn a_sole_member_refuses_a_log_whose_last_block_was_zeroed_after_a_shutdown() {
    let cluster = Cluster::new(1);
    // A start records the end too, so the last block must have only writes that follow it.
    cluster.start(1).await.shutdown().await.unwrap();
    let node = cluster.start(1).await;
    count_to(&node, 100).await;
    node.shutdown().await.unwrap();

    zero_last_block(&cluster, 1);
    for _ in 0..2 {
        match cluster.builder(1).start().await {
            Ok(node) => panic!("the count is {}", node.propose("").await.unwrap().response - 1),
            Err(StartError::Restore(RestoreError::DamagedAlone { .. })) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

#[tokio::test]
async fn a_zeroed_last_block_is_repaired_from_the_peers() {
    let cluster = Cluster::new(3);
    let nodes = cluster.start_all().await;
    leader(&nodes).await;
    count_to(&nodes[0], 5).await;
    for node in nodes {
        node.shutdown().await.unwrap();
    }
    zero_last_block(&cluster, 1);
    let first = cluster.start(1).await;
    assert!(first.status().await.unwrap().damaged.is_some());
    let _peers = [cluster.start(2).await, cluster.start(3).await];
    is_repaired(&first).await;
    assert_eq!(first.propose("one more").await.unwrap().response, 6);
}

/// All peers were removed, so none can restore the lost entries. The node reports an error instead
/// of waiting for them.
#[tokio::test]
async fn a_sole_member_does_not_wait_for_removed_peers() {
    let cluster = Cluster::new(1);
    let node = cluster.start(1).await;
    let address = free_address();
    let (to, context) = ((*address).into(), Bytes::new());
    let add = Change::AddLearner { address: to, context, auto_promote: true };
    let (added, second) = tokio::join!(
        node.change_membership_and_wait(ChangeSet::one(add), WAIT_LIMIT),
        Raft::joiner(List::default())
            .data_dir(cluster.dir.path().join("second"))
            .listen(&address)
            .join([cluster.members[0].1.clone()])
            .tune(quick)
            .start(),
    );
    assert_eq!(added.unwrap().voters().count(), 2);
    let second = second.unwrap();
    let peers = cluster.data_dir(1).join("peers");
    let before = fs::metadata(&peers).unwrap().len();
    let remove = ChangeSet::one(Change::Remove(second.identity().id));
    node.change_membership(remove).await.unwrap();
    for count in 0..20 {
        node.propose(format!("number {count:04} of them")).await.unwrap();
    }
    eventually("the log is purged", || async {
        (fs::metadata(&peers).unwrap().len() < before).then_some(())
    })
    .await;
    node.shutdown().await.unwrap();
    flip(&cluster, 1, b"number 0010 of them");
    let alone = cluster.builder(1).start().await;
    let is_told = matches!(alone, Err(StartError::Restore(RestoreError::DamagedAlone { .. })));
    assert!(is_told, "{alone:?}");
}

/// A fourth member, which never runs.
fn one_more() -> ChangeSet {
    let address = free_address().as_str().into();
    ChangeSet::one(Change::AddLearner { address, context: Bytes::new(), auto_promote: false })
}

pub(crate) async fn is_repaired<S: StateMachine>(node: &Raft<S>) {
    eventually("the log is repaired", || async {
        node.status().await.unwrap().damaged.is_none().then_some(())
    })
    .await;
}

/// n1 has entries `1..=30` and a snapshot of them. The fourth member was added around entry 20. The
/// log is corrupted and truncated at entry 10, where the cluster has three members. The next
/// snapshot must not record three members, or a node that installs it could be elected with two
/// votes.
#[tokio::test]
async fn a_snapshot_after_a_repair_has_the_applied_membership() {
    let cluster = Cluster::new(3);
    let mut nodes = cluster.start_all().await;
    leader(&nodes).await;
    for count in 0..20 {
        nodes[0].propose(format!("number {count:04} of them")).await.unwrap();
    }
    nodes[0].change_membership(one_more()).await.unwrap();
    nodes[0].propose("later").await.unwrap();
    assert_eq!(nodes[0].snapshot_now().await.unwrap().membership.members.len(), 4);

    nodes.remove(0).shutdown().await.unwrap();
    flip(&cluster, 1, b"number 0010 of them");
    let first = cluster.start(1).await;
    is_repaired(&first).await;
    first.propose("and on").await.unwrap();
    let after = first.snapshot_now().await.unwrap();
    assert_eq!(after.membership.members.len(), 4, "{after:?}");
}

/// A persistent state machine that records the size of each membership that it is notified of.
#[derive(Clone, Default)]
struct MembershipRecorder(Durable, Arc<Mutex<Vec<usize>>>);

impl StateMachine for MembershipRecorder {
    type Response = usize;
    type Snapshot = Vec<u8>;

    fn apply(&mut self, _: Command<'_>) -> usize {
        unreachable!("commands are only applied in batches")
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        self.0.snapshot()
    }

    fn restore(&mut self, at: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        self.0.restore(at, from)
    }

    fn durable_applied(&self) -> Option<Index> {
        self.0.durable_applied()
    }

    fn apply_batch(&mut self, batch: Batch<'_>, respond: &mut dyn FnMut(usize)) -> io::Result<()> {
        self.0.apply_batch(batch, respond)
    }

    fn membership_changed(&mut self, _: EntryId, membership: &Membership) {
        self.1.lock().unwrap().push(membership.members.len());
    }
}

/// While its log is corrupt, a node reports no membership to the state machine and records none in
/// a snapshot. It learns the membership once the entries are repaired, even without new writes.
#[tokio::test]
async fn the_membership_is_unknown_until_a_corrupt_log_is_repaired() {
    let cluster = Cluster::new(3);
    let machines: Vec<MembershipRecorder> = (0..3).map(|_| MembershipRecorder::default()).collect();
    let start = |id: u64| {
        let machine = machines[usize::try_from(id).unwrap() - 1].clone();
        Raft::builder(id, machine)
            .data_dir(cluster.data_dir(id))
            .bootstrap(cluster.members.clone())
            .log_options(small_log())
            .tune(quick)
            .start()
    };
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(start(id).await.unwrap());
    }
    leader(&nodes).await;
    for count in 0..20 {
        nodes[0].propose(format!("number {count:04} of them")).await.unwrap();
    }
    nodes[0].change_membership(one_more()).await.unwrap();
    nodes[0].propose("later").await.unwrap();
    for node in nodes {
        node.shutdown().await.unwrap();
    }
    flip(&cluster, 1, b"number 0010 of them");
    let recorded = &machines[0].1;
    recorded.lock().unwrap().clear();

    let first = start(1).await.unwrap();
    assert!(first.status().await.unwrap().damaged.is_some());
    let error = first.snapshot_now().await.unwrap_err();
    assert!(matches!(error, SnapshotError::Failed(_)), "{error:?}");
    assert_eq!(*recorded.lock().unwrap(), [0; 0]);

    let _second = start(2).await.unwrap();
    let _third = start(3).await.unwrap();
    is_repaired(&first).await;
    eventually("the membership is reported", || async {
        recorded.lock().unwrap().first().copied()
    })
    .await;
    assert_eq!(recorded.lock().unwrap()[0], 4);
    assert_eq!(first.snapshot_now().await.unwrap().membership.members.len(), 4);
}
