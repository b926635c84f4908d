//! Writes and transactions per second of `Db`, on three nodes in one process with TCP and real files.
//! The callers take the rows in turn, so concurrent writes use separate ones.

#[path = "../against.rs"]
mod against;
#[path = "../load.rs"]
mod load;

use std::{
    env,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use kontiki_sqlite::{Db, sql::Error};
use tokio::task::JoinSet;

use crate::against::ROWS;

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The workload, the number of callers, and the number of nodes that they use. The first is the leader.
const CASES: [(&str, usize, usize); 11] = [
    ("insert", 1, 1),
    ("insert", 256, 1),
    ("update-by-key", 1, 1),
    ("update-by-key", 256, 1),
    ("update-by-index", 1, 1),
    ("update-by-index", 256, 1),
    ("transaction-separate-rows", 1, 1),
    ("transaction-separate-rows", 256, 1),
    ("transaction-separate-rows", 256, 3),
    ("transaction-one-row", 256, 1),
    ("transaction-one-row", 256, 3),
];

#[tokio::main]
async fn main() -> Outcome {
    let args: Vec<String> = env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["measure", dir, case] => {
            let case = CASES.get(case.parse::<usize>()?).ok_or("there is no such case")?;
            println!("{}", measure(Path::new(dir), *case).await?);
            Ok(())
        }
        [dir, released, rounds, filter] => compare(dir, released, rounds.parse()?, filter),
        _ => Err("usage: sql-rates DIR RELEASED_BUILD ROUNDS FILTER".into()),
    }
}

fn compare(dir: &str, released: &str, rounds: usize, filter: &str) -> Outcome {
    let programs = [env::current_exe()?, released.into()];
    println!("| Workload | Callers | Nodes used | This tree, per second | Release | Ratio |");
    println!("| --- | ---: | ---: | ---: | ---: | ---: |");
    for (case, (workload, callers, nodes)) in CASES.into_iter().enumerate() {
        if !workload.contains(filter) {
            continue;
        }
        let builds = if workload.starts_with("transaction") { 1 } else { 2 };
        if let Some(cells) = against::compare(&programs[..builds], dir, case, rounds)? {
            println!("| {workload} | {callers} | {nodes} | {cells} |");
        }
    }
    Ok(())
}

async fn measure(
    dir: &Path,
    (workload, callers, used): (&'static str, usize, usize),
) -> Outcome<f64> {
    let dir = tempfile::tempdir_in(dir)?;
    let nodes = against::start(dir.path()).await?;
    // A caller that moved between nodes would hide that one of them starves.
    let mut groups = JoinSet::new();
    let count = Arc::new(AtomicUsize::new(0));
    for (position, db) in nodes.iter().take(used).enumerate() {
        let (db, count) = (db.clone(), Arc::clone(&count));
        groups.spawn(load::writes_per_second((callers + position) / used, move || {
            let (db, row) = (db.clone(), count.fetch_add(1, Relaxed) % ROWS);
            async move {
                let result = write(&db, workload, row as i64).await;
                result.inspect_err(|error| eprintln!("{workload}: {error}")).is_ok()
            }
        }));
    }
    let rates = groups.join_all().await;
    if 1 < used {
        eprintln!("{workload}, per node: {rates:.0?}");
    }
    for db in nodes {
        db.shutdown().await?;
    }
    Ok(rates.iter().sum())
}

async fn write(db: &Db, workload: &str, row: i64) -> Result<(), Error> {
    let update = async |sql| db.execute(sql, [row]).await.map(drop);
    match workload {
        "insert" => db.execute(load::INSERT, (0, "x".repeat(load::BODY_BYTES))).await.map(drop),
        "update-by-key" => update("UPDATE accounts SET balance = balance + 1 WHERE id = ?").await,
        // The index is not unique, so this is always rehearsed.
        "update-by-index" => {
            update("UPDATE accounts SET balance = balance + 1 WHERE owner = ?").await
        }
        #[cfg(feature = "unreleased")]
        "transaction-separate-rows" => increment(db, row).await,
        #[cfg(feature = "unreleased")]
        "transaction-one-row" => increment(db, 0).await,
        _ => unreachable!("this build has no transactions"),
    }
}

#[cfg(feature = "unreleased")]
async fn increment(db: &Db, row: i64) -> Result<(), Error> {
    db.transaction(move |tx| {
        let balance: i64 = tx.query_one("SELECT balance FROM accounts WHERE id = ?", [row])?;
        tx.execute("UPDATE accounts SET balance = ? WHERE id = ?", (balance + 1, row)).map(drop)
    })
    .await
}
