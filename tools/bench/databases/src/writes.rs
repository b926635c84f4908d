//! Writes per second of replicated SQLite, unreplicated SQLite and hiqlite.

use std::{path::Path, process::Command, time::Instant};

use kontiki_sqlite::{Sqlite, rusqlite::Connection};

use crate::{Outcome, app::Engine, cluster, load};

const ROUNDS: usize = 3;

pub(crate) async fn run(dir: &Path, hiqlite: Option<&str>) -> Outcome {
    println!("\n| Callers | System | Writes/s | min to max |");
    println!("| --- | --- | ---: | ---: |");
    for callers in [1, 256] {
        let mut results = ["kontiki", "unreplicated", "hiqlite"].map(|name| (name, Vec::new()));
        for _ in 0..ROUNDS {
            results[0].1.push(replicated(dir, callers).await?);
            results[1].1.push(unreplicated(dir, callers)?);
            if let Some(program) = hiqlite {
                let output = Command::new(program).arg(dir).arg(callers.to_string()).output()?;
                results[2].1.push(String::from_utf8(output.stdout)?.trim().parse()?);
            }
        }
        for (name, mut rates) in results {
            rates.sort_by(f64::total_cmp);
            if let [low, .., high] = rates[..] {
                println!(
                    "| {callers} | {name} | {:.0} | {low:.0} to {high:.0} |",
                    rates[ROUNDS / 2]
                );
            }
        }
    }
    Ok(())
}

/// The callers use the leader.
pub(crate) async fn replicated(dir: &Path, callers: usize) -> Outcome<f64> {
    let dir = tempfile::tempdir_in(dir)?;
    let nodes = cluster::start::<Sqlite>(dir.path(), |machine| machine).await?;
    let leader = nodes[0].clone();
    let write = move || {
        let leader = leader.clone();
        async move { leader.execute((0, "x".repeat(load::BODY_BYTES))).await.is_ok() }
    };
    let rate = load::writes_per_second(callers, write).await;
    cluster::stop(nodes).await?;
    Ok(rate)
}

/// One durable transaction for a write of every caller, which is the best case of group commit.
fn unreplicated(dir: &Path, callers: usize) -> Outcome<f64> {
    let dir = tempfile::tempdir_in(dir)?;
    let mut connection = Connection::open(dir.path().join("events.db"))?;
    connection.execute_batch("PRAGMA journal_mode = wal; PRAGMA synchronous = full")?;
    Sqlite::create(&connection)?;
    let body = "x".repeat(load::BODY_BYTES);
    let started = Instant::now();
    let mut count = 0;
    while started.elapsed() < load::MEASURED {
        let tx = connection.transaction()?;
        (0..callers).try_for_each(|_| Sqlite::append(&tx, 0, &body).map(drop))?;
        tx.commit()?;
        count += callers;
    }
    Ok(count as f64 / started.elapsed().as_secs_f64())
}
