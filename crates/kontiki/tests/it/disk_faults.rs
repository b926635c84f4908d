//! Tests full, corrupt and rolled-back disks, lease reads and batched proposals.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use kontiki::{
    Compaction, Fault, ProposeError, Raft, ReadError, ReadMode, RealDisk, Rejection, Role,
    storage::DiskFile,
};
use kontiki_test_support::{DiskHooks, HookedDisk};

use crate::support::{Cluster, List, WAIT_LIMIT, eventually, leader};

/// No file can be created or extended while the flag is set.
#[derive(Debug, Default)]
struct FullDisk(AtomicBool);

impl FullDisk {
    fn check(&self) -> io::Result<()> {
        let is_full = self.0.load(Ordering::Relaxed);
        if is_full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

impl DiskHooks for FullDisk {
    fn before_create(&self, _: &Path) -> io::Result<()> {
        self.check()
    }

    fn write_at(&self, file: &dyn DiskFile, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if file.len()? < offset + u64::try_from(bytes.len()).unwrap() {
            self.check()?;
        }
        file.write_at(offset, bytes)
    }
}

async fn start_on_hooked_disk(cluster: &Cluster, id: u64) -> (Raft<List>, Arc<FullDisk>) {
    let hooks = Arc::new(FullDisk::default());
    let disk = HookedDisk::new(RealDisk, Arc::clone(&hooks));
    (cluster.builder(id).disk(disk).start().await.unwrap(), hooks)
}

/// Pitfall D14: on a full disk, writes are rejected with a specific error and reads continue.
/// Writes resume once space is available, and no acknowledged write is lost.
#[tokio::test]
async fn a_full_disk_rejects_writes_and_serves_reads_until_space_is_freed() {
    let cluster = Cluster::new(1);
    let (node, disk) = start_on_hooked_disk(&cluster, 1).await;
    node.propose("first").await.unwrap();
    disk.0.store(true, Ordering::Relaxed);
    // The existing segments fill up first, and then a command waits for space.
    eventually("the disk is full", || async {
        let attempt = node.propose(vec![1; 50_000]);
        let result = tokio::time::timeout(Duration::from_millis(500), attempt).await;
        (!matches!(result, Ok(Ok(_)))).then_some(())
    })
    .await;
    eventually("the status reports the full disk", || async {
        node.status().await.unwrap().is_storage_full.then_some(())
    })
    .await;
    let error = node.propose("rejected").await.unwrap_err();
    assert!(matches!(error, ProposeError::Rejected(Rejection::NoSpace)), "{error:?}");
    let acknowledged = node.read(|list| list.0.len()).await.unwrap();

    disk.0.store(false, Ordering::Relaxed);
    eventually("space is available", || async {
        let status = node.status().await.unwrap();
        (!status.is_storage_full).then_some(())
    })
    .await;
    node.propose("last").await.unwrap();
    let list = node.read(|list| list.0.clone()).await.unwrap();
    assert!(acknowledged < list.len());
    assert_eq!(list.last().unwrap(), b"last");
    node.shutdown().await.unwrap();
    let node = cluster.start(1).await;
    assert_eq!(node.read(|list| list.0.clone()).await.unwrap(), list);
}

/// Three nodes, each on a disk that can be made full.
async fn start_three(cluster: &Cluster) -> (Vec<Raft<List>>, Vec<Arc<FullDisk>>) {
    let (mut nodes, mut disks) = (Vec::new(), Vec::new());
    for id in 1..=3 {
        let (node, disk) = start_on_hooked_disk(cluster, id).await;
        nodes.push(node);
        disks.push(disk);
    }
    (nodes, disks)
}

/// A leader with a full disk transfers leadership to a node that has space.
#[tokio::test]
async fn a_leader_with_a_full_disk_transfers_leadership() {
    let cluster = Cluster::new(3);
    let (nodes, disks) = start_three(&cluster).await;
    let old = leader(&nodes).await;
    nodes[old].propose("before").await.unwrap();
    disks[old].0.store(true, Ordering::Relaxed);
    let id = nodes[old].identity().id;
    let other = nodes[(old + 1) % 3].clone();
    eventually("another node is the leader", || async {
        // Until the transfer, proposals either wait or are rejected.
        let attempt = other.propose(vec![1; 50_000]);
        drop(tokio::time::timeout(Duration::from_millis(200), attempt).await);
        let leader = other.watch().borrow().leader;
        leader.is_some_and(|leader| leader != id).then_some(())
    })
    .await;
    other.propose("after").await.unwrap();
}

/// A follower has no space for entries when the leader crashes. Its vote needs no space, and
/// without it no leader could be elected until space is freed.
#[tokio::test]
async fn a_full_disk_does_not_delay_votes() {
    let cluster = Cluster::new(3);
    let (mut nodes, disks) = start_three(&cluster).await;
    // The first handshake with a peer needs disk space. Replicating to both peers completes it.
    let full = leader(&nodes).await;
    for node in &nodes {
        node.propose("before").await.unwrap();
    }
    let old = (full + 1) % 3;
    nodes[full].transfer_leadership(Some(nodes[old].identity().id)).await.unwrap();
    disks[full].0.store(true, Ordering::Relaxed);
    eventually("entries wait for space", || async {
        nodes[old].propose(vec![1; 50_000]).await.unwrap();
        let status = nodes[full].status().await.unwrap();
        (status.is_storage_full && status.durable_index < status.last.index).then_some(())
    })
    .await;

    drop(nodes.swap_remove(old)); // without a graceful shutdown
    let rest = nodes;
    let full = rest.iter().position(|node| node.identity().id.get() == full as u64 + 1).unwrap();
    let new = 1 - full;
    // On a busy machine, the node with the full disk may win first. It then transfers leadership.
    eventually("the node with free space is the leader", || async {
        (rest[new].watch().borrow().role == Role::Leader).then_some(())
    })
    .await;
    let waiting = rest[full].status().await.unwrap();
    assert!(waiting.durable_index < waiting.last.index, "the entries still wait");

    disks.iter().for_each(|disk| disk.0.store(false, Ordering::Relaxed));
    let result = rest[new].propose("after").await.unwrap();
    eventually("the node has all entries", || async {
        let status = rest[full].status().await.unwrap();
        (result.at.index <= status.durable_index).then_some(())
    })
    .await;
}

/// Returns the log segment that contains `needle`, and the offset. A few records are written
/// masked, and cannot be found.
fn segment(cluster: &Cluster, id: u64, needle: &[u8]) -> Option<(PathBuf, usize)> {
    for file in fs::read_dir(cluster.data_dir(id).join("wal")).unwrap() {
        let path = file.unwrap().path();
        let bytes = fs::read(&path).unwrap();
        let found = bytes.windows(needle.len()).position(|window| window == needle);
        if let Some(at) = found {
            return Some((path, at));
        }
    }
    None
}

/// A byte is corrupted in an entry that a follower has acknowledged. The follower reports this, and
/// does not count toward quorums until the leader has restored the entries.
#[tokio::test]
async fn a_corrupt_log_is_repaired_from_peers() {
    let cluster = Cluster::new(3);
    let mut nodes = cluster.start_all().await;
    leader(&nodes).await;
    for count in 0..100 {
        nodes[0].propose(format!("number {count:04} of them")).await.unwrap();
    }
    let victim = nodes.remove((leader(&nodes).await + 1) % 3);
    let id = victim.identity().id.get();
    eventually("the node has all entries", || async {
        let len = victim.read_stale(|list| list.0.len()).await.unwrap();
        (len == 100).then_some(())
    })
    .await;
    victim.shutdown().await.unwrap();

    let needles = (50..60).map(|count| format!("number {count:04} of them"));
    let mut found = needles.filter_map(|needle| segment(&cluster, id, needle.as_bytes()));
    let (path, at) = found.next().expect("a segment contains the needle");
    let mut bytes = fs::read(&path).unwrap();
    bytes[at] ^= 0x10;
    fs::write(&path, bytes).unwrap();

    let victim = cluster.start(id).await;
    let mut files = fs::read_dir(cluster.data_dir(id).join("wal")).unwrap();
    let is_quarantined = |name: String| name.contains("damaged");
    assert!(files.any(|file| is_quarantined(file.unwrap().file_name().into_string().unwrap())));
    eventually("the log is repaired", || async {
        let status = victim.status().await.unwrap();
        let len = victim.read_stale(|list| list.0.len()).await.unwrap();
        (status.damaged.is_none() && len == 100).then_some(())
    })
    .await;
    // The repaired node counts toward the quorum again. With one peer stopped, every write needs
    // it.
    let gone = nodes.remove((leader(&nodes).await + 1) % 2);
    gone.shutdown().await.unwrap();
    eventually("the repaired node completes a quorum", || async {
        victim.propose("more").await.ok()
    })
    .await;
    victim.shutdown().await.unwrap();
    // No corruption remains after a restart.
    let victim = cluster.start(id).await;
    assert_eq!(victim.status().await.unwrap().damaged, None);
    // Only one node was running during the restart.
    let list = eventually("the quorum is restored", || async {
        match victim.read(|list| list.0.clone()).await {
            Err(ReadError::Rejected(Rejection::NoQuorum)) => None,
            result => Some(result.unwrap()),
        }
    })
    .await;
    assert_eq!(list[50], b"number 0050 of them");
}

/// A follower's data directory is rolled back to an older copy, as by restoring a virtual machine
/// snapshot. The leader knows what the follower had acknowledged, and repairs it like a corrupt
/// log.
#[tokio::test]
async fn a_rolled_back_data_directory_is_resynchronized() {
    let cluster = Cluster::new(3);
    let mut nodes = cluster.start_all().await;
    let at = leader(&nodes).await;
    let victim = nodes.remove((at + 1) % 3);
    let id = victim.identity().id.get();
    nodes[0].propose("before").await.unwrap();
    eventually_has(&victim, 1).await;
    victim.shutdown().await.unwrap();
    let (dir, copy) = (cluster.data_dir(id), cluster.dir.path().join("copy"));
    copy_dir(&dir, &copy);

    let victim = cluster.start(id).await;
    for _ in 0..50 {
        nodes[0].propose("after").await.unwrap();
    }
    eventually_has(&victim, 51).await;
    victim.shutdown().await.unwrap();
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(&copy, &dir).unwrap();

    let victim = cluster.start(id).await;
    eventually("the node is resynchronized", || async {
        let status = victim.status().await.unwrap();
        let len = victim.read_stale(|list| list.0.len()).await.unwrap();
        // A leader skips a million terms only to readmit a node with a corrupt log.
        let is_readmitted = 1 << 20 < status.soft_state.term.get() && status.damaged.is_none();
        (is_readmitted && len == 51).then_some(())
    })
    .await;
}

/// Two of three nodes are rolled back, which exceeds the cluster's fault tolerance. They elect a
/// leader that lacks acknowledged entries. The third node still has those entries, and stops.
#[tokio::test]
async fn a_node_stops_if_its_peers_have_lost_committed_entries() {
    let cluster = Cluster::new(3);
    let (dir, copy) =
        (|id| cluster.data_dir(id), |id| cluster.dir.path().join(format!("{id}-copy")));
    let nodes = cluster.start_all().await;
    nodes[0].propose("before").await.unwrap();
    shut_down(nodes).await;
    for id in [2, 3] {
        copy_dir(&dir(id), &copy(id));
    }
    let nodes = cluster.start_all().await;
    for _ in 0..5 {
        nodes[0].propose("lost").await.unwrap();
    }
    let first = nodes[0].watch();
    shut_down(nodes).await;
    let lost_term = first.borrow().term;
    for id in [2, 3] {
        fs::remove_dir_all(dir(id)).unwrap();
        fs::rename(copy(id), dir(id)).unwrap();
    }
    // The two nodes may reuse the same terms. In a later term, the entries are guaranteed to have
    // different IDs, and the first node cannot win an election.
    let _others = loop {
        let others = vec![cluster.start(2).await, cluster.start(3).await];
        if lost_term < others[0].propose("after").await.unwrap().at.term {
            break others;
        }
        shut_down(others).await;
    };
    let node = cluster.start(1).await;
    let fault = tokio::time::timeout(WAIT_LIMIT, node.stopped()).await.expect("the node stops");
    assert!(matches!(fault, Fault::Contradicted { .. }), "{fault}");
    assert!(fault.to_string().contains("back up its data directory first"), "{fault}");
}

async fn shut_down(nodes: Vec<Raft<List>>) {
    for node in nodes {
        node.shutdown().await.unwrap();
    }
}

async fn eventually_has(node: &Raft<List>, count: usize) {
    eventually("the node has all entries", || async {
        let len = node.read_stale(|list| list.0.len()).await.unwrap();
        (len == count).then_some(())
    })
    .await;
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for file in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(file.file_name());
        if file.file_type().unwrap().is_dir() {
            copy_dir(&file.path(), &to);
        } else {
            fs::copy(file.path(), to).unwrap();
        }
    }
}

/// Pitfall R4.
#[tokio::test]
async fn lease_reads_are_current_and_the_status_reports_the_lease() {
    let cluster = Cluster::new(3);
    let mut nodes: Vec<Raft<List>> = Vec::new();
    for id in 1..=3 {
        nodes.push(cluster.builder(id).lease_reads(500).start().await.unwrap());
    }
    let at = leader(&nodes).await;
    for count in 1..=50usize {
        nodes[count % 3].propose("x").await.unwrap();
        let reader = &nodes[(count + 1) % 3];
        let len = reader.read_with(ReadMode::Lease, |list| list.0.len()).await.unwrap();
        assert_eq!(len, count);
    }
    let status = nodes[at].status().await.unwrap();
    let lease = status.lease_until.expect("a leader with a quorum holds a lease");
    assert!(status.now < lease);
    nodes[at].read_barrier_with(ReadMode::Lease).await.unwrap();
    let mut watch = nodes[at].watch_status().await.unwrap();
    nodes[at].propose("seen").await.unwrap();
    let target = nodes[at].status().await.unwrap().last.index;
    watch.wait_for(|status| target <= status.applied_index).await.unwrap();
    for other in (0..3).filter(|other| *other != at) {
        let id = nodes[other].identity().id;
        eventually("no follower lags", || async {
            (nodes[at].status().await.unwrap().lag(id) == Some(0)).then_some(())
        })
        .await;
    }
}

/// A batch of commands uses one message, and each command has its own result.
#[tokio::test]
async fn propose_many_returns_one_result_per_command() {
    let cluster = Cluster::new(3);
    let compaction = Compaction::default();
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let tune = |config: &mut kontiki::Config| config.entry_bytes_max = 100;
        nodes.push(cluster.builder(id).compaction(compaction).tune(tune).start().await.unwrap());
    }
    let at = leader(&nodes).await;
    let mut commands: Vec<Vec<u8>> = (0..200u8).map(|count| vec![count; 20]).collect();
    commands.insert(100, vec![0; 101]);
    let results = nodes[at].propose_many(commands).await;
    assert_eq!(results.len(), 201);
    for (number, result) in (0..201usize).zip(results) {
        match result {
            Ok(applied) => assert_eq!(applied.response, number + usize::from(number < 100)),
            Err(error) => {
                let too_large = ProposeError::Rejected(Rejection::TooLarge { bytes_max: 100 });
                assert_eq!((number, error.to_string()), (100, too_large.to_string()));
            }
        }
    }
    let sizes = nodes[at].read(|list| list.0.iter().map(Vec::len).sum::<usize>()).await.unwrap();
    assert_eq!(sizes, 200 * 20);
}
