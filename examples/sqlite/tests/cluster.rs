//! Runs the example as three processes. `crates/sqlite` tests snapshots and the rejected SQL.

use std::{
    error::Error,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    path::Path,
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
    time::{Duration, Instant},
};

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

/// The data was written by the release that implemented `StateMachine` itself, on the ports after
/// 19100. Node 3 was killed before the last two towns, which it therefore receives as plain bytes.
#[test]
fn the_data_of_the_earlier_release_opens() -> Done {
    let dir = tempfile::tempdir()?;
    let archive = ruzstd::decoding::StreamingDecoder::new(&include_bytes!("earlier.tar.zst")[..])?;
    tar::Archive::new(archive).unpack(dir.path())?;
    for added in ["Fatu Hiva", "Raroia"] {
        let start = |id| Server::start(id, 19_100, dir.path());
        let mut servers = [start(1)?, start(2)?, start(3)?];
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
