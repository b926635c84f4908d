//! Replaying the log yields the same entries that the running node had.
#![expect(clippy::unwrap_used, reason = "a test stops at its first unexpected result")]

use std::{path::Path, sync::Arc};

use kontiki_disk::MemoryDisk;
use kontiki_log::{IdentityRequest, Log, LogOptions, Opened};
use kontiki_raft::{
    Bytes, Entry, EntryId, HardState, Index, Membership, NodeId, Payload, StoreId, Term, WriteBatch,
};

fn open(disk: &MemoryDisk) -> (Log, Opened) {
    let request = IdentityRequest {
        cluster: 0xC1,
        node: NodeId(1),
        genesis: Membership::of_voters([(NodeId(1), "n1:1"), (NodeId(2), "n2:1")]),
        new_store: StoreId(0x5701),
    };
    let options =
        LogOptions { segment_bytes: 8 << 10, spares: 1, seed: 7, ..LogOptions::default() };
    Log::open(Arc::new(disk.clone()), Path::new("/n1"), &request, options).unwrap()
}

/// Returns all entries of a log.
fn held(log: &Log) -> Vec<Entry> {
    let (start, last) = log.reader().bounds();
    if start == last {
        return Vec::new();
    }
    log.reader().read(start.index.next()..=last.index, usize::MAX).unwrap()
}

/// In etcd #22442, the log reader resurrected entries that a later leader had overwritten. Here,
/// each leader overwrites some of its predecessor's entries, sometimes shortening the log, in one
/// or several batches and across segments and purges. The log is recovered after every record.
#[test]
fn overwritten_entries_are_never_resurrected() {
    let (mut replaced, mut purged) = (0, 0);
    for seed in 1..=20_u64 {
        let mut state = seed;
        let mut below = |bound: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) % bound
        };
        let disk = MemoryDisk::default();
        let (mut log, _) = open(&disk);
        let mut expected: Vec<Entry> = Vec::new();
        for term in 1..=30 {
            let start = log.start().index.get();
            let last = expected.last().map_or(start, |entry| entry.id.index.get());
            let mut first = last + 1 - below(6).min(last - start);
            let mut batches = Vec::new();
            for _ in 0..=below(2) {
                let entries: Vec<Entry> = (first..=first + below(4))
                    .map(|index| {
                        let len = usize::try_from(below(900)).unwrap();
                        let data = Bytes::from(format!("{index} of {term}").repeat(1 + len / 10));
                        Entry::new(EntryId::new(index, term), Payload::Command(data))
                    })
                    .collect();
                let before = expected.len();
                expected.retain(|entry| entry.id.index.get() < first);
                replaced += before - expected.len();
                expected.extend(entries.iter().cloned());
                first += below(u64::try_from(entries.len()).unwrap() + 1); // batches may overlap
                let hard_state = HardState { term: Term(term), ..HardState::default() };
                let hard_state = Some(hard_state);
                batches.push(WriteBatch { hard_state, entries, ..WriteBatch::default() });
            }
            log.write(&batches).unwrap();
            log.sync().unwrap();
            if below(8) == 0 && 8 < expected.len() {
                let start = log.purge(expected[expected.len() - 8].id).unwrap();
                let before = expected.len();
                expected.retain(|entry| start.index < entry.id.index);
                purged += before - expected.len();
            }
            assert_eq!(held(&log), expected, "seed {seed} term {term}, before reopening");
            let (log, opened) = open(&disk.crash(|_, _| false));
            assert_eq!(held(&log), expected, "seed {seed} term {term}, after reopening");
            assert_eq!(opened.recovered.last, expected.last().unwrap().id);
            assert!(
                log.reader()
                    .read(Index(opened.recovered.last.index.get() + 1)..=Index(u64::MAX), 1)
                    .is_err()
            );
        }
    }
    assert!(100 < replaced && 100 < purged, "{replaced} replaced, {purged} purged");
}
