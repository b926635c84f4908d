//! Failed and corrected migrations, corrupt files, remote queries and feeds under faults.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fs,
    io::{Seek as _, SeekFrom, Write as _},
    rc::Rc,
    time::Duration,
};

use kontiki::{
    NodeId,
    clock::Timestamp,
    db::Rules,
    remote::{Client, ClientError},
};
use tokio::time::{sleep, timeout};

use super::{
    node::{Release, Scripted},
    seeds, simulate,
    world::{Link, World},
};

const SCHEMA: &str = "CREATE TABLE events (id INTEGER PRIMARY KEY, tag, version, padding);
    CREATE INDEX tags ON events (tag); CREATE TABLE names (name); INSERT INTO names VALUES ('a'), ('a')";

/// Fails while `names` has duplicates.
const CARELESS: &str = "CREATE UNIQUE INDEX unique_names ON names (name)";
const DEDUPLICATE: &str = "DELETE FROM names WHERE 1 < rowid";

/// What the clients have seen.
#[derive(Debug, Default, PartialEq)]
struct History {
    next_tag: i64,
    /// The tag of each acknowledged event.
    acknowledged: BTreeMap<i64, i64>,
    fed: Vec<i64>,
    is_ending: bool,
}

type Shared = Rc<RefCell<History>>;

#[derive(Debug, PartialEq)]
struct Summary {
    end: Timestamp,
    rows: Vec<String>,
    snapshots: u64,
}

#[test]
fn clusters_survive_failed_migrations_and_corrupt_files() {
    let snapshots: u64 = seeds(8).map(|seed| simulate(seed, run).snapshots).sum();
    assert!(0 < snapshots);
}

#[test]
fn a_seed_determines_its_run() {
    assert_eq!(simulate(1, run), simulate(1, run));
}

#[test]
fn a_request_gets_no_failure_from_before_the_correction() {
    seeds(4).for_each(|seed| simulate(seed, retry_on_request));
}

#[test]
fn requests_for_retries_leave_most_of_the_time_to_writes() {
    seeds(2).for_each(|seed| simulate(seed, request_retries_constantly));
}

fn release(migrations: &[&str], rules: Rules) -> Release {
    Release { migrations: migrations.iter().map(|sql| (*sql).to_owned()).collect(), rules }
}

async fn run(seed: u64) -> Summary {
    let first =
        release(&[SCHEMA], if seed.is_multiple_of(3) { Rules::FIRST } else { Rules::LATEST });
    let size = match seed % 10 {
        7 => 1,
        8 => 2,
        9 => 5,
        _ => 3,
    };
    let mut world = <World>::new(seed, size, &first);
    let history = Shared::default();
    for _ in 0..2 {
        let writer = write(world.client(), Rc::clone(&history), world.rng.millis(100..=2_000));
        world.clients.push(Box::pin(writer));
    }
    let [reader, follower] = [world.client(), world.client()];
    world.clients.push(Box::pin(read(reader, Rc::clone(&history))));
    world.clients.push(Box::pin(follow(follower, Rc::clone(&history))));
    deploy(&mut world, &first).await;
    world.run_until("the founding", |_| !history.borrow().acknowledged.is_empty()).await;

    let careless = release(&[SCHEMA, CARELESS], Rules::LATEST);
    deploy(&mut world, &careless).await;
    let raft = world.raft(1);
    let has_failed = |_: &World| {
        raft.database_status()
            .migration_failure
            .is_some_and(|failure| failure.reason.contains("UNIQUE"))
    };
    world.run_until("the failed migration", has_failed).await;
    let served = history.borrow().acknowledged.len();
    world.run_until("writes", |_| served < history.borrow().acknowledged.len()).await;
    assert_eq!((raft.database_status().version, raft.database_status().rules), (1, first.rules));
    corrupt(&mut world).await;

    if world.rng.percent(50) {
        race_with_duplicates(&mut world).await;
    } else {
        if world.rng.percent(30) {
            deploy(&mut world, &first).await;
        }
        deploy(
            &mut world,
            &release(&[SCHEMA, &format!("{DEDUPLICATE}; {CARELESS}")], Rules::LATEST),
        )
        .await;
    }
    let has_migrated = |world: &World| {
        world.processes.values().all(|process| process.machine().cluster_version() == 2)
    };
    world.run_until("the corrected migration", has_migrated).await;
    corrupt(&mut world).await;

    history.borrow_mut().is_ending = true;
    world.run_until("the clients", |world| world.clients.len() == 1).await;
    let expected: Vec<i64> = history.borrow().acknowledged.values().copied().collect();
    world.run_until("the feed", |_| expected.len() <= history.borrow().fed.len()).await;
    assert_eq!(history.borrow().fed, expected);
    world.clients.clear();
    let rows = world.converge().await;
    assert_eq!(rows.iter().filter(|row| row.starts_with("events:")).count(), expected.len());
    Summary { end: world.now, rows, snapshots: world.snapshots }
}

/// Founds a cluster of three, and gives the careless migration to the first `upgraded` nodes.
async fn fail_migration(seed: u64, upgraded: u64) -> World {
    let mut world = <World>::new(seed, 3, &release(&[SCHEMA], Rules::LATEST));
    world.heal();
    world.converge().await;
    for id in 1..=upgraded {
        world.releases.insert(id, release(&[SCHEMA, CARELESS], Rules::LATEST));
        world.restart(id);
    }
    let failure = world.run("the failure", world.raft(1).failed_migration()).await;
    assert!(failure.reason.contains("UNIQUE"), "{failure:?}");
    let awaited: Vec<_> = (upgraded + 1..=3).map(NodeId).collect();
    let has_named = |world: &World| world.raft(1).database_status().migration_waits_for == awaited;
    world.run_until("the awaited members", has_named).await;
    world
}

async fn retry_on_request(seed: u64) {
    const PROMPT: Duration = Duration::from_secs(3);
    let upgraded = if seed.is_multiple_of(2) { 3 } else { 1 };
    let mut world = fail_migration(seed, upgraded).await;
    // The backoff grows far beyond `PROMPT`.
    world.run_for(Duration::from_secs(20)).await;
    let raft = world.raft(1);
    let other = world.raft(2);
    let last = |world: &World| world.processes[&1].node.status().last.index.get();

    let unrelated = "INSERT INTO names VALUES ('b') | DELETE FROM names WHERE name = 'b'";
    world.run("a write", other.execute(unrelated.into())).await.unwrap();
    let before = last(&world);
    let answered = Rc::new(Cell::new(0));
    for _ in 0..100 {
        let raft = raft.clone();
        let answered = Rc::clone(&answered);
        world.clients.push(Box::pin(async move {
            timeout(PROMPT, raft.failed_migration()).await.unwrap();
            answered.update(|count| count + 1);
        }));
    }
    world.run_until("the retry", |_| answered.get() == 100).await;
    // A round has ten entries, and a comparison four.
    assert!((1..30).contains(&(last(&world) - before)));

    world.run("the correction", other.execute(DEDUPLICATE.into())).await.unwrap();
    let failure = world.run("the last retry", timeout(PROMPT, raft.failed_migration())).await;
    assert!(failure.is_err(), "{failure:?}");
    let status = raft.database_status();
    assert_eq!(status.migration_failure, None);
    assert_eq!(status.version, if upgraded == 3 { 2 } else { 1 });
}

async fn request_retries_constantly(seed: u64) {
    let mut world = fail_migration(seed, 3).await;
    let writes = Rc::new(Cell::new(0));
    let counter = Rc::clone(&writes);
    let writer = world.raft(2);
    world.clients.push(Box::pin(async move {
        loop {
            writer.execute("INSERT INTO events (tag) VALUES (1)".into()).await.unwrap();
            counter.update(|count| count + 1);
        }
    }));
    world.run_for(Duration::from_secs(10)).await;
    let undisturbed = writes.take();
    let answers = Rc::new(Cell::new(0));
    for id in 1..=3 {
        let raft = world.raft(id);
        let answers = Rc::clone(&answers);
        world.clients.push(Box::pin(async move {
            loop {
                raft.failed_migration().await;
                answers.update(|count| count + 1);
            }
        }));
    }
    world.run_for(Duration::from_secs(10)).await;
    assert!(4 * undisturbed < 5 * writes.get(), "{writes:?} of {undisturbed}");
    assert!(15 < answers.get(), "{answers:?}");
}

async fn deploy(world: &mut World, release: &Release) {
    for id in 1..=world.size {
        world.releases.insert(id, release.clone());
        world.restart(id);
        disturb(world).await;
    }
    world.heal();
}

/// Injects a fault at any stage of the work that has just started.
pub(super) async fn disturb(world: &mut World) {
    let delay = world.rng.millis(0..=800);
    world.run_for(delay).await;
    let id = world.any_node();
    match world.rng.below(8) {
        0 => world.stop(id),
        1 => world.restart(id),
        2 => world.isolated = Some(id),
        3 => world.stalled = Some(id),
        4 => world.loss_percent = 15,
        _ => world.heal(),
    }
    let time = Duration::from_millis(world.rng.log_uniform(20..=6_000));
    world.run_for(time).await;
}

/// Zeroes a page of one node's file or deletes the file, and waits for the repair.
async fn corrupt(world: &mut World) {
    if world.size == 1 {
        return;
    }
    world.converge().await;
    let id = world.any_node();
    let path = world.path(id);
    let kind = world.rng.below(3);
    if 0 < kind {
        world.stop(id);
    }
    if kind == 2 {
        fs::remove_dir_all(path.parent().unwrap()).unwrap();
    } else {
        let mut file = fs::File::options().write(true).open(path).unwrap();
        let page = world.rng.below(file.metadata().unwrap().len() / 4_096);
        file.seek(SeekFrom::Start(page * 4_096)).unwrap();
        file.write_all(&[0; 4_096]).unwrap();
    }
    world.heal();
    disturb(world).await;
    world.heal();
    world.converge().await;
}

/// Corrects the data, and adds a duplicate at a random stage of the next attempt. It passes the hold,
/// like a proposal that was delayed.
async fn race_with_duplicates(world: &mut World) {
    let client = world.client();
    for _ in 0..3 {
        let prepared = world
            .run("a session", world.raft(1).prepare("INSERT INTO names VALUES ('a')".into()))
            .await
            .unwrap();
        world.run("the correction", client.execute(DEDUPLICATE.into())).await.unwrap();
        let id = world.any_node();
        world.restart(id);
        let started = world.processes[&1].node.status().last.index.get();
        let entries = world.rng.within(1..=3 * world.size + 2);
        world
            .run_until("an attempt", |world| {
                started + entries <= world.processes[&1].node.status().last.index.get()
            })
            .await;
        world.run("a duplicate", world.raft(1).propose_numbered(&prepared)).await.unwrap();
    }
    world.run("the correction", client.execute(DEDUPLICATE.into())).await.unwrap();
}

async fn write(client: Client<Scripted, Link>, history: Shared, pause: Duration) {
    while !history.borrow().is_ending {
        history.borrow_mut().next_tag += 1;
        let tag = history.borrow().next_tag;
        let sql = format!(
            "INSERT INTO events VALUES (NULL, {tag}, $version, printf('%.200c', 'x')) RETURNING id"
        );
        if tag % 5 == 0 {
            let result = client.execute(format!("{sql} | nonsense")).await;
            assert!(matches!(result, Err(ClientError::Aborted(_))), "{result:?}");
        } else {
            let id = client.execute(sql).await.unwrap().unwrap();
            assert_eq!(history.borrow_mut().acknowledged.insert(id, tag), None);
        }
        sleep(pause).await;
    }
}

async fn read(client: Client<Scripted, Link>, history: Shared) {
    let mut seen = 0;
    while !history.borrow().is_ending {
        let required = history.borrow().acknowledged.keys().copied().fold(seen, i64::max);
        seen = client.query("SELECT count(padding) FROM events".into()).await.unwrap();
        assert!(required <= seen, "a stale read: {seen} of {required} events");
        sleep(Duration::from_millis(700)).await;
    }
}

async fn follow(client: Client<Scripted, Link>, history: Shared) {
    let mut feed = client.feed(None);
    for id in 1..u64::MAX {
        let tag = feed.next(format!("SELECT tag FROM events WHERE id = {id}")).await.unwrap();
        history.borrow_mut().fed.push(tag);
    }
}
