//! Nodes whose disks fill up in the middle of a batch wait, and then continue where they were.

use std::{cell::RefCell, rc::Rc, time::Duration};

use kontiki::{
    db::Rules,
    remote::{Client, ClientError},
};
use tokio::time::sleep;

use super::{
    faults::disturb,
    node::{Release, Scripted},
    seeds, simulate,
    world::{Link, World},
};

const SCHEMA: &str = "CREATE TABLE counter (n); INSERT INTO counter VALUES (0)";

#[derive(Default)]
struct History {
    counts: Vec<i64>,
    is_ending: bool,
}

#[test]
fn a_node_that_has_waited_for_space_applies_each_command_once() {
    seeds(6).for_each(|seed| simulate(seed, run));
}

async fn run(seed: u64) {
    let size = if seed % 3 == 2 { 1 } else { 3 };
    let release = Release { migrations: vec![SCHEMA.to_owned()], rules: Rules::LATEST };
    let mut world = <World>::new(seed, size, &release);
    let history = Rc::new(RefCell::new(History::default()));
    for first in 0..6 {
        let writer = write(world.client(), first, Rc::clone(&history));
        world.clients.push(Box::pin(writer));
    }
    world.heal();
    for _ in 0..3 {
        let served = history.borrow().counts.len();
        world.run_until("writes", |_| served + 10 < history.borrow().counts.len()).await;
        let id = world.any_node();
        world.processes.get_mut(&id).unwrap().is_full = true;
        let is_full = |world: &World| world.processes[&id].node.status().is_storage_full;
        world.run_until("the full disk", is_full).await;
        if 1 < size {
            let served = history.borrow().counts.len();
            world.run_until("the others", |_| served + 20 < history.borrow().counts.len()).await;
        }
        disturb(&mut world).await;
        world.heal();
        world.processes.get_mut(&id).unwrap().is_full = false;
        world.run_until("the retry", |world| !is_full(world)).await;
    }
    history.borrow_mut().is_ending = true;
    world.run_until("the clients", |world| world.clients.is_empty()).await;
    let rows = world.converge().await;
    let mut counts = history.take().counts;
    counts.sort_unstable();
    assert!(counts.iter().copied().eq((1..).take(counts.len())), "{counts:?}");
    assert!(rows.contains(&format!("counter: 1, {}", counts.len())), "{rows:?}");
}

async fn write(client: Client<Scripted, Link>, first: usize, history: Rc<RefCell<History>>) {
    for step in ["1", "nonsense", "1", "needs_space()"].iter().cycle().skip(first) {
        if history.borrow().is_ending {
            return;
        }
        match client.execute(format!("UPDATE counter SET n = n + {step} RETURNING n")).await {
            Err(ClientError::Aborted(_)) if *step == "nonsense" => {}
            result => history.borrow_mut().counts.push(result.unwrap().unwrap()),
        }
        sleep(Duration::from_millis(100)).await;
    }
}
