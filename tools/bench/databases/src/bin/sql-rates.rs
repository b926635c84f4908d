//! Writes and transactions per second of `Db`, on three nodes in one process with TCP and real files.
//! The script `rates` also builds this file against a release, and the two builds alternate.

#[path = "../load.rs"]
mod load;

use std::{
    env,
    net::TcpListener,
    path::Path,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use kontiki::Role;
use kontiki_sqlite::{Db, sql::Error};
use tokio::task::JoinSet;

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The callers take the rows in turn, so concurrent writes use separate ones.
const ROWS: usize = 10_000;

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
        let mut rates = [Vec::new(), Vec::new()];
        for round in 0..rounds {
            for build in (0..builds).map(|turn| (round + turn) % builds) {
                let mut command = Command::new(&programs[build]);
                command.args(["measure", dir, &case.to_string()]).stderr(Stdio::inherit());
                let rate = String::from_utf8(command.output()?.stdout)?.trim().parse();
                rates[build].push(rate.map_err(|_| format!("{command:?} has failed"))?);
            }
        }
        let [Some((rate, text)), released] = rates.map(summarize) else { continue };
        let (ratio, released) =
            released.map(|(base, text)| (format!("{:.2}", rate / base), text)).unwrap_or_default();
        println!("| {workload} | {callers} | {nodes} | {text} | {released} | {ratio} |");
    }
    Ok(())
}

/// Returns the median, and a text that adds the range.
fn summarize(mut rates: Vec<f64>) -> Option<(f64, String)> {
    rates.sort_by(f64::total_cmp);
    let (low, high) = (rates.first()?, rates.last()?);
    let median = rates[(rates.len() - 1) / 2].midpoint(rates[rates.len() / 2]);
    Some((median, format!("{median:.0} ({low:.0} to {high:.0})")))
}

async fn measure(
    dir: &Path,
    (workload, callers, used): (&'static str, usize, usize),
) -> Outcome<f64> {
    let dir = tempfile::tempdir_in(dir)?;
    let nodes = start(dir.path()).await?;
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
        #[cfg(feature = "transactions")]
        "transaction-separate-rows" => increment(db, row).await,
        #[cfg(feature = "transactions")]
        "transaction-one-row" => increment(db, 0).await,
        _ => unreachable!("this build has no transactions"),
    }
}

#[cfg(feature = "transactions")]
async fn increment(db: &Db, row: i64) -> Result<(), Error> {
    db.transaction(move |tx| {
        let balance: i64 = tx.query_one("SELECT balance FROM accounts WHERE id = ?", [row])?;
        tx.execute("UPDATE accounts SET balance = ? WHERE id = ?", (balance + 1, row)).map(drop)
    })
    .await
}

/// The leader comes first.
async fn start(dir: &Path) -> Outcome<Vec<Db>> {
    let schema = format!(
        "{};
        CREATE TABLE accounts (id INTEGER PRIMARY KEY, owner INTEGER, balance INTEGER);
        CREATE INDEX owners ON accounts (owner);
        WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n LIMIT {ROWS})
        INSERT INTO accounts SELECT i, i, 0 FROM n",
        load::CREATE
    );
    let (mut sockets, mut seeds) = (Vec::new(), Vec::new());
    for _ in 0..3 {
        let socket = TcpListener::bind("127.0.0.1:0")?;
        seeds.push(socket.local_addr()?.to_string());
        sockets.push(socket);
    }
    let mut starts = JoinSet::new();
    for (id, socket) in sockets.into_iter().enumerate() {
        let node = Db::builder(dir.join(id.to_string()), &seeds[id], &seeds).migrations([&schema]);
        starts.spawn(node.start_with(|node| node.listener(socket)));
    }
    let mut nodes = starts.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
    for db in &nodes {
        write(db, "update-by-key", 0).await?;
    }
    nodes.sort_by_key(|db| db.raft().watch().borrow().role != Role::Leader);
    Ok(nodes)
}
