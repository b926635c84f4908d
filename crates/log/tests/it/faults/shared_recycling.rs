//! Segments of a shared log that overwrite purged ones. [`recycling`](super::recycling) tests what
//! both logs have in common.
#![expect(clippy::unwrap_used, reason = "a test stops at its first unexpected result")]

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_disk::{
    Disk, FRAME_ALIGN, SegmentHeader,
    sim::{Fault, Habits, SimDisk},
    unmask,
};
use kontiki_log::{
    LogError, LogOptions,
    shared::{GroupId, GroupWrite, HostId, HostIdentity, RegistryRecord, ReplicaSpec, SharedLog},
};
use kontiki_raft::{
    Entry, EntryId, HardState, Index, Membership, NodeId, Payload, StoreId, Term, WriteBatch,
};

const SECTOR: usize = 512;
const SEGMENT_BYTES: usize = 64 << 10;

/// This group purges its entries.
const BUSY: GroupId = GroupId(1);
/// This group never does.
const PINNING: GroupId = GroupId(2);

/// The byte of the commands that are purged.
const OLD: u8 = b'v';

struct Host {
    disk: SimDisk,
    log: SharedLog,
    /// Whether the start has found corruption.
    has_corruption: bool,
}

impl Host {
    fn open(disk: &SimDisk, segment_bytes: usize) -> Self {
        let identity = HostIdentity { cluster: 7, host: HostId(1), store: StoreId(9) };
        let segment_bytes = segment_bytes as u64;
        let options = LogOptions { segment_bytes, spares: 1, seed: 3, ..LogOptions::default() };
        let shared = Arc::new(disk.clone());
        let (log, opened) =
            SharedLog::open(shared, Path::new("/h"), identity, &options, 1 << 30).unwrap();
        Self { disk: disk.clone(), log, has_corruption: !opened.corruption.is_empty() }
    }

    fn new(disk: &SimDisk, segment_bytes: usize) -> Self {
        let mut host = Self::open(disk, segment_bytes);
        host.create([BUSY, PINNING]);
        host
    }

    /// Creates the groups with one frame.
    fn create(&mut self, groups: impl IntoIterator<Item = GroupId>) {
        let genesis = Arc::new(Membership::of_voters([(NodeId(1), "1"), (NodeId(2), "2")]));
        let spec = |group| {
            let genesis = Arc::clone(&genesis);
            ReplicaSpec { group, node: NodeId(1), kind: "kind".into(), genesis }
        };
        let specs: Vec<_> = groups.into_iter().map(spec).collect();
        self.log.prepare(&specs).unwrap();
        let records: Vec<_> = specs.into_iter().map(RegistryRecord::Replica).collect();
        self.log.register(&records).unwrap();
    }

    /// Returns a log that has just begun to write a recycled segment.
    fn recycling(disk: &SimDisk, segment_bytes: usize) -> Self {
        let mut host = Self::new(disk, segment_bytes);
        host.log.recycling_gate().open();
        while !host.is_recycled() {
            host.churn(9_000).unwrap();
        }
        host
    }

    /// Opens a copy of the disk after a process exit.
    fn restarted(&self) -> Self {
        let copy = self.disk.fork();
        copy.kill();
        Self::open(&copy, SEGMENT_BYTES)
    }

    fn last(&mut self, group: GroupId) -> Index {
        self.log.load(group).unwrap().0.last.index
    }

    /// Returns a group's commands, or `None` if it needs a repair.
    fn commands(&mut self, group: GroupId) -> Option<Vec<Entry>> {
        let (recovered, reader) = self.log.load(group).unwrap();
        let range = recovered.log_start.index.next()..=recovered.last.index;
        let read = || if range.is_empty() { vec![] } else { reader.read(range, 1 << 30).unwrap() };
        recovered.damaged.is_none().then(read)
    }

    fn write(&mut self, group: GroupId, command: Vec<u8>, purges: bool) -> Result<(), LogError> {
        let last = self.last(group);
        let id = EntryId { index: last.next(), term: Term(1) };
        let batch = WriteBatch {
            hard_state: Some(HardState { term: Term(1), voted_for: None, commit: last }),
            entries: vec![Entry::new(id, Payload::Command(command.into()))],
            ..WriteBatch::default()
        };
        let purge = purges.then_some(EntryId { index: last, term: Term(1) });
        self.log.write(&[GroupWrite { group, batches: &[batch], lost: None, purge }])
    }

    /// Replaces the entry of [`BUSY`], and then does all background work.
    fn churn(&mut self, bytes: usize) -> Result<(), LogError> {
        self.write(BUSY, vec![OLD; bytes], true)?;
        self.tidy()
    }

    fn tidy(&mut self) -> Result<(), LogError> {
        while self.log.collect_garbage(false, &mut Vec::new())? {}
        while self.log.spares().fill()? {}
        Ok(())
    }

    fn erase(&mut self) -> Result<(), LogError> {
        while self.log.erase_purged()? {}
        Ok(())
    }

    fn files(&self, part: &str) -> Vec<PathBuf> {
        self.disk.files().into_iter().filter(|it| it.to_str().unwrap().contains(part)).collect()
    }

    fn current(&self) -> PathBuf {
        self.files(".wal").pop().unwrap()
    }

    fn is_recycled(&self) -> bool {
        self.disk.content(&self.current())[8] == 2
    }

    /// Returns where the next frame starts.
    fn tail(&self) -> usize {
        let content = self.disk.written_content(&self.current());
        (content.iter().rposition(|&byte| byte != 0).unwrap() + 1).next_multiple_of(FRAME_ALIGN)
    }

    fn has_old_contents(&self) -> bool {
        let is_old = |path: &PathBuf| self.disk.content(path) != self.disk.written_content(path);
        !self.files("recycled-").is_empty() || self.files(".wal").iter().any(is_old)
    }
}

#[test]
fn every_subset_of_a_frames_sectors_is_a_torn_write() {
    let disk = SimDisk::new();
    let mut host = Host::recycling(&disk, SEGMENT_BYTES);
    // The frames start at different positions in their sectors.
    for bytes in (1_500..2_000).step_by(64) {
        let (mut before, path, start) = (host.restarted(), host.current(), host.tail());
        host.write(BUSY, vec![OLD; bytes], false).unwrap();
        let (content, expected) = (disk.content(&path), before.commands(BUSY));
        let sectors = start / SECTOR..host.tail().div_ceil(SECTOR);
        for subset in 0..1_u32 << sectors.len() {
            let torn = before.disk.fork();
            torn.kill();
            for (_, sector) in sectors.clone().enumerate().filter(|(at, _)| subset >> at & 1 == 1) {
                let at = sector * SECTOR;
                torn.overwrite(&path, at as u64, &content[at..at + SECTOR]);
            }
            let is_complete = torn.content(&path) == content;
            let mut found = Host::open(&torn, SEGMENT_BYTES);
            let expected = if is_complete { host.commands(BUSY) } else { expected.clone() };
            assert!(!found.has_corruption && found.commands(BUSY) == expected, "{subset:b}");

            found.write(PINNING, vec![b'x'; 100], false).unwrap();
            let mut found = found.restarted();
            assert!(!found.has_corruption && found.last(PINNING) == Index(1), "{subset:b}");
        }
    }
}

#[test]
fn a_flipped_bit_is_corruption_in_a_frame_or_the_table_and_harmless_in_old_contents() {
    let disk = SimDisk::new();
    let mut host = Host::recycling(&disk, SEGMENT_BYTES);
    host.write(PINNING, vec![OLD; 1_000], false).unwrap();
    let (path, end) = (host.current(), host.tail());
    let (table, len) = (disk.written_content(&path).len(), disk.content(&path).len());
    let is_near_end = |byte: &usize| byte.abs_diff(end) < 2_000 && byte.is_multiple_of(7);
    let bytes = (4096..len).filter(|byte| byte % SECTOR == SECTOR - 1 || is_near_end(byte));
    for byte in bytes {
        let bit = (byte * 8 + byte / SECTOR % 8) as u64;
        disk.flip_bit(&path, bit);
        let mut found = host.restarted();
        disk.flip_bit(&path, bit);
        let is_unused = (end..table).contains(&byte);
        assert_eq!(found.has_corruption, !is_unused, "byte {byte}");
        for group in [BUSY, PINNING] {
            let commands = found.commands(group);
            let is_intact = commands == host.commands(group);
            assert!(is_intact || !is_unused && commands.is_none(), "byte {byte}, {group}");
        }
    }
}

/// Reuses, rewrites and erases segments. `acknowledged` follows the last durable entry of [`BUSY`].
fn reuse(host: &mut Host, acknowledged: &mut Index) -> Result<(), LogError> {
    for round in 0..16 {
        if round == 3 {
            host.write(PINNING, vec![b'p'; 5_000], false)?;
        }
        host.write(BUSY, vec![OLD; 28_000], true)?;
        *acknowledged = host.last(BUSY);
        host.tidy()?;
        if round == 2 {
            host.erase()?;
        }
    }
    host.erase()
}

fn reuse_ops() -> u64 {
    let disk = SimDisk::new();
    let mut host = Host::recycling(&disk, SEGMENT_BYTES);
    let before = disk.ops();
    reuse(&mut host, &mut Index(0)).unwrap();
    let is_rewritten = |path: &PathBuf| disk.content(path)[39] != 0;
    assert!(host.files(".wal").iter().any(is_rewritten) && !host.has_old_contents());
    disk.ops() - before
}

fn assert_keeps(disk: &SimDisk, acknowledged: Index, context: &str) {
    let mut host = Host::open(disk, SEGMENT_BYTES);
    assert!(!host.has_corruption, "{context}");
    assert!((acknowledged..=acknowledged.next()).contains(&host.last(BUSY)), "{context}");
    host.write(BUSY, vec![b'x'; 600], false).unwrap();
    let expected = [BUSY, PINNING].map(|group| host.commands(group).unwrap());
    host.erase().unwrap();
    disk.crash(1);
    let mut host = Host::open(disk, SEGMENT_BYTES);
    assert!(!host.has_corruption && !host.has_old_contents(), "{context}");
    assert!([BUSY, PINNING].map(|group| host.commands(group).unwrap()) == expected, "{context}");
}

#[test]
fn a_power_loss_at_any_step_of_a_reuse_loses_no_acknowledged_entry() {
    for op in 0..=reuse_ops() {
        let disk = SimDisk::new();
        disk.set_habits(Habits { hides_torn_sectors: op % 2 == 1, ..Habits::default() });
        let mut host = Host::recycling(&disk, SEGMENT_BYTES);
        let mut acknowledged = host.last(BUSY);
        disk.halt_after(disk.ops() + op);
        drop(reuse(&mut host, &mut acknowledged));
        for seed in 0..4 {
            let crashed = disk.fork();
            crashed.crash(seed);
            assert_keeps(&crashed, acknowledged, &format!("op {op}, seed {seed}"));
        }
    }
}

#[test]
fn a_failure_at_any_step_of_a_reuse_loses_no_acknowledged_entry() {
    for op in 1..=reuse_ops() {
        for fault in [Fault::Io, Fault::NoSpace] {
            let disk = SimDisk::with_seed(op);
            let mut host = Host::recycling(&disk, SEGMENT_BYTES);
            let mut acknowledged = host.last(BUSY);
            disk.fail_at(disk.ops() + op, fault);
            if let Err(LogError::NoSpace { .. }) = reuse(&mut host, &mut acknowledged) {
                host.log.write(&[]).unwrap(); // completes the frame that has failed
                reuse(&mut host, &mut acknowledged).unwrap();
            }
            disk.crash(op);
            assert_keeps(&disk, acknowledged, &format!("op {op}, {fault:?}"));
        }
    }
}

/// The page cache of such a file can differ from the disk.
#[test]
fn a_file_that_has_had_a_failed_sync_is_not_reused() {
    let disk = SimDisk::new();
    let mut host = Host::recycling(&disk, SEGMENT_BYTES);
    let (path, number) = (host.current(), host.log.current_segment());
    disk.fail_at(disk.ops() + 2, Fault::NoSpace);
    host.write(BUSY, vec![OLD; 100], true).unwrap(); // it deletes the spare, and tries again
    while disk.files().contains(&path) {
        host.churn(9_000).unwrap();
    }
    assert_eq!(host.files(&format!("recycled-{number}")), [] as [PathBuf; 0]);
}

#[test]
fn an_erasure_reveals_no_old_contents_under_a_seal_whose_sync_has_failed() {
    let mut failed_seals = 0;
    // The size of the last frame, and of its repeated list of groups, moves the seal within a sector.
    for groups in 19..27 {
        let base = SimDisk::new();
        let mut host = Host::recycling(&base, SEGMENT_BYTES);
        while base.content(&host.current()).len() < host.tail() + 20_000 || !host.is_recycled() {
            host.churn(9_000).unwrap();
        }
        host.create((3..3 + groups).map(GroupId));
        let (sealed, acknowledged) = (host.current(), host.last(BUSY));
        // The number of an operation decides which sectors its failure loses.
        for (skipped, op) in (0..8).flat_map(|skipped| (1..=16).map(move |op| (skipped, op))) {
            let mut host = host.restarted();
            let disk = host.disk.clone();
            (0..skipped).for_each(|_| disk.sync_dir(Path::new("/h")).unwrap());
            disk.fail_at(disk.ops() + op, Fault::Io);
            let result = host.write(BUSY, vec![OLD; SEGMENT_BYTES], false);
            if matches!(result, Err(LogError::Io { op: "sync", path, .. }) if path == sealed) {
                failed_seals += usize::from(host.current() != sealed);
                disk.kill();
                assert_keeps(&disk, acknowledged, &format!("{groups} groups, op {skipped}+{op}"));
            }
        }
    }
    assert_eq!(failed_seals, 8 * 8);
}

#[test]
fn nothing_is_recycled_until_the_last_veto_has_ended() {
    let mut host = Host::new(&SimDisk::new(), SEGMENT_BYTES);
    let recycles = |host: &mut Host| {
        (0..30).any(|_| {
            host.churn(9_000).unwrap();
            host.has_old_contents()
        })
    };
    let gate = host.log.recycling_gate();
    drop(gate.veto());
    assert!(!recycles(&mut host), "no state machine has consented");
    let [first, second] = [gate.veto(), gate.veto()];
    first.lift();
    assert!(!recycles(&mut host));
    drop(second);
    assert!(recycles(&mut host));

    // A stopping host drops the vetoes of its replicas.
    host.erase().unwrap();
    let veto = gate.veto();
    gate.close();
    drop(veto);
    gate.open();
    assert!(!recycles(&mut host));
}

#[test]
fn a_nearly_full_disk_gets_its_space_back() {
    for (free_segments, is_kept) in [(64, true), (15, false)] {
        let disk = SimDisk::new();
        let mut host = Host::recycling(&disk, SEGMENT_BYTES);
        while host.files("recycled-").is_empty() {
            host.churn(9_000).unwrap();
        }
        disk.set_capacity(disk.used() + free_segments * SEGMENT_BYTES as u64);
        host.log.collect_garbage(false, &mut Vec::new()).unwrap();
        assert_eq!(!host.files("recycled-").is_empty(), is_kept);
    }
}

#[test]
fn a_frame_that_defeats_every_mask_is_written_after_an_erasure() {
    let disk = SimDisk::new();
    let mut host = Host::recycling(&disk, 8 * SEGMENT_BYTES);
    while disk.content(&host.current()).len() < host.tail() + 300 * SECTOR || !host.is_recycled() {
        host.churn(9_000).unwrap();
    }
    let path = host.current();
    let file = disk.open(&path).unwrap();
    let (header, _) = SegmentHeader::read_recyclable(&*file, &path, *b"KTKSHL1\n").unwrap();
    let mut command = vec![0; 256 * SECTOR];
    for (mask, sector) in (0..=u8::MAX).zip(command.chunks_mut(SECTOR)) {
        unmask(header.salt, mask, sector);
    }
    host.write(PINNING, command, false).unwrap();
    assert!(host.current() == path && disk.content(&path) == disk.written_content(&path));
    assert!(host.restarted().commands(PINNING) == host.commands(PINNING));
}
