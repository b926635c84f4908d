//! Tests snapshot files on a simulated disk, with interruptions and corruption at every point.

use std::{
    io::{self, Read as _, Write as _},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    },
};

use kontiki_disk::{
    DiskFile,
    sim::{Fault, SimDisk},
};
use kontiki_log::{LogError, Receiving, SnapshotInfo, SnapshotReceiver, SnapshotView, Snapshots};
use kontiki_raft::{EntryId, Index, Membership, NodeId, SnapshotMeta};
use kontiki_test_support::{DiskHooks, HookedDisk};

use super::model::DIR;

const CHUNK_BYTES: usize = 100;

fn open(disk: &SimDisk) -> Result<Snapshots, LogError> {
    Snapshots::open_with_chunks(Arc::new(disk.clone()), Path::new(DIR), CHUNK_BYTES)
}

fn meta(index: u64) -> SnapshotMeta {
    let membership = Arc::new(Membership::of_voters([(NodeId(1), format!("n1:{index}"))]));
    SnapshotMeta { last: EntryId::new(index, 3), membership }
}

fn path(index: u64) -> PathBuf {
    Path::new(DIR).join("snapshot").join(format!("{index:016x}-0000000000000003.snap"))
}

/// Returns a few full chunks and a partial one, different for each index.
fn content(index: u64) -> Vec<u8> {
    let len = usize::try_from(1050 + index).expect("the value is in range");
    (0..len as u64).map(|at| (at * index % 251).to_le_bytes()[0]).collect()
}

fn make(snapshots: &Snapshots, index: u64) -> Result<SnapshotInfo, LogError> {
    let mut writer = snapshots.begin(&meta(index))?;
    for part in content(index).chunks(170) {
        if let Err(error) = writer.write_all(part) {
            return Err(error.downcast().expect("a log error"));
        }
    }
    writer.finish()
}

fn read(snapshots: &Snapshots, index: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    snapshots.reader(meta(index).last)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Checks that all listed snapshots are complete and correct. Returns their indexes.
fn observe(snapshots: &Snapshots, what: &str) -> Vec<u64> {
    assert_eq!(snapshots.damaged(), [], "{what}: unexpected corruption");
    let indexes = snapshots.list().into_iter().map(|info| {
        let index = info.meta.last.index.get();
        assert_eq!(info.meta, meta(index), "{what}");
        assert!(
            read(snapshots, index).expect("the snapshot is intact") == content(index),
            "{what}"
        );
        index
    });
    indexes.collect()
}

fn receiver(snapshots: &Snapshots, offer: &SnapshotInfo) -> Result<SnapshotReceiver, LogError> {
    match snapshots.receive(offer)? {
        Receiving::Wanted(receiver) => Ok(receiver),
        Receiving::Here => panic!("the snapshot already exists"),
    }
}

/// Transfers all missing chunks from another disk.
fn transfer(to: &Snapshots, from: &Snapshots, index: u64) -> Result<SnapshotInfo, LogError> {
    let source = from.source(meta(index).last).expect("the sender has the snapshot");
    let mut receiver = receiver(to, source.info())?;
    while receiver.next_chunk() < source.info().chunk_count {
        let number = receiver.next_chunk();
        receiver.put(number, &source.chunk(number).expect("the snapshot is intact"))?;
    }
    receiver.finish()
}

/// A disk with one snapshot.
fn sender(index: u64) -> (SimDisk, Snapshots) {
    let disk = SimDisk::new();
    let snapshots = open(&disk).expect("no fault is injected");
    make(&snapshots, index).expect("no fault is injected");
    (disk, snapshots)
}

#[test]
fn snapshots_of_any_length_round_trip() {
    let disk = SimDisk::new();
    let snapshots = open(&disk).unwrap();
    let other = open(&SimDisk::new()).unwrap();
    for (index, len) in [0_usize, 1, 99, 100, 101, 200, 1000].into_iter().enumerate() {
        let meta = meta(index as u64 + 1);
        let bytes: Vec<u8> = content(7)[..len].to_vec();
        let mut writer = snapshots.begin(&meta).unwrap();
        writer.write_all(&bytes).unwrap();
        let info = writer.finish().unwrap();
        assert_eq!(snapshots.newest(), Some(info.clone()));
        assert_eq!(info.chunk_count, (len as u64).div_ceil(100).max(1));
        assert!(matches!(transfer(&other, &snapshots, meta.last.index.get()), Ok(i) if i == info));
        for snapshots in [&snapshots, &other] {
            let mut read = Vec::new();
            snapshots.reader(meta.last).unwrap().read_to_end(&mut read).unwrap();
            assert_eq!(read, bytes);
        }
        assert!(matches!(other.receive(&info), Ok(Receiving::Here)));
        assert!(snapshots.list().len() <= 2, "at most two snapshots are retained");
    }
    let unfinished = snapshots.begin(&meta(50)).unwrap();
    assert!(disk.files().iter().any(|path| path.extension().is_some_and(|e| e == "tmp")));
    drop(unfinished);
    assert!(!disk.files().iter().any(|path| path.extension().is_some_and(|e| e == "tmp")));
    let missing = snapshots.reader(meta(50).last).unwrap_err();
    assert!(matches!(missing, LogError::NoSnapshot { .. }));
}

/// Pitfalls D5 and M10. A crash or an error at any operation leaves the old snapshots intact, and
/// the new one is either complete or absent. The next attempt succeeds.
#[test]
fn snapshot_creation_is_atomic_under_any_interruption() {
    let fresh = || {
        let disk = SimDisk::with_seed(3);
        let snapshots = open(&disk).unwrap();
        make(&snapshots, 10).unwrap();
        make(&snapshots, 20).unwrap();
        (disk, snapshots)
    };
    let (disk, snapshots) = fresh();
    let first = disk.ops();
    make(&snapshots, 30).unwrap();
    let ops = first..=disk.ops();
    let check = |disk: &SimDisk, is_created: bool, what: &str| {
        let snapshots = open(disk).unwrap();
        let found = observe(&snapshots, what);
        let allowed: &[&[u64]] = match is_created {
            true => &[&[20, 30], &[10, 20, 30]],
            false => &[&[10, 20], &[10, 20, 30]],
        };
        assert!(allowed.contains(&&found[..]), "{what}: {found:?}");
        make(&snapshots, 30).unwrap();
        assert_eq!(observe(&snapshots, what), [20, 30]);
    };
    for op in ops.clone() {
        let (disk, snapshots) = fresh();
        disk.halt_after(op);
        let is_created = make(&snapshots, 30).is_ok();
        for seed in 0..6 {
            let crashed = disk.fork();
            crashed.crash(seed);
            check(&crashed, is_created, &format!("crash {seed} after operation {op}"));
        }
        for fault in [Fault::Io, Fault::NoSpace] {
            let (disk, snapshots) = fresh();
            disk.fail_at(op.max(first + 1), fault);
            let is_created = make(&snapshots, 30).is_ok();
            let what = format!("{fault:?} at operation {op}");
            // The same process continues (row 8 of the table of disk faults).
            assert_eq!(read(&snapshots, 20).unwrap(), content(20), "{what}");
            make(&snapshots, 40).expect("the fault is injected only once");
            let crashed = disk.fork();
            crashed.crash(1);
            let found = observe(&open(&crashed).unwrap(), &what);
            assert_eq!(found.last(), Some(&40), "{what}");
            assert!(!is_created || found.contains(&30), "{what}: {found:?}");
        }
    }
}

/// Pitfalls M11 and M16. Receiving can also be interrupted at any operation. Chunks received before
/// the crash are not fetched again, unless the disk has lost them.
#[test]
fn a_transfer_resumes_after_any_interruption() {
    let (_, from) = sender(30);
    let fresh = || {
        let disk = SimDisk::with_seed(3);
        let snapshots = open(&disk).unwrap();
        make(&snapshots, 20).unwrap();
        (disk, snapshots)
    };
    let (disk, snapshots) = fresh();
    let first = disk.ops();
    transfer(&snapshots, &from, 30).unwrap();
    let last = disk.ops();
    let mut resumed = 0;
    for op in first..=last {
        let (disk, snapshots) = fresh();
        disk.halt_after(op);
        let is_received = transfer(&snapshots, &from, 30).is_ok();
        assert_eq!(is_received, op == last);
        for seed in 0..6 {
            let crashed = disk.fork();
            if seed == 0 {
                crashed.kill();
            } else {
                crashed.crash(seed);
            }
            let what = format!("crash {seed} after operation {op}");
            let snapshots = open(&crashed).unwrap();
            let found = observe(&snapshots, &what);
            assert!(found == [20, 30] || (!is_received && found == [20]), "{what}: {found:?}");
            if found == [20] {
                let next = receiver(&snapshots, from.source(meta(30).last).unwrap().info());
                resumed += u64::from(0 < next.unwrap().next_chunk());
                transfer(&snapshots, &from, 30).unwrap();
            }
            crashed.crash(seed);
            assert_eq!(observe(&open(&crashed).unwrap(), &what), [20, 30]);
        }
        for fault in [Fault::Io, Fault::NoSpace] {
            let (disk, snapshots) = fresh();
            disk.fail_at(op + 1, fault);
            let what = format!("{fault:?} at operation {}", op + 1);
            if let Err(error) = transfer(&snapshots, &from, 30) {
                assert!(matches!(error, LogError::Io { .. } | LogError::NoSpace { .. }), "{what}");
                transfer(&snapshots, &from, 30).expect("the fault is injected only once");
            }
            disk.crash(op);
            assert_eq!(observe(&open(&disk).unwrap(), &what), [20, 30], "{what}");
        }
    }
    assert!(10 < resumed, "{resumed}");
}

/// The disk silently corrupts a write. A snapshot may replace the log, so it is read back before it
/// is renamed into place.
#[test]
fn a_snapshot_that_fails_read_back_is_not_published() {
    let disk = SimDisk::new();
    let snapshots = open(&disk).unwrap();
    let mut writer = snapshots.begin(&meta(30)).unwrap();
    writer.write_all(&content(30)).unwrap();
    let [unfinished] = &disk.files()[..] else { panic!("{:?}", disk.files()) };
    disk.flip_bit(unfinished, 8 * 500);
    assert!(matches!(writer.finish(), Err(LogError::Damaged { .. })));
    assert_eq!(snapshots.newest(), None);
}

/// Pitfall M16. A chunk that was corrupted in transit is rejected and can be sent again. So is any
/// chunk that is out of order.
#[test]
fn an_invalid_chunk_is_rejected_and_can_be_resent() {
    let (_, from) = sender(30);
    let source = from.source(meta(30).last).unwrap();
    let to = open(&SimDisk::new()).unwrap();
    let mut receiver = receiver(&to, source.info()).unwrap();
    for number in 0..source.info().chunk_count {
        let chunk = source.chunk(number).unwrap();
        for bit in (0..chunk.len() * 8).step_by(13) {
            let mut damaged = chunk.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let error = receiver.put(number, &damaged).unwrap_err();
            assert!(matches!(error, LogError::BadChunk { number: n, .. } if n == number));
        }
        for len in [0, 3, 8, chunk.len() - 1] {
            assert!(receiver.put(number, &chunk[..len]).is_err());
        }
        let other = source.chunk(if number == 0 { 1 } else { 0 }).unwrap();
        assert!(receiver.put(number, &other).is_err(), "the checksum covers the chunk number");
        assert!(receiver.put(number + 1, &chunk).is_err());
        assert_eq!(receiver.next_chunk(), number);
        receiver.put(number, &chunk).unwrap();
    }
    assert!(receiver.put(source.info().chunk_count, &source.chunk(0).unwrap()).is_err());
    receiver.finish().unwrap();
    assert_eq!(observe(&to, "received"), [30]);
}

/// A received snapshot that does not match its offer is rejected.
#[test]
fn a_received_snapshot_is_verified_against_the_offer() {
    let (_, from) = sender(30);
    let source = from.source(meta(30).last).unwrap();
    let disk = SimDisk::new();
    let to = open(&disk).unwrap();
    let offer = SnapshotInfo { checksum: 1, ..source.info().clone() };
    let mut wrong = receiver(&to, &offer).unwrap();
    for number in 0..offer.chunk_count {
        wrong.put(number, &source.chunk(number).unwrap()).unwrap();
    }
    assert!(matches!(wrong.finish(), Err(LogError::Damaged { .. })));
    assert_eq!((to.newest(), disk.files()), (None, vec![]));

    let mut early = receiver(&to, source.info()).unwrap();
    early.put(0, &source.chunk(0).unwrap()).unwrap();
    assert!(early.finish().is_err(), "chunks are missing");
}

/// Only one snapshot is received at a time. A new one replaces the partial one, whose receiver gets
/// an error.
#[test]
fn a_newer_snapshot_replaces_one_that_is_being_received() {
    let (_, from) = sender(30);
    make(&from, 40).unwrap();
    let disk = SimDisk::new();
    let to = open(&disk).unwrap();
    let old = from.source(meta(30).last).unwrap();
    let mut receiving = receiver(&to, old.info()).unwrap();
    receiving.put(0, &old.chunk(0).unwrap()).unwrap();
    transfer(&to, &from, 40).unwrap();
    let error = receiving.put(1, &old.chunk(1).unwrap()).unwrap_err();
    assert!(matches!(error, LogError::Replaced));
    assert!(matches!(receiving.finish(), Err(LogError::Replaced)));
    assert_eq!(disk.files(), [path(40)]);
}

/// A log reset that is not durable yet may or may not survive a crash, and so may the next one.
/// Every snapshot that the log could start from is therefore retained.
#[test]
fn snapshots_are_retained_until_the_log_reset_is_durable() {
    let snapshots = open(&SimDisk::new()).unwrap();
    for index in [3, 4, 5] {
        make(&snapshots, index).unwrap();
    }
    for index in 10..14 {
        let (_, from) = sender(index);
        transfer(&snapshots, &from, index).unwrap();
    }
    assert_eq!(observe(&snapshots, "no reset is durable yet"), [4, 5, 10, 11, 12, 13]);
    snapshots.settle(Index(9));
    assert_eq!(observe(&snapshots, "durable only up to 9"), [4, 5, 10, 11, 12, 13]);
    snapshots.settle(Index(11));
    assert_eq!(
        observe(&snapshots, "the log starts after 11 or a later snapshot"),
        [10, 11, 12, 13]
    );
    snapshots.settle(Index(20));
    assert_eq!(observe(&snapshots, "all resets are durable"), [12, 13]);
    make(&snapshots, 21).unwrap();
    assert_eq!(observe(&snapshots, "a local snapshot"), [13, 21]);
}

/// A node that has lost the end of its log can have snapshots that are newer than its leader's.
#[test]
fn newer_local_snapshots_do_not_displace_a_received_one() {
    let snapshots = open(&SimDisk::new()).unwrap();
    for index in [90, 92] {
        make(&snapshots, index).unwrap();
    }
    transfer(&snapshots, &sender(88).1, 88).unwrap();
    snapshots.settle(Index(88));
    assert_eq!(observe(&snapshots, "the log was reset"), [88, 90, 92]);
    make(&snapshots, 62).unwrap();
    assert_eq!(observe(&snapshots, "a write from before the reset has ended"), [88, 90, 92]);
    make(&snapshots, 89).unwrap();
    assert_eq!(observe(&snapshots, "its successor is older than the others too"), [89, 90, 92]);
    transfer(&snapshots, &sender(70).1, 70).unwrap();
    snapshots.settle(Index(70));
    assert_eq!(observe(&snapshots, "another loss"), [70, 90, 92]);
    make(&snapshots, 95).unwrap();
    assert_eq!(observe(&snapshots, "a local snapshot covers it"), [92, 95]);
}

/// A snapshot that is being sent stays readable after newer ones have replaced it.
#[test]
fn a_source_stays_readable_after_its_file_is_removed() {
    let (_, from) = sender(30);
    let source = from.source(meta(30).last).unwrap();
    for index in [40, 50, 60] {
        make(&from, index).unwrap();
    }
    assert!(from.source(meta(30).last).is_err());
    assert!((0..source.info().chunk_count).all(|number| source.chunk(number).is_ok()));
}

/// Rows 4 and 5 of the table of disk faults. No bit flip produces a wrong byte. The snapshot is
/// rejected, and the previous one becomes the latest.
#[test]
fn every_bit_flip_in_a_snapshot_is_detected() {
    let (disk, snapshots) = sender(20);
    make(&snapshots, 30).unwrap();
    let bits = disk.content(&path(30)).len() as u64 * 8;
    for bit in 0..bits {
        let disk = disk.fork();
        disk.flip_bit(&path(30), bit);
        let what = format!("byte {} bit {}", bit / 8, bit % 8);
        let snapshots = open(&disk).unwrap();
        if snapshots.newest().unwrap().meta == meta(30) {
            // One chunk is corrupt, and all earlier chunks are readable.
            let mut reader = snapshots.reader(meta(30).last).unwrap();
            let mut bytes = Vec::new();
            let error = reader.read_to_end(&mut bytes).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{what}");
            let error = error.downcast::<LogError>().unwrap();
            assert!(matches!(error, LogError::Damaged { path: p, .. } if p == path(30)));
            assert!(content(30).starts_with(&bytes), "{what}");
            let source = snapshots.source(meta(30).last).unwrap();
            let chunks = 0..source.info().chunk_count;
            assert_eq!(chunks.filter(|&number| source.chunk(number).is_err()).count(), 1);
        }
        let intact = snapshots.newest_intact(|_| true).unwrap().unwrap();
        assert_eq!(intact.meta, meta(20), "{what}");
        assert_eq!(snapshots.damaged().len(), 1, "{what}");
        assert_eq!(snapshots.list().len(), 1, "{what}");
        assert_eq!(observe(&open(&disk).unwrap(), &what), [20]);
    }
}

/// A page cache that holds one byte, with its offset.
#[derive(Debug)]
struct CachedByte(Mutex<Option<(u64, u8)>>);

impl DiskHooks for CachedByte {
    fn on_uncache(&self, offset: u64, len: u64) -> io::Result<()> {
        let mut cached = self.0.lock().expect("no thread has panicked");
        cached.take_if(|(at, _)| (offset..offset + len).contains(at));
        Ok(())
    }

    fn read_at(&self, file: &dyn DiskFile, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        file.read_at(offset, buf)?;
        if let Some((cached_at, cached)) = *self.0.lock().expect("no thread has panicked")
            && let Some((_, byte)) = (offset..).zip(buf).find(|(at, _)| *at == cached_at)
        {
            *byte = cached;
        }
        Ok(())
    }
}

#[test]
fn verification_finds_corruption_that_the_page_cache_hides() {
    let (disk, _) = sender(20);
    for (at, byte) in (0..).zip(disk.content(&path(20))) {
        let disk = disk.fork();
        disk.flip_bit(&path(20), at * 8);
        let cache = Arc::new(CachedByte(Mutex::new(Some((at, byte)))));
        let snapshots = Snapshots::open(HookedDisk::new(disk, cache), Path::new(DIR)).unwrap();
        assert_eq!(observe(&snapshots, "cached"), [20]);
        // If every offer read the disk, a large snapshot could exceed the sender's timeout forever.
        assert!(matches!(snapshots.receive(&snapshots.newest().unwrap()), Ok(Receiving::Here)));
        assert!(snapshots.verify_uncached(meta(20).last).is_err(), "byte {at}");
        assert_eq!(snapshots.damaged().len(), 1, "byte {at}");
    }
}

/// Fails the first eviction, or the first read after it.
#[derive(Debug, Default)]
struct FlakyCache {
    can_evict: bool,
    evictions: AtomicU32,
}

impl DiskHooks for FlakyCache {
    fn on_uncache(&self, _offset: u64, _len: u64) -> io::Result<()> {
        let is_first = self.evictions.fetch_add(1, Ordering::Relaxed) == 0;
        if is_first && !self.can_evict { Err(io::ErrorKind::Unsupported.into()) } else { Ok(()) }
    }

    fn read_at(&self, file: &dyn DiskFile, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        if self.can_evict && self.evictions.load(Ordering::Relaxed) == 1 {
            return Err(io::Error::other("a transient failure"));
        }
        file.read_at(offset, buf)
    }
}

fn assert_unverified_but_kept(cache: FlakyCache) {
    let disk = HookedDisk::new(sender(20).0, Arc::new(cache));
    let snapshots = Snapshots::open(disk, Path::new(DIR)).expect("the snapshot is intact");
    assert!(matches!(snapshots.verify_uncached(meta(20).last), Err(LogError::Io { .. })));
    snapshots.verify_uncached(meta(20).last).expect("the snapshot is still in use");
}

#[test]
fn a_snapshot_that_stays_in_the_page_cache_is_not_verified() {
    assert_unverified_but_kept(FlakyCache::default());
}

#[test]
fn a_failed_uncached_read_does_not_quarantine_a_snapshot() {
    assert_unverified_but_kept(FlakyCache { can_evict: true, ..FlakyCache::default() });
}

/// Pitfall D6. Arbitrary file contents never cause a panic.
#[test]
fn arbitrary_bytes_are_rejected_and_never_panic() {
    let (disk, snapshots) = sender(20);
    make(&snapshots, 30).unwrap();
    let len = disk.content(&path(30)).len() as u64;
    for seed in 0..2000_u64 {
        let disk = disk.fork();
        let mix = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 16;
        let at = if seed % 2 == 0 { mix % 150 } else { mix % len };
        let count = (1 + mix % 37).min(len - at);
        let bytes = [[0x00, 0xFF, 0x7F, 0x01][usize::try_from(seed % 4).unwrap()]; 64];
        let before = disk.content(&path(30));
        disk.overwrite(&path(30), at, &bytes[..usize::try_from(count).unwrap()]);
        let is_same = before == disk.content(&path(30));
        let intact = open(&disk).unwrap().newest_intact(|_| true).unwrap().unwrap();
        assert_eq!(intact.meta == meta(30), is_same, "{count} bytes at {at}");
    }
    for cut in 0..len {
        let disk = disk.fork();
        disk.cut(&path(30), cut);
        let snapshots = open(&disk).unwrap();
        assert_eq!(observe_newest(&snapshots), 20, "truncated to {cut}");
    }
    let disk = disk.fork();
    disk.make_unreadable(&path(30), 500..501);
    assert_eq!(observe_newest(&open(&disk).unwrap()), 20);
}

fn observe_newest(snapshots: &Snapshots) -> u64 {
    let intact = snapshots
        .newest_intact(|_| true)
        .expect("no fault is injected")
        .expect("one snapshot remains");
    intact.meta.last.index.get()
}

/// Pitfall M10. The caller can exclude snapshots that the log does not reach.
#[test]
fn newest_intact_skips_unusable_snapshots() {
    let (_, snapshots) = sender(20);
    make(&snapshots, 30).unwrap();
    let below = |index| {
        snapshots.newest_intact(|meta| meta.last.index.get() < index).unwrap().map(|i| i.meta)
    };
    assert_eq!(below(31), Some(meta(30)));
    assert_eq!(below(30), Some(meta(20)));
    assert_eq!(below(20), None);
    snapshots.remove(meta(30).last).unwrap();
    assert_eq!(snapshots.newest().unwrap().meta, meta(20));
}

#[derive(Debug)]
struct View(Mutex<Vec<u8>>);

impl SnapshotView for View {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let offset = usize::try_from(offset).expect("the offset is in range");
        let bytes = self.0.lock().expect("no thread has panicked");
        bytes.get(offset..).unwrap_or_default().read_exact(buf)
    }
}

fn make_view(snapshots: &Snapshots, index: u64) -> Arc<View> {
    let view = Arc::new(View(Mutex::new(content(index))));
    let mut writer = snapshots.begin_view(&meta(index), Arc::clone(&view) as _);
    writer.write_all(&content(index)).expect("a view does not use the disk");
    writer.finish().expect("a view does not use the disk");
    view
}

/// The offer and the chunks equal those of a file, so a receiver cannot tell the difference.
#[test]
fn a_view_is_sent_like_a_file_without_writing_one() {
    let disk = SimDisk::new();
    let from = open(&disk).unwrap();
    let view = make_view(&from, 30);
    assert!(disk.files().is_empty());
    assert_eq!(from.list(), sender(30).1.list());
    let to = open(&SimDisk::new()).unwrap();
    transfer(&to, &from, 30).unwrap();
    assert_eq!(observe(&to, "received"), [30]);

    for index in [40, 50] {
        make_view(&from, index);
    }
    assert_eq!(observe(&from, "displaced"), [40, 50]);
    assert_eq!(Arc::strong_count(&view), 1);
    from.remove(meta(50).last).unwrap();
    assert_eq!(observe(&from, "removed"), [40]);

    // Only a file survives a restart, so a view neither counts as a received copy nor replaces one.
    transfer(&from, &sender(40).1, 40).unwrap();
    make_view(&from, 40);
    assert_eq!(observe(&open(&disk).unwrap(), "restarted"), [40]);
    from.remove(meta(40).last).unwrap();
    assert!(disk.files().is_empty());
}

#[test]
fn a_view_that_has_changed_or_is_unreadable_is_discarded() {
    let changes: [fn(&mut Vec<u8>); 2] = [|bytes| bytes[250] ^= 1, |bytes| bytes.truncate(250)];
    for change in changes {
        let from = open(&SimDisk::new()).unwrap();
        change(&mut make_view(&from, 30).0.lock().unwrap());
        let source = from.source(meta(30).last).unwrap();
        assert!(source.chunk(1).is_ok() && source.chunk(2).is_err());
        assert!(from.verify(meta(30).last).is_err());
        assert_eq!(from.newest(), None);
    }
}
