//! Fails each disk operation in turn, under a workload that uses every feature of the store. The
//! store must either report a fatal error or continue correctly. After a crash, it must have all
//! data that it reported as durable, and match the state after some command.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_disk::sim::{Fault, SimDisk};
use kontiki_store::{
    CompactRequest, Fatal, OpenError, Request, RestoreError, Store, StoreError, StoreOptions,
};

use crate::support::{
    apply, apply_batch, apply_compact, compact_fully, delete,
    observed::{ObservedState, copy},
    put, quiet, range,
    small::{DIR, files},
};

fn open(disk: &SimDisk) -> Result<Store, OpenError> {
    let options = StoreOptions {
        value_cache_bytes: 100,
        segment_bytes: 700,
        checkpoint_bytes: 1500,
        secret: 7,
        ..quiet()
    };
    Store::open_on(Arc::new(disk.clone()), Path::new(DIR), options)
}

/// One step of the workload.
#[derive(Clone, Copy, Debug)]
enum Step {
    Apply(u64),
    Flush,
    /// Runs compaction and checkpoints to completion.
    Maintain,
    Read,
    Snapshot,
    /// Restores a snapshot of another store at this index.
    Restore(u64),
    Close,
    Kill,
}

use Step::{Apply, Close, Flush, Kill, Maintain, Read, Restore, Snapshot};

const STEPS: [Step; 36] = [
    Apply(5),
    Flush,
    Apply(4),
    Apply(4),
    Flush,
    Read,
    Apply(7),
    Flush,
    Maintain,
    Apply(3),
    Flush,
    Snapshot,
    Close,
    Read,
    Apply(5),
    Flush,
    Apply(2),
    Maintain,
    Restore(36),
    Apply(4),
    Flush,
    Kill,
    Apply(6),
    Flush,
    Apply(6),
    Flush,
    Maintain,
    Read,
    Kill,
    Restore(58),
    Snapshot,
    Apply(4),
    Maintain,
    Apply(1),
    Flush,
    Close,
];

/// The commands of the log, and the fault-free state after each.
#[derive(Debug)]
struct Script {
    commands: Vec<Request>,
    references: Vec<ObservedState>,
    /// The snapshots to restore, keyed by index.
    states: BTreeMap<u64, Vec<u8>>,
}

impl Script {
    fn new() -> Self {
        let store = Store::in_memory(quiet()).unwrap();
        let mut script = Self {
            commands: Vec::new(),
            references: vec![ObservedState::of(&store).unwrap()],
            states: BTreeMap::new(),
        };
        for n in 1..=70_usize {
            let command = match n % 10 {
                4 => Request::DeleteRange(delete("b", "c")),
                7 => Request::Compact(CompactRequest {
                    revision: store.revision() - 2,
                    physical: false,
                }),
                _ => Request::Put(put(["a", "b", "bb", "key"][n % 4], &"v".repeat(n * 2))),
            };
            apply(&store, &command).unwrap();
            script.commands.push(command);
            script.references.push(ObservedState::of(&store).unwrap());
            let is_restored = |step: &Step| matches!(step, Restore(at) if *at == n as u64);
            if STEPS.iter().any(is_restored) {
                let mut bytes = Vec::new();
                store.snapshot().unwrap().write_to(&mut bytes).unwrap();
                script.states.insert(n as u64, bytes);
            }
        }
        script
    }

    fn reference(&self, applied: u64) -> &ObservedState {
        &self.references[usize::try_from(applied).unwrap()]
    }
}

/// The store has failed permanently.
#[derive(Debug)]
struct Failed;

/// A store that is running the workload.
struct Harness<'a> {
    script: &'a Script,
    disk: SimDisk,
    store: Option<Store>,
    /// The last index reported as durable. `last` is the highest index that may be durable.
    durable: u64,
    last: u64,
}

impl<'a> Harness<'a> {
    fn new(script: &'a Script, disk: SimDisk) -> Self {
        Self { script, disk, store: None, durable: 0, last: 0 }
    }

    fn store(&self) -> &Store {
        self.store.as_ref().unwrap()
    }

    fn run(&mut self) -> Result<(), Failed> {
        self.open()?;
        for step in STEPS {
            self.step(step)?;
            if let Some(store) = &self.store {
                self.durable = self.durable.max(store.durable_applied());
            }
        }
        Ok(())
    }

    /// Opens the store. An I/O error ends the run, and a later attempt may succeed.
    fn open(&mut self) -> Result<(), Failed> {
        match open(&self.disk) {
            Ok(store) => self.store = Some(store),
            Err(OpenError::Io { .. }) => return Err(Failed),
            Err(other) => panic!("unexpected error: {other}"),
        }
        self.check();
        Ok(())
    }

    fn step(&mut self, step: Step) -> Result<(), Failed> {
        let done = match step {
            Apply(count) => self.apply(count),
            Flush => self.store().flush(),
            Maintain => self.maintain(),
            Read => return self.read(),
            Snapshot => copy(self.store(), &Store::in_memory(quiet()).unwrap()),
            Restore(at) => self.restore(at),
            Close => {
                let applied = self.store().applied().0;
                let closed = self.store.take().unwrap().close();
                if closed.is_ok() {
                    // The final flush may have found the disk full.
                    self.open()?;
                    self.last = self.last.max(applied);
                }
                closed
            }
            Kill => {
                self.store = None;
                return self.open();
            }
        };
        match done {
            Ok(()) => {
                self.check();
                Ok(())
            }
            Err(Fatal::Io { .. }) => {
                self.check_closed();
                Err(Failed)
            }
            Err(other) => panic!("unexpected error: {other}"),
        }
    }

    fn apply(&mut self, count: u64) -> Result<(), Fatal> {
        let first = self.store().applied().0 + 1;
        let upto = first + count - 1;
        self.last = self.last.max(upto);
        let command =
            |index: u64| self.script.commands[usize::try_from(index - 1).unwrap()].clone();
        let batch: Vec<_> = (first..=upto).map(|index| (index, 1, command(index))).collect();
        self.store().apply(&batch, (upto, 1)).map(|_| ())
    }

    fn maintain(&self) -> Result<(), Fatal> {
        while self.store().compact_step()? {}
        let remains = |path: &PathBuf| !path.ends_with("STATE.tmp"); // its write is retried
        let left: Vec<_> = files(&self.disk, "tmp").into_iter().filter(remains).collect();
        assert!(left.is_empty(), "{left:?}");
        Ok(())
    }

    fn read(&self) -> Result<(), Failed> {
        assert!(
            ObservedState::of(self.store()).unwrap()
                == *self.script.reference(self.store().applied().0)
        );
        Ok(())
    }

    /// Restores a snapshot. After an error before the final step, the old state remains usable.
    fn restore(&mut self, at: u64) -> Result<(), Fatal> {
        self.last = self.last.max(at);
        match self.store().restore((at, 1), &mut &self.script.states[&at][..]) {
            Ok(()) => {
                assert_eq!((self.store().applied().0, self.store().durable_applied()), (at, at));
                Ok(())
            }
            Err(RestoreError::Fatal(fatal)) => self.store().check().map_err(|_| fatal),
            Err(other) => panic!("the snapshot is intact: {other}"),
        }
    }

    /// Checks that the store serves the state after its last applied command.
    fn check(&self) {
        let Some(store) = &self.store else { return };
        store.check().unwrap();
        let applied = store.applied().0;
        assert!(self.durable <= applied && store.durable_applied() <= applied);
        let all = range("\0", "\0");
        assert_eq!(store.range(&all).unwrap(), *self.script.reference(applied).newest());
    }

    /// Checks that a failed store rejects all reads and writes.
    fn check_closed(&mut self) {
        let Some(store) = &self.store else { return };
        assert!(store.check().is_err() && store.flush().is_err());
        assert!(matches!(store.range(&range("a", "")), Err(StoreError::Fatal(_))));
        assert!(store.apply(&[], store.applied()).is_err() && store.snapshot().is_err());
        self.durable = self.durable.max(store.durable_applied());
    }

    /// Checks that the store reopens with a valid state and accepts further writes.
    fn recovers(&self, disk: &SimDisk, what: &str) {
        let store = open(disk).unwrap_or_else(|error| panic!("{what}: {error}"));
        let applied = store.applied().0;
        let is_right = self.durable <= applied && applied <= self.last;
        assert!(is_right, "{what}: {} <= {applied} <= {}", self.durable, self.last);
        assert!(
            ObservedState::of(&store).unwrap() == *self.script.reference(applied),
            "{what} at {applied}"
        );
        let mut harness = Harness {
            store: Some(store),
            disk: disk.clone(),
            ..Harness::new(self.script, disk.clone())
        };
        harness.durable = harness.store().durable_applied();
        for step in [Apply(2), Flush, Maintain, Apply(2), Flush] {
            harness.step(step).expect("no fault is injected");
        }
        harness.store = None;
        disk.crash(7);
        let store = open(disk).unwrap_or_else(|error| panic!("{what}, again: {error}"));
        assert_eq!(store.applied().0, applied + 4, "{what}");
        assert!(
            ObservedState::of(&store).unwrap() == *self.script.reference(applied + 4),
            "{what}"
        );
    }
}

/// Fails one operation per run. Returns the numbers of fatal runs and of runs that continued.
fn sweep(fault: Fault) -> (u64, u64) {
    let script = Script::new();
    let disk = SimDisk::new();
    let mut harness = Harness::new(&script, disk.clone());
    harness.run().unwrap();
    assert_eq!(harness.store().applied().0, 63, "the workload is done");
    let ops = disk.ops();
    let (mut over, mut on) = (0, 0);
    for op in 1..=ops {
        let disk = SimDisk::with_seed(op);
        disk.fail_at(op, fault);
        let mut harness = Harness::new(&script, disk.clone());
        match harness.run() {
            Ok(()) => on += 1,
            Err(Failed) => over += 1,
        }
        harness.store = None;
        for seed in 0..2 {
            let disk = disk.fork();
            disk.crash(seed);
            harness.recovers(&disk, &format!("{fault:?} at operation {op}, then crash {seed}"));
        }
        // After a process restart, the page cache may show data that is not on disk.
        disk.kill();
        harness.recovers(&disk, &format!("{fault:?} at operation {op}, then a restart"));
    }
    assert_eq!(over + on, ops);
    (over, on)
}

#[test]
fn durable_writes_survive_an_error_at_every_disk_operation() {
    let (over, on) = sweep(Fault::Io);
    assert!(100 < over && 10 < on, "{over} fatal, {on} continued");
}

/// A full disk is fatal only when a sync reports it.
#[test]
fn durable_writes_survive_a_full_disk_at_every_operation() {
    let (over, on) = sweep(Fault::NoSpace);
    assert!(10 < over && 100 < on, "{over} fatal, {on} continued");
}

/// A rewritten segment that was renamed before the disk filled up must not conflict with later
/// rewrites that merge different segments.
#[test]
fn a_rewrite_interrupted_by_a_full_disk_does_not_block_later_ones() {
    // Each letter fills a segment.
    let keys = |letter: &str, count: usize| -> Vec<String> {
        (0..count).map(|n| format!("{letter}{n}")).collect()
    };
    let fill = |key: &str| Request::Put(put(key, &"v".repeat(70)));
    let kill = |key: &str| Request::DeleteRange(delete(key, ""));
    let prepare = || {
        let disk = SimDisk::new();
        let store = open(&disk).unwrap();
        for letter in ["a", "b", "c", "d", "e"] {
            apply_batch(&store, &fill, &keys(letter, 5));
        }
        apply_batch(&store, &kill, &[keys("b", 2), keys("c", 4)].concat());
        apply_compact(&store, store.revision()).unwrap();
        store.flush().unwrap();
        (disk, store)
    };
    let (disk, store) = prepare();
    let before = disk.ops();
    compact_fully(&store);
    for op in before..disk.ops() {
        let (disk, store) = prepare();
        assert_eq!(disk.ops(), before);
        disk.fail_at(op + 1, Fault::NoSpace);
        // Stop at the backoff, because a retry would repeat the same rewrite.
        let mut steps = std::iter::repeat_with(|| store.compact_step());
        if steps.find(|step| !matches!(step, Ok(true))).unwrap().is_err() {
            continue;
        }
        apply_batch(&store, &kill, &[keys("d", 4), keys("e", 4)].concat());
        apply_compact(&store, store.revision()).unwrap();
        store.flush().unwrap();
        let reference = ObservedState::of(&store).unwrap();
        while store.compact_step().unwrap() {
            let disk = disk.fork();
            disk.kill();
            let store = open(&disk).unwrap_or_else(|error| {
                panic!("operation {op}: {error}, of {:?}", files(&disk, "seg"));
            });
            assert!(ObservedState::of(&store).unwrap() == reference, "operation {op}");
        }
    }
}
