//! The log on a real file system: written data is visible to the writer, to concurrent readers, and
//! after a restart.

use std::{
    io::{self, Read as _},
    path::Path,
    sync::Arc,
};

use kontiki_disk::{Disk as _, RealDisk};
use kontiki_log::{IdentityRequest, KnownPeers, Log, LogError, LogOptions, Opened, Snapshots};
use kontiki_raft::{
    Bytes, Entry, EntryId, HardState, Index, Membership, NodeId, Payload, SnapshotMeta, StoreId,
    Term, WriteBatch,
};

fn request() -> IdentityRequest {
    IdentityRequest {
        cluster: 0xC1,
        node: NodeId(1),
        genesis: Membership::of_voters([(NodeId(1), "localhost:1"), (NodeId(2), "localhost:2")]),
        new_store: StoreId(0x5701),
    }
}

fn options() -> LogOptions {
    LogOptions { segment_bytes: 64 << 10, spares: 1, seed: 7, ..LogOptions::default() }
}

fn open(dir: &Path) -> Result<(Log, Opened), LogError> {
    Log::open(Arc::new(RealDisk), dir, &request(), options())
}

fn entry(index: u64, term: u64, len: usize) -> Entry {
    let byte = u8::try_from(index % 251).expect("the value is in range");
    Entry::new(EntryId::new(index, term), Payload::Command(Bytes::from(vec![byte; len])))
}

fn batch(entries: impl IntoIterator<Item = Entry>) -> WriteBatch {
    WriteBatch { hard_state: None, entries: entries.into_iter().collect(), ..WriteBatch::default() }
}

fn vote(term: u64, node: u64) -> HardState {
    HardState { term: Term(term), voted_for: Some(NodeId(node)), commit: Index(0) }
}

#[test]
fn written_entries_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let written: Vec<Entry> = (1..=50).map(|index| entry(index, 2, 100)).collect();
    {
        let (mut log, opened) = open(dir.path()).unwrap();
        assert!(opened.recovered.is_pristine);
        assert_eq!(opened.recovered.last, EntryId::ZERO);
        log.write(vec![
            WriteBatch {
                hard_state: Some(vote(2, 1)),
                entries: written[..20].to_vec(),
                ..WriteBatch::default()
            },
            batch(written[20..].to_vec()),
        ])
        .unwrap();
        log.sync().unwrap();
        let read = log.reader().read(Index(1)..=Index(50), usize::MAX).unwrap();
        assert_eq!(read, written);
    }
    let (log, opened) = open(dir.path()).unwrap();
    assert!(!opened.recovered.is_pristine);
    assert_eq!(opened.identity.store, StoreId(0x5701));
    assert_eq!(opened.recovered.hard_state, vote(2, 1));
    assert_eq!(opened.recovered.last, EntryId::new(50, 2));
    assert_eq!(opened.recovered.term_runs, [EntryId::new(1, 2)]);
    assert_eq!(opened.recovered.memberships.len(), 1);
    assert_eq!(log.reader().read(Index(1)..=Index(99), usize::MAX).unwrap(), written);
    assert_eq!(log.reader().read(Index(7)..=Index(9), 1).unwrap(), written[6..7]);
    assert_eq!(log.reader().read(Index(7)..=Index(9), 264).unwrap(), written[6..8]);
    assert!(matches!(
        log.reader().read(Index(51)..=Index(99), 1).unwrap_err(),
        LogError::NotInLog { index: Index(51), .. }
    ));
}

/// A snapshot may be the only surviving record of the latest term.
#[test]
fn a_log_restarted_from_a_snapshot_keeps_its_term() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = open(dir.path()).unwrap();
    let with = |hard_state, entry| WriteBatch { hard_state: Some(hard_state), ..batch([entry]) };
    for index in 1..=200 {
        log.write(vec![with(vote(1, 1), entry(index, 1, 1000))]).unwrap();
        log.sync().unwrap();
        while log.spares().fill().unwrap() {}
    }
    log.purge(EntryId::new(150, 1)).unwrap();
    log.write(vec![with(vote(5, 1), entry(201, 5, 10))]).unwrap();
    log.sync().unwrap();
    drop(log);
    let snapshots = Snapshots::open(Arc::new(RealDisk), dir.path()).unwrap();
    let membership = Arc::new(request().genesis);
    let meta = SnapshotMeta { last: EntryId::new(201, 5), membership };
    snapshots.begin(&meta).unwrap().finish().unwrap();
    for segment in std::fs::read_dir(dir.path().join("wal")).unwrap() {
        let path = segment.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        bytes.iter_mut().skip(4096).for_each(|byte| *byte = 0xA5);
        std::fs::write(&path, bytes).unwrap();
    }

    let (_, opened) = open(dir.path()).unwrap();
    assert!(opened.recovered.damaged.is_some());
    assert_eq!(opened.recovered.last, EntryId::new(201, 5));
    assert_eq!(opened.recovered.hard_state.term, Term(5));
    assert_eq!(opened.recovered.hard_state.voted_for, None);
}

#[test]
fn a_purge_removes_whole_segments() {
    let dir = tempfile::tempdir().unwrap();
    let start = {
        let (mut log, _) = open(dir.path()).unwrap();
        for index in 1..=400 {
            log.write(vec![batch([entry(index, 1 + index / 100, 1000)])]).unwrap();
            log.sync().unwrap();
            while log.spares().fill().unwrap() {}
        }
        // Larger than a segment.
        log.write(vec![batch([entry(401, 9, 100_000)])]).unwrap();
        log.sync().unwrap();
        let start = log.purge(EntryId::new(300, 4)).unwrap();
        assert!(start.index < Index(301) && Index(200) < start.index, "{start}");
        assert_eq!(log.purge(EntryId::new(300, 4)).unwrap(), start);
        start
    };
    let (log, opened) = open(dir.path()).unwrap();
    assert_eq!(opened.recovered.log_start, start);
    assert_eq!(opened.recovered.last, EntryId::new(401, 9));
    assert_eq!(opened.recovered.term_runs.len(), 4);
    assert_eq!(opened.recovered.term_runs[0], EntryId { index: start.index.next(), term: Term(3) });
    let read = log.reader().read(start.index.next()..=Index(401), usize::MAX).unwrap();
    assert_eq!(read.len() as u64, 401 - start.index.get());
    assert_eq!(read.last().unwrap(), &entry(401, 9, 100_000));
    assert!(log.reader().read(start.index..=Index(401), 1).is_err());
}

#[test]
fn a_locked_directory_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = open(dir.path()).unwrap();
    let error = open(dir.path()).unwrap_err();
    assert!(matches!(error, LogError::Locked { .. }));
    assert!(error.to_string().contains("another process is using this data directory"));
    drop(log);
    open(dir.path()).unwrap();
}

#[test]
fn the_directory_of_another_server_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path()).unwrap());
    let other = IdentityRequest { node: NodeId(2), ..request() };
    let error = Log::open(Arc::new(RealDisk), dir.path(), &other, options()).unwrap_err();
    let expected = format!(
        "identity mismatch: {} belongs to n1 of cluster 00000000000000c1, but this node was started \
         as n2 of cluster 00000000000000c1. If this is its directory, keep it",
        dir.path().join("identity").display()
    );
    assert!(error.to_string().starts_with(&expected), "{error}");
}

/// Pitfall M7.
#[test]
fn a_wiped_peer_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let open = || KnownPeers::open(Arc::new(RealDisk), dir.path()).unwrap();
    let mut peers = open();
    assert_eq!(peers.get_or_record(NodeId(2), StoreId(22)).unwrap(), StoreId(22));
    assert_eq!(peers.get_or_record(NodeId(3), StoreId(33)).unwrap(), StoreId(33));
    assert_eq!(peers.get_or_record(NodeId(2), StoreId(22)).unwrap(), StoreId(22));

    let mut peers = open();
    assert_eq!(peers.get_or_record(NodeId(2), StoreId(22)).unwrap(), StoreId(22));
    assert_eq!(peers.get_or_record(NodeId(3), StoreId(44)).unwrap(), StoreId(33));
}

/// The record must not become empty while the node has peers. With a corrupt log, the node would
/// otherwise consider itself the only member.
#[test]
fn a_removed_peer_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let open = || KnownPeers::open(Arc::new(RealDisk), dir.path()).unwrap();
    let own = NodeId(1);
    let mut membership = Membership::of_voters([(own, "a"), (NodeId(2), "b"), (NodeId(3), "c")]);
    let mut peers = open();
    peers.get_or_record(NodeId(2), StoreId(22)).unwrap();
    peers.get_or_record(NodeId(4), StoreId(44)).unwrap(); // it has just been added

    membership.members.retain(|member| member.id != NodeId(2));
    peers.follow(own, &membership).unwrap();
    assert_eq!((peers.store(NodeId(2)), peers.store(NodeId(4))), (None, Some(StoreId(44))));

    membership.next_id = NodeId(5);
    peers.follow(own, &membership).unwrap();
    assert!(!peers.is_empty(), "n3 is a peer, although it has never connected");
    membership.members[1].store = Some(StoreId(33));
    peers.follow(own, &membership).unwrap();
    assert_eq!((peers.store(NodeId(3)), peers.store(NodeId(4))), (Some(StoreId(33)), None));

    membership.members.truncate(1);
    peers.follow(own, &membership).unwrap();
    assert!(open().is_empty());
    assert_eq!(open().removed_store(NodeId(2)), Some(StoreId(22)));
}

#[test]
fn a_directory_with_any_file_of_a_node_is_in_use() {
    for name in ["identity", "peers", "removed-peers", "application"] {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(name), "").unwrap();
        let is_unused = kontiki_log::is_unused_dir(&RealDisk, dir.path()).unwrap();
        assert_eq!(is_unused, name == "application", "{name}");
    }
}

#[test]
fn a_corrupt_record_of_removed_peers_does_not_require_a_new_member() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("removed-peers"), "corrupt").unwrap();
    let error = KnownPeers::open(Arc::new(RealDisk), dir.path()).unwrap_err().to_string();
    assert!(error.contains("removed-peers") && error.contains("delete this file"), "{error}");
}

#[test]
fn only_the_removed_peers_with_the_lowest_ids_are_remembered() {
    let dir = tempfile::tempdir().unwrap();
    let open = || KnownPeers::open(Arc::new(RealDisk), dir.path()).unwrap();
    let mut membership = Membership::of_voters((1..=300).map(|id| (NodeId(id), "a")));
    membership.members.iter_mut().for_each(|it| it.store = Some(StoreId(it.id.get())));
    for count in [300, 2, 1] {
        membership.members.truncate(count);
        open().follow(NodeId(1), &membership).unwrap();
    }
    let stores = [2, 257, 258].map(|id| open().removed_store(NodeId(id)));
    assert_eq!(stores, [Some(StoreId(2)), Some(StoreId(257)), None]);
}

/// Waits until the background thread has emptied a removed file. The observer does not count as a
/// reader, because it was not opened through the disk.
fn assert_freed_in_steps(observer: &std::fs::File, dir: &Path) {
    // Other platforms and nearly full disks free a file when it is closed.
    if cfg!(not(target_os = "linux"))
        || RealDisk.space(dir).expect("a mounted directory").free < 5 << 30
    {
        return;
    }
    let started = std::time::Instant::now();
    while observer.metadata().expect("an open file").len() != 0 {
        assert!(started.elapsed().as_secs() < 30, "the file is not freed");
        std::thread::yield_now();
    }
}

#[test]
fn a_purged_segment_is_freed_in_steps_unless_it_is_read_or_linked() {
    let dir = tempfile::tempdir().unwrap();
    let options = LogOptions { segment_bytes: 2 << 20, ..options() };
    let (mut log, _) = Log::open(Arc::new(RealDisk), dir.path(), &request(), options).unwrap();
    for index in 1..=100 {
        let hard_state = Some(vote(1, 1));
        log.write(vec![WriteBatch { hard_state, ..batch([entry(index, 1, 100_000)]) }]).unwrap();
        log.sync().unwrap();
    }
    let wal = dir.path().join("wal");
    let paths = Vec::from_iter(RealDisk.list(&wal).unwrap().iter().map(|name| wal.join(name)));
    let large = Vec::from_iter(paths.iter().filter(|it| it.metadata().unwrap().len() == 2 << 20));
    let [read, linked, unused] = [large[0], large[1], large[2]];
    let contents = [read, linked].map(|path| std::fs::read(path).unwrap());
    let (reader, link) = (RealDisk.open(read).unwrap(), dir.path().join("link"));
    std::fs::hard_link(linked, &link).unwrap();
    let observers = [read, unused].map(|path| std::fs::File::open(path).unwrap());

    log.purge(EntryId::new(100, 1)).unwrap();
    log.sync().unwrap();
    // Windows can keep the name of a removed file until its observer is closed.
    assert!(cfg!(windows) || !unused.exists());
    assert_freed_in_steps(&observers[1], dir.path());
    let mut bytes = vec![0; 2 << 20];
    reader.read_at(0, &mut bytes).unwrap();
    assert!([bytes, std::fs::read(link).unwrap()] == contents);
    drop(reader);
    assert_freed_in_steps(&observers[0], dir.path());
    drop(observers);
    assert!(!unused.exists() && !read.exists());
}

#[test]
fn a_large_snapshot_is_freed_in_steps_unless_it_is_being_read() {
    const BYTES: u64 = 9 << 20;
    let dir = tempfile::tempdir().unwrap();
    let snapshots = Snapshots::open(Arc::new(RealDisk), dir.path()).unwrap();
    let write = |index, bytes| {
        let membership = Membership::of_voters([(NodeId(1), "n1")]).into();
        let meta = SnapshotMeta { last: EntryId::new(index, 1), membership };
        let mut file = snapshots.begin(&meta).unwrap();
        io::copy(&mut io::repeat(7).take(bytes), &mut file).unwrap();
        file.finish().unwrap().meta.last
    };
    drop(snapshots.reader(write(1, BYTES)).unwrap());
    let name = std::fs::read_dir(dir.path().join("snapshot")).unwrap().next().unwrap().unwrap();
    let unread = std::fs::File::open(name.path()).unwrap();
    let mut reader = snapshots.reader(write(2, BYTES)).unwrap();
    let newest = [write(3, 1), write(4, 1)];
    assert_eq!(Vec::from_iter(snapshots.list().iter().map(|it| it.meta.last)), newest);
    assert_freed_in_steps(&unread, dir.path());
    assert_eq!(io::copy(&mut reader, &mut io::sink()).unwrap(), BYTES);
}
