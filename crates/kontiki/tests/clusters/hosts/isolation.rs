//! Slow snapshots, blocked state machines and hung peers do not delay a host's other work.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    time::Duration,
};

use kontiki::{
    Command, Compaction, EntryId, GroupError, Host, Raft, RealDisk, SnapshotWriter, StateMachine,
};
use kontiki_test_support::{DiskHooks, HookedDisk};
use tokio::time::timeout;

use super::{Hosts, replica};
use crate::support::{List, WAIT_LIMIT, eventually};

/// Blocks threads until its sender is dropped.
#[derive(Debug)]
struct Gate(Mutex<mpsc::Receiver<()>>);

impl Gate {
    fn new() -> (mpsc::Sender<()>, Self) {
        let (sender, receiver) = mpsc::channel();
        (sender, Self(Mutex::new(receiver)))
    }

    fn wait(&self) {
        self.0.lock().unwrap().recv().unwrap_err();
    }
}

struct Snapshots {
    gate: Gate,
    captured: AtomicUsize,
    writing: AtomicUsize,
    written: AtomicUsize,
}

/// A state machine whose snapshots wait at a gate, and also its snapshot.
#[derive(Clone)]
struct Gated(Arc<Snapshots>);

impl StateMachine for Gated {
    type Response = ();
    type Snapshot = Self;

    fn apply(&mut self, _: Command<'_>) {}

    fn snapshot(&mut self) -> io::Result<Self> {
        self.0.captured.fetch_add(1, Ordering::SeqCst);
        Ok(self.clone())
    }

    fn restore(&mut self, _: EntryId, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotWriter for Gated {
    fn write_to(self, to: &mut dyn io::Write) -> io::Result<()> {
        self.0.writing.fetch_add(1, Ordering::SeqCst);
        self.0.gate.wait();
        to.write_all(b"state")?;
        self.0.written.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
}

/// Starts a host whose groups `1..=count` have each requested a snapshot that waits at the gate.
async fn blocked_snapshots(cluster: &Hosts, count: u64, gate: Gate) -> (Host, Arc<Snapshots>) {
    let [captured, writing, written] = Default::default();
    let snapshots = Arc::new(Snapshots { gate, captured, writing, written });
    let machine = Gated(Arc::clone(&snapshots));
    let builder = cluster.builder(1).apply_threads(4);
    let host = builder.machines("gated", move |_| Ok(machine.clone())).start().await.unwrap();
    let mut groups = Vec::new();
    for group in 1..=count {
        let raft: Raft<Gated> = host.create(group, "gated", [1]).await.unwrap();
        raft.propose("command").await.unwrap();
        groups.push(raft);
    }
    for raft in groups {
        timeout(Duration::ZERO, raft.snapshot_now()).await.unwrap_err();
        raft.read_stale(|_| ()).await.unwrap();
    }
    eventually("two snapshots are being written", || async {
        (2 <= snapshots.writing.load(Ordering::SeqCst)).then_some(())
    })
    .await;
    (host, snapshots)
}

#[tokio::test]
async fn slow_snapshots_do_not_block_the_creation_snapshot_or_deletion_of_another_group() {
    let (cluster, (_closed, gate)) = (Hosts::new(1), Gate::new());
    let (host, _) = blocked_snapshots(&cluster, 2, gate).await;
    let other_work = async {
        let list: Raft<List> = host.create(9, "list", [1]).await.unwrap();
        list.propose("item").await.unwrap();
        list.snapshot_now().await.unwrap();
        host.delete(9).await.unwrap();
    };
    timeout(WAIT_LIMIT, other_work).await.unwrap();
}

#[tokio::test]
async fn at_most_four_groups_hold_a_captured_state() {
    let (cluster, (closed, gate)) = (Hosts::new(1), Gate::new());
    let (host, snapshots) = blocked_snapshots(&cluster, 12, gate).await;
    for group in 1..=12 {
        host.group::<Gated>(group).unwrap().propose("command").await.unwrap();
    }
    let captured = snapshots.captured.load(Ordering::SeqCst);
    assert!(captured <= 4, "{captured} states were captured");
    drop(closed);
    eventually("all snapshots are written", || async {
        (snapshots.written.load(Ordering::SeqCst) == 12).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_shutdown_cancels_queued_and_running_snapshots() {
    let (cluster, (closed, gate)) = (Hosts::new(1), Gate::new());
    let (host, snapshots) = blocked_snapshots(&cluster, 12, gate).await;
    let shutdown = tokio::spawn(host.clone().shutdown());
    eventually("all replicas have stopped", || async {
        matches!(host.group::<Gated>(1), Err(GroupError::HostStopped(_))).then_some(())
    })
    .await;
    drop(closed);
    shutdown.await.unwrap().unwrap();
    assert_eq!(snapshots.written.load(Ordering::SeqCst), 0);
    assert!(snapshots.writing.load(Ordering::SeqCst) <= 4);
}

/// A state machine that blocks in each command until it receives a message, or its sender is dropped.
struct Stepped {
    steps: mpsc::Receiver<()>,
    progress: Arc<Progress>,
}

#[derive(Default)]
struct Progress {
    started_commands: AtomicUsize,
    snapshots: AtomicUsize,
}

impl StateMachine for Stepped {
    type Response = ();
    type Snapshot = Vec<u8>;

    fn apply(&mut self, _: Command<'_>) {
        self.progress.started_commands.fetch_add(1, Ordering::SeqCst);
        self.steps.recv().unwrap_or_default();
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        self.progress.snapshots.fetch_add(1, Ordering::SeqCst);
        Ok(Vec::new())
    }

    fn restore(&mut self, _: EntryId, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

/// Controls a [`Stepped`] state machine.
struct SteppedGroup {
    raft: Raft<Stepped>,
    steps: mpsc::Sender<()>,
    progress: Arc<Progress>,
}

impl SteppedGroup {
    /// Starts a host with as many of these groups as it has snapshot slots.
    async fn start_four(cluster: &Hosts) -> (Host, Vec<Self>) {
        let (machines, unopened) = mpsc::channel();
        let unopened = Mutex::new(unopened);
        let open = move |_| Ok(unopened.lock().unwrap().recv().unwrap());
        // Slow state machines may use half of the threads.
        let builder = cluster.builder(1).apply_threads(8).machines::<Stepped>("stepped", open);
        let host = builder.start().await.unwrap();
        let mut groups = Vec::new();
        for group in 1..=4 {
            let (steps, receiver) = mpsc::channel();
            let progress = Arc::default();
            machines.send(Stepped { steps: receiver, progress: Arc::clone(&progress) }).unwrap();
            let raft: Raft<Stepped> = host.create(group, "stepped", [1]).await.unwrap();
            raft.read(|_| ()).await.unwrap();
            groups.push(Self { raft, steps, progress });
        }
        (host, groups)
    }

    /// Commits a command without waiting for the state machine.
    async fn commit(&self) {
        let last = self.raft.status().await.unwrap().last.index;
        let raft = self.raft.clone();
        tokio::spawn(async move { raft.propose("command").await });
        eventually("the command is committed", || async {
            (last < self.raft.status().await.unwrap().commit_index).then_some(())
        })
        .await;
    }

    async fn wait_until_blocked_in(&self, command: usize) {
        eventually("the command has started", || async {
            (self.progress.started_commands.load(Ordering::SeqCst) == command).then_some(())
        })
        .await;
    }

    /// Blocks the state machine in its second command, just after it has requested a slot.
    async fn block_with_slot(&self) {
        self.commit().await;
        self.wait_until_blocked_in(1).await;
        timeout(Duration::ZERO, self.raft.snapshot_now()).await.unwrap_err();
        self.commit().await;
        self.steps.send(()).unwrap();
        self.wait_until_blocked_in(2).await;
    }
}

/// Takes a snapshot of a new group. Then unblocks `groups`, and waits for their own snapshots.
async fn assert_snapshots_continue(host: &Host, groups: Vec<SteppedGroup>) {
    let list: Raft<List> = host.create(9, "list", [1]).await.unwrap();
    list.propose("item").await.unwrap();
    timeout(WAIT_LIMIT, list.snapshot_now()).await.unwrap().unwrap();
    for SteppedGroup { steps, progress, .. } in groups {
        drop(steps);
        eventually("the unblocked group takes its snapshot", || async {
            (progress.snapshots.load(Ordering::SeqCst) == 1).then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn blocked_state_machines_give_up_their_snapshot_slots() {
    let cluster = Hosts::new(1);
    let (host, groups) = SteppedGroup::start_four(&cluster).await;
    for group in &groups {
        group.block_with_slot().await;
    }
    assert_snapshots_continue(&host, groups).await;
}

#[tokio::test]
async fn commands_that_are_queued_when_a_snapshot_starts_do_not_hold_its_slot() {
    let cluster = Hosts::new(1);
    let (host, groups) = SteppedGroup::start_four(&cluster).await;
    for group in &groups {
        group.block_with_slot().await;
        group.commit().await;
        group.steps.send(()).unwrap();
        group.wait_until_blocked_in(3).await;
    }
    assert_snapshots_continue(&host, groups).await;
}

/// Records the snapshot files that are opened, and can hang on them.
#[derive(Debug, Default)]
struct SnapshotDisk {
    opened: Mutex<BTreeSet<PathBuf>>,
    gate: Option<Gate>,
}

impl DiskHooks for SnapshotDisk {
    fn before_open(&self, path: &Path) -> io::Result<()> {
        if path.iter().any(|part| part == "snapshots") {
            self.opened.lock().unwrap().insert(path.into());
            self.gate.iter().for_each(Gate::wait);
        }
        Ok(())
    }
}

#[tokio::test]
async fn a_hung_receiver_does_not_block_transfers_to_other_hosts() {
    let (cluster, (_closed, gate)) = (Hosts::new(3), Gate::new());
    let compaction =
        Compaction { keep_bytes: 0, slow_follower_bytes_max: 1, ..Compaction::default() };
    let disk = Arc::new(SnapshotDisk::default());
    let hung_disk = Arc::new(SnapshotDisk { gate: Some(gate), ..SnapshotDisk::default() });
    let sender = cluster.builder(1).compaction(compaction);
    let sender = sender.disk(HookedDisk::new(RealDisk, Arc::clone(&disk))).start().await.unwrap();
    let _hung =
        cluster.builder(2).disk(HookedDisk::new(RealDisk, hung_disk)).start().await.unwrap();
    let healthy = cluster.builder(3).start().await.unwrap();
    for group in 1..=10 {
        let list: Raft<List> = sender.create(group, "list", [1]).await.unwrap();
        list.propose("first").await.unwrap();
        list.propose("second").await.unwrap();
        list.snapshot_now().await.unwrap();
        eventually("the log is purged", || async {
            (0 < list.status().await.unwrap().log_start.index.get()).then_some(())
        })
        .await;
    }
    disk.opened.lock().unwrap().clear();
    for group in 1..10 {
        let sender = sender.clone();
        tokio::spawn(async move { sender.move_replica(group, 1, 2).await });
    }
    eventually("four transfers have started", || async {
        (4 <= disk.opened.lock().unwrap().len()).then_some(())
    })
    .await;
    timeout(WAIT_LIMIT, sender.move_replica(10, 1, 3)).await.unwrap().unwrap();
    let moved = replica::<List>(&healthy, 10).await;
    assert_eq!(moved.read_stale(|list| list.0.len()).await.unwrap(), 2);
}
