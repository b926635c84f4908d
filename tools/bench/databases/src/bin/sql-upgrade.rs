//! Upgrades a cluster of `Db` from a release under local and remote writes, and adds a node that replays
//! the log. `.ci/run upgrade` builds this file against both libraries, and runs each as the remote client.

#[path = "../net.rs"]
mod net;

use std::{
    collections::BTreeMap,
    env,
    path::{Path, PathBuf},
    process::{self, Child, Command},
    sync::atomic::{AtomicI64, Ordering::Relaxed},
    time::Duration,
};

use kontiki::remote::Client;
use kontiki_sqlite::{
    Db,
    sql::{Error, Link, Remote},
};
use tokio::time::{sleep, timeout};

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The kind, the writer, the number, the quoted body, the token and the time.
type Event = (String, u32, i64, String, i64, String);

const PEER_PORT: u64 = 19_240;
const CLIENT_PORT: u64 = 19_250;
const TIME_LIMIT: Duration = Duration::from_mins(5);
const PAUSE: Duration = Duration::from_millis(10);

/// Each step of the upgrade lasts until every writer has added this many events.
const STEP_EVENTS: i64 = 20;

/// The writer is a process, and numbers its events from 0. All transactions share one sequence.
const SCHEMA: &str = r#"
    CREATE TABLE events (id INTEGER PRIMARY KEY, kind CHECK (kind <> "invalid"), writer, number, body,
        token DEFAULT (random()), created DEFAULT CURRENT_TIMESTAMP);
    CREATE TABLE counters (name, value);
    INSERT INTO counters VALUES ("transactions", 0)"#;

/// The release accepts a string in double quotes. This tree refuses one, but must apply what is logged.
const QUOTED: &str = r#""quoted""#;
const LOCAL: &str = if cfg!(feature = "unreleased") { "'local'" } else { QUOTED };

#[tokio::main]
async fn main() -> Outcome {
    let args: Vec<String> = env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["serve", id, dir] => serve(id.parse()?, Path::new(dir)).await,
        [released, current] => {
            let acknowledged = AtomicI64::new(0);
            let client = connect(&[1, 2, 3]);
            tokio::select! {
                result = timeout(TIME_LIMIT, upgrade(released, current, &acknowledged)) => result?,
                result = write(&client, "'remote'", &acknowledged) => result,
            }
        }
        _ => Err("usage: sql-upgrade RELEASED_BUILD CURRENT_BUILD".into()),
    }
}

fn address(base: u64, id: u64) -> String {
    format!("127.0.0.1:{}", base + id)
}

fn connect(ids: &[u64]) -> Db<(), Remote<(), net::Server>> {
    let servers = ids.iter().map(|id| net::Server(address(CLIENT_PORT, *id)));
    Db::remote(Client::new(servers).with_timeout(TIME_LIMIT))
}

/// Includes an empty blob, and ones that are valid text.
fn body(number: i64) -> Vec<u8> {
    (0..=u8::MAX).cycle().take(number as usize % 20 * 50).collect()
}

async fn insert(db: &Db<(), impl Link<()>>, kind: &str, number: i64) -> Result<(), Error> {
    let sql = format!("INSERT INTO events (kind, writer, number, body) VALUES ({kind}, ?, ?, ?)");
    db.execute(&sql, (process::id(), number, body(number))).await.map(drop)
}

/// Returns only after a failure.
async fn write(db: &Db<(), impl Link<()>>, kind: &str, acknowledged: &AtomicI64) -> Outcome {
    loop {
        insert(db, kind, acknowledged.load(Relaxed)).await?;
        acknowledged.fetch_add(1, Relaxed);
        sleep(PAUSE).await;
    }
}

/// Returns only after a failure. The first transaction must wait for the last member's upgrade.
#[cfg(feature = "unreleased")]
async fn transact(db: &Db) -> Outcome {
    loop {
        let started = std::time::Instant::now();
        let result = db.transaction(|tx| {
            let number: i64 =
                tx.query_one("SELECT value FROM counters WHERE name = 'transactions'", ())?;
            tx.execute("UPDATE counters SET value = ?", [number + 1])?;
            let sql =
                "INSERT INTO events (kind, writer, number, body) VALUES ('transaction', ?, ?, ?)";
            tx.execute(sql, (process::id(), number, body(number)))
        });
        match result.await {
            Err(Error::Rules) if Duration::from_secs(30) <= started.elapsed() => {}
            Err(error) => return Err(error.into()),
            Ok(_) => sleep(PAUSE).await,
        }
    }
}

#[cfg(not(feature = "unreleased"))]
async fn transact(_: &Db) -> Outcome {
    std::future::pending().await
}

async fn serve(id: u64, dir: &Path) -> Outcome {
    let seeds = [1, 2, 3].map(|id| address(PEER_PORT, id));
    let db = Db::builder(dir, address(PEER_PORT, id), seeds).migrations([SCHEMA]).start().await?;
    let raft = db.raft().clone();
    let listen = net::listen(address(CLIENT_PORT, id), move |request| {
        let raft = raft.clone();
        async move { raft.serve(request).await }
    });
    let acknowledged = AtomicI64::new(0);
    tokio::select! {
        result = listen => Ok(result?),
        result = write(&db, LOCAL, &acknowledged) => result,
        result = transact(&db) => result,
        error = db.stopped() => Err(kontiki::with_causes(&error).into()),
    }
}

struct Killed(Child);

impl Drop for Killed {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

struct Cluster {
    dir: PathBuf,
    nodes: BTreeMap<u64, Killed>,
}

impl Cluster {
    fn restart(&mut self, id: u64, program: &str) -> Outcome {
        self.nodes.remove(&id);
        let mut command = Command::new(program);
        command.args(["serve", &id.to_string()]).arg(self.dir.join(id.to_string()));
        self.nodes.insert(id, Killed(command.spawn()?));
        Ok(())
    }

    /// Waits until each of `writers` has added events that match `condition`. No node may exit.
    async fn progress(&mut self, writers: Vec<u32>, condition: &str) -> Outcome {
        let client = connect(&[1, 2, 3]);
        let sql =
            format!("SELECT count(*) FROM events WHERE ? < id AND writer = ? AND {condition}");
        let added = async {
            let start: i64 = client.query_one("SELECT count(*) FROM events", ()).await?;
            for writer in writers {
                while client.query_one::<i64>(&sql, (start, writer)).await? < STEP_EVENTS {
                    sleep(10 * PAUSE).await;
                }
            }
            Ok(())
        };
        let exited = async {
            loop {
                for (id, node) in &mut self.nodes {
                    if node.0.try_wait()?.is_some() {
                        return Err(format!("node {id} has exited").into());
                    }
                }
                sleep(PAUSE).await;
            }
        };
        tokio::select! { result = added => result, result = exited => result }
    }

    fn processes(&self) -> Vec<u32> {
        self.nodes.values().map(|node| node.0.id()).collect()
    }

    async fn await_writes(&mut self) -> Outcome {
        let writers = [self.processes(), vec![process::id()]].concat();
        self.progress(writers, "kind <> 'transaction'").await
    }
}

async fn upgrade(released: &str, current: &str, acknowledged: &AtomicI64) -> Outcome {
    let dir = tempfile::tempdir()?;
    let mut cluster = Cluster { dir: dir.path().to_owned(), nodes: BTreeMap::new() };
    (1..=3).try_for_each(|id| cluster.restart(id, released))?;
    cluster.await_writes().await?;
    let client = connect(&[1, 2, 3]);
    insert(&client, QUOTED, 0).await?;
    for id in 1..=3 {
        if 0 < client.query_one::<i64>("SELECT value FROM counters", ()).await? {
            return Err(format!("a transaction has run before the upgrade of node {id}").into());
        }
        cluster.restart(id, current)?;
        cluster.await_writes().await?;
    }
    cluster.progress(cluster.processes(), "kind = 'transaction'").await?;
    if !matches!(insert(&client, QUOTED, 1).await, Err(Error::Aborted(_))) {
        return Err("a string in double quotes was not refused after the upgrade".into());
    }
    cluster.restart(4, current)?;
    cluster.progress(cluster.processes(), "kind = 'transaction'").await?;
    if dir.path().join("4/raft/snapshot").read_dir()?.next().is_some() {
        return Err("the new node has not replayed the log".into());
    }

    let acknowledged = acknowledged.load(Relaxed);
    let last: i64 = client.query_one("SELECT max(id) FROM events", ()).await?;
    let sql = "SELECT kind, writer, number, quote(body), token, created FROM events WHERE id <= ? ORDER BY id";
    let events: Vec<Event> = connect(&[1]).query(sql, [last]).await?;
    for id in 2..=4 {
        if connect(&[id]).query::<Event>(sql, [last]).await? != events {
            return Err(format!("node {id} differs from node 1").into());
        }
    }
    println!("{:?} are equal on four nodes", audit(&events, acknowledged)?);
    Ok(())
}

/// Checks that no event is lost, repeated or altered, and returns the count of each kind.
fn audit(events: &[Event], acknowledged: i64) -> Outcome<BTreeMap<&str, i64>> {
    let (mut sequences, mut counts) = (BTreeMap::new(), BTreeMap::new());
    for (kind, writer, number, stored, ..) in events {
        let next = sequences.entry((kind, (kind != "transaction").then_some(writer))).or_insert(0);
        let hex: String = body(*next).iter().map(|byte| format!("{byte:02X}")).collect();
        if number != next || *stored != format!("X'{hex}'") {
            return Err(format!(
                "{writer} has the {kind} event {number} with {stored}, not {next}"
            )
            .into());
        }
        *next += 1;
        *counts.entry(kind.as_str()).or_insert(0) += 1;
    }
    if !counts.keys().eq(&["local", "quoted", "remote", "transaction"])
        || counts["remote"] < acknowledged
    {
        return Err(format!("the events are {counts:?} after {acknowledged} remote writes").into());
    }
    Ok(counts)
}
