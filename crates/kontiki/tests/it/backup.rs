//! Backup and restore of standalone nodes.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Cursor, Write},
    path::Path,
    sync::{Arc, Mutex, mpsc},
};

use kontiki::{
    Application, Builder, Bytes, Change, ChangeSet, Command, Compaction, Context, Disk, EntryId,
    IdentityRequest, Index, LogFailure, LogStore, OpenedLog, Raft, SessionError, SnapshotError,
    StartError, StateMachine, Typed,
    backup::{BackupError, StateKind, verify},
    session::{SessionBatch, SessionRows},
    storage::{MemoryDisk, MemoryLog},
};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::support::{
    Cluster, List, WAIT_LIMIT, eventually, free_address, leader, quick, small_log,
};

/// A counter in a database that outlives its node.
#[derive(Clone, Default)]
struct Database {
    tables: Arc<Mutex<Tables>>,
    fails_after_restoring: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Tables {
    count: u64,
    applied: u64,
    sessions: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Database {
    fn tables(&self) -> Tables {
        self.tables.lock().unwrap().clone()
    }
}

impl StateMachine for Database {
    type Response = u64;
    type Snapshot = Vec<u8>;

    fn apply(&mut self, _: Command<'_>) -> u64 {
        unreachable!("sessions are enabled")
    }

    fn apply_with_sessions(&mut self, batch: SessionBatch<'_, u64>) -> io::Result<()> {
        let mut tables = self.tables.lock().unwrap();
        tables.applied = batch.upto().index.get();
        let changes = batch.run(|_| {
            tables.count += 1;
            Ok(tables.count)
        });
        for (key, value) in changes? {
            match value {
                Some(value) => tables.sessions.insert(key, value),
                None => tables.sessions.remove(&key),
            };
        }
        Ok(())
    }

    fn load_sessions(&mut self) -> io::Result<Option<SessionRows>> {
        Ok(Some(self.tables().sessions.into_iter().collect()))
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        rmp_serde::to_vec(&self.tables()).map_err(io::Error::other)
    }

    fn restore(&mut self, _: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        let tables = rmp_serde::from_read(from).map_err(io::Error::other)?;
        *self.tables.lock().unwrap() = tables;
        if self.fails_after_restoring { Err(io::Error::other("connection lost")) } else { Ok(()) }
    }

    fn durable_applied(&self) -> Option<Index> {
        Some(Index(self.tables().applied))
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Sum(u64);

impl Application for Sum {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, step: u64, _: &Context) -> u64 {
        self.0 += step;
        self.0
    }
}

/// Node 1 of `cluster`, with any state machine.
fn first<S: StateMachine>(cluster: &Cluster, machine: S) -> Builder<S> {
    Raft::builder(1, machine)
        .data_dir(cluster.data_dir(1))
        .bootstrap(cluster.members.clone())
        .bootstrap_once()
        .log_options(small_log())
        .tune(quick)
}

async fn back_up<S: StateMachine>(raft: &Raft<S>) -> Vec<u8> {
    raft.backup(Vec::new()).await.unwrap().0
}

async fn restore<S: StateMachine>(builder: Builder<S>, backup: &[u8]) -> Raft<S> {
    builder.restore(Cursor::new(backup.to_vec())).start().await.unwrap()
}

async fn refusal<S: StateMachine>(builder: Builder<S>, backup: &[u8]) -> BackupError {
    match builder.restore(Cursor::new(backup.to_vec())).start().await {
        Err(StartError::Backup(error)) => error,
        other => panic!("the restore was not refused: {other:?}"),
    }
}

/// Adds the node of `joiner` to the cluster of `founder`, and waits until it is a voter.
async fn add_member<S: StateMachine>(
    (cluster, founder): (&Cluster, &Raft<S>),
    joiner: Builder<S>,
) -> Raft<S> {
    let address = free_address();
    let joiner = joiner.data_dir(cluster.data_dir(2)).log_options(small_log()).tune(quick);
    let joiner = joiner.listen(&address).join([&cluster.members[0].1]);
    let add =
        Change::AddLearner { address: address.into(), context: Bytes::new(), auto_promote: true };
    let added = founder.change_membership_and_wait(ChangeSet::one(add), WAIT_LIMIT);
    let (added, joined) = tokio::join!(added, joiner.start());
    added.unwrap();
    joined.unwrap()
}

async fn items(raft: &Raft<List>) -> Vec<Vec<u8>> {
    raft.read(|list| list.0.clone()).await.unwrap()
}

/// Encodes a backup as the manual specifies it. Its last entry is `7@2`.
fn encode(version: u32, kind: u8, chunks: &[&[u8]]) -> Vec<u8> {
    let fields = [&[9, 7, 2].map(u64::to_le_bytes).concat()[..], &[kind]].concat();
    let mut bytes = [&b"KTKBCKUP"[..], &version.to_le_bytes()].concat();
    let mut covered = bytes.clone();
    for data in [&fields[..]].into_iter().chain(chunks.iter().copied()).chain([&[][..]]) {
        let framed = [&u32::try_from(data.len()).unwrap().to_le_bytes(), data].concat();
        covered.extend(&framed);
        bytes.extend(framed);
        bytes.extend(crc32c::crc32c(&covered).to_le_bytes());
    }
    bytes
}

/// A backup of a [`List`] with the items `a` and `b`, in three chunks.
fn two_items() -> Vec<u8> {
    encode(1, 1, &[&[0; 8], b"\x01\0\0\0a", b"\x01\0\0\0b"])
}

/// The contents of all files below `dir`.
fn files(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|item| item.unwrap().path()) {
        match path.is_dir() {
            true => found.extend(files(&path)),
            false => drop(found.insert(path.display().to_string(), fs::read(&path).unwrap())),
        }
    }
    found
}

#[tokio::test]
async fn a_followers_backup_bootstraps_a_cluster_that_passes_the_state_to_new_members() {
    let old = Cluster::new(3);
    let nodes = old.start_all().await;
    let at = leader(&nodes).await;
    back_up(&nodes[(at + 1) % 3]).await; // its snapshot must not be reused
    // The state needs several chunks.
    let written: Vec<_> = (0..5).map(|byte| vec![byte; 500_000]).collect();
    for item in &written {
        nodes[at].propose(item.clone()).await.unwrap();
    }
    let (backup, info) = nodes[(at + 1) % 3].backup(Vec::new()).await.unwrap();
    assert_eq!(verify(&backup[..]).unwrap(), info);
    assert_eq!((info.cluster, info.kind), (nodes[0].identity().cluster, StateKind::InMemory));

    let new = Cluster::new(1);
    let founder = restore(new.builder(1), &backup).await;
    let joined = add_member((&new, &founder), Raft::joiner(List::default())).await;
    assert!(items(&joined).await == written);
    assert_eq!(joined.propose("next").await.unwrap().response, 6);
    assert_eq!(joined.status().await.unwrap().membership.members.len(), 2);
}

#[tokio::test]
async fn old_members_do_not_reach_a_restored_node_with_the_id_and_address_of_their_peer() {
    let old = Cluster::new(3);
    let mut nodes = old.start_all().await;
    let backup = back_up(&nodes[0]).await;
    nodes.remove(0).shutdown().await.unwrap();
    let new = Cluster { members: old.members[..1].to_vec(), ..Cluster::new(0) };
    let founder = restore(new.builder(1), &backup).await;
    eventually("the old cluster commits", || async { nodes[0].propose("old").await.ok() }).await;
    founder.propose("new").await.unwrap();
    assert_ne!(founder.identity().cluster, nodes[0].identity().cluster);
    assert_eq!(items(&founder).await, [b"new"]);
    assert!(items(&nodes[0]).await.iter().all(|item| item == b"old"));
}

#[tokio::test]
async fn each_restore_has_a_new_cluster_id_even_with_the_same_settings() {
    let cluster = Cluster::new(1);
    let mut raft = cluster.start(1).await;
    let backup = back_up(&raft).await;
    let mut ids = vec![raft.identity().cluster];
    for _ in 0..2 {
        raft.shutdown().await.unwrap();
        fs::remove_dir_all(cluster.data_dir(1)).unwrap();
        raft = restore(cluster.builder(1), &backup).await;
        assert!(!ids.contains(&raft.identity().cluster));
        ids.push(raft.identity().cluster);
    }
}

#[tokio::test]
async fn a_restored_node_keeps_its_writes_whether_or_not_it_repeats_the_restore() {
    let cluster = Cluster::new(1);
    let mut raft = restore(cluster.builder(1), &two_items()).await;
    let identity = raft.identity();
    let joiner = Raft::joiner(List::default()).data_dir(cluster.data_dir(1)).tune(quick);
    let starts = [
        cluster.builder(1).restore(Cursor::new(two_items())),
        cluster.builder(1),
        joiner.listen(free_address()).join([""; 0]),
    ];
    for (count, builder) in (3..).zip(starts) {
        raft.propose("more").await.unwrap();
        raft.shutdown().await.unwrap();
        raft = builder.start().await.unwrap();
        assert_eq!((items(&raft).await.len(), raft.identity()), (count, identity));
    }
}

#[tokio::test]
async fn a_restored_node_whose_log_is_gone_does_not_start_empty() {
    let cluster = Cluster::new(1);
    let builder = || cluster.builder(1).log_store(MemoryLog::new());
    restore(builder(), &two_items()).await.shutdown().await.unwrap();
    let error = kontiki::with_causes(&builder().start().await.unwrap_err());
    assert!(error.contains("its log is missing"), "{error}");
}

#[tokio::test]
async fn a_typed_cluster_is_restored_and_rejects_old_prepared_commands() {
    let old = Cluster::new(1);
    let new = Cluster { members: old.members.clone(), ..Cluster::new(0) };
    let raft = first(&old, Typed::<Sum>::default()).start().await.unwrap();
    raft.execute(5).await.unwrap();
    let prepared = raft.prepare(100).await.unwrap();
    let backup = back_up(&raft).await;
    raft.shutdown().await.unwrap();

    let error = refusal(new.builder(1).sessions(), &backup).await;
    assert!(matches!(error, BackupError::WrongKind { found: StateKind::Typed, .. }), "{error}");
    let founder = restore(first(&new, Typed::<Sum>::default()), &backup).await;
    let error = founder.propose_numbered(&prepared).await.unwrap_err();
    assert!(matches!(error, SessionError::Expired), "{error}");
    let joined = add_member((&new, &founder), Raft::joiner(Typed::<Sum>::default())).await;
    assert_eq!(joined.execute(1).await.unwrap(), 6);
}

#[tokio::test]
async fn a_persistent_state_machine_is_restored_with_its_sessions() {
    let (old, new, original) = (Cluster::new(1), Cluster::new(1), Database::default());
    let raft = first(&old, original.clone()).sessions().start().await.unwrap();
    raft.session().await.unwrap().propose("one").await.unwrap();
    let backup = back_up(&raft).await;
    raft.shutdown().await.unwrap();
    let expected = original.tables();

    let error = refusal(first(&new, original.clone()).sessions(), &backup).await;
    assert!(matches!(error, BackupError::NotEmpty { what: "the state machine" }), "{error}");
    assert!(original.tables() == expected && !new.data_dir(1).exists());

    let database = Database::default();
    let builder = || first(&new, database.clone()).sessions();
    let error = refusal(builder(), &encode(1, 2, &[&[0; 8], b"another application"])).await;
    assert!(matches!(error, BackupError::Rejected(_)), "{error}");
    assert_eq!(database.tables(), Tables::default());

    // The state that a failed attempt has stored does not prevent the next one.
    let failing = Database { fails_after_restoring: true, ..database.clone() };
    refusal(first(&new, failing).sessions(), &backup).await;
    let founder = restore(builder(), &backup).await;
    founder.propose("two").await.unwrap();
    founder.shutdown().await.unwrap();
    let founder = restore(builder(), &backup).await;
    let joined = add_member((&new, &founder), Raft::joiner(Database::default()).sessions()).await;
    let found = joined.read(Database::tables).await.unwrap();
    assert!(!expected.sessions.is_empty());
    assert_eq!((found.count, found.sessions), (2, expected.sessions));
}

#[tokio::test]
async fn a_rejected_state_leaves_a_directory_in_which_a_cluster_can_start() {
    let cluster = Cluster::new(1);
    let builder = || first(&cluster, Database::default()).sessions();
    refusal(builder(), &encode(1, 2, &[&[0; 8], b"another application"])).await;
    assert_eq!(builder().start().await.unwrap().propose("one").await.unwrap().response, 1);
}

/// A log that cannot report its identity before it is opened.
#[derive(Clone, Debug)]
struct Anonymous(MemoryLog);

impl LogStore for Anonymous {
    fn open(self: Box<Self>, request: &IdentityRequest) -> Result<OpenedLog, LogFailure> {
        Box::new(self.0).open(request)
    }
}

#[tokio::test]
async fn a_custom_log_is_restored_only_if_it_is_empty() {
    let (cluster, log) = (Cluster::new(1), MemoryLog::new());
    let builder = || cluster.builder(1).log_store(Anonymous(log.clone()));
    let raft = builder().start().await.unwrap();
    raft.propose("kept").await.unwrap();
    raft.shutdown().await.unwrap();
    let error = refusal(cluster.builder(1).log_store(log.clone()), &two_items()).await;
    assert!(matches!(error, BackupError::NotEmpty { what: "the log" }), "{error}");
    refusal(builder(), &two_items()).await;
    assert_eq!(items(&builder().start().await.unwrap()).await, [b"kept"]);

    // This log also holds the snapshots.
    let (members, log) = (Cluster::new(1).members, MemoryLog::new());
    let builder = || {
        Raft::builder(1, List::default())
            .bootstrap(members.clone())
            .log_store(log.clone())
            .tune(quick)
    };
    let raft = restore(builder(), &two_items()).await;
    raft.propose("c").await.unwrap();
    raft.shutdown().await.unwrap();
    assert_eq!(items(&builder().start().await.unwrap()).await, [b"a", b"b", b"c"]);
}

#[test]
fn every_truncation_and_every_bit_flip_is_detected() {
    let intact = two_items();
    assert_eq!(verify(&intact[..]).unwrap().last, EntryId::new(7, 2));
    for length in 0..intact.len() {
        let result = verify(&intact[..length]);
        assert!(matches!(result, Err(BackupError::Truncated)), "{length}: {result:?}");
    }
    for bit in 0..intact.len() * 8 {
        let mut flipped = intact.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        match verify(&flipped[..]) {
            Err(BackupError::NotABackup) if bit < 64 => {}
            // A larger length points past the end.
            Err(BackupError::Corrupt { .. } | BackupError::Truncated) => {}
            other => panic!("bit {bit}: {other:?}"),
        }
    }
    // The last two chunks have 13 bytes each, and the end marker has 8.
    let (head, tail) = intact.split_at(intact.len() - 34);
    let (a, b, end) = (&tail[..13], &tail[13..26], &tail[26..]);
    for parts in [&[head, b, a, end][..], &[head, a, end], &[head, a, a, b, end], &[&intact, b"x"]]
    {
        let result = verify(&parts.concat()[..]);
        assert!(matches!(result, Err(BackupError::Corrupt { .. })), "{result:?}");
    }
}

#[tokio::test]
async fn an_unusable_backup_gets_a_typed_error_and_creates_nothing() {
    let (cluster, intact) = (Cluster::new(1), two_items());
    let mut corrupt = intact.clone();
    corrupt[intact.len() - 13] ^= 1;
    let bolt = [&[0; 16][..], &0xed0c_daed_u32.to_le_bytes(), &[0; 4076]].concat();
    let with_sessions = encode(1, 1, &[&9_u64.to_le_bytes(), b"\x01\0\0\0\0\0\0\0\0"]);
    let cases: [(&[u8], &str); 8] = [
        (&intact[..intact.len() - 8], "Truncated"),
        (&corrupt, "Corrupt"),
        (b"{\"another\": \"file format\"}", "NotABackup"),
        (&bolt, "ServerBackup"),
        (&encode(2, 1, &[]), "Version { found: 2, supported: 1 }"),
        (&encode(1, 2, &[]), "WrongKind { found: Persistent, expected: InMemory }"),
        (&encode(1, 1, &[]), "Rejected"),
        (&with_sessions, "Rejected"),
    ];
    for (backup, expected) in cases {
        let error = format!("{:?}", refusal(cluster.builder(1), backup).await);
        assert!(error.starts_with(expected), "{error} is not {expected}");
        assert!(!cluster.data_dir(1).exists(), "{expected}");
    }

    // This state machine would store the state before it has read the end of the backup.
    let (database, tables) = (Database::default(), Tables { applied: 7, ..Tables::default() });
    let backup = encode(1, 2, &[&[0; 8], &rmp_serde::to_vec(&tables).unwrap()]);
    let builder = first(&cluster, database.clone()).sessions();
    let error = refusal(builder, &backup[..backup.len() - 1]).await;
    assert!(matches!(error, BackupError::Truncated), "{error}");
    assert!(database.tables() == Tables::default() && !cluster.data_dir(1).exists());
}

#[tokio::test]
async fn a_backup_of_another_application_is_rejected_even_if_it_can_be_decoded() {
    let (old, new) = (Cluster::new(1), Cluster::new(1));
    let backup = back_up(&old.builder(1).application_name("orders").start().await.unwrap()).await;
    for builder in [new.builder(1), new.builder(1).application_name("users")] {
        let error = refusal(builder, &backup).await;
        assert!(matches!(&error, BackupError::WrongApplication { found, .. } if found == "orders"));
    }
    restore(new.builder(1).application_name("orders"), &backup).await;
}

#[tokio::test]
async fn a_used_data_directory_is_refused_and_left_unchanged() {
    let (plain, restored) = (Cluster::new(1), Cluster::new(1));
    let raft = plain.start(1).await;
    let backup = back_up(&raft).await;
    raft.shutdown().await.unwrap();
    restore(restored.builder(1), &two_items()).await.shutdown().await.unwrap();
    for cluster in [plain, restored] {
        let before = files(cluster.dir.path());
        let error = refusal(cluster.builder(1), &backup).await;
        assert!(matches!(error, BackupError::NotEmpty { what: "the data directory" }), "{error}");
        assert!(files(cluster.dir.path()) == before);
    }
}

#[tokio::test]
async fn only_a_single_initial_member_can_restore() {
    let cluster = Cluster::new(3);
    let joiner = Raft::joiner(List::default()).data_dir(cluster.data_dir(1)).join([""; 0]);
    for builder in [cluster.builder(1), joiner.listen(free_address())] {
        let error = builder.restore(Cursor::new(two_items())).start().await.unwrap_err();
        assert!(error.to_string().contains("list only this node"), "{error}");
    }
}

/// The simulator also covers persistent state machines, other faults, and several interruptions.
#[tokio::test]
async fn a_restore_that_loses_power_at_any_write_can_be_repeated_but_not_skipped() {
    let builder = |disk: &MemoryDisk| {
        let (disk, members): (Arc<dyn Disk>, _) = (Arc::new(disk.clone()), [(1, "127.0.0.1:0")]);
        let builder = Raft::builder(1, List::default()).bootstrap(members).tune(quick);
        builder.disk(disk).data_dir("data").log_options(small_log())
    };
    let mut unfinished = 0;
    for calls in 0.. {
        let disk = MemoryDisk::default();
        disk.fail_after(calls);
        if builder(&disk).restore(Cursor::new(two_items())).start().await.is_ok() {
            break;
        }
        let crashed = || disk.crash(|_, sector| sector % 2 == 0);
        match builder(&crashed()).start().await {
            Err(StartError::Backup(BackupError::Unfinished { .. })) => unfinished += 1,
            Ok(raft) if unfinished != 0 => assert_eq!(items(&raft).await, [b"a", b"b"]),
            other => drop(other.unwrap()),
        }
        let raft = restore(builder(&crashed()), &two_items()).await;
        assert_eq!(items(&raft).await, [b"a", b"b"], "after {calls} calls");
    }
    assert!(5 <= unfinished, "{unfinished}");
}

/// Reports its first write, and blocks until it is sent the result of that write.
#[derive(Debug)]
struct Gate {
    entered: Option<oneshot::Sender<()>>,
    result: mpsc::Receiver<io::Result<()>>,
    written: Vec<u8>,
}

fn gate() -> (Gate, oneshot::Receiver<()>, mpsc::Sender<io::Result<()>>) {
    let ((entered, is_entered), (open, result)) = (oneshot::channel(), mpsc::channel());
    (Gate { entered: Some(entered), result, written: Vec::new() }, is_entered, open)
}

impl Write for Gate {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(entered) = self.entered.take() {
            entered.send(()).unwrap();
            self.result.recv().unwrap()?;
        }
        self.written.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn a_blocked_writer_delays_neither_writes_nor_snapshots_nor_shutdown() {
    let cluster = Cluster::new(1);
    let compaction = Compaction { keep_bytes: 0, ..Compaction::default() };
    let raft = cluster.builder(1).compaction(compaction).start().await.unwrap();
    raft.propose("before").await.unwrap();
    let (writer, is_entered, open) = gate();
    let meanwhile = async {
        is_entered.await.unwrap();
        // The third snapshot removes the file that is being copied.
        for _ in 0..3 {
            raft.propose("after").await.unwrap();
            raft.snapshot_now().await.unwrap();
        }
        raft.clone().shutdown().await.unwrap();
        open.send(Ok(())).unwrap();
    };
    let (backup, ()) = tokio::join!(raft.backup(writer), meanwhile);
    let new = Cluster::new(1);
    let restored = restore(new.builder(1), &backup.unwrap().0.written).await;
    assert_eq!(items(&restored).await, [b"before"]);
}

#[tokio::test]
async fn a_failing_or_panicking_writer_fails_only_the_backup() {
    let cluster = Cluster::new(1);
    let raft = cluster.start(1).await;
    let (failing, _is_entered, open) = gate();
    open.send(Err(io::ErrorKind::BrokenPipe.into())).unwrap();
    let (panicking, ..) = gate();
    for (writer, kind) in [(failing, io::ErrorKind::BrokenPipe), (panicking, io::ErrorKind::Other)]
    {
        let error = raft.backup(writer).await.unwrap_err();
        assert!(matches!(&error, BackupError::Write(source) if source.kind() == kind), "{error}");
    }
    raft.propose("still running").await.unwrap();
    verify(&back_up(&raft).await[..]).unwrap();
}

#[tokio::test]
async fn a_corrupt_snapshot_fails_one_backup_and_is_then_replaced() {
    let cluster = Cluster::new(1);
    let raft = cluster.start(1).await;
    raft.propose(vec![1; 1_000]).await.unwrap();
    let intact = back_up(&raft).await;
    let (path, mut bytes) = files(&cluster.data_dir(1).join("snapshot")).pop_first().unwrap();
    bytes[500] ^= 1;
    fs::write(path, bytes).unwrap();
    let error = raft.backup(Vec::new()).await.unwrap_err();
    assert!(matches!(error, BackupError::Snapshot(SnapshotError::Failed(_))), "{error}");
    assert!(back_up(&raft).await == intact);
}

#[tokio::test]
async fn a_node_without_a_quorum_writes_no_backup() {
    let cluster = Cluster::new(3);
    let builder = cluster.builder(1).request_timeout(std::time::Duration::from_millis(50));
    let error = builder.start().await.unwrap().backup(Vec::new()).await.unwrap_err();
    assert!(matches!(error, BackupError::Barrier(_)), "{error}");
}

#[tokio::test]
async fn a_rejected_import_into_a_custom_log_is_repeated() {
    let cluster = Cluster::new(1);
    let path = cluster.dir.path().join("export");
    let log = MemoryLog::new();
    let database = Database::default();
    let start = || {
        let builder = first(&cluster, database.clone()).sessions().log_store(log.clone());
        builder.import_snapshot(&path).start()
    };
    fs::write(&path, "invalid").unwrap();
    start().await.unwrap_err();
    let tables = Tables { count: 5, applied: 1, ..Tables::default() };
    fs::write(&path, rmp_serde::to_vec(&tables).unwrap()).unwrap();
    start().await.unwrap();
    assert_eq!(database.tables().count, 5);
}
