//! The cooperation between the writer and the preallocator.

use std::{path::Path, time::Duration};

use kontiki_disk::{Call, Disk, MemoryDisk, sim::SimDisk};
use kontiki_log::{
    LogOptions,
    shared::{HostId, HostIdentity},
};
use kontiki_raft::{Entry, EntryId, HardState, Membership, NodeId, Payload, StoreId, Term};

use super::*;
use crate::{clock::MonotonicClock, node_logic::ERASE_AFTER};

const GROUP: GroupId = GroupId(1);

fn open(disk: &(impl Disk + Clone + 'static)) -> SharedLog {
    let identity = HostIdentity { cluster: 7, host: HostId(1), store: StoreId(9) };
    let options = LogOptions { segment_bytes: 64 << 10, ..LogOptions::default() };
    let opened =
        SharedLog::open(Arc::new(disk.clone()), Path::new("/d"), identity, &options, 1 << 30);
    let (mut log, _) = opened.unwrap();
    let genesis = Arc::new(Membership::of_voters([(NodeId(1), "1")]));
    let spec = ReplicaSpec { group: GROUP, node: NodeId(1), kind: "kind".into(), genesis };
    log.prepare(std::slice::from_ref(&spec)).unwrap();
    log.register(&[RegistryRecord::Replica(spec)]).unwrap();
    log
}

/// Appends the entry at `index`, purges all earlier ones, and deletes the unused segments.
fn append_and_purge(log: &mut SharedLog, index: u64) {
    let entry = Entry::new(EntryId::new(index, 1), Payload::Command(vec![7; 20_000].into()));
    let hard_state = HardState { term: Term(1), voted_for: None, commit: Index(index - 1) };
    let batch =
        WriteBatch { hard_state: Some(hard_state), entries: vec![entry], ..WriteBatch::default() };
    let purge = (1 < index).then(|| EntryId::new(index - 1, 1));
    log.write(&[GroupWrite { group: GROUP, batches: &[batch], lost: None, purge }]).unwrap();
    while log.collect_garbage(false, &mut Vec::new()).unwrap() {}
}

fn writer_of(log: SharedLog) -> (LogWriter, Preallocator) {
    let mailboxes = (Mailbox::default(), Mailbox::default());
    LogWriter::new(log, Arc::new(MonotonicClock::new()), mailboxes, Histogram::noop(), ERASE_AFTER)
}

#[test]
fn an_idle_writer_records_the_end_once() {
    let disk = MemoryDisk::volatile();
    let (mut writer, _) = writer_of(open(&disk));
    let marker = || disk.content(Path::new("/d/shared-wal/spare-end")).unwrap();
    while writer.step(Timestamp(0)).unwrap() {}
    append_and_purge(&mut writer.log, 1);
    let before = marker();
    writer.note_write();
    let idle_at = writer.idle_at.unwrap();
    writer.step(Timestamp(idle_at.get() - 1)).unwrap();
    assert_eq!(marker(), before);
    writer.step(idle_at).unwrap();
    assert_ne!(marker(), before);
    assert_eq!(writer.idle_at, None);

    disk.fail_when(|_, call| {
        assert!(!matches!(call, Call::Write { .. }), "an idle log has written");
        None
    });
    writer.step(idle_at + Duration::from_secs(60)).unwrap();
}

#[test]
fn old_contents_are_erased_after_an_idle_minute_and_at_shutdown() {
    for is_shutdown in [false, true] {
        let disk = SimDisk::new();
        let (mut writer, preallocator) = writer_of(open(&disk));
        writer.log.recycling_gate().open();
        let has_old_contents =
            || disk.files().iter().any(|path| disk.content(path) != disk.written_content(path));
        for index in 1..=20 {
            append_and_purge(&mut writer.log, index);
            while preallocator.spares.fill().unwrap() {}
        }
        writer.note_write();
        let erase_at = writer.erase_at.unwrap();
        let just_before = Timestamp(erase_at.get() - 1);
        while writer.step(just_before).unwrap() {}
        assert!(has_old_contents());
        if is_shutdown {
            writer.add(LogRequest::Stop);
            writer.step(just_before).unwrap();
        } else {
            while writer.step(erase_at).unwrap() {}
        }
        assert!(!has_old_contents() && writer.erase_at.is_none());
    }
}

/// A new segment can replace a purged one between two reports, so that the log keeps its size.
#[test]
fn each_used_spare_is_replaced() {
    let (mut writer, preallocator) = writer_of(open(&MemoryDisk::volatile()));
    for index in 1..=40 {
        append_and_purge(&mut writer.log, index);
        writer.flush_reports();
        let is_woken = !preallocator.signals.take(Waker::noop()).is_empty();
        while preallocator.spares.fill().unwrap() {
            assert!(is_woken, "a spare is missing after entry {index}");
        }
    }
}
