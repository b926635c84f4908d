//! Checks the contract of [`Database`], and runs a replicated application on it.

mod faults;

use std::{
    io::{self, Read as _},
    marker::PhantomData,
    path::Path,
    task::Poll,
};

use kontiki_raft::{Bytes, EntryId};

use super::{Checked, Violation, ensure, named};
use crate::{
    Batch, Command, Context, SnapshotWriter as _, StateMachine as _,
    db::{
        Abort, Database, Never, Persistent, Protocol, RowChanges, Transactional, TypedMachine as _,
    },
    typed::TypedResponse,
};

/// How the [database suite](super::database) stores numbers by key in a [`Database`].
pub trait DatabaseFixture: 'static {
    /// The database under test.
    type Database: Database;

    /// Whether to check that a zeroed block of a file never reaches an export, and that an import
    /// repairs it.
    const DETECTS_CORRUPTION: bool = false;

    /// Creates the database in `dir` with its table, as a program without replication would. The suite
    /// checks that it is refused unchanged. The default creates nothing, which skips that check.
    ///
    /// # Errors
    ///
    /// Returns the database's errors.
    fn create_foreign(dir: &Path) -> Result<(), Error<Self>> {
        let _ = dir;
        Ok(())
    }

    /// Opens the database in `dir`, which exists and is empty on first use.
    ///
    /// # Errors
    ///
    /// Any error fails the suite.
    fn open(dir: &Path) -> io::Result<Self::Database>;

    /// Creates the table for the numbers.
    ///
    /// # Errors
    ///
    /// Returns the database's errors.
    fn create(tx: &Transaction<Self>) -> Result<(), Error<Self>>;

    /// Adds `step` to the number of `key`, which starts at 0, and returns the sum.
    ///
    /// # Errors
    ///
    /// Returns the database's errors.
    fn add(tx: &Transaction<Self>, key: u8, step: u32) -> Result<u32, Error<Self>>;

    /// Returns the number of `key`, or 0.
    ///
    /// # Errors
    ///
    /// Returns the database's errors.
    fn get(db: &<Self::Database as Database>::Reader, key: u8) -> Result<u32, Error<Self>>;

    /// Causes an error that is the same on every node, such as a constraint violation.
    ///
    /// # Errors
    ///
    /// Always fails.
    fn fail(tx: &Transaction<Self>) -> Result<(), Error<Self>>;
}

type Transaction<F> = <<F as DatabaseFixture>::Database as Database>::Transaction;
type Error<F> = <<F as DatabaseFixture>::Database as Database>::Error;
type Check = fn(&Path) -> Checked;

pub(super) fn run<F: DatabaseFixture>() -> Result<(), Violation> {
    let checks: [(&str, Check); 11] = [
        ("commits survive a restart", commits::<F>),
        ("rollbacks leave nothing", rollbacks::<F>),
        ("views do not change", views::<F>),
        ("an import replaces everything", imports::<F>),
        ("a failed import changes nothing", failed_imports::<F>),
        ("batch boundaries do not matter", batches::<F>),
        ("only local failures stop a node", faults::errors::<F>),
        ("a failed migration changes nothing", faults::migrations::<F>),
        ("digests follow the contents", faults::digests::<F>),
        ("a refused database is unchanged", faults::foreign_files::<F>),
        ("corruption does not spread", faults::corruption::<F>),
    ];
    checks.into_iter().try_for_each(|(name, check)| {
        let dir = named("setup", tempfile::tempdir().map_err(Into::into))?;
        named(name, check(dir.path()))
    })
}

fn open<F: DatabaseFixture>(root: &Path, name: &str) -> io::Result<F::Database> {
    std::fs::create_dir_all(root.join(name))?;
    F::open(&root.join(name))
}

fn failed(error: impl std::fmt::Display) -> io::Error {
    io::Error::other(error.to_string())
}

fn row(key: &str, value: Option<&str>) -> (Vec<u8>, Option<Vec<u8>>) {
    (key.into(), value.map(Into::into))
}

/// Adds `step` to key 1, and commits that if there are `changes`.
fn add<F: DatabaseFixture>(db: &F::Database, step: u32, changes: Option<RowChanges>) -> Checked {
    if !db.has_data()? {
        db.write(|tx| F::create(tx).map(|()| Some(Vec::new())).map_err(failed))?;
    }
    Ok(db.write(|tx| F::add(tx, 1, step).map(|_| changes).map_err(failed))?)
}

/// Checks the number of key 1 and the library's rows.
fn expect<F: DatabaseFixture>(db: &F::Database, number: u32, rows: &[(&str, &str)]) -> Checked {
    let found = F::get(&*db.view()?, 1).map_err(failed)?;
    ensure(found == number, format!("expected the number {number}, but found {found}"))?;
    let mut found = db.rows()?;
    found.sort();
    let expected: Vec<_> = rows.iter().map(|&(key, value)| (key.into(), value.into())).collect();
    ensure(found == expected, format!("expected the rows {expected:?}, but found {found:?}"))
}

fn commits<F: DatabaseFixture>(dir: &Path) -> Checked {
    let db = open::<F>(dir, "a")?;
    db.write(|_| Ok(Some(vec![row("a", Some("1")), row("b", Some("2")), row("c", None)])))?;
    ensure(!db.has_data()?, "`has_data` counts the library's rows")?;
    ensure(F::Database::dump(&db.view()?)?.is_empty(), "`dump` includes the library's rows")?;
    add::<F>(&db, 5, Some(vec![row("a", None), row("b", Some("")), row("d", Some("4"))]))?;
    ensure(db.has_data()?, "`has_data` ignores the application's table")?;
    std::thread::spawn(db.syncer()).join().map_err(|_| "the sync panicked")??;
    drop(db);
    expect::<F>(&open::<F>(dir, "a")?, 5, &[("b", ""), ("d", "4")])
}

fn rollbacks<F: DatabaseFixture>(dir: &Path) -> Checked {
    let db = open::<F>(dir, "a")?;
    add::<F>(&db, 5, Some(Vec::new()))?;
    add::<F>(&db, 7, None)?;
    let result = db.write(|tx| F::add(tx, 1, 9).map_err(failed).and(Err(failed("planted"))));
    ensure(result.is_err(), "`write` has discarded an error")?;
    expect::<F>(&db, 5, &[])
}

fn views<F: DatabaseFixture>(dir: &Path) -> Checked {
    let db = open::<F>(dir, "a")?;
    add::<F>(&db, 5, Some(Vec::new()))?;
    let view = db.view()?;
    let viewer = db.viewer();
    add::<F>(&db, 7, Some(Vec::new()))?;
    if let Some(viewer) = viewer {
        let mut during = None;
        db.write(|tx| {
            F::add(tx, 1, 9).map_err(failed)?;
            during = Some(F::get(&*viewer()?, 1).map_err(failed)?);
            Ok(None)
        })?;
        ensure(during == Some(12), "a view of `viewer` does not show the latest commit")?;
    }
    db.syncer()()?;
    ensure(F::get(&view, 1).map_err(failed)? == 5, "a view shows a later commit")?;
    let is_equal = F::Database::dump(&view)? == F::Database::dump(&db.view()?)?;
    ensure(!is_equal, "`dump` is equal for different data")
}

/// Returns an export with the number 5, and a database with the number 1.
fn prepare_import<F: DatabaseFixture>(dir: &Path) -> Checked<(Vec<u8>, F::Database)> {
    let source = open::<F>(dir, "source")?;
    add::<F>(&source, 5, Some(vec![row("a", Some("1")), row("b", Some("2"))]))?;
    let view = source.view()?;
    add::<F>(&source, 7, Some(vec![row("later", Some("3"))]))?;
    let mut export = Vec::new();
    F::Database::export(view, &mut export)?;
    let target = open::<F>(dir, "target")?;
    add::<F>(&target, 1, Some(vec![row("old", Some("0"))]))?;
    target.write(|tx| F::add(tx, 2, 1).map(|_| Some(Vec::new())).map_err(failed))?;
    Ok((export, target))
}

fn imports<F: DatabaseFixture>(dir: &Path) -> Checked {
    let (export, mut db) = prepare_import::<F>(dir)?;
    let earlier = db.view()?;
    db.import(&mut &export[..], vec![row("b", None), row("c", Some("3"))])?;
    expect::<F>(&db, 5, &[("a", "1"), ("c", "3")])?;
    ensure(F::get(&*db.view()?, 2).map_err(failed)? == 0, "an old key has survived")?;
    ensure(F::get(&earlier, 1).map_err(failed)? == 1, "an earlier view shows the import")?;
    add::<F>(&db, 1, Some(Vec::new()))?;
    db.syncer()()?;
    drop((earlier, db));
    expect::<F>(&open::<F>(dir, "target")?, 6, &[("a", "1"), ("c", "3")])
}

fn failed_imports<F: DatabaseFixture>(dir: &Path) -> Checked {
    struct Broken;

    impl io::Read for Broken {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(failed("planted"))
        }
    }

    let (export, mut db) = prepare_import::<F>(dir)?;
    let half = &export[..export.len() / 2];
    let inputs: [&mut dyn io::Read; 4] =
        [&mut half.chain(Broken), &mut &*half, &mut io::empty(), &mut &[0xab; 8192][..]];
    for input in inputs {
        ensure(db.import(input, vec![row("c", Some("3"))]).is_err(), "invalid input is accepted")?;
        expect::<F>(&db, 1, &[("old", "0")])?;
    }
    add::<F>(&db, 1, Some(Vec::new()))?;
    db.syncer()()?;
    drop(db);
    expect::<F>(&open::<F>(dir, "target")?, 2, &[("old", "0")])
}

/// Adds a command's step to its key, and then aborts half of the commands in different ways.
struct Sums<F>(PhantomData<F>);

impl<F: DatabaseFixture> Protocol for Sums<F> {
    type Command = (u8, u32);
    type Response = u32;
    type Query = Never;
    type Answer = Never;
}

impl<F: DatabaseFixture> Transactional<F::Database> for Sums<F> {
    fn migrate(tx: &Transaction<F>, _: u32) -> Result<(), Abort<Error<F>>> {
        F::create(tx).map_err(Abort::Database)
    }

    fn apply(
        tx: &Transaction<F>,
        (key, step): (u8, u32),
        _: &Context,
    ) -> Result<u32, Abort<Error<F>, u32>> {
        let sum = F::add(tx, key, step).map_err(Abort::Database)?;
        match step % 6 {
            0 => Err(Abort::Reject(sum)),
            1 => Err(Abort::Invalid("planted".to_owned())),
            2 => F::fail(tx).map(|()| sum).map_err(Abort::Database),
            _ => Ok(sum),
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

type Machine<F> = Persistent<Sums<F>, <F as DatabaseFixture>::Database>;

fn batches<F: DatabaseFixture>(dir: &Path) -> Checked {
    let mut model = [0; 4];
    let mut entries: Vec<(EntryId, Bytes)> = Vec::new();
    let mut expected = Vec::new();
    for index in 1..=120 {
        let [key, step, ..] = crate::machine::applied_hash::mix(index).to_le_bytes();
        let (key, step) = (key % 4, u32::from(step));
        let sum = model[usize::from(key)] + step;
        model[usize::from(key)] += if 3 <= step % 6 { step } else { 0 };
        expected.push((!matches!(step % 6, 1 | 2)).then_some(sum));
        entries.push((EntryId::new(index, 1), Machine::<F>::encode_command(&(key, step))?.0));
    }
    let commands: Vec<_> = entries.iter().map(|(id, data)| Command { id: *id, data }).collect();
    let mut first = None;
    for size in [1, 2, 3, 7, 50, 120] {
        let start = |name| -> Checked<Machine<F>> {
            Ok(Persistent::new(Sums(PhantomData), open::<F>(dir, &format!("{name}-{size}"))?)?)
        };
        let mut machine = start("applied")?;
        let mut responses = Vec::new();
        for commands in commands.chunks(size) {
            let batch = Batch { commands, upto: commands[commands.len() - 1].id };
            machine
                .apply_batch(batch, &mut |it: TypedResponse<_>| responses.push(it.into_inner()))?;
        }
        ensure(responses == expected, format!("wrong responses in batches of {size}"))?;
        let mut snapshot = Vec::new();
        machine.snapshot()?.write_to(&mut snapshot)?;
        let mut restored = start("restored")?;
        restored.restore(EntryId::new(120, 1), &mut &snapshot[..])?;
        for view in [machine.view()?, restored.view()?] {
            let found = (0..4).map(|key| F::get(&view, key).map_err(failed));
            let found = found.collect::<io::Result<Vec<_>>>()?;
            ensure(found == model, format!("wrong data in batches of {size}"))?;
            let dump = F::Database::dump(&view)?;
            let is_same = *first.get_or_insert_with(|| dump.clone()) == dump;
            ensure(is_same, format!("another dump in batches of {size}"))?;
        }
    }
    Ok(())
}
