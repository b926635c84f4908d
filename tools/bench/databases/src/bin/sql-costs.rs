//! The costs of watches, queries, aborts, batches, blobs and HTTP, on three nodes in one process with TCP
//! and real files. The callers use the leader, and CPU time is that of the whole process.

#[path = "../against.rs"]
mod against;
#[path = "../app.rs"]
#[expect(dead_code, reason = "only its queries on redb are measured here")]
mod app;
#[path = "../cluster.rs"]
mod cluster;
#[path = "../load.rs"]
#[expect(dead_code, reason = "the callers here also report their latency")]
mod load;

use std::{
    env,
    net::SocketAddr,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use kontiki_http::Access;
use kontiki_redb::Redb;
use kontiki_sqlite::{
    Db,
    rusqlite::Connection,
    sql::{Batch, Error, Link},
};
use kontiki_test_support::free_ports;
use rustix::time::{ClockId, clock_gettime};
use tokio::{task::JoinSet, time::sleep};

use self::Unit::{Cpu, P99, Rate};
use crate::{against::ROWS, load::INSERT};

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

const WARM_UP: Duration = Duration::from_millis(300);
const MEASURED: Duration = Duration::from_secs(1);

const POINT: &str = "SELECT balance FROM accounts WHERE id = ?";
const RANGE: &str = "SELECT tag, body FROM events WHERE id <= 1000";
const BATCH_ROWS: i64 = 1_000;
const WATCHES: i64 = 1_000;

#[derive(Clone, Copy)]
enum Unit {
    Cpu,
    Rate,
    P99,
}

/// The workload, the number of its callers, and what is reported. `plain` is SQLite without replication.
const CASES: [(&str, usize, Unit); 22] = [
    ("insert", 1, Cpu),
    ("insert-beside-idle-watches", 1, Cpu),
    ("insert-beside-equal-watches", 1, Cpu),
    ("point-query", 256, Cpu),
    ("point-query", 1, Cpu),
    ("stale-point-query", 1, Cpu),
    ("plain-point-query", 1, Cpu),
    ("redb-point-query", 256, Cpu),
    ("stale-point-query", 1, P99),
    ("stale-point-query-beside-batches", 1, P99),
    ("insert", 256, Rate),
    ("insert-with-violations", 256, Rate),
    ("batch", 1, Cpu),
    ("batch-of-execute-many", 1, Cpu),
    ("plain-batch-three-times", 1, Cpu),
    ("large-blob", 1, Cpu),
    ("large-text", 1, Cpu),
    ("range-query", 8, Cpu),
    ("plain-range-query", 1, Cpu),
    ("http-insert", 256, Rate),
    ("http-point-query", 256, Rate),
    ("http-insert", 1, Rate),
];

#[tokio::main]
async fn main() -> Outcome {
    let args: Vec<String> = env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["measure", dir, case] => {
            let &(name, callers, unit) = CASES.get(case.parse::<usize>()?).ok_or("no such case")?;
            let dir = tempfile::tempdir_in(dir)?;
            println!("{}", measure(dir.path(), name, Load { callers, unit }).await?);
            Ok(())
        }
        [dir, released, rounds, filter] => compare(dir, released, rounds.parse()?, filter),
        _ => Err("usage: sql-costs DIR RELEASED_BUILD ROUNDS FILTER".into()),
    }
}

fn compare(dir: &str, released: &str, rounds: usize, filter: &str) -> Outcome {
    let programs = [env::current_exe()?, released.into()];
    println!("| Workload | Callers | Unit | This tree | Release | Ratio |");
    println!("| --- | ---: | --- | ---: | ---: | ---: |");
    for (case, (name, callers, unit)) in CASES.into_iter().enumerate() {
        if !filter.split(',').any(|part| name.contains(part)) {
            continue;
        }
        let builds = if name.starts_with("plain") || name.ends_with("many") { 1 } else { 2 };
        let unit = match unit {
            Cpu => "CPU µs",
            Rate => "per second",
            P99 => "p99 µs",
        };
        if let Some(cells) = against::compare(&programs[..builds], dir, case, rounds)? {
            println!("| {name} | {callers} | {unit} | {cells} |");
        }
    }
    Ok(())
}

async fn measure(dir: &Path, name: &'static str, load: Load) -> Outcome<f64> {
    if let Some(name) = name.strip_prefix("plain-") {
        return measure_plain(dir, name);
    }
    if name == "redb-point-query" {
        let nodes = cluster::start::<Redb>(dir, |machine| machine).await?;
        let leader = nodes[0].clone();
        let result = load.run(move |_| {
            let leader = leader.clone();
            async move { Ok(leader.query(0).await.map(drop)?) }
        });
        let result = result.await;
        return cluster::stop(nodes).await.and(result);
    }
    let nodes = against::start(dir).await?;
    let db = &nodes[0];
    db.batch(batch()).await?;
    let mut background = JoinSet::new();
    let result = if let Some(name) = name.strip_prefix("http-") {
        let address = SocketAddr::from(([127, 0, 0, 1], free_ports(1)[0]));
        let router = kontiki_http::router(db.raft().clone(), Access::bearer("secret"));
        background.spawn(async move { Ok(kontiki_http::serve(address, router).await?) });
        let client = kontiki_http::connect([format!("http://{address}")]).bearer("secret");
        let remote: Db<(), _> = Db::remote(client.build()?);
        load.run(move |number| call(remote.clone(), name, number)).await
    } else {
        let (name, beside) = name.split_once("-beside-").unwrap_or((name, ""));
        start_background(db, beside, &mut background).await?;
        let db = db.clone();
        load.run(move |number| call_locally(db.clone(), name, number)).await
    };
    if let Some(ended) = background.try_join_next() {
        return Err(format!("a background task has ended: {ended:?}").into());
    }
    background.shutdown().await;
    for db in nodes {
        db.shutdown().await?;
    }
    result
}

async fn start_background(db: &Db, name: &str, tasks: &mut JoinSet<Outcome>) -> Outcome {
    if name == "batches" {
        let db = db.clone();
        tasks.spawn(async move {
            loop {
                db.batch(batch()).await?;
            }
        });
    } else if name.ends_with("watches") {
        for id in 0..WATCHES {
            // The equal ones read the table that is written, and their result never changes.
            let mut watch = match name {
                "idle-watches" => db.watch(POINT, [id])?,
                _ => db.watch("SELECT tag FROM events WHERE id = 1", ())?,
            };
            watch.next::<i64>().await?;
            tasks.spawn(async move { Ok(watch.next::<i64>().await.map(drop)?) });
        }
    }
    Ok(())
}

fn body() -> String {
    "x".repeat(load::BODY_BYTES)
}

fn batch() -> Batch {
    let mut batch = Batch::new();
    let body = body();
    for tag in 0..BATCH_ROWS {
        batch.push(INSERT, (tag, &body));
    }
    batch
}

async fn call_locally(db: Db, name: &str, number: i64) -> Outcome {
    match name {
        "stale-point-query" => drop(db.query_stale::<i64>(POINT, [number % ROWS as i64]).await?),
        _ => call(db, name, number).await?,
    }
    Ok(())
}

async fn call(db: Db<(), impl Link<()>>, name: &str, number: i64) -> Outcome {
    const KEYED: &str = "INSERT INTO events VALUES (?, 0, ?)";
    match name {
        "insert" => drop(db.execute(KEYED, (None::<i64>, body())).await?),
        "insert-with-violations" => {
            let taken = (number % 10 == 0).then_some(1);
            match db.execute(KEYED, (taken, body())).await {
                Err(Error::Aborted(_)) if taken.is_some() => {}
                result => drop(result?),
            }
        }
        "point-query" => drop(db.query::<i64>(POINT, [number % ROWS as i64]).await?),
        "range-query" => drop(db.query::<(i64, String)>(RANGE, ()).await?),
        "batch" => drop(db.batch(batch()).await?),
        #[cfg(feature = "unreleased")]
        "batch-of-execute-many" => {
            let body = body();
            let rows: Vec<_> = (0..BATCH_ROWS).map(|tag| (tag, &body)).collect();
            db.execute_many(INSERT, rows).await?;
        }
        "large-blob" => drop(db.execute(INSERT, (0, vec![b'x'; 100_000])).await?),
        "large-text" => drop(db.execute(INSERT, (0, "x".repeat(100_000))).await?),
        _ => return Err(format!("this build has no workload {name}").into()),
    }
    Ok(())
}

/// The database has the settings of a node's copy.
fn measure_plain(dir: &Path, name: &str) -> Outcome<f64> {
    let db = Connection::open(dir.join("plain.db"))?;
    db.execute_batch("PRAGMA journal_mode = wal; PRAGMA synchronous = normal")?;
    db.execute_batch(&against::schema())?;
    let body = body();
    let insert_batch = || -> Outcome {
        let tx = db.unchecked_transaction()?;
        let mut insert = db.prepare_cached(INSERT)?;
        (0..BATCH_ROWS).try_for_each(|tag| insert.execute((tag, &body)).map(drop))?;
        Ok(tx.commit()?)
    };
    insert_batch()?;
    let started = Instant::now();
    let before = cpu_micros();
    let mut count = 0;
    while started.elapsed() < MEASURED {
        count += 1;
        match name {
            "point-query" => {
                let mut select = db.prepare_cached(POINT)?;
                select.query_one([count % ROWS as i64], |row| row.get::<_, i64>(0))?;
            }
            "range-query" => {
                let mut select = db.prepare_cached(RANGE)?;
                let rows = select.query_map([], |row| row.try_into())?;
                rows.collect::<Result<Vec<(i64, String)>, _>>()?;
            }
            _ => (0..3).try_for_each(|_| insert_batch())?,
        }
    }
    Ok((cpu_micros() - before) / count as f64)
}

struct Load {
    callers: usize,
    unit: Unit,
}

impl Load {
    /// Each caller waits for its previous call. `call` gets a new number each time.
    async fn run<F: Future<Output = Outcome> + Send>(
        self,
        call: impl Fn(i64) -> F + Clone + Send + 'static,
    ) -> Outcome<f64> {
        let count = Arc::new(AtomicI64::new(0));
        let begin = Instant::now() + WARM_UP;
        let mut callers = JoinSet::new();
        for _ in 0..self.callers {
            let count = Arc::clone(&count);
            let call = call.clone();
            callers.spawn(async move {
                let mut latencies = Vec::new();
                let mut now = Instant::now();
                while now < begin + MEASURED {
                    call(count.fetch_add(1, Relaxed)).await?;
                    let started = std::mem::replace(&mut now, Instant::now());
                    latencies.extend((begin <= started).then_some(now - started));
                }
                Outcome::Ok(latencies)
            });
        }
        sleep(WARM_UP).await;
        let started = Instant::now();
        let cpu_before = cpu_micros();
        let count_before = count.load(Relaxed);
        let latencies = callers.join_all().await.into_iter().collect::<Outcome<Vec<_>>>()?;
        let calls = (count.load(Relaxed) - count_before) as f64;
        Ok(match self.unit {
            Cpu => (cpu_micros() - cpu_before) / calls,
            Rate => calls / started.elapsed().as_secs_f64(),
            P99 => {
                let mut latencies = latencies.concat();
                latencies.sort();
                let p99 = latencies.get(latencies.len() * 99 / 100).ok_or("no call has ended")?;
                p99.as_secs_f64() * 1e6
            }
        })
    }
}

fn cpu_micros() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 * 1e6 + time.tv_nsec as f64 / 1e3
}
