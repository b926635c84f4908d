//! The manual's procedure for an entry that no node, or only one node, can apply.

use std::{cell::RefCell, collections::BTreeSet, io, rc::Rc, time::Duration};

use kontiki::{
    Index,
    backup::BackupError,
    db::{Database as _, Rules},
    remote::Client,
};
use kontiki_sqlite::Sqlite;
use tokio::time::sleep;

use super::{
    faults::disturb,
    node::{Release, Scripted},
    seeds, simulate,
    world::{Link, World},
};

type Acknowledged = Rc<RefCell<BTreeSet<i64>>>;

#[test]
fn a_backup_below_the_limit_has_every_acknowledged_write() {
    seeds(12).for_each(|seed| simulate(seed, run));
}

async fn run(seed: u64) {
    let schema = "CREATE TABLE events (id INTEGER PRIMARY KEY)".to_owned();
    let size = [3, 3, 1, 3, 5][usize::try_from(seed % 5).unwrap()];
    let mut world =
        <World>::new(seed, size, &Release { migrations: vec![schema], rules: Rules::LATEST });
    let acknowledged = Acknowledged::default();
    for first in 0..4 {
        let writer = write(world.client(), first, Rc::clone(&acknowledged));
        world.clients.push(Box::pin(writer));
    }
    world.heal();
    world.run_until("the founding", |_| 10 < acknowledged.borrow().len()).await;

    let last = world.processes.values().map(|process| process.node.status().last.index).max();
    let entry = Index(last.unwrap().get() + world.rng.within(1..=20));
    // A member with a larger disk may apply the entry, and acknowledge later writes.
    let spared = (1 < size && seed.is_multiple_of(2)).then(|| world.any_node());
    world.stuck_at = (1..=size).filter(|id| Some(*id) != spared).map(|id| (id, entry)).collect();
    disturb(&mut world).await;
    world.heal();
    let is_committed = |world: &World| {
        world.processes.values().any(|process| entry <= process.node.status().commit_index)
    };
    world.run_until("the entry", is_committed).await;
    world.run_for(Duration::from_secs(3)).await;

    let source = back_up(&mut world, entry).await;
    // Any clients that still run must get no acknowledgement for a write that the backup lacks.
    world.run_for(Duration::from_secs(10)).await;
    assert!(spared.is_some() || applied(&world, source).next() == entry);
    let rows = Sqlite::dump(&world.processes[&source].machine().view().unwrap()).unwrap();
    for id in acknowledged.borrow().iter() {
        assert!(rows.contains(&format!("events: {id}, {id}")), "{id} is missing from {rows:?}");
    }
}

/// Runs steps 2 to 4, and returns the source of the backup. The operator omits the check of step 3, so
/// `backup` must refuse instead.
async fn back_up(world: &mut World, limit: Index) -> u64 {
    world.apply_before = Some(limit);
    for id in 1..=world.size {
        world.restart(id);
        disturb(world).await;
    }
    world.heal();
    let has_reached = |world: &World, id| limit <= applied(world, id).next();
    world.run_until("the limit", |world| (1..=world.size).any(|id| has_reached(world, id))).await;
    world.run_for(Duration::from_secs(5)).await; // the members reconnect
    let reached = (1..=world.size).filter(|id| has_reached(world, *id));
    let mut source = reached.min_by_key(|id| applied(world, *id)).unwrap();
    let mut required = applied(world, source);
    let mut result = world.run("the backup", world.raft(source).prepare_backup()).await;
    if matches!(result, Err(BackupError::LimitExceeded { .. })) {
        source = (1..=world.size).max_by_key(|id| applied(world, *id)).unwrap();
        world.clients.clear();
        world.apply_before = None;
        world.restart(source);
        world.run_for(Duration::from_secs(10)).await;
        required = applied(world, source);
        result = world.run("the backup", world.raft(source).prepare_backup()).await;
    }
    let last = result.unwrap().write_to(&mut io::sink()).unwrap().last;
    assert!(required <= last.index, "{last} lacks entry {required}");
    // Without the limit, the source continues to apply entries, which no client waits for.
    assert!(world.apply_before.is_none() || last.index == applied(world, source));
    source
}

fn applied(world: &World, id: u64) -> Index {
    world.processes[&id].node.status().applied_index
}

async fn write(client: Client<Scripted, Link>, first: i64, acknowledged: Acknowledged) {
    for id in (first..).step_by(4) {
        if client.execute(format!("INSERT INTO events VALUES ({id})")).await.is_ok() {
            acknowledged.borrow_mut().insert(id);
        }
        sleep(Duration::from_millis(100)).await;
    }
}
