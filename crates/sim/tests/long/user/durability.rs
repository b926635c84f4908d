//! Power losses expose a persistent state machine that reports or recovers the wrong index.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki::{Batch, Bytes, Command, Disk, EntryId, Index, StateMachine};
use kontiki_sim::{Check, check_persistent};

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    None,
    ReportsUnsyncedIndex,
    ReportsNextIndex,
    ReportsNothing,
    SkipsDirectorySync,
    RejectsLeftoverFile,
    SkipsSyncWhenOpened,
    ReportsSnapshots,
    StoresIndexSeparately,
    RestoresInMemory,
    ForgetsCountWhenOpened,
}

/// Sums the commands, each weighted by its position. It writes a checkpoint after every third batch.
struct Sum {
    bug: Bug,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    sum: u64,
    count: u64,
    applied: Index,
    durable: Index,
    batches: u64,
}

impl Sum {
    fn open(bug: Bug, disk: Arc<dyn Disk>, dir: &Path) -> io::Result<Self> {
        if bug != Bug::SkipsSyncWhenOpened {
            disk.sync_dir(dir)?;
        }
        if bug == Bug::RejectsLeftoverFile && disk.open(&dir.join("temporary")).is_ok() {
            return Err(io::Error::other("unexpected file"));
        }
        let load = |name: &str| -> io::Result<[u64; 3]> {
            let mut words = [[0; 8]; 3];
            match disk.open(&dir.join(name)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                file => file?.read_at(0, words.as_flattened_mut())?,
            }
            Ok(words.map(u64::from_le_bytes))
        };
        let [mut index, sum, count] = load("state")?;
        if bug == Bug::StoresIndexSeparately {
            [index, ..] = load("index")?;
        }
        let count = if bug == Bug::ForgetsCountWhenOpened { 0 } else { count };
        let (applied, durable) = (Index(index), Index(index));
        Ok(Self { bug, disk, dir: dir.to_owned(), sum, count, applied, durable, batches: 0 })
    }

    fn checkpoint(&mut self) -> io::Result<()> {
        self.replace("state")?;
        if self.bug == Bug::StoresIndexSeparately {
            self.replace("index")?;
        }
        self.durable = self.applied;
        Ok(())
    }

    fn replace(&self, name: &str) -> io::Result<()> {
        let temporary = self.dir.join("temporary");
        drop(self.disk.remove(&temporary)); // left by a power loss, if it exists
        let file = self.disk.create(&temporary)?;
        let words = [self.applied.get(), self.sum, self.count].map(u64::to_le_bytes);
        file.write_at(0, words.as_flattened())?;
        file.sync_data()?;
        self.disk.rename(&temporary, &self.dir.join(name))?;
        if self.bug == Bug::SkipsDirectorySync { Ok(()) } else { self.disk.sync_dir(&self.dir) }
    }
}

/// It omits the count, so that a wrong one shows only in later commands.
impl PartialEq for Sum {
    fn eq(&self, other: &Self) -> bool {
        self.sum == other.sum
    }
}

impl fmt::Debug for Sum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.sum.fmt(f)
    }
}

impl StateMachine for Sum {
    type Response = Bytes;
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) -> Bytes {
        self.count += 1;
        self.sum += self.count * command.data.iter().map(|&byte| u64::from(byte)).sum::<u64>();
        self.sum.to_string().into()
    }

    fn apply_batch(&mut self, batch: Batch<'_>, respond: &mut dyn FnMut(Bytes)) -> io::Result<()> {
        batch.commands.iter().for_each(|&command| respond(self.apply(command)));
        (self.applied, self.batches) = (batch.upto.index, self.batches + 1);
        if self.batches.is_multiple_of(3) { self.checkpoint() } else { Ok(()) }
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        if self.bug == Bug::ReportsSnapshots {
            self.durable = self.applied;
        }
        Ok([self.sum, self.count].map(u64::to_le_bytes).concat())
    }

    fn restore(&mut self, at: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        let mut words = [[0; 8]; 2];
        from.read_exact(words.as_flattened_mut())?;
        [self.sum, self.count] = words.map(u64::from_le_bytes);
        self.applied = at.index;
        if self.bug == Bug::RestoresInMemory { Ok(()) } else { self.checkpoint() }
    }

    fn durable_applied(&self) -> Option<Index> {
        match self.bug {
            Bug::ReportsUnsyncedIndex => Some(self.applied),
            Bug::ReportsNextIndex => Some(Index(self.applied.get() + 1)),
            Bug::ReportsNothing => None,
            _ => Some(self.durable),
        }
    }
}

fn simulation(bug: Bug) -> Check<Sum, Bytes> {
    check_persistent(move |disk, dir| Sum::open(bug, disk, dir))
        .commands(|rng| rng.below(1_000).to_string().into())
        .out_dir(env!("CARGO_TARGET_TMPDIR"))
        .seeds(0..10)
}

#[track_caller]
fn assert_found(bug: Bug, message: &str) {
    let failure = simulation(bug).try_run().unwrap_err();
    assert!(failure.message.contains(message), "{failure}");
    let replayed = simulation(bug).replay(failure.scenario).unwrap_err();
    assert!(replayed.message.contains(message), "{replayed}");
}

const LOST: &str = "`durable_applied` returned an index that did not survive a power loss";

#[test]
fn a_state_machine_may_lose_what_it_has_not_reported() {
    for check in [simulation(Bug::None), simulation(Bug::None).sessions()] {
        let summary = check.run();
        assert!(100 < summary.power_losses && 0 < summary.restores, "{summary:?}");
    }
}

#[test]
fn reporting_the_applied_index_before_its_checkpoint_is_found() {
    assert_found(Bug::ReportsUnsyncedIndex, LOST);
}

#[test]
fn reporting_an_index_because_of_a_snapshot_is_found() {
    assert_found(Bug::ReportsSnapshots, LOST);
}

#[test]
fn reporting_what_a_killed_process_has_not_synced_is_found() {
    assert_found(Bug::SkipsSyncWhenOpened, "by `open` after a kill");
}

#[test]
fn a_missing_sync_is_found() {
    assert_found(Bug::SkipsDirectorySync, LOST);
}

#[test]
fn a_failure_to_recover_from_an_interrupted_checkpoint_is_found() {
    assert_found(Bug::RejectsLeftoverFile, "the state machine does not open after");
}

#[test]
fn an_impossible_report_is_found() {
    assert_found(Bug::ReportsNextIndex, "returned an index that was not applied");
    assert_found(Bug::ReportsNothing, "`durable_applied` returned `None`");
}

#[test]
fn an_index_outside_the_transaction_of_its_data_is_found() {
    assert_found(Bug::StoresIndexSeparately, "the state is not that of `durable_applied`");
}

#[test]
fn a_restore_that_is_not_durable_is_found() {
    assert_found(Bug::RestoresInMemory, "must return the snapshot's index");
}

#[test]
fn state_that_is_not_loaded_is_found() {
    assert_found(Bug::ForgetsCountWhenOpened, "replaying the log gives another state");
}
