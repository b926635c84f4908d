//! Runs the `shell` example as three processes.

#[path = "../../examples/shell/app.rs"]
mod app;

use std::{
    error::Error,
    fs,
    io::{self, BufRead, BufReader, Write},
    net::UdpSocket,
    path::Path,
    process::{ChildStdin, ChildStdout, Stdio},
    time::{Duration, Instant},
};

use kontiki::{Index, db::Persistent, session::SessionRows};
use kontiki_sqlite::{Sqlite, rusqlite::Connection};
use kontiki_test_support::{Process, eventually, example, free_ports};

type Done = Result<(), Box<dyn Error>>;

/// A server as a process. When it is dropped it is killed, as `kill -9` does.
struct Server {
    _process: Process,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Server {
    fn start(id: u64, port: u16, dir: &Path) -> Self {
        let mut command = example("shell");
        command.args([id.to_string(), port.to_string()]).current_dir(dir).stdin(Stdio::piped());
        let mut process = Process::piped(&mut command);
        let input = process.stdin.take().unwrap();
        let output = BufReader::new(process.stdout.take().unwrap());
        Self { _process: process, input, output }
    }

    /// Repeats a statement until it succeeds, because there is no leader during an election.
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

#[test]
fn acknowledged_writes_survive_kill_9() -> Done {
    let dir = tempfile::tempdir()?;
    let port = free_ports(3)[0] - 1;
    let mut first = Server::start(1, port, dir.path());
    let mut second = Server::start(2, port, dir.path());
    let third = Server::start(3, port, dir.path());
    assert_eq!(first.ask("CREATE TABLE IF NOT EXISTS town (name TEXT PRIMARY KEY)")?, "ok");
    assert_eq!(first.ask("INSERT OR IGNORE INTO town VALUES ('Callao')")?, "ok");
    assert_eq!(first.ask("SELECT * FROM town")?, "Callao");
    assert_eq!(second.ask("SELECT name FROM town")?, "Callao");

    drop(first);
    assert_eq!(second.ask("INSERT OR IGNORE INTO town VALUES ('Raroia')")?, "ok");
    drop((second, third));

    // All three were killed. Each has its database, and what it lacks the others have.
    let mut servers = Vec::new();
    for id in 1..=3 {
        servers.push(Server::start(id, port, dir.path()));
    }
    for server in &mut servers {
        assert_eq!(server.ask("SELECT count(*), max(name) FROM town")?, "2|Raroia");
    }
    Ok(())
}

/// The data was written by the release that implemented `StateMachine` itself, on the ports after
/// 19100. Node 3 was killed before the last two towns, which it therefore receives as plain bytes.
#[tokio::test]
async fn the_data_of_the_earlier_release_opens() -> Done {
    // This keeps `free_ports` off the block, and waits for this test in another checkout.
    let reserve = async || UdpSocket::bind("127.0.0.1:19100").ok();
    let _reservation = eventually("the ports are free", Duration::from_mins(5), reserve).await;
    let dir = tempfile::tempdir()?;
    let archive = ruzstd::decoding::StreamingDecoder::new(
        &include_bytes!("../released/bf7de4f-shell.tar.zst")[..],
    )?;
    tar::Archive::new(archive).unpack(dir.path())?;
    for added in ["Fatu Hiva", "Raroia"] {
        for id in 1..=3 {
            let dir = dir.path().join(format!("sqlite-data/{id}"));
            convert(&dir.join("state.sqlite"), &dir.join("raft"))?;
        }
        let mut servers = [1, 2, 3].map(|id| Server::start(id, 19_100, dir.path()));
        assert_eq!(servers[2].ask(&format!("INSERT INTO town VALUES ('{added}')"))?, "ok");
        // The name of the old table is free, and must not trigger another conversion.
        assert_eq!(servers[0].ask("CREATE TABLE IF NOT EXISTS raft (logs)")?, "ok");
        for server in &mut servers {
            let towns = server.ask("SELECT group_concat(name ORDER BY rowid) FROM town")?;
            assert!(towns.starts_with("Callao,Lima,Oslo,") && towns.ends_with(added), "{towns}");
        }
    }
    Ok(())
}

/// Takes over the files of a program that implemented `StateMachine` itself.
///
/// Each step can be repeated after a crash, because the old tables are dropped last.
fn convert(file: &Path, log: &Path) -> Done {
    let old = Connection::open(file)?;
    // A user of the example may have a table of the same name. Its node has an owner row.
    let has_owner = || old.prepare("SELECT * FROM _kontiki WHERE key = CAST('owner' AS BLOB)");
    if !old.table_exists(None::<&str>, "raft")?
        || (old.table_exists(None::<&str>, "_kontiki")? && has_owner()?.exists([])?)
    {
        return Ok(());
    }
    let applied: i64 = old.query_one("SELECT applied FROM raft", [], |row| row.get(0))?;
    old.execute_batch("CREATE TABLE IF NOT EXISTS raft_sessions (key, value)")?;
    let sessions: SessionRows = old
        .prepare("SELECT key, value FROM raft_sessions")?
        .query_map([], |row| row.try_into())?
        .collect::<Result<_, _>>()?;
    match fs::remove_dir_all(log.join("snapshot")) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
        _ => {}
    }
    Persistent::adopt(app::Shell, Sqlite::open(file)?, Index(applied.try_into()?), sessions)?;
    Ok(old.execute_batch("BEGIN; DROP TABLE raft; DROP TABLE raft_sessions; COMMIT")?)
}
