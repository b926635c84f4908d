//! On a full disk, the shared log reclaims the space that elections take from its reserve.

use std::{path::Path, sync::Arc};

use kontiki_disk::Disk;
use kontiki_log::{
    LogOptions,
    shared::{GroupId, GroupWrite, RegistryRecord, SharedLog},
};
use kontiki_raft::{Entry, EntryId, HardState, Index, Payload, WriteBatch};
use kontiki_sim::{SimDisk, groups};

use super::log::{IDENTITY, open, spec};

/// A group that cannot purge, because its snapshot does not fit.
const PINNED: GroupId = GroupId(1);
const ELECTING: GroupId = GroupId(2);

const COMMAND_BYTES: usize = 2_000;

/// The free space when the disk fills up. It is less than one segment.
const FREE_BYTES: u64 = 40_000;

fn batch(id: EntryId, payload: Payload) -> [WriteBatch; 1] {
    let hard_state = HardState { term: id.term, voted_for: None, commit: id.index };
    let entries = vec![Entry::new(id, payload)];
    [WriteBatch { hard_state: Some(hard_state), entries, ..WriteBatch::default() }]
}

/// Returns a log in which [`PINNED`] has this many commands.
fn pinned_log(disk: &SimDisk, commands: u64) -> SharedLog {
    pin(open(disk).unwrap().0, commands)
}

fn pin(mut log: SharedLog, commands: u64) -> SharedLog {
    let specs = [spec(PINNED.0), spec(ELECTING.0)];
    log.prepare(&specs).unwrap();
    log.register(&specs.map(RegistryRecord::Replica)).unwrap();
    for index in 1..=commands {
        let batches =
            batch(EntryId::new(index, 1), Payload::Command(vec![7; COMMAND_BYTES].into()));
        log.write(&[GroupWrite { group: PINNED, batches: &batches, lost: None, purge: None }])
            .unwrap();
    }
    log
}

fn collect(log: &mut SharedLog) {
    while log.collect_garbage(true, &mut Vec::new()).unwrap_or(false) {}
}

/// Writes the no-op entry of `term`, purges the previous one, and pads the log as an idle host does.
fn elect(log: &mut SharedLog, term: u64) {
    let batches = batch(EntryId::new(term, term), Payload::Blank);
    let purge = Some(EntryId::new(term - 1, term - 1));
    let write = GroupWrite { group: ELECTING, batches: &batches, lost: None, purge };
    assert!(log.write_reserved(&[write]).unwrap(), "no space in term {term}");
    log.repeat_manifests().unwrap();
}

fn assert_intact(log: &mut SharedLog, commands: u64, term: u64) {
    let (pinned, reader) = log.load(PINNED).unwrap();
    assert_eq!((pinned.last, pinned.damaged), (EntryId::new(commands, 1), None));
    let entries = reader.read(Index(1)..=Index(commands), usize::MAX).unwrap();
    assert_eq!(entries.len() as u64, commands);
    let (electing, _) = log.load(ELECTING).unwrap();
    assert_eq!((electing.last, electing.damaged), (EntryId::new(term, term), None));
}

/// Runs 120 elections, with a restart after each. Their writes fill at least seven segments.
fn assert_survives_crash_loop(commands: u64) {
    let disk = SimDisk::new();
    let mut log = pinned_log(&disk, commands);
    disk.set_capacity(disk.used() + FREE_BYTES);
    for term in 1..=120 {
        collect(&mut log);
        elect(&mut log, term);
        drop(log);
        disk.crash(term);
        (log, _) = open(&disk).unwrap();
    }
    assert_intact(&mut log, commands, 120);
}

#[test]
fn empty_segments_do_not_accumulate_behind_a_pinned_one() {
    assert_survives_crash_loop(1);
}

#[test]
fn a_segment_without_garbage_does_not_block_the_rewrite_of_later_ones() {
    assert_survives_crash_loop(34);
}

#[test]
fn a_lost_spare_is_replaced_before_other_files_take_its_space() {
    let disk = SimDisk::new();
    collect(&mut pinned_log(&disk, 0));
    let is_spare =
        |path: &Path| path.to_string_lossy().contains("spare") && !path.ends_with("spare-end");
    let spares = || disk.files().into_iter().filter(|path| is_spare(path));
    spares().for_each(|path| disk.remove(&path).unwrap());
    disk.set_capacity(disk.used());
    let (mut log, _) = open(&disk).unwrap();
    disk.set_capacity(disk.used() + FREE_BYTES);
    collect(&mut log);
    assert_eq!(spares().count(), 1);
}

#[test]
fn a_new_log_with_default_sizes_releases_a_spare_for_snapshots() {
    let disk = SimDisk::new();
    let options = LogOptions::default();
    let opened =
        SharedLog::open(Arc::new(disk.clone()), Path::new("data"), IDENTITY, &options, 1 << 30);
    let mut log = pin(opened.unwrap().0, 1);
    while log.spares().fill().unwrap() {}
    disk.set_capacity(disk.used());
    log.request_all_purges(&mut Vec::new());
    collect(&mut log);
    assert!(4 << 20 <= disk.capacity() - disk.used());
}

#[test]
fn a_power_failure_at_any_point_of_a_merge_loses_neither_entries_nor_the_reserve() {
    const COMMANDS: u64 = 34;
    let disk = SimDisk::new();
    let mut log = pinned_log(&disk, COMMANDS);
    disk.set_capacity(disk.used() + FREE_BYTES);
    let mut failures = 0;
    for term in 1..=20 {
        collect(&mut log);
        elect(&mut log, term);
        drop(log);
        for op in 0.. {
            let fork = disk.fork();
            let (mut interrupted, _) = open(&fork).unwrap();
            fork.halt_after(fork.ops() + op);
            collect(&mut interrupted);
            if !fork.is_halted() {
                break;
            }
            failures += 1;
            drop(interrupted);
            fork.crash(op);
            let (mut recovered, _) = open(&fork).unwrap();
            assert_intact(&mut recovered, COMMANDS, term);
            // These elections take more than the current segment.
            for later in term + 1..=term + 20 {
                collect(&mut recovered);
                elect(&mut recovered, later);
            }
            assert_intact(&mut recovered, COMMANDS, term + 20);
        }
        (log, _) = open(&disk).unwrap();
    }
    assert!(50 < failures, "{failures}");
}

/// The hosts restart repeatedly, while another program takes all the space that they free.
fn assert_serves_beside_another_program(seed: u64) {
    let scenario = groups::draw(seed);
    assert!(1 < scenario.to_string().matches("fill-disks").count(), "{seed} has another scenario");
    groups::play(&scenario).unwrap();
}

#[test]
fn a_log_with_small_segments_keeps_both_spares() {
    assert_serves_beside_another_program(9_000_607);
    assert_serves_beside_another_program(9_005_287);
}

#[test]
fn a_merge_that_cannot_reach_the_oldest_segment_does_not_take_the_spare() {
    assert_serves_beside_another_program(9_005_922);
    assert_serves_beside_another_program(9_008_944);
}

/// A snapshot fails on a full disk. The space returns, but the state machine blocks before the retry.
#[test]
fn a_blocked_state_machine_does_not_keep_its_host_reported_as_full() {
    let scenario = groups::draw(9_005_370);
    assert!(scenario.to_string().contains("block 2 1"), "the seed has another scenario");
    groups::play(&scenario).unwrap();
}
