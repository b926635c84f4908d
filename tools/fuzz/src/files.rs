//! The files of the log and the store, and their snapshots.

use std::{
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_disk::{Disk, MemoryDisk};
use kontiki_log::{
    IdentityRequest, Log, LogError, LogOptions, Snapshots,
    shared::{
        GroupId, GroupWrite, HostId, HostIdentity, PeerRecord, RegistryRecord, ReplicaSpec,
        SharedLog, SharedOpened,
    },
};
use kontiki_raft::{
    Entry, EntryId, Membership, NodeId, Payload, SnapshotMeta, StoreId, WriteBatch,
};
use kontiki_store::{
    DeleteRangeRequest, OpenError, PutRequest, RangeRequest, Request, Store, StoreOptions,
};

use crate::{Target, numbered, select};

const DIR: &str = "/data";

/// Replaces one file below `dirs` with the input, and calls `read` on a copy of the disk.
fn with_one_file_replaced(
    disk: MemoryDisk,
    dirs: &[&str],
    read: impl Fn(Arc<dyn Disk>) -> bool + 'static,
) -> Target {
    let mut paths: Vec<PathBuf> = Vec::new();
    for dir in dirs.iter().map(Path::new) {
        paths.extend(disk.list(dir).unwrap().iter().map(|name| dir.join(name)));
    }
    paths.retain(|path| disk.content(path).is_some_and(|content| !content.is_empty()));
    paths.sort();
    assert!(!paths.is_empty(), "nothing was written");
    let seeds = numbered(paths.iter().map(|path| disk.content(path).unwrap()));
    Target::new(seeds, move |input| {
        let Some((path, content)) = select(&paths, input) else { return false };
        let copy = disk.crash_keeping_names(|_, _| true);
        copy.damage(path, |file| content.clone_into(file));
        read(Arc::new(copy))
    })
}

fn membership() -> Membership {
    Membership::of_voters([(NodeId(1), "a:1"), (NodeId(2), "b:2")])
}

fn open_log(disk: Arc<dyn Disk>) -> Result<Log, LogError> {
    let identity = IdentityRequest {
        cluster: 1,
        node: NodeId(1),
        genesis: membership(),
        new_store: StoreId(1),
    };
    Log::open(disk, DIR.as_ref(), &identity, log_options()).map(|(log, _)| log)
}

fn log_options() -> LogOptions {
    LogOptions { segment_bytes: 5 << 10, spares: 0, seed: 1, ..LogOptions::default() }
}

/// The second term overwrites entries of the first, and both span segments.
fn batches() -> impl Iterator<Item = WriteBatch> {
    (1..=20).map(|it| (it, 1)).chain((18..=40).map(|it| (it, 2))).map(|(index, term)| {
        let payload = match index % 4 {
            0 => Payload::Membership(Arc::new(membership())),
            // Not a no-op entry, whose checksum relies on the real CRC of no bytes.
            1 => Payload::Session(vec![1; 30].into()),
            _ => Payload::Command(vec![7; 90].into()),
        };
        let entries = vec![Entry::new(EntryId::new(index, term), payload)];
        WriteBatch { entries, ..WriteBatch::default() }
    })
}

pub fn log() -> Target {
    let disk = MemoryDisk::default();
    let mut log = open_log(Arc::new(disk.clone())).unwrap();
    for batch in batches() {
        log.write(vec![batch]).unwrap();
        log.sync().unwrap();
    }
    drop(log);
    with_one_file_replaced(disk, &[DIR, "/data/wal"], |disk| {
        let Ok(log) = open_log(disk) else { return false };
        let (start, last) = log.reader().bounds();
        start.index < last.index
            && log.reader().read(start.index.next()..=last.index, 1 << 20).is_ok()
    })
}

fn open_shared_log(disk: Arc<dyn Disk>) -> Result<(SharedLog, SharedOpened), LogError> {
    let identity = HostIdentity { cluster: 1, host: HostId(1), store: StoreId(1) };
    let options = LogOptions { segment_bytes: 16 << 10, ..log_options() };
    SharedLog::open(disk, DIR.as_ref(), identity, &options, 1 << 20)
}

pub fn shared_log() -> Target {
    let disk = MemoryDisk::default();
    let (mut log, _) = open_shared_log(Arc::new(disk.clone())).unwrap();
    let groups = [GroupId(1), GroupId(2)];
    let specs = groups.map(|group| ReplicaSpec {
        group,
        node: NodeId(1),
        kind: "kv".into(),
        genesis: membership().into(),
    });
    log.prepare(&specs).unwrap();
    log.register(&specs.map(RegistryRecord::Replica)).unwrap();
    let peer = PeerRecord { store: StoreId(2), address: "b:2".into() };
    log.register(&[RegistryRecord::Peer(HostId(2), peer)]).unwrap();
    for batches in batches().collect::<Vec<_>>().chunks(5) {
        let writes = groups.map(|group| GroupWrite { group, batches, lost: None, purge: None });
        log.write(&writes).unwrap();
    }
    let purge = Some(EntryId::new(5, 1));
    log.write(&[GroupWrite { group: groups[0], batches: &[], lost: None, purge }]).unwrap();
    drop(log);
    with_one_file_replaced(disk, &[DIR, "/data/shared-wal"], |disk| {
        let Ok((mut log, opened)) = open_shared_log(disk) else { return false };
        let loaded = opened.groups.keys().filter_map(|group| log.load(*group));
        let readable = loaded.filter(|(state, reader)| {
            state.log_start.index < state.last.index
                && reader.read(state.log_start.index.next()..=state.last.index, 1 << 20).is_ok()
        });
        readable.count() == 2
    })
}

pub fn log_snapshot() -> Target {
    let disk = MemoryDisk::default();
    let last = EntryId::new(9, 2);
    let snapshots = Snapshots::open_with_chunks(Arc::new(disk.clone()), DIR.as_ref(), 100).unwrap();
    let mut writer =
        snapshots.begin(&SnapshotMeta { last, membership: membership().into() }).unwrap();
    writer.write_all(&[7; 250]).unwrap();
    writer.finish().unwrap();
    drop(snapshots);
    with_one_file_replaced(disk, &["/data/snapshot"], move |disk| {
        let Ok(snapshots) = Snapshots::open(disk, DIR.as_ref()) else { return false };
        _ = snapshots.verify(last);
        snapshots.reader(last).is_ok_and(|mut it| io::copy(&mut it, &mut io::sink()).is_ok())
    })
}

fn open_store(disk: Arc<dyn Disk>) -> Result<Store, OpenError> {
    let options = StoreOptions { secret: 1, background: false, ..StoreOptions::default() };
    Store::open_on(disk, Path::new(DIR), options)
}

/// Applies puts and deletions of a few keys, in the entries with these indexes.
fn write(store: &Store, indexes: std::ops::RangeInclusive<u64>) {
    for index in indexes {
        let key = format!("key/{}", index % 5).into();
        let request = match index % 4 {
            0 => Request::DeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }),
            _ => Request::Put(PutRequest { key, value: "value".into(), ..PutRequest::default() }),
        };
        store.apply(&[(index, 1, request)], (index, 1)).unwrap();
    }
    store.flush().unwrap();
}

fn read_all(store: &Store) -> bool {
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
    store.range(&all).is_ok() && store.hash_kv(0).is_ok()
}

pub fn store() -> Target {
    let disk = MemoryDisk::default();
    let store = open_store(Arc::new(disk.clone())).unwrap();
    write(&store, 1..=10);
    store.close().unwrap();
    // Recovery then reads a checkpoint, and replays the frames after it.
    let store = open_store(Arc::new(disk.clone())).unwrap();
    write(&store, 11..=15);
    write(&store, 16..=20);
    let crashed = disk.crash_keeping_names(|_, _| true);
    with_one_file_replaced(crashed, &[DIR], |disk| open_store(disk).is_ok_and(|it| read_all(&it)))
}

pub fn store_snapshot() -> Target {
    let empty = || open_store(Arc::new(MemoryDisk::default())).unwrap();
    let source = empty();
    write(&source, 1..=10);
    write(&source, 11..=20);
    let mut seed = Vec::new();
    source.snapshot().unwrap().write_to(&mut seed).unwrap();
    Target::new(vec![seed], move |mut input| {
        let store = empty();
        store.restore((20, 1), &mut input).is_ok() && read_all(&store)
    })
}
