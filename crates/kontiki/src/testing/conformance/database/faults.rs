//! Checks that the mistakes of an application and the faults of a file do no further harm.

use std::{
    collections::BTreeMap,
    fs, io,
    marker::PhantomData,
    path::{Path, PathBuf},
    task::Poll,
};

use kontiki_raft::{Bytes, EntryId, Membership, NodeId, Timestamp};
use serde::{Deserialize, Serialize};

use super::{Checked, DatabaseFixture, Error, Transaction, add, ensure, failed, open, row};
use crate::{
    Batch, Command, Context, SnapshotWriter as _, StateMachine as _,
    db::{
        Abort, Database, DatabaseError, Digest, Interrupt, Never, Persistent, Protocol,
        Transactional, TypedMachine as _, control::poll_upgrade, digest::Scope,
    },
    typed::TypedResponse,
};

/// Each command adds 1 to the number of key 1. Migration 2 adds 100, and fails if the sum is odd.
struct Careless<F>(PhantomData<F>);

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Mistake {
    None,
    InvalidInput,
    DiskError,
    Panic,
}

impl<F: DatabaseFixture> Protocol for Careless<F> {
    type Command = Mistake;
    type Response = u32;
    type Query = Never;
    type Answer = Never;

    const VERSION: u32 = 2;
}

impl<F: DatabaseFixture> Transactional<F::Database> for Careless<F> {
    fn migrate(tx: &Transaction<F>, version: u32) -> Result<(), Abort<Error<F>>> {
        match version {
            1 => F::create(tx)?,
            _ if F::add(tx, 1, 100)? % 2 == 1 => F::fail(tx)?,
            _ => {}
        }
        Ok(())
    }

    fn apply(
        tx: &Transaction<F>,
        mistake: Mistake,
        _: &Context,
    ) -> Result<u32, Abort<Error<F>, u32>> {
        let sum = F::add(tx, 1, 1)?;
        match mistake {
            Mistake::None => Ok(sum),
            Mistake::InvalidInput => "x".parse().map_err(Abort::other),
            Mistake::DiskError => {
                Err(Abort::other(io::Error::other(io::Error::from_raw_os_error(5))))
            }
            // Unlike `panic!`, this prints nothing.
            Mistake::Panic => std::panic::resume_unwind(Box::new("planted")),
        }
    }

    fn query(
        _: &<F::Database as Database>::Reader,
        query: &Never,
        _: u32,
    ) -> Result<Poll<Never>, Abort<Error<F>>> {
        match *query {}
    }
}

type Machine<F> = Persistent<Careless<F>, <F as DatabaseFixture>::Database>;

fn machine<F: DatabaseFixture>(dir: &Path, name: &str) -> Checked<Machine<F>> {
    Ok(Persistent::new(Careless(PhantomData), open::<F>(dir, name)?)?.with_manual_sync())
}

/// The only member of a cluster.
struct Node<F: DatabaseFixture> {
    machine: Machine<F>,
    last: EntryId,
}

impl<F: DatabaseFixture> Node<F> {
    /// Starts a release of `version`, and makes one attempt to migrate.
    fn start(dir: &Path, version: u32) -> Checked<Self> {
        let mut machine = machine::<F>(dir, "a")?.hold_version(version);
        machine.membership_changed(EntryId::ZERO, &Membership::of_voters([(NodeId(1), "a:1")]));
        let last = EntryId::new(machine.durable_applied().unwrap_or_default().get(), 1);
        let mut node = Self { machine, last };
        let mut proposed_in = None;
        while let Some((entry, epoch)) =
            poll_upgrade(&node.machine, NodeId(1), Timestamp(0), proposed_in)
        {
            node.apply(&entry)?;
            proposed_in = Some(epoch);
        }
        Ok(node)
    }

    fn apply(&mut self, data: &Bytes) -> io::Result<Option<u32>> {
        self.last.index = self.last.index.next();
        let batch = Batch { commands: &[Command { id: self.last, data }], upto: self.last };
        let mut sum = None;
        self.machine
            .apply_batch(batch, &mut |response: TypedResponse<u32>| sum = response.into_inner())?;
        self.machine.sync().map(|()| sum)
    }

    fn execute(&mut self, mistake: Mistake) -> io::Result<Option<u32>> {
        self.apply(&Machine::<F>::encode_command(&mistake)?.0)
    }
}

pub(super) fn errors<F: DatabaseFixture>(dir: &Path) -> Checked {
    let execute = |mistake| -> Checked<_> { Ok(Node::<F>::start(dir, 1)?.execute(mistake)) };
    ensure(execute(Mistake::InvalidInput)??.is_none(), "invalid input is not aborted")?;
    ensure(execute(Mistake::DiskError)?.is_err(), "a disk error has become an abort")?;
    if cfg!(panic = "unwind") {
        let result = execute(Mistake::Panic)?.map_err(DatabaseError::from);
        ensure(matches!(result, Err(DatabaseError::Panicked { .. })), "a panic is not reported")?;
    }
    ensure(execute(Mistake::None)?? == Some(1), "a failed command has changed the data")
}

pub(super) fn migrations<F: DatabaseFixture>(dir: &Path) -> Checked {
    Node::<F>::start(dir, 1)?.execute(Mistake::None)?;
    let mut node = Node::<F>::start(dir, 2)?;
    ensure(node.machine.status().migration_failure.is_some(), "the failure is not reported")?;
    ensure(node.execute(Mistake::None)? == Some(2), "the attempt has changed the data")?;
    drop(node);
    let sum = Node::<F>::start(dir, 2)?.execute(Mistake::None)?;
    ensure(sum == Some(103), "the migration was not committed exactly once")
}

pub(super) fn digests<F: DatabaseFixture>(dir: &Path) -> Checked {
    let digest = |db: &F::Database, scope| {
        let mut digest = Digest::new(scope, Interrupt::default(), db.space_probe());
        F::Database::digest(&db.view()?, &mut digest).map(|()| digest.finish())
    };
    let one = open::<F>(dir, "a")?;
    let other = open::<F>(dir, "b")?;
    if digest(&one, Scope::Schema).is_err_and(|error| error.kind() == io::ErrorKind::Unsupported) {
        return Ok(());
    }
    let is_equal = |scope| -> Checked<bool> { Ok(digest(&one, scope)? == digest(&other, scope)?) };
    add::<F>(&one, 5, Some(vec![row("a", Some("1"))]))?;
    ensure(!is_equal(Scope::Schema)?, "a missing table is not found")?;
    add::<F>(&other, 5, Some(Vec::new()))?;
    ensure(is_equal(Scope::Contents)?, "equal contents differ")?;
    add::<F>(&other, 5, Some(Vec::new()))?;
    ensure(is_equal(Scope::Schema)?, "the schema depends on the rows")?;
    ensure(!is_equal(Scope::Contents)?, "a changed row is not found")
}

/// Returns the name and the contents of each file.
fn files(dir: &Path) -> io::Result<BTreeMap<PathBuf, Vec<u8>>> {
    let read = |entry: fs::DirEntry| Ok((entry.file_name().into(), fs::read(entry.path())?));
    fs::read_dir(dir)?.map(|entry| read(entry?)).collect()
}

pub(super) fn foreign_files<F: DatabaseFixture>(dir: &Path) -> Checked {
    F::create_foreign(dir).map_err(failed)?;
    let before = files(dir)?;
    if before.is_empty() {
        return Ok(());
    }
    let error = Machine::<F>::new(Careless(PhantomData), F::open(dir)?).err();
    ensure(matches!(error, Some(DatabaseError::Unreplicated)), "it is not refused")?;
    ensure(files(dir)? == before, "its files have changed")?;
    let adopted =
        Machine::<F>::adopt(Careless(PhantomData), F::open(dir)?, EntryId::ZERO.index, Vec::new())?;
    let sum = Node { machine: adopted, last: EntryId::ZERO }.execute(Mistake::None)?;
    ensure(sum == Some(1), "it cannot be adopted")
}

pub(super) fn corruption<F: DatabaseFixture>(dir: &Path) -> Checked {
    const BLOCK_BYTES: usize = 4_096;
    if !F::DETECTS_CORRUPTION {
        return Ok(());
    }
    let export = |machine: &mut Machine<F>| {
        let mut snapshot = Vec::new();
        machine.snapshot()?.write_to(&mut snapshot).map(|()| snapshot)
    };
    let mut node = Node::<F>::start(dir, 2)?;
    let intact = export(&mut node.machine)?;
    let last = node.last;
    drop(node);
    let originals = files(&dir.join("a"))?;
    let (name, original) =
        originals.iter().max_by_key(|(_, bytes)| bytes.len()).ok_or("no file")?;
    let mut detected = 0;
    let blocks = original.chunks(BLOCK_BYTES).enumerate();
    for (number, block) in blocks.filter(|(_, block)| block.iter().any(|byte| *byte != 0)) {
        let copy = dir.join(number.to_string());
        fs::create_dir(&copy)?;
        originals.iter().try_for_each(|(name, bytes)| fs::write(copy.join(name), bytes))?;
        let mut bytes = original.clone();
        bytes[number * BLOCK_BYTES..][..block.len()].fill(0);
        fs::write(copy.join(name), bytes)?;

        let mut node = Node { machine: machine::<F>(&copy, "")?, last };
        let exported = export(&mut node.machine);
        let is_usable = node.execute(Mistake::None).is_ok();
        let is_reported = node.machine.status().corruption.is_some();
        ensure(
            is_reported || (is_usable && exported.is_ok()),
            format!("block {number} is not reported"),
        )?;
        detected += u32::from(is_reported);
        node.machine.restore(node.last, &mut &exported.as_ref().unwrap_or(&intact)[..])?;
        let is_repaired =
            node.execute(Mistake::None)? == Some(101) && export(&mut node.machine).is_ok();
        ensure(is_repaired, format!("block {number} has spread, or was not repaired"))?;
    }
    ensure(0 < detected, "no corruption is detected")
}
