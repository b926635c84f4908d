//! Transactions and rehearsed statements of a `Db`, with lost messages, partitions and restarts.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    path::Path,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use kontiki::{
    Retry,
    clock::Timestamp,
    db::{Persistent, Rules},
};
use kontiki_sqlite::{
    Db, Sqlite,
    sql::{Error, Remote, Sql, SqlQuery, Transaction},
};
use tokio::time::{sleep, timeout};

use super::{
    node::{App, Connect, Release},
    seeds, simulate,
    world::{Link, World},
};

const SCHEMA: &str = "CREATE TABLE counter (value); INSERT INTO counter VALUES (0);
    CREATE TABLE steps (tag INTEGER PRIMARY KEY, value); CREATE TABLE notes (tag UNIQUE)";
const MIGRATION: &str = "ALTER TABLE notes ADD author";

impl App for Sql {
    type Handle = Db;

    fn open(path: &Path, release: &Release) -> (Persistent<Self, Sqlite>, Connect<Self>) {
        let node = Db::builder(path.parent().unwrap(), "", [""]).migrations(&release.migrations);
        node.hold_rules(release.rules).open().unwrap()
    }

    fn probe() -> SqlQuery<kontiki::db::Never> {
        serde_json::from_str(r#"{"sql": {"statement": {"sql": "SELECT 1"}}}"#).unwrap()
    }
}

/// What the callers have seen.
#[derive(Debug, Default, PartialEq)]
struct History {
    next_tag: i64,
    /// The value that each acknowledged transaction has read.
    acknowledged: BTreeMap<i64, i64>,
    /// The transactions that were reported to have no effect.
    refused: BTreeSet<i64>,
    /// The highest value that any caller has learned of.
    known: i64,
    notes: usize,
    is_ending: bool,
}

#[derive(Clone, Default)]
struct Shared {
    history: Rc<RefCell<History>>,
    nodes: Rc<RefCell<BTreeMap<u64, Db>>>,
    runs: Arc<AtomicU64>,
}

#[derive(Debug, PartialEq)]
struct Summary {
    end: Timestamp,
    acknowledged: BTreeMap<i64, i64>,
    repeats: u64,
}

#[test]
fn transactions_are_strictly_serializable_and_apply_once() {
    let repeats: u64 = seeds(6).map(|seed| simulate(seed, run).repeats).sum();
    assert!(0 < repeats);
}

#[test]
fn no_node_starves_on_a_hot_row() {
    // In the last one, the winners take turns if each rests after its pause.
    seeds(1).chain([121]).for_each(|seed| simulate(seed, compete));
}

async fn compete(seed: u64) {
    let release = Release { migrations: vec![SCHEMA.into()], rules: Rules::LATEST };
    let mut world = World::<Sql>::new(seed, 3, &release);
    world.heal();
    world.converge().await;
    let counts = Rc::new(RefCell::new([0; 3]));
    for (at, id) in (1..=3).enumerate() {
        let (db, counts) = (world.processes[&id].handle.clone(), Rc::clone(&counts));
        world.clients.push(Box::pin(async move {
            loop {
                let increment = |tx: &Transaction| {
                    let value: i64 = tx.query_one("SELECT value FROM counter", ())?;
                    tx.execute("UPDATE counter SET value = ?", [value + 1])
                };
                db.transaction(increment).await.unwrap();
                counts.borrow_mut()[at] += 1;
            }
        }));
    }
    // One follower applies late, so it loses every race unless the others yield.
    let leader = world.processes[&1].node.status().soft_state.leader.unwrap().get();
    for step in 0..400 {
        world.stalled = (step % 2 == 0).then_some(leader % 3 + 1);
        world.run_for(Duration::from_millis([80, 10][step % 2])).await;
    }
    let counts = *counts.borrow();
    assert!(counts.iter().all(|count| 4 <= *count), "{counts:?}");
}

async fn run(seed: u64) -> Summary {
    let size = if seed % 6 == 5 { 1 } else { 3 };
    // Transactions wait for the rules that come with the migration.
    let rules = if seed.is_multiple_of(3) { Rules::THIRD } else { Rules::LATEST };
    let mut world =
        World::<Sql>::new(seed, size, &Release { migrations: vec![SCHEMA.into()], rules });
    let shared = Shared::default();
    for caller in 0..3 * size {
        let pause = world.rng.millis(0..=300);
        world.clients.push(Box::pin(transact(shared.clone(), caller % size + 1, pause)));
    }
    let client = Db::remote(world.client());
    world.clients.push(Box::pin(take_notes(shared.clone(), client)));
    let upgraded =
        Release { migrations: vec![SCHEMA.into(), MIGRATION.into()], rules: Rules::LATEST };
    (1..=size).for_each(|id| restart(&mut world, &shared, id));
    for step in 0..12 {
        let id = world.any_node();
        world.loss_percent = [0, 0, 10][step % 3];
        world.isolated = world.rng.percent(25).then_some(id);
        world.stalled = world.rng.percent(25).then_some(id);
        if let Some(id) = (1..=size).find(|id| step as u64 == 2 + id) {
            world.releases.insert(id, upgraded.clone());
            restart(&mut world, &shared, id);
        } else if world.rng.percent(40) {
            restart(&mut world, &shared, id);
        }
        let time = world.rng.millis(100..=2_500);
        world.run_for(time).await;
    }
    world.heal();
    let before = shared.history.borrow().acknowledged.len();
    world
        .run_until("progress", |_| before + 10 <= shared.history.borrow().acknowledged.len())
        .await;
    shared.history.borrow_mut().is_ending = true;
    world.run_until("the callers", |world| world.clients.is_empty()).await;
    world.converge().await;

    let db = world.processes[&1].handle.clone();
    let steps = world.run("the steps", db.query::<(i64, i64)>("SELECT * FROM steps", ())).await;
    let steps: BTreeMap<i64, i64> = steps.unwrap().into_iter().collect();
    let counts = "SELECT (SELECT value FROM counter), (SELECT count(*) FROM notes)";
    let (value, notes): (i64, usize) =
        world.run("the counts", db.query_one(counts, ())).await.unwrap();
    let history = shared.history.take();
    assert_eq!(steps.values().copied().collect::<BTreeSet<_>>(), (0..value).collect());
    assert_eq!((steps.len(), notes), (value.try_into().unwrap(), history.notes));
    assert!(history.acknowledged.iter().all(|(tag, value)| steps.get(tag) == Some(value)));
    assert!(history.refused.iter().all(|tag| !steps.contains_key(tag)));
    let repeats = shared.runs.load(Relaxed).saturating_sub(history.next_tag.unsigned_abs());
    Summary { end: world.now, acknowledged: history.acknowledged, repeats }
}

fn restart(world: &mut World<Sql>, shared: &Shared, id: u64) {
    shared.nodes.borrow_mut().remove(&id);
    world.restart(id);
    shared.nodes.borrow_mut().insert(id, world.processes[&id].handle.clone());
}

/// Every third transaction only reads, and every fifth rolls its increment back.
async fn transact(shared: Shared, id: u64, pause: Duration) {
    while !shared.history.borrow().is_ending {
        sleep(pause + Duration::from_millis(1)).await;
        let Some(db) = shared.nodes.borrow().get(&id).cloned() else { continue };
        let (tag, known) = {
            let mut history = shared.history.borrow_mut();
            history.next_tag += 1;
            (history.next_tag, history.known)
        };
        let runs = Arc::clone(&shared.runs);
        let result = db.transaction(move |tx| {
            runs.fetch_add(1, Relaxed);
            step(tx, tag)
        });
        // Some callers leave.
        let patience = if tag % 11 == 0 { Duration::from_millis(30) } else { Duration::MAX };
        let Ok(result) = timeout(patience, result).await else { continue };
        let mut history = shared.history.borrow_mut();
        let read = match result {
            Ok(read) if tag % 3 != 0 => {
                history.acknowledged.insert(tag, read);
                history.known = history.known.max(read + 1);
                read
            }
            Ok(read) | Err(Stop::RolledBack(read)) => {
                history.refused.insert(tag);
                history.known = history.known.max(read);
                read
            }
            Err(Stop::Failed(error)) => {
                assert!(!matches!(error, Error::Aborted(_)), "{error}");
                if error.retry() != Retry::AtRisk {
                    history.refused.insert(tag);
                }
                continue;
            }
        };
        assert!(known <= read, "transaction {tag} has read {read} after {known}");
    }
}

enum Stop {
    RolledBack(i64),
    Failed(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

fn step(tx: &Transaction, tag: i64) -> Result<i64, Stop> {
    let value: i64 = tx.query_one("SELECT value FROM counter", ())?;
    if tag % 3 != 0 {
        tx.execute("UPDATE counter SET value = ?", [value + 1])?;
        tx.execute("INSERT INTO steps VALUES (?, ?)", (tag, value))?;
    }
    if tag % 5 == 0 { Err(Stop::RolledBack(value)) } else { Ok(value) }
}

/// A retry of this statement fails its rehearsal if the first attempt was applied.
async fn take_notes(shared: Shared, db: Db<(), Remote<(), Link<Sql>>>) {
    const INSERT: &str = r#"INSERT INTO "notes" ("tag") SELECT ? FROM "counter""#;
    while !shared.history.borrow().is_ending {
        let tag = i64::try_from(shared.history.borrow().notes).unwrap();
        assert_eq!(db.execute(INSERT, [tag]).await.unwrap().changes, 1);
        shared.history.borrow_mut().notes += 1;
        assert!(db.execute(INSERT, [tag]).await.unwrap_err().constraint().is_some());
    }
}
