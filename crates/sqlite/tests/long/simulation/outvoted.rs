//! A copy that another program has edited stops serving, and is replaced by one of the majority.

use std::{cell::Cell, fs, rc::Rc, time::Duration};

use kontiki::{
    NodeId,
    db::{Database as _, Rules},
    remote::Client,
};
use kontiki_sqlite::{Sqlite, rusqlite::Connection};
use tokio::time::{sleep, timeout};

use super::{
    faults::disturb,
    node::{Release, Scripted},
    seeds, simulate,
    world::{Link, World},
};
use crate::app::first;

const SCHEMA: &str =
    "CREATE TABLE counter (n); INSERT INTO counter VALUES (0); CREATE TABLE notes (a)";
const INCREMENT: &str = "UPDATE counter SET n = n + 1 RETURNING n";
const SELECT: &str = "SELECT n FROM counter";

/// The clients never count this far.
const WRONG: i64 = 1_000_000;

#[derive(Default)]
struct History {
    acknowledged: Cell<i64>,
    has_verdict: Cell<bool>,
    is_ending: Cell<bool>,
}

#[test]
fn an_outvoted_node_serves_nothing_until_it_has_a_copy_of_the_majority() {
    seeds(8).for_each(|seed| simulate(seed, run));
}

#[test]
fn a_verdict_ends_once_the_copy_agrees_again() {
    simulate(0, async |seed| {
        let mut world = start(seed, 3).await;
        world.loses_snapshots = true;
        edit(&mut world, 1, "INSERT INTO notes VALUES (1)");
        world.run_until("the verdict", |world| is_outvoted(world, 1)).await;
        edit(&mut world, 1, "DELETE FROM notes");
        world.restart(1);
        world.run_until("the acquittal", |world| !is_outvoted(world, 1)).await;
        world.converge().await;
        assert!(!fs::exists(world.path(1).with_extension("outvoted")).unwrap());
    });
}

async fn start(seed: u64, size: u64) -> World {
    let release = Release { migrations: vec![SCHEMA.to_owned()], rules: Rules::LATEST };
    let mut world = <World>::new(seed, size, &release);
    world.heal();
    world.converge().await;
    world
}

async fn run(seed: u64) {
    let mut world = start(seed, if seed.is_multiple_of(2) { 3 } else { 5 }).await;
    let victim = world.any_node();
    let mut leader = if seed.is_multiple_of(4) { victim } else { world.any_node() };
    if world.size == 5 {
        // This member is wrong too, but only reports it. Its copy must not spread.
        leader = victim % 5 + 1;
        fs::write(world.path(leader).with_extension("outvoted"), "").unwrap();
        edit(&mut world, leader, "INSERT INTO notes VALUES ('wrong')");
    }
    make_leader(&mut world, leader).await;
    let history = Rc::new(History::default());
    for _ in 0..4 {
        let writer = write(world.client(), Rc::clone(&history));
        world.clients.push(Box::pin(writer));
    }
    world.loses_snapshots = true;
    edit(&mut world, victim, &format!("UPDATE counter SET n = n + {WRONG}"));
    world.run_until("the verdict", |world| is_outvoted(world, victim)).await;
    // The responses to earlier entries are still on their way.
    world.run_for(Duration::from_millis(30)).await;
    history.has_verdict.set(true);

    assert_refuses(&mut world, victim).await;
    world.restart(victim);
    assert_refuses(&mut world, victim).await;
    let served = history.acknowledged.get();
    world.run_until("writes", |_| served < history.acknowledged.get()).await;
    if world.size == 5 {
        make_leader(&mut world, leader).await;
        world.loses_snapshots = false;
        world.run_for(Duration::from_secs(5)).await;
        // Any member of the majority can be the next leader.
        world.stop(leader);
        world.run_until("the repair", |world| !is_outvoted(world, victim)).await;
    }
    world.loses_snapshots = false;
    disturb(&mut world).await;
    world.heal();
    world.run_until("the repair", |world| !is_outvoted(world, victim)).await;

    history.is_ending.set(true);
    world.run_until("the clients", |world| world.clients.is_empty()).await;
    let count = world.run("a query", world.raft(victim).query(SELECT.into())).await.unwrap();
    assert_eq!(count, history.acknowledged.get());
    let rows = Sqlite::dump(&world.processes[&victim].machine().view().unwrap()).unwrap();
    assert!(!rows.iter().any(|row| row.starts_with("notes:")), "{rows:?}");
    let kept = Connection::open(world.path(victim).with_extension("outvoted")).unwrap();
    assert!(Some(WRONG) <= first(&kept, SELECT).unwrap());
}

fn edit(world: &mut World, id: u64, sql: &str) {
    world.edited.push(id);
    Connection::open(world.path(id)).unwrap().execute_batch(sql).unwrap();
}

fn is_outvoted(world: &World, id: u64) -> bool {
    world.processes[&id].machine().status().corruption.is_some()
}

async fn make_leader(world: &mut World, id: u64) {
    let leader = |world: &World| world.processes[&id].node.status().soft_state.leader;
    while leader(world) != Some(NodeId(id)) {
        if let Some(current) = leader(world) {
            let raft = world.raft(current.get());
            drop(world.run("a transfer", raft.transfer_leadership(Some(NodeId(id)))).await);
        }
        world.run_for(Duration::from_millis(100)).await;
    }
}

async fn assert_refuses(world: &mut World, id: u64) {
    const LIMIT: Duration = Duration::from_secs(2);
    assert!(world.processes[&id].machine().view().is_err());
    let raft = world.raft(id);
    let served = async {
        tokio::join!(
            async { raft.clone().with_timeout(LIMIT).execute(SELECT.into()).await.is_ok() },
            async { matches!(timeout(LIMIT, raft.query_stale(SELECT.into())).await, Ok(Ok(_))) },
            async { matches!(timeout(LIMIT, raft.query(SELECT.into())).await, Ok(Ok(_))) },
            async { raft.read_barrier().await.is_ok() },
            async { raft.prepare_backup().await.is_ok() },
        )
    };
    assert_eq!(world.run("the requests", served).await, (false, false, false, false, false));
}

async fn write(client: Client<Scripted, Link>, history: Rc<History>) {
    while !history.is_ending.get() {
        let count = client.execute(INCREMENT.into()).await.unwrap().unwrap();
        assert!(count < WRONG || !history.has_verdict.get(), "the wrong copy has responded");
        history.acknowledged.update(|count| count + 1);
        sleep(Duration::from_millis(200)).await;
    }
}
