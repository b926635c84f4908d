//! Upgrades a cluster on SQLite from a released library under load, with a failed migration, a rollback
//! and a new node. `.ci/run upgrade` builds this file against both libraries, and runs each as the client.

#[path = "../net.rs"]
mod net;

use std::{
    collections::BTreeMap,
    env,
    error::Error,
    path::Path,
    process::{Child, Command},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
};

use kontiki::{
    Context, Raft,
    db::{Persistent, Protocol, Transactional},
    remote::{Client, ClientError},
};
use kontiki_sqlite::{
    Abort, Sqlite,
    rusqlite::{Connection, OptionalExtension as _},
};
use tokio::time::{sleep, timeout};

type Outcome<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;
type Remote = Client<Shell<1>, net::Server>;

const PEER_PORT: u64 = 19_220;
const CLIENT_PORT: u64 = 19_230;
const TIME_LIMIT: Duration = Duration::from_mins(5);

/// `Rules::LATEST` of this tree. The file also compiles against the release, which may have older rules.
const CURRENT_RULES: u32 = 4;

/// The first rules abort the first of these and accept the second, and later rules do the opposite.
const DISPUTED: [&str; 2] = [
    "DROP TABLE IF EXISTS a;
     CREATE TABLE a (e REFERENCES events DEFERRABLE INITIALLY IMMEDIATE DEFAULT 'deferred')",
    "DROP TABLE IF EXISTS t; CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1);
     CREATE TABLE u (id INTEGER PRIMARY KEY, up REFERENCES t ON DELETE CASCADE);
     INSERT INTO u VALUES (2, 1); DROP TABLE t; ALTER TABLE u RENAME TO t",
];

struct Shell<const VERSION: u32>;

impl<const VERSION: u32> Protocol for Shell<VERSION> {
    type Command = String;
    type Response = u32;
    type Query = String;
    type Answer = String;

    const VERSION: u32 = VERSION;
}

impl<const VERSION: u32> Transactional<Sqlite> for Shell<VERSION> {
    fn migrate(tx: &Connection, version: u32) -> Result<(), Abort> {
        Ok(tx.execute_batch(match version {
            1 => "CREATE TABLE events (id INTEGER PRIMARY KEY, tag, version)",
            2 => "CREATE TABLE names (name); INSERT INTO names VALUES ('a'), ('a')",
            _ => "CREATE UNIQUE INDEX unique_names ON names (name)",
        })?)
    }

    fn apply(tx: &Connection, sql: String, context: &Context) -> Result<u32, Abort<u32>> {
        tx.execute_batch(&sql.replace("$version", &context.version.to_string()))?;
        Ok(context.version)
    }

    fn query(db: &Connection, sql: &String, _: u32) -> Result<Poll<String>, Abort> {
        Ok(db.query_row(sql, [], |row| row.get(0)).optional()?.map_or(Poll::Pending, Poll::Ready))
    }
}

#[tokio::main]
async fn main() -> Outcome {
    let args: Vec<String> = env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["serve", "2", id, dir] => serve::<2>(id.parse()?, Path::new(dir)).await,
        ["serve", "3", id, dir] => serve::<3>(id.parse()?, Path::new(dir)).await,
        [released, current, rules] => {
            timeout(TIME_LIMIT, upgrade(released, current, rules.parse()?)).await?
        }
        _ => Err("usage: db-upgrade RELEASED_BUILD CURRENT_BUILD RELEASED_RULES".into()),
    }
}

fn address(base: u64, id: u64) -> String {
    format!("127.0.0.1:{}", base + id)
}

async fn serve<const VERSION: u32>(id: u64, dir: &Path) -> Outcome {
    let machine = Persistent::new(Shell::<VERSION>, Sqlite::open(dir.join("db"))?)?;
    let builder =
        Raft::builder(0, machine).data_dir(dir.join("raft")).listen(address(PEER_PORT, id));
    let raft = builder.seeds([1, 2, 3].map(|id| address(PEER_PORT, id))).start().await?;
    let handle = raft.clone();
    let listen = net::listen(address(CLIENT_PORT, id), move |request| {
        let raft = handle.clone();
        async move { raft.serve(request).await }
    });
    tokio::select! {
        result = listen => Ok(result?),
        fault = raft.stopped() => Err(kontiki::with_causes(&fault).into()),
    }
}

struct Killed(Child);

impl Drop for Killed {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

fn connect(ids: &[u64]) -> Remote {
    Client::new(ids.iter().map(|id| net::Server(address(CLIENT_PORT, *id))))
        .with_timeout(TIME_LIMIT)
}

async fn upgrade(released: &str, current: &str, released_rules: u32) -> Outcome {
    let dir = tempfile::tempdir()?;
    let command = |program: &str, version: &str, id: u64| {
        let mut command = Command::new(program);
        command.args(["serve", version, &id.to_string()]).arg(dir.path().join(id.to_string()));
        command
    };
    let mut nodes = BTreeMap::new();
    for id in 1..=3 {
        nodes.insert(id, Killed(command(released, "2", id).spawn()?));
    }
    let client = connect(&[1, 2, 3]);
    client.query("SELECT name FROM sqlite_schema WHERE name = 'names'".into()).await?;
    let is_done = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn(write(Arc::clone(&is_done)));
    let feed = tokio::spawn(async {
        connect(&[3, 2, 1]).feed(None).next("SELECT '' FROM events WHERE version = 3".into()).await
    });
    // The migration fails, so the cluster can return to the released library.
    for (program, version) in [(current, "3"), (released, "2"), (current, "3")] {
        for id in 1..=3 {
            nodes.remove(&id);
            nodes.insert(id, Killed(command(program, version, id).spawn()?));
            sleep(Duration::from_secs(2)).await;
            if connect(&[id]).execute(String::new()).await? != 2 {
                return Err("the version has changed".into());
            }
        }
    }
    client.execute("DELETE FROM names".into()).await?;
    feed.await??;
    nodes.insert(4, Killed(command(current, "3", 4).spawn()?));
    connect(&[4]).execute(String::new()).await?;
    is_done.store(true, Relaxed);
    let expected = writer.await??;
    for id in 1..=4 {
        check_events(id, &expected).await?;
    }
    if dir.path().join("4/raft/snapshot").read_dir().is_ok_and(|mut files| files.next().is_some()) {
        return Err("the new node has not replayed the log".into());
    }
    nodes.remove(&1);
    if released_rules == CURRENT_RULES {
        // The rules have not changed, so the released library can still take over a node.
        nodes.insert(1, Killed(command(released, "3", 1).spawn()?));
        check_events(1, &expected).await?;
    } else {
        let error = String::from_utf8(command(released, "3", 1).output()?.stderr)?;
        if !error.contains("Rules") {
            return Err(format!("the released library does not ask for an upgrade: {error}").into());
        }
    }
    println!("{} events are equal on four nodes", expected.len());
    Ok(())
}

async fn check_events(id: u64, expected: &[String]) -> Outcome {
    let sql = "SELECT group_concat(tag || '@' || version, ' ' ORDER BY id) FROM events";
    if connect(&[id]).query(sql.into()).await? != expected.join(" ") {
        return Err(format!("node {id} differs from the responses").into());
    }
    Ok(())
}

/// Returns the tag and the version of each accepted command.
async fn write(is_done: Arc<AtomicBool>) -> Outcome<Vec<String>> {
    let client = connect(&[1, 2, 3]);
    let mut accepted = Vec::new();
    for tag in (0..).take_while(|_| !is_done.load(Relaxed)) {
        let disputed = DISPUTED.get(tag % 3).unwrap_or(&"");
        match client
            .execute(format!("INSERT INTO events VALUES (NULL, {tag}, $version); {disputed}"))
            .await
        {
            Ok(_) if tag % 3 == 1 => {
                return Err(format!("the command {tag} ran under the wrong rules").into());
            }
            Ok(version) => accepted.push(format!("{tag}@{version}")),
            Err(ClientError::Aborted(_)) if !disputed.is_empty() => {}
            Err(error) => return Err(error.into()),
        }
        sleep(Duration::from_millis(5)).await; // each call takes a local port
    }
    Ok(accepted)
}
