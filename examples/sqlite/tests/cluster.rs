//! Three servers with one database: one is killed, and one is away for too long.

use std::{
    error::Error,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    path::Path,
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
    time::{Duration, Instant},
};

use kontiki::{Compaction, LogOptions, Raft};
use replicated_sqlite::Database;

type Done = Result<(), Box<dyn Error>>;

/// A server as a process. When it is dropped it is killed, as `kill -9` does.
struct Server {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Server {
    fn start(id: u64, port: u64, dir: &Path) -> Result<Self, Box<dyn Error>> {
        let mut process = Command::new(env!("CARGO_BIN_EXE_replicated-sqlite"))
            .args([id.to_string(), port.to_string()])
            .current_dir(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let (input, output) = (process.stdin.take(), process.stdout.take());
        let (Some(input), Some(output)) = (input, output) else { return Err("no pipes".into()) };
        Ok(Self { process, input, output: BufReader::new(output) })
    }

    /// Asks until there is an answer: at first, and after a death, nobody leads for a moment.
    fn ask(&mut self, sql: &str) -> Result<String, Box<dyn Error>> {
        let end = Instant::now() + Duration::from_secs(60);
        loop {
            writeln!(self.input, "{sql}")?;
            let mut line = String::new();
            self.output.read_line(&mut line)?;
            if !line.starts_with("error") || end < Instant::now() {
                return Ok(line.trim_end().to_owned());
            }
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

/// A port whose three successors are free, too.
fn free_port() -> Result<u64, Box<dyn Error>> {
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let free = (20_000..32_000).step_by(10).skip(usize::try_from(std::process::id() % 900)?);
    let port = free.into_iter().find(|port| (1..=3).all(|id| is_free(port + id)));
    Ok(port.ok_or("no free port")?.into())
}

#[test]
fn acknowledged_writes_survive_kill_9() -> Done {
    let dir = tempfile::tempdir()?;
    let port = free_port()?;
    let mut first = Server::start(1, port, dir.path())?;
    let mut second = Server::start(2, port, dir.path())?;
    let third = Server::start(3, port, dir.path())?;
    let page = include_str!("../../../docs/book/embed.md");
    let (_, session) = page.split_once("```text\n").ok_or("the page has no session")?;
    let lines: Vec<&str> = session.lines().take_while(|line| *line != "```").collect();
    assert_eq!(lines.len(), 6);
    for typed in lines.chunks(2) {
        assert_eq!(first.ask(typed[0])?, typed[1], "{}", typed[0]);
    }
    assert_eq!(second.ask("SELECT name FROM town")?, "Callao");

    drop(first);
    assert_eq!(second.ask("INSERT OR IGNORE INTO town VALUES ('Raroia')")?, "ok");
    drop((second, third));

    // All three were killed. Each has its database, and what it lacks the others have.
    let mut servers = Vec::new();
    for id in 1..=3 {
        servers.push(Server::start(id, port, dir.path())?);
    }
    for server in &mut servers {
        assert_eq!(server.ask("SELECT count(*), max(name) FROM town")?, "2|Raroia");
    }
    Ok(())
}

async fn start(id: u64, port: u64, dir: &Path) -> Result<Raft<Database>, Box<dyn Error>> {
    let dir = dir.join(id.to_string());
    std::fs::create_dir_all(&dir)?;
    let little =
        Compaction { keep_bytes: 10_000, slow_follower_bytes_max: 20_000, ..Compaction::default() };
    let raft = Raft::builder(id, Database::open(&dir.join("state.sqlite"))?)
        .data_dir(dir.join("raft"))
        .bootstrap([1, 2, 3].map(|id| (id, format!("127.0.0.1:{}", port + id))))
        .log_options(LogOptions { segment_bytes: 1 << 16, ..LogOptions::default() })
        .compaction(little)
        .sessions()
        .start();
    Ok(raft.await?)
}

#[tokio::test]
async fn a_lagging_server_receives_a_snapshot() -> Done {
    let dir = tempfile::tempdir()?;
    let port = free_port()? + 5;
    let first = start(1, port, dir.path()).await?;
    let second = start(2, port, dir.path()).await?;
    let third = start(3, port, dir.path()).await?;
    first.propose("CREATE TABLE page (number INTEGER PRIMARY KEY, text TEXT)").await?.response?;
    first.propose("INSERT INTO page VALUES (0, 'before')").await?.response?;
    third.shutdown().await?;

    let once = first.session().await?.number("INSERT INTO page VALUES (-1, 'once') RETURNING text");
    first.propose_numbered(&once).await?.response?;
    let text = "x".repeat(1000);
    for number in 1..=400 {
        let insert = format!("INSERT INTO page VALUES ({number}, '{text}')");
        first.propose(insert).await?.response?;
    }
    let third = start(3, port, dir.path()).await?;
    first.propose("INSERT INTO page VALUES (401, 'after')").await?.response?;

    let all = "SELECT count(*), sum(length(text)), max(number) FROM page";
    let wanted = first.read(move |database| database.query(all)).await??;
    assert!(wanted.starts_with("403|"), "{wanted}");
    // A read waits until this server has caught up.
    let end = Instant::now() + Duration::from_secs(60);
    let found = loop {
        match third.read(move |database| (database.query(all), database.restores)).await {
            Ok(found) => break found,
            Err(error) if end < Instant::now() => return Err(error.into()),
            Err(_) => {}
        }
    };
    assert_eq!(found, (Ok(wanted), 1), "its log alone could not bring it up to date");
    // A second execution would violate the primary key.
    assert_eq!(third.propose_numbered(&once).await?.response?, "once");
    third.shutdown().await?;
    let third = start(3, port, dir.path()).await?;
    assert_eq!(third.propose_numbered(&once).await?.response?, "once");
    for raft in [third, second, first] {
        raft.shutdown().await?;
    }
    Ok(())
}

#[tokio::test]
async fn nondeterministic_or_invalid_statements_have_no_effect() -> Done {
    let dir = tempfile::tempdir()?;
    let raft = Raft::builder(1, Database::open(&dir.path().join("state.sqlite"))?)
        .data_dir(dir.path().join("raft"))
        .bootstrap([(1, "127.0.0.1:0")])
        .sessions()
        .log_options(LogOptions { segment_bytes: 1 << 16, ..LogOptions::default() })
        .start()
        .await?;
    raft.propose("CREATE TABLE t (a UNIQUE, b DEFAULT CURRENT_TIMESTAMP)").await?.response?;
    raft.propose("INSERT INTO t VALUES (1, 1)").await?.response?;
    for refused in [
        "INSERT INTO t VALUES (random(), 1)",
        "INSERT INTO t (a) VALUES (2)",
        "INSERT INTO t VALUES (datetime('now'), 1)",
        "UPDATE raft SET applied = 0",
        "PRAGMA synchronous = off",
        "COMMIT",
        "DELETE FROM raft_sessions",
        "CREATE TEMP TABLE raft_sessions (key, value)",
        "INSERT OR ROLLBACK INTO t VALUES (1, 2)",
        "nonsense",
    ] {
        assert!(raft.propose(refused).await?.response.is_err(), "{refused}");
    }
    let count = raft.read(|database| database.query("SELECT count(*), max(b) FROM t")).await?;
    assert_eq!(count, Ok("1|1".to_owned()));
    raft.shutdown().await?;
    Ok(())
}
