//! Tests the apply worker step by step, without threads or clocks.

use std::{ops::RangeInclusive, sync::Arc, sync::atomic::Ordering, time::Duration};

use kontiki::{
    Bytes, Entry, EntryId, Index, LogFailure, LogReader, Membership, NodeId, RealDisk,
    protocol::Payload,
    storage::SnapshotMeta,
    unstable::{Applier, ApplierParts, ApplyEvent, ApplyJob, Position},
};
use kontiki_log::Snapshots;
use kontiki_raft::Apply;

use crate::faults::Durable;

/// A log reader for tests that read no stored entries.
#[derive(Debug)]
struct NoLog;

impl LogReader for NoLog {
    fn read(&self, _: RangeInclusive<Index>, _: usize) -> Result<Vec<Entry>, LogFailure> {
        Err("there is no log".into())
    }
}

fn members(count: u64) -> Arc<Membership> {
    Arc::new(Membership::of_voters((1..=count).map(|id| (NodeId(id), "x"))))
}

fn applier(machine: Durable, dir: &std::path::Path) -> Applier<Durable> {
    let snapshots = Snapshots::open(Arc::new(RealDisk), dir).unwrap();
    let position =
        Position { applied: EntryId::ZERO, membership: Some(members(3)), has_state: true };
    let (log, sessions, snapshots) = (Arc::new(NoLog), None, Some(snapshots));
    Applier::new(ApplierParts { machine, position, log, sessions, snapshots })
}

fn entries(range: RangeInclusive<u64>) -> ApplyJob<Durable> {
    let command = |index| {
        let payload = Payload::Command(Bytes::from(format!("{index}")));
        Entry::new(EntryId::new(index, 1), payload)
    };
    ApplyJob::Apply { what: Apply::Entries(range.map(command).collect()), waiters: Vec::new() }
}

/// One node applies five entries and takes a snapshot. Another node receives the snapshot while its
/// disk is full.
#[test]
fn a_restore_on_a_full_disk_defers_later_jobs() {
    let (dir, mut events) = (tempfile::tempdir().unwrap(), Vec::new());
    let mut source = applier(Durable::default(), dir.path());
    source.step(entries(1..=5), &mut events);
    source.step(ApplyJob::Freeze, &mut events);
    let frozen = source.take_frozen().unwrap();
    let meta = frozen.meta.clone();
    assert_eq!(meta, SnapshotMeta { last: EntryId::new(5, 1), membership: members(3) });
    let files = Snapshots::open(Arc::new(RealDisk), dir.path()).unwrap();
    let mut file = files.begin(&meta).unwrap();
    frozen.write_to(&mut file).unwrap();
    file.finish().unwrap();

    let (machine, mut events) = (Durable::default(), Vec::new());
    let mut target = applier(machine.clone(), dir.path());
    machine.1.store(true, Ordering::Relaxed);
    let what = Apply::Snapshot(meta);
    target.step(ApplyJob::Apply { what, waiters: Vec::new() }, &mut events);
    target.step(entries(6..=7), &mut events);
    target.flush(&mut events);
    assert!(events.is_empty(), "{events:?}");
    assert!(target.is_storage_full());
    // Reads are still served from the old state.
    let (tell, told) = std::sync::mpsc::channel();
    let read = move |machine: Result<&Durable, _>| {
        tell.send(machine.map(|machine| machine.0.lock().unwrap().1.len())).unwrap();
    };
    target.step(ApplyJob::Read(Box::new(read)), &mut events);
    assert_eq!(told.recv().unwrap().unwrap(), 0);

    assert_eq!(target.retry_after(), Some(Duration::from_secs(1)));
    target.retry(&mut events);
    assert_eq!(target.retry_after(), Some(Duration::from_secs(2)));
    machine.1.store(false, Ordering::Relaxed);
    target.retry(&mut events);
    target.flush(&mut events);
    assert!(
        matches!(
            events[..],
            [ApplyEvent::Restored { .. }, ApplyEvent::Applied { upto: Index(7), .. }]
        ),
        "{events:?}"
    );
    assert_eq!((target.retry_after(), machine.0.lock().unwrap().1.len()), (None, 7));
}

/// The membership is learned from an entry, a snapshot or a repaired log.
#[test]
fn no_snapshot_is_taken_while_the_membership_is_unknown() {
    let (dir, mut events) = (tempfile::tempdir().unwrap(), Vec::new());
    let snapshots = Snapshots::open(Arc::new(RealDisk), dir.path()).unwrap();
    let machine = Durable::default();
    let mut applier = Applier::new(ApplierParts {
        machine,
        position: Position { applied: EntryId::ZERO, membership: None, has_state: true },
        log: Arc::new(NoLog),
        sessions: None,
        snapshots: Some(snapshots),
    });
    applier.step(entries(1..=2), &mut events);
    applier.step(ApplyJob::Freeze, &mut events);
    assert!(matches!(events.pop(), Some(ApplyEvent::NotFrozen(_))), "{events:?}");
    applier.step(ApplyJob::Membership(EntryId::new(1, 1), members(4)), &mut events);
    applier.step(ApplyJob::Freeze, &mut events);
    assert_eq!(applier.take_frozen().unwrap().meta.membership, members(4));
    // A late report from the log must not replace a newer applied membership.
    applier.step(ApplyJob::Membership(EntryId::ZERO, members(3)), &mut events);
    assert_eq!(applier.position().membership, Some(members(4)));
}
