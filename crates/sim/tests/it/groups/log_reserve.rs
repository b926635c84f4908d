//! On a full disk, the shared log reclaims the space that elections take from its reserve.

use kontiki_log::shared::{GroupId, GroupWrite, RegistryRecord, SharedLog};
use kontiki_raft::{Entry, EntryId, HardState, Index, Payload, Term, WriteBatch};
use kontiki_sim::SimDisk;

use super::log::{open, spec};

/// A group that cannot purge, because its snapshot does not fit.
const PINNED: GroupId = GroupId(1);
const ELECTING: GroupId = GroupId(2);

const COMMAND_BYTES: usize = 2_000;

fn batch(id: EntryId, payload: Payload) -> [WriteBatch; 1] {
    let hard_state = HardState { term: id.term, voted_for: None, commit: id.index };
    let entries = vec![Entry::new(id, payload)];
    [WriteBatch { hard_state: Some(hard_state), entries, ..WriteBatch::default() }]
}

/// Returns a log in which [`PINNED`] has this many commands.
fn pinned_log(disk: &SimDisk, commands: u64) -> SharedLog {
    let (mut log, _) = open(disk).unwrap();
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

/// Writes a no-op entry for each of 120 terms, with a restart in between. They fill eight segments.
fn assert_survives_crash_loop(commands: u64, free_bytes: u64) {
    let disk = SimDisk::new();
    let mut log = pinned_log(&disk, commands);
    disk.set_capacity(disk.used() + free_bytes);
    for term in 1..=120 {
        while log.collect_garbage(true, &mut Vec::new()).unwrap_or(false) {}
        let batches = batch(EntryId::new(term, term), Payload::Blank);
        let purge = Some(EntryId::new(term - 1, term - 1));
        let write = GroupWrite { group: ELECTING, batches: &batches, lost: None, purge };
        let is_written = log.write_reserved(&[write]).unwrap();
        assert!(is_written, "{commands} commands: no space in term {term}");
        log.repeat_manifests().unwrap();
        drop(log);
        disk.crash(term);
        (log, _) = open(&disk).unwrap();
    }
    let (pinned, reader) = log.load(PINNED).unwrap();
    assert_eq!((pinned.last, pinned.damaged), (EntryId::new(commands, 1), None));
    let entries = reader.read(Index(1)..=Index(commands), usize::MAX).unwrap();
    assert_eq!(entries.len() as u64, commands);
    assert_eq!(log.load(ELECTING).unwrap().0.last.term, Term(120));
}

#[test]
fn empty_segments_do_not_accumulate_behind_a_pinned_one() {
    assert_survives_crash_loop(1, 40_000);
}

#[test]
fn a_segment_without_garbage_does_not_block_the_rewrite_of_later_ones() {
    for commands in [34, 36] {
        assert_survives_crash_loop(commands, 40_000);
    }
}
