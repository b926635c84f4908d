//! Timers that survive failovers. Each one fires once, although its leader is stopped.
//!
//! The deadlines are rows. The leader reads its clock, and puts the time into a command.

#![expect(clippy::print_stdout, reason = "an example prints its results")]

use std::{
    convert::Infallible,
    error::Error,
    task::Poll,
    time::{Duration, SystemTime},
};

use kontiki::{
    Context, Leadership, Raft,
    db::{Persistent, Protocol, Transactional},
    testing::Cluster,
};
use kontiki_sqlite::{Abort, Sqlite, rusqlite::Connection};
use serde::{Deserialize, Serialize};

type Machine = Persistent<Timers, Sqlite>;
type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

struct Timers;

#[derive(Serialize, Deserialize)]
enum Command {
    Set {
        name: String,
        due: i64,
    },
    /// Fires the timers that are due at the leader's time.
    Tick {
        now: i64,
    },
}

/// Both queries wait for a result that is not NULL.
#[derive(Serialize, Deserialize)]
enum Query {
    NextDeadline,
    FiredOnceAllAreDone,
}

impl Protocol for Timers {
    type Command = Command;
    type Response = usize;
    type Query = Query;
    type Answer = i64;
}

impl Transactional<Sqlite> for Timers {
    fn migrate(tx: &Connection, _: u32) -> Result<(), Abort> {
        Ok(tx.execute_batch("CREATE TABLE timers (name, due); CREATE TABLE fired (name)")?)
    }

    fn apply(tx: &Connection, command: Command, _: &Context) -> Result<usize, Abort<usize>> {
        Ok(match command {
            Command::Set { name, due } => {
                tx.execute("INSERT INTO timers VALUES (?, ?)", (name, due))?
            }
            // The effect and the removal are one transaction, so a repeated tick does nothing.
            Command::Tick { now } => {
                let fire =
                    "INSERT INTO fired SELECT name FROM timers WHERE due <= ? ORDER BY due, rowid";
                tx.execute(fire, [now])?;
                tx.execute("DELETE FROM timers WHERE due <= ?", [now])?
            }
        })
    }

    fn query(db: &Connection, query: &Query, _: u32) -> Result<Poll<i64>, Abort> {
        let sql = match query {
            Query::NextDeadline => "SELECT min(due) FROM timers",
            Query::FiredOnceAllAreDone => {
                "SELECT iif(EXISTS (SELECT * FROM timers), NULL, count(*)) FROM fired"
            }
        };
        let value: Option<i64> = db.query_row(sql, [], |row| row.get(0))?;
        Ok(value.map_or(Poll::Pending, Poll::Ready))
    }
}

/// Runs on every node, and fires the timers whenever that node is the leader.
async fn run_timers(raft: Raft<Machine>) -> Outcome<Infallible> {
    loop {
        let term = raft.leadership().await?;
        tokio::select! {
            () = term.lost() => {}
            Err(error) = tick(&term) => {
                println!("cannot fire timers: {error}");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn tick(term: &Leadership<Machine>) -> Outcome<Infallible> {
    loop {
        let due = term.raft().query(Query::NextDeadline).await?;
        let now = now()?;
        match u64::try_from(due.saturating_sub(now)) {
            // A short sleep notices earlier timers, and steps of the clock.
            Ok(wait @ 1..) => tokio::time::sleep(Duration::from_millis(wait.min(100))).await,
            _ => println!("fired {}", term.execute(Command::Tick { now }).await?),
        }
    }
}

/// The milliseconds since 1970.
fn now() -> Outcome<i64> {
    Ok(SystemTime::UNIX_EPOCH.elapsed()?.as_millis().try_into()?)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome<()> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().to_owned();
    let open = move |id| {
        let database = Sqlite::open(path.join(format!("{id}.db"))).expect("the database opens");
        Persistent::new(Timers, database).expect("the database is usable")
    };
    let mut cluster = Cluster::configured(3, open, |builder| builder).await;
    for id in 1..=3 {
        tokio::spawn(run_timers(cluster.node(id)));
    }
    let leader = cluster.leader().await;
    for delay in [0, 300, 600, 900] {
        let timer = Command::Set { name: format!("after {delay} ms"), due: now()? + delay };
        cluster.node(leader).execute(timer).await?;
    }
    cluster.stop(leader).await;
    let survivor = cluster.node(leader % 3 + 1);
    let fired =
        tokio::time::timeout(Duration::from_secs(60), survivor.query(Query::FiredOnceAllAreDone));
    assert_eq!(fired.await??, 4);
    println!("each timer has fired once");
    Ok(())
}
