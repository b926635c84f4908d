//! A key-value store with 256 shards, each a Raft group.
//!
//! `sharded_kv DIR` starts three processes and writes continuously. It then adds a fourth process and
//! moves a quarter of the replicas to it, replaces the first process with a fifth, and verifies every
//! acknowledged write. With `--kills N`, it moves the replicas back and forth while it kills and
//! restarts a process N times.
#![expect(clippy::print_stdout, reason = "the example prints its results")]

mod server;

use std::{
    env,
    error::Error,
    io,
    path::{Path, PathBuf},
    process::{self, Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const SHARDS: u64 = 256;
const HOSTS: u64 = 5;
const WRITERS: u64 = 8;
const USAGE: &str = "usage: sharded_kv NEW-DIRECTORY [--kills N]";

fn shard_of(key: &str) -> u64 {
    key.bytes().fold(0, |hash: u64, byte| hash.wrapping_mul(31).wrapping_add(byte.into())) % SHARDS
}

/// The first of ten consecutive ports.
#[derive(Clone, Copy)]
struct Ports(u64);

impl Ports {
    /// Searches below the range that the kernel uses for outgoing connections.
    fn find() -> Result<Self> {
        let mut candidates = (0..250).map(|at| 30_000 + (u64::from(process::id()) + at) % 250 * 10);
        let is_free = |port| std::net::TcpListener::bind(format!("127.0.0.1:{port}")).is_ok();
        Ok(Self(candidates.find(|&first| (first..first + 10).all(is_free)).ok_or("no free ports")?))
    }

    fn peer(self, id: u64) -> String {
        format!("127.0.0.1:{}", self.0 + id - 1)
    }

    fn client(self, id: u64) -> String {
        format!("127.0.0.1:{}", self.0 + HOSTS + id - 1)
    }
}

/// A server process, which is killed when this is dropped.
struct Server(Child);

impl Server {
    fn start(dir: &Path, id: u64, ports: Ports) -> Result<Self> {
        let mut command = Command::new(env::current_exe()?);
        command.arg(dir).args(["--serve", &id.to_string(), &ports.0.to_string()]);
        Ok(Self(command.stdin(Stdio::piped()).spawn()?))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

/// Sends each request to one process after another, or follows a redirect, until it succeeds. All
/// requests are idempotent.
struct Client {
    ports: Ports,
    connections: [Option<BufReader<TcpStream>>; 5],
}

impl Client {
    fn new(ports: Ports) -> Self {
        Self { ports, connections: Default::default() }
    }

    async fn call(&mut self, first: u64, request: &str) -> Result<String> {
        let deadline = Instant::now() + Duration::from_secs(600);
        let mut id = first % HOSTS + 1;
        let mut backoff = Duration::from_millis(5);
        loop {
            match self.call_one(id, request).await {
                Ok(value) => return Ok(value),
                Err(error) if deadline < Instant::now() => {
                    return Err(format!("{request}: {error}").into());
                }
                Err(error) => {
                    let redirect = error.to_string().strip_prefix("error try ").map(str::parse);
                    id = redirect.unwrap_or(Ok(id % HOSTS + 1))?;
                    // Hundreds of clients that retry at once would keep a busy cluster overloaded.
                    sleep(backoff).await;
                    backoff = (backoff * 2).min(Duration::from_millis(250));
                }
            }
        }
    }

    async fn call_one(&mut self, id: u64, request: &str) -> Result<String> {
        let slot = &mut self.connections[usize::try_from(id - 1)?];
        let mut connection = match slot.take() {
            Some(connection) => connection,
            None => BufReader::new(TcpStream::connect(self.ports.client(id)).await?),
        };
        connection.write_all(format!("{request}\n").as_bytes()).await?;
        let mut response = String::new();
        timeout(Duration::from_secs(10), connection.read_line(&mut response)).await??;
        *slot = response.ends_with('\n').then_some(connection);
        let value = response.strip_prefix("ok ").and_then(|value| value.strip_suffix('\n'));
        Ok(value.ok_or(response.trim_end())?.to_owned())
    }
}

/// Writes until it is stopped, and then reads everything back. Returns the number of writes.
async fn write_and_verify(mut client: Client, writer: u64, stop: Arc<AtomicBool>) -> Result<u64> {
    let mut count = 0;
    while !stop.load(Ordering::Relaxed) {
        client.call(count, &format!("put {writer}-{count} {count}")).await?;
        count += 1;
    }
    for number in 0..count {
        if client.call(number, &format!("get {writer}-{number}")).await? != number.to_string() {
            return Err(format!("the acknowledged write {writer}-{number} was lost").into());
        }
    }
    Ok(count)
}

/// Moves one replica of a shard to host 4, and back and forth for as long as `repeats` is set.
async fn move_shard(mut client: Client, shard: u64, repeats: Arc<AtomicBool>) -> Result<u64> {
    let (home, mut moves) = (shard % 4, 1);
    client.call(shard, &format!("move {shard} {home} 4")).await?;
    while repeats.load(Ordering::Relaxed) {
        client.call(shard, &format!("move {shard} 4 {home}")).await?;
        client.call(shard, &format!("move {shard} {home} 4")).await?;
        moves += 2;
    }
    Ok(moves)
}

async fn sum(mut tasks: JoinSet<Result<u64>>) -> Result<u64> {
    let mut sum = 0;
    while let Some(result) = tasks.join_next().await {
        sum += result??;
    }
    Ok(sum)
}

async fn demonstrate(dir: &Path, kills: u64) -> Result<()> {
    std::fs::create_dir(dir)
        .map_err(|error| format!("cannot create {}: {error}", dir.display()))?;
    let ports = Ports::find()?;
    let mut servers =
        (1..=3).map(|id| Server::start(dir, id, ports).map(Some)).collect::<Result<Vec<_>>>()?;
    let mut client = Client::new(ports);
    for shard in 0..SHARDS {
        client.call(0, &format!("create {shard}")).await?;
    }
    println!("created {SHARDS} shards on three processes");

    let (stop, repeats) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(0 < kills)));
    let writers =
        (0..WRITERS).map(|it| write_and_verify(Client::new(ports), it, Arc::clone(&stop)));
    let writers = writers.collect();
    servers.push(Some(Server::start(dir, 4, ports)?));
    let moving = (0..SHARDS).filter(|shard| shard % 4 != 0);
    let movers =
        moving.map(|it| move_shard(Client::new(ports), it, Arc::clone(&repeats))).collect();
    for kill in 0..kills {
        sleep(Duration::from_millis(500 + kill * 677 % 2_000)).await;
        let id = (kill + kill / 4) % 4 + 1;
        let server = &mut servers[usize::try_from(id - 1)?];
        *server = None;
        *server = Some(Server::start(dir, id, ports)?);
    }
    repeats.store(false, Ordering::Relaxed);
    println!("moved {} replicas under load, with {kills} kills", sum(movers).await?);
    servers[0] = None;
    servers.push(Some(Server::start(dir, 5, ports)?));
    client.call(4, "replace 1 5").await?;
    println!("lost process 1, and replaced it with process 5");
    stop.store(true, Ordering::Relaxed);
    println!("verified {} acknowledged writes; none was lost", sum(writers).await?);
    for id in 2..=HOSTS {
        println!("process {id} {}", client.call(id - 1, "status").await?);
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let dir = PathBuf::from(arguments.first().filter(|it| !it.starts_with('-')).ok_or(USAGE)?);
    match arguments.iter().skip(1).map(String::as_str).collect::<Vec<_>>()[..] {
        [] => demonstrate(&dir, 0).await,
        ["--kills", kills] => demonstrate(&dir, kills.parse()?).await,
        ["--serve", id, port] => {
            // Exit with the parent, which holds the other end of stdin.
            std::thread::spawn(|| {
                drop(io::stdin().read_line(&mut String::new()));
                process::exit(0);
            });
            server::serve(&dir, id.parse()?, Ports(port.parse()?)).await
        }
        _ => Err(USAGE.into()),
    }
}
