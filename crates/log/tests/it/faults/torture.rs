//! A randomized test of the log against its model.
//!
//! Durable writes must survive, and nothing unwritten may appear. Unsynced writes may survive, but
//! only completely and in order: if a write survives, so do all earlier ones.

use std::{collections::BTreeMap, ops::RangeInclusive, sync::Arc};

use kontiki_disk::sim::{Fault, SimDisk};
use kontiki_log::{Log, LogError, Opened};
use kontiki_raft::{
    Bytes, Entry, EntryId, HardState, Index, Membership, NodeId, Payload, SnapshotMeta, Term,
    WriteBatch,
};

use super::model::{DIR, Expected, Model, open_with_quarantine, options};

/// Opens the log with quarantine. With odd seeds, segments grow from 8 KiB to 32 KiB.
fn open(disk: &SimDisk, seed: u64) -> Result<(Log, Opened), LogError> {
    let mut options = options();
    if seed % 2 == 1 {
        (options.segment_bytes, options.spares) = (32 << 10, 2);
    }
    open_with_quarantine(disk, &options).inspect(|(log, _)| log.recycling_gate().open())
}

/// Coverage counters for a run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Seen {
    pub(crate) torn_tails: u64,
    pub(crate) completed_rolls: u64,
    pub(crate) lost_writes: u64,
    pub(crate) kept_writes: u64,
    pub(crate) purged_segments: u64,
    pub(crate) recycled_torn_tails: u64,
    pub(crate) erasures: u64,
    pub(crate) truncations: u64,
    pub(crate) resets: u64,
    pub(crate) damaged: u64,
    pub(crate) repaired: u64,
    pub(crate) poisoned: u64,
    pub(crate) full_disks: u64,
    pub(crate) crashes_while_opening: u64,
}

impl Seen {
    pub(crate) fn add(&mut self, other: Self) {
        self.torn_tails += other.torn_tails;
        self.completed_rolls += other.completed_rolls;
        self.lost_writes += other.lost_writes;
        self.kept_writes += other.kept_writes;
        self.purged_segments += other.purged_segments;
        self.recycled_torn_tails += other.recycled_torn_tails;
        self.erasures += other.erasures;
        self.truncations += other.truncations;
        self.resets += other.resets;
        self.damaged += other.damaged;
        self.repaired += other.repaired;
        self.poisoned += other.poisoned;
        self.full_disks += other.full_disks;
        self.crashes_while_opening += other.crashes_while_opening;
    }
}

pub(crate) struct Torture {
    seed: u64,
    steps: u64,
    rng: fastrand::Rng,
    disk: SimDisk,
    /// `None` only while it is being opened.
    log: Option<Log>,
    expected: Expected,
    /// The entry that the log last held at each index, even if a purge or reset has dropped it.
    last_held: BTreeMap<Index, Entry>,
    /// Entries up to this index are never overwritten.
    commit: Index,
    term: Term,
    /// The range that the log reports as corrupt until it is repaired.
    damaged: Option<RangeInclusive<Index>>,
    seen: Seen,
}

impl Torture {
    pub(crate) fn new(seed: u64) -> Self {
        let disk = SimDisk::with_seed(seed);
        let (log, opened) = open(&disk, seed).expect("open on an empty disk");
        let durable = Model::observe(&log, &opened);
        assert_eq!(durable, Model::new());
        Self {
            seed,
            steps: 0,
            rng: fastrand::Rng::with_seed(seed),
            disk,
            log: Some(log),
            expected: Expected::new(durable),
            last_held: BTreeMap::new(),
            commit: Index::ZERO,
            term: Term(1),
            damaged: None,
            seen: Seen::default(),
        }
    }

    pub(crate) const fn seen(&self) -> Seen {
        self.seen
    }

    pub(crate) fn step(&mut self) {
        self.steps += 1;
        match self.rng.u64(..100) {
            0..=49 => self.write_and_maybe_sync(),
            50..=51 => self.write_and_purge(),
            52 => self.erase().expect("no fault is injected"),
            53..=57 => drop(self.log().record_end()), // may run into a scheduled fault
            58..=63 => self.sync(),
            64..=69 => self.purge(),
            70..=75 => drop(self.log().spares().fill().expect("space is available")),
            76..=83 => self.read(),
            84..=89 => self.crash(),
            90..=91 => self.kill(),
            92..=95 => self.crash_between_operations(),
            96 => self.fail_an_operation(),
            97 => self.inject_bit_rot(),
            _ => self.fill_the_disk(),
        }
    }

    fn log(&mut self) -> &mut Log {
        self.log.as_mut().expect("the log is open")
    }

    fn latest(&self) -> &Model {
        self.expected.latest()
    }

    /// Must precede every operation that can move the start of the log.
    fn remember_entries(&mut self) {
        let entries = self.expected.latest().entries.iter();
        self.last_held.extend(entries.map(|entry| (entry.id.index, entry.clone())));
    }

    fn write_and_maybe_sync(&mut self) {
        if let Err(error) = self.write() {
            panic!("{}: {error}", self.context());
        }
        if self.percent(70) {
            self.sync();
        }
    }

    /// Writes random batches. The model is updated before the log.
    fn write(&mut self) -> Result<(), LogError> {
        self.remember_entries();
        let mut next = self.latest().clone();
        let count = 1 + self.rng.u64(..3);
        let batches: Vec<WriteBatch> = (0..count)
            .map(|_| {
                let batch = self.batch(&next);
                next.write(std::slice::from_ref(&batch));
                batch
            })
            .collect();
        self.expected.write(&batches);
        self.log().write(batches)
    }

    fn batch(&mut self, log: &Model) -> WriteBatch {
        let mut last = log.last().index.get();
        let mut floor = self.commit.max(log.start.index).get();
        if self.percent(15) {
            self.term = self.term.next();
        }
        let reset_to = self.percent(4).then(|| self.snapshot(floor..=last + 20));
        if let Some(meta) = &reset_to {
            (last, floor) = (meta.last.index.get(), meta.last.index.get());
            self.seen.resets += 1;
        }
        let term = self.term;
        let hard_state = self.percent(30).then(|| HardState {
            term,
            voted_for: (!term.get().is_multiple_of(3)).then_some(NodeId(1 + self.rng.u64(..3))),
            commit: self.commit,
        });
        let mut first = last + 1;
        if self.percent(15) {
            first = self.rng.u64(floor + 1..=first);
            self.seen.truncations += u64::from(first <= last);
        }
        let count = self.rng.u64(..6);
        let entries = (first..first + count).map(|index| self.entry(index)).collect();
        WriteBatch { hard_state, entries, reset_to, ..WriteBatch::default() }
    }

    /// Returns `true` with the given probability.
    fn percent(&mut self, percent: u64) -> bool {
        self.rng.u64(..100) < percent
    }

    fn snapshot(&mut self, at: RangeInclusive<u64>) -> SnapshotMeta {
        let last = EntryId { index: Index(self.rng.u64(at)), term: self.term };
        let address = format!("n1:{}", self.rng.u64(..1000));
        SnapshotMeta { last, membership: Arc::new(Membership::of_voters([(NodeId(1), address)])) }
    }

    fn entry(&mut self, index: u64) -> Entry {
        let payload = match self.rng.u64(..100) {
            0..=9 => Payload::Blank,
            10..=13 => {
                let address = format!("n1:{}", self.rng.u64(..1000));
                Payload::Membership(Arc::new(Membership::of_voters([(NodeId(1), address)])))
            }
            _ => Payload::Command(self.command()),
        };
        Entry::new(EntryId { index: Index(index), term: self.term }, payload)
    }

    /// Returns a random command. Some commands look like unwritten space.
    fn command(&mut self) -> Bytes {
        let len = match self.rng.u64(..200) {
            0 => 9000 + self.rng.u64(..9000), // longer than a segment
            1..=19 => 500 + self.rng.u64(..2500),
            _ => self.rng.u64(..200),
        };
        let bits = self.rng.u64(..);
        let word = match self.rng.u64(..4) {
            0 => [0; 8],
            1 => (1_u64 << (bits % 64)).to_le_bytes(),
            _ => bits.to_le_bytes(),
        };
        let len = usize::try_from(len).expect("the value is in range");
        word.iter().copied().cycle().take(len).collect::<Vec<u8>>().into()
    }

    fn sync(&mut self) {
        if let Err(error) = self.log().sync() {
            panic!("{}: {error}", self.context());
        }
        self.all_is_durable();
    }

    fn all_is_durable(&mut self) {
        self.expected.synced();
        let last = self.latest().last().index.get();
        if self.percent(30) {
            self.commit = Index(self.rng.u64(self.commit.get()..=last));
        }
    }

    fn purge(&mut self) {
        let (before, upto) = self.purge_upto();
        let files = self.disk.files().len();
        match self.log().purge(upto) {
            Ok(start) => {
                assert!(before.index <= start.index, "{}: {before} {start}", self.context());
                assert!(start.index <= upto.index.max(before.index), "{}", self.context());
                self.seen.purged_segments += (files - self.disk.files().len()) as u64;
                self.expected.purged(start);
            }
            Err(error) => panic!("{}: {error}", self.context()),
        }
    }

    /// Only a segment that this process has created is recycled, which takes a while without a restart.
    fn write_and_purge(&mut self) {
        for _ in 0..20 {
            self.write_and_maybe_sync();
            self.purge();
            self.log().spares().fill().expect("space is available");
        }
    }

    fn erase(&mut self) -> Result<(), LogError> {
        self.seen.erasures += u64::from(self.log().erase_purged()?);
        self.all_is_durable();
        Ok(())
    }

    fn purge_upto(&mut self) -> (EntryId, EntryId) {
        self.remember_entries();
        let before = self.latest().start;
        let upto = Index(self.rng.u64(before.index.get()..=self.commit.max(before.index).get()));
        self.expected.purging = Some(upto);
        (before, self.latest().id(upto))
    }

    fn read(&mut self) {
        let (start, last) = (self.latest().start.index.get(), self.latest().last().index.get());
        if start == last {
            return;
        }
        let first = self.rng.u64(start + 1..=last);
        let end = self.rng.u64(first..=last);
        let bytes_max = usize::try_from(self.rng.u64(..3000)).expect("the value is in range");
        let read = self
            .log()
            .reader()
            .read(Index(first)..=Index(end), bytes_max)
            .expect("written entries are readable");
        let from = usize::try_from(first - start - 1).expect("the value is in range");
        assert!(read == self.latest().entries[from..from + read.len()], "{}", self.context());
        let bytes: usize = read.iter().map(Entry::byte_len).sum();
        assert!(read.len() == 1 || bytes <= bytes_max + 32 * 8, "{}", self.context());
    }

    fn crash(&mut self) {
        let seed = self.rng.u64(..);
        self.log = None;
        self.disk.crash(seed);
        self.reopen();
    }

    fn kill(&mut self) {
        self.log = None;
        self.disk.kill();
        let latest = self.latest().clone();
        let (log, opened) = open(&self.disk, self.seed).expect("reopen after a kill");
        let found = Model::observe(&log, &opened);
        assert!(found == latest, "{}: a killed process loses nothing", self.context());
        drop(log);
        self.reopen();
    }

    /// Simulates a power failure between two disk operations.
    fn crash_between_operations(&mut self) {
        self.disk.halt_after(self.disk.ops() + self.rng.u64(..8));
        self.run_fallible_operations();
        self.crash();
    }

    /// Performs a few operations, and stops at the first failure.
    fn run_fallible_operations(&mut self) -> Option<LogError> {
        for _ in 0..10 {
            let result = if self.percent(20) {
                let (_, upto) = self.purge_upto();
                let result = self.log().purge(upto);
                result.map(|start| self.expected.purged(start))
            } else if self.percent(20) {
                self.log().spares().fill().map(drop)
            } else if self.percent(5) {
                self.erase()
            } else {
                let written = self.write();
                // A write makes all earlier writes durable.
                written.and_then(|()| self.log().sync()).map(|()| self.all_is_durable())
            };
            if let Err(error) = result {
                return Some(error);
            }
        }
        None
    }

    /// Pitfall D4. The log accepts no writes after a failed write or sync.
    fn fail_an_operation(&mut self) {
        let op = self.disk.ops() + 1 + self.rng.u64(..8);
        self.disk.fail_at(op, Fault::Io);
        let error = self.run_fallible_operations();
        if error.is_some() && self.log().sync().is_err() {
            self.seen.poisoned += 1;
            let again =
                WriteBatch { hard_state: Some(HardState::default()), ..WriteBatch::default() };
            assert!(matches!(self.log().sync(), Err(LogError::Poisoned)));
            assert!(matches!(self.log().write(vec![again]), Err(LogError::Poisoned)));
        }
        if self.percent(50) {
            self.log = None;
            self.disk.kill();
            self.reopen();
        } else {
            self.crash();
        }
    }

    /// On a full disk, a write is rejected before it has any effect. Writes resume once space is
    /// available.
    fn fill_the_disk(&mut self) {
        self.disk.set_capacity(self.disk.used() + self.rng.u64(..4096));
        for _ in 0..40 {
            let before = self.expected.clone();
            match self.write() {
                Ok(()) => self.sync(),
                Err(LogError::NoSpace { .. }) => {
                    self.seen.full_disks += 1;
                    self.expected = before;
                    break;
                }
                Err(error) => panic!("{}: {error}", self.context()),
            }
        }
        self.disk.set_capacity(u64::MAX);
        self.write_and_maybe_sync();
    }

    fn reopen(&mut self) {
        while self.percent(25) {
            self.disk.halt_after(self.disk.ops() + self.rng.u64(..8));
            if open(&self.disk, self.seed).is_err() {
                self.seen.crashes_while_opening += 1;
            }
            self.disk.crash(self.rng.u64(..));
        }
        let (log, opened) = match open(&self.disk, self.seed) {
            Ok(opened) => opened,
            Err(error) => panic!("{}: {error}", self.context()),
        };
        let found = Model::observe(&log, &opened);
        self.check_corruption(&opened);
        self.seen.torn_tails += u64::from(opened.report.torn_tail.is_some());
        let torn_in = opened.report.torn_tail.as_ref().map(|torn| self.disk.content(&torn.path));
        self.seen.recycled_torn_tails += u64::from(torn_in.is_some_and(|content| content[8] == 2));
        self.seen.completed_rolls += u64::from(opened.report.completed_roll);
        self.check(&found);

        // The recovered state is durable, so reopening returns the same state.
        drop(log);
        if self.percent(50) {
            self.disk.crash(self.rng.u64(..));
        }
        let (log, opened) = open(&self.disk, self.seed).expect("reopen after recovery");
        let again = Model::observe(&log, &opened);
        assert!(again == found, "{}: opened twice\n{found}\n{again}", self.context());
        assert_eq!(
            opened.report.torn_tail,
            None,
            "{}: the tail is truncated only once",
            self.context()
        );
        self.check_corruption(&opened);
        self.log = Some(log);
        self.expected = Expected::new(found);
    }

    fn check(&mut self, found: &Model) {
        assert!(
            self.expected.allows(found),
            "{}: the recovered log does not match the model\n{}\nfound   {found}",
            self.context(),
            self.expected,
        );
        if !self.expected.written.is_empty() {
            let all_survived = self.expected.is_latest(found);
            self.seen.kept_writes += u64::from(all_survived);
            self.seen.lost_writes += u64::from(!all_survived);
        }
    }

    /// Flips a bit in an acknowledged record or in its segment's header.
    ///
    /// The recovered log must be a prefix of the original, no overwritten entry may reappear (etcd
    /// #22442), and all missing entries must be reported.
    fn inject_bit_rot(&mut self) {
        self.sync();
        self.log = None;
        self.disk.kill();
        let mut segments = self.disk.files();
        segments.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
        assert!(segments.iter().all(|path| path.starts_with(DIR)));
        let chosen =
            usize::try_from(self.rng.u64(..segments.len() as u64)).expect("the value is in range");
        let path = &segments[chosen];
        let used =
            self.disk.written_content(path).iter().rposition(|&byte| byte != 0).unwrap_or(0) as u64;
        let header = self.percent(10) || used < 4096;
        let bits = if header { 0..=799 } else { 4096 * 8..=used * 8 };
        self.disk.flip_bit(path, self.rng.u64(bits));
        while self.percent(30) {
            self.disk.halt_after(self.disk.ops() + self.rng.u64(..12));
            drop(open(&self.disk, self.seed));
            self.disk.crash(self.rng.u64(..));
        }
        let (log, opened) = match open(&self.disk, self.seed) {
            Ok(opened) => opened,
            Err(error) => panic!("{}: {error}", self.context()),
        };
        let (found, reference) = (Model::observe(&log, &opened), self.latest().clone());
        let now = opened.recovered.damaged;
        self.log = Some(log);
        if found == reference && now == self.damaged {
            return; // the bit was unused
        }
        let Some(range) = now.clone() else {
            panic!("{}: {found} instead of {reference}, unreported", self.context())
        };
        self.seen.damaged += 1;
        let is_front = found.entries.iter().all(|entry| {
            let index = entry.id.index;
            if reference.start.index < index {
                return reference.entries.contains(entry);
            }
            // Committed entries return if the record that dropped them is lost from their segment.
            index <= found.hard_state.commit && self.last_held.get(&index) == Some(entry)
        });
        assert!(is_front, "{}: {found} is not a prefix of {reference}", self.context());
        // The former end of the log may be recorded only in the lost header.
        let is_reported =
            *range.start() <= found.last().index.next() && range.start() <= range.end();
        assert!(
            found.last() == reference.last() || is_reported,
            "{}: {range:?}, {found}",
            self.context()
        );
        assert!(found.hard_state.term <= reference.hard_state.term, "{}", self.context());
        self.commit = self.commit.min(found.last().index);
        self.damaged = now;
        self.expected = Expected::new(found);
        if self.percent(50) {
            self.repair();
        }
    }

    /// Marks the log as repaired. It reports the corruption until that write is durable.
    fn repair(&mut self) {
        self.remember_entries();
        let mut batch = self.batch(&self.latest().clone());
        batch.is_repaired = true;
        self.expected.write(std::slice::from_ref(&batch));
        self.log().write(vec![batch]).expect("no fault is injected");
        if self.percent(30) {
            return self.crash(); // the write was never acknowledged
        }
        self.sync();
        self.damaged = None;
        self.seen.repaired += 1;
    }

    fn check_corruption(&self, opened: &Opened) {
        assert_eq!(opened.recovered.damaged, self.damaged, "{}", self.context());
    }

    fn context(&self) -> String {
        format!("seed {} step {}", self.seed, self.steps)
    }
}
