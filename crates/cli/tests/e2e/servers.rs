//! Runs servers as real processes, which are stopped even if the test panics or is killed.

use std::{
    fs::{self, File, OpenOptions},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Output, Stdio},
    sync::{LazyLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
    time::{Duration, Instant},
};

use etcd_client::{Channel, Client};
pub(crate) use kontiki_test_support::free_ports;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tonic::transport::Endpoint;

use crate::proxy::Links;

/// The binary under test: `E2E_KONTIKI` if that variable is set, otherwise the one Cargo built.
pub(crate) fn binary() -> &'static str {
    static OVERRIDE: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("E2E_KONTIKI").ok());
    OVERRIDE.as_deref().unwrap_or(env!("CARGO_BIN_EXE_kontiki"))
}

/// The timeouts of `kontiki dev`. Failover takes well under the documented two seconds.
const TIMEOUT_FLAGS: [&str; 2] = ["--heartbeat-interval=50", "--election-timeout=500"];

/// The timeout for waits whose duration the test does not measure.
pub(crate) const WAIT_LIMIT: Duration = Duration::from_secs(30);

static MACHINE: RwLock<()> = RwLock::new(());

/// Excludes all other tests that run servers. For tests that saturate the CPU or the disk, or that
/// measure latency without a wide margin.
pub(crate) fn alone() -> RwLockWriteGuard<'static, ()> {
    MACHINE.write().unwrap_or_else(PoisonError::into_inner)
}

/// Runs a test concurrently with others, except those that hold [`alone`].
pub(crate) fn shared() -> RwLockReadGuard<'static, ()> {
    MACHINE.read().unwrap_or_else(PoisonError::into_inner)
}

/// Asserts a time limit. Only the slow tests enforce it, because they need an idle machine.
#[track_caller]
pub(crate) fn assert_within(limit: Duration, elapsed: Duration, what: &str) {
    assert!(elapsed < limit || !cfg!(feature = "slow-tests"), "{what} took {elapsed:?}");
}

/// Runs a test's future on one thread.
pub(crate) fn run<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, future)
}

/// Creates a temporary directory in the target directory, because `/tmp` may ignore fsync.
pub(crate) fn directory() -> TempDir {
    TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

/// Returns a client of one server. It connects lazily and reconnects automatically.
pub(crate) async fn client_of(endpoint: &str) -> Client {
    let channel = Endpoint::from_shared(format!("http://{endpoint}"))
        .unwrap()
        .connect_timeout(Duration::from_secs(1))
        .connect_lazy();
    Client::from_channel(Channel::Tonic(channel), None).await.unwrap()
}

/// Calls `attempt` until it returns `Some`. Panics after [`WAIT_LIMIT`].
pub(crate) async fn until<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + WAIT_LIMIT;
    loop {
        if let Some(done) = attempt().await {
            return done;
        }
        assert!(Instant::now() < deadline, "{what}: not within {WAIT_LIMIT:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// A child process that is killed on drop.
pub(crate) struct Running(Child);

impl Running {
    /// Starts the command with its standard streams redirected to `/dev/null`.
    pub(crate) fn start(command: &mut Command) -> Self {
        let command = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        Self(command.spawn().unwrap())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Waits for a process to exit.
pub(crate) async fn end_of(child: &mut Child, what: &str) -> ExitStatus {
    until(what, async || child.try_wait().unwrap()).await
}

/// Runs a `kontiki` command to completion.
pub(crate) fn kontiki(args: &[&str]) -> Output {
    Command::new(binary()).args(args).stdin(Stdio::null()).output().unwrap()
}

pub(crate) fn signal(child: &Child, signal: Signal) {
    let pid = Pid::from_raw(i32::try_from(child.id()).unwrap()).unwrap();
    kill_process(pid, signal).unwrap();
}

/// A cluster. Its processes are killed when it is dropped.
pub(crate) struct Servers {
    pub(crate) dir: TempDir,
    nodes: Vec<Node>,
    /// The proxies between the peers, if any.
    links: Option<Links>,
    /// Flags for all servers, in addition to their names, directories and URLs.
    flags: Vec<String>,
    /// Gives the servers different thread counts. Benchmarks turn this off to use the default.
    pub(crate) varies_threads: bool,
}

struct Node {
    name: String,
    /// The binary for the next start.
    program: PathBuf,
    client_port: u16,
    peer_port: u16,
    /// The port that peers dial: `peer_port`, or that of a proxy.
    advertised_port: u16,
    env: Vec<(&'static str, String)>,
    /// Whether the server joins an existing cluster.
    is_joiner: bool,
    /// Whether the server was removed, and is omitted from `--initial-cluster`.
    is_removed: bool,
    child: Option<Child>,
}

impl Drop for Servers {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            if let Some(child) = &mut node.child {
                drop(child.kill());
                drop(child.wait());
            }
        }
        if std::thread::panicking() {
            for (index, node) in self.nodes.iter().enumerate() {
                let log = self.log(index);
                let lines: Vec<&str> = log.lines().collect();
                let tail = lines[lines.len().saturating_sub(25)..].join("\n");
                eprintln!("--- the end of {}.log\n{tail}", node.name);
            }
        }
    }
}

impl Servers {
    /// Starts three servers and waits until they are ready.
    pub(crate) async fn three() -> Self {
        let mut servers = Self::unstarted();
        servers.start_all().await;
        servers
    }

    /// Starts three servers that reach each other through proxies.
    pub(crate) async fn behind(links: &Links) -> Self {
        let mut servers = Self::unstarted_behind(links).await;
        servers.start_all().await;
        servers
    }

    /// Like [`behind`](Self::behind), without starting the servers.
    pub(crate) async fn unstarted_behind(links: &Links) -> Self {
        let mut servers = Self::unstarted();
        let ports = free_ports(3);
        for (index, (&port, node)) in ports.iter().zip(&mut servers.nodes).enumerate() {
            node.advertised_port = port;
            links.add(index, port, node.peer_port).await;
        }
        servers.links = Some(links.clone());
        servers
    }

    /// Configures three servers without starting them.
    pub(crate) fn unstarted() -> Self {
        Self::unstarted_with(3)
    }

    /// Configures `count` servers without starting them.
    pub(crate) fn unstarted_with(count: usize) -> Self {
        let (nodes, flags) = (Vec::new(), Vec::new());
        let mut servers =
            Self { dir: directory(), nodes, links: None, flags, varies_threads: true };
        TIMEOUT_FLAGS.iter().for_each(|flag| servers.set_flag(flag));
        servers.set_flag("--log-segment-bytes=1048576");
        for _ in 0..count {
            servers.make_node(false);
        }
        servers
    }

    /// Configures a server that joins the existing cluster, without starting it or adding it as a
    /// member.
    pub(crate) fn make_joiner(&mut self) -> usize {
        self.make_node(true)
    }

    fn make_node(&mut self, is_joiner: bool) -> usize {
        let index = self.nodes.len();
        let ports = free_ports(2);
        self.nodes.push(Node {
            name: format!("n{}", index + 1),
            program: binary().into(),
            client_port: ports[0],
            peer_port: ports[1],
            advertised_port: ports[1],
            env: Vec::new(),
            is_joiner,
            is_removed: false,
            child: None,
        });
        index
    }

    /// Omits a server from `--initial-cluster` in later starts.
    pub(crate) fn mark_removed(&mut self, index: usize) {
        self.nodes[index].is_removed = true;
    }

    /// Lets a removed server rejoin as a new member.
    pub(crate) fn become_joiner(&mut self, index: usize) {
        self.nodes[index].is_removed = false;
        self.nodes[index].is_joiner = true;
    }

    /// The servers that were started, and neither stopped nor removed.
    pub(crate) fn running(&self) -> Vec<usize> {
        let is_running = |&index: &usize| {
            let node = &self.nodes[index];
            node.child.is_some() && !node.is_removed
        };
        (0..self.nodes.len()).filter(is_running).collect()
    }

    /// Sets a `--name=value` flag for the next start of every server.
    pub(crate) fn set_flag(&mut self, flag: &str) {
        self.flags.retain(|other| flag_name(other) != flag_name(flag));
        self.flags.push(flag.to_owned());
    }

    /// Assigns a new peer port to a server. It applies to the next start of every server.
    pub(crate) fn move_peer(&mut self, index: usize) {
        let port = free_ports(1)[0];
        (self.nodes[index].peer_port, self.nodes[index].advertised_port) = (port, port);
    }

    pub(crate) fn peer_url(&self, index: usize) -> String {
        format!("http://127.0.0.1:{}", self.nodes[index].advertised_port)
    }

    pub(crate) fn name(&self, index: usize) -> &str {
        &self.nodes[index].name
    }

    /// Returns the process ID of a running server.
    pub(crate) fn process(&self, index: usize) -> u32 {
        self.nodes[index].child.as_ref().unwrap().id()
    }

    /// Starts all servers and waits until they are ready.
    pub(crate) async fn start_all(&mut self) {
        for index in 0..self.nodes.len() {
            self.start(index);
        }
        for index in 0..self.nodes.len() {
            self.until_ready(index).await;
        }
    }

    /// Sets an environment variable for the next start of a server.
    pub(crate) fn set_env(&mut self, index: usize, name: &'static str, value: String) {
        self.nodes[index].env.push((name, value));
    }

    /// Sets the binary for later starts of a server.
    pub(crate) fn set_program(&mut self, index: usize, program: &Path) {
        program.clone_into(&mut self.nodes[index].program);
    }

    pub(crate) fn program(&self, index: usize) -> PathBuf {
        self.nodes[index].program.clone()
    }

    /// Returns a server's command-line arguments.
    pub(crate) fn flags(&self, index: usize) -> Vec<String> {
        let node = &self.nodes[index];
        let members: Vec<String> = self
            .nodes
            .iter()
            .filter(|other| !other.is_removed && (node.is_joiner || !other.is_joiner))
            .map(|node| format!("{}=http://127.0.0.1:{}", node.name, node.advertised_port))
            .collect();
        let state = if node.is_joiner { "existing" } else { "new" };
        let mut flags = vec![
            "serve".to_owned(),
            format!("--name={}", node.name),
            format!("--data-dir={}", self.data_dir(index).display()),
            format!("--listen-peer-urls=http://127.0.0.1:{}", node.peer_port),
            format!("--initial-advertise-peer-urls=http://127.0.0.1:{}", node.advertised_port),
            format!("--initial-cluster={}", members.join(",")),
            format!("--initial-cluster-state={state}"),
            "--stop-with-stdin".to_owned(),
        ];
        // Every fault test covers both kinds of runtime, whatever the machine's default is.
        if self.varies_threads {
            flags.push(format!("--threads={}", 1 + index % 3));
        }
        // If the variable is set, a proxy may be listening on the client port.
        if node.env.iter().all(|(name, _)| *name != "KONTIKI_LISTEN_CLIENT_URLS") {
            flags.push(format!("--listen-client-urls=http://127.0.0.1:{}", node.client_port));
        }
        // The server would merge the values of a repeated URL flag.
        flags.retain(|flag| self.flags.iter().all(|set| flag_name(set) != flag_name(flag)));
        flags.extend(self.flags.iter().cloned());
        flags
    }

    /// Runs a `kontiki` command with the environment of the first server and the endpoints of all.
    /// Returns its stdout, or its stderr if it fails.
    pub(crate) fn command(&self, line: &str) -> Result<String, String> {
        let (is_success, [stdout, stderr]) = self.run_command(line);
        if is_success { Ok(stdout) } else { Err(stderr) }
    }

    /// Runs a command that must succeed, and returns both of its outputs.
    pub(crate) fn transcript(&self, line: &str) -> String {
        let (is_success, outputs) = self.run_command(line);
        assert!(is_success, "{line}: {outputs:?}");
        outputs.concat()
    }

    fn run_command(&self, line: &str) -> (bool, [String; 2]) {
        let mut command = Command::new(&self.nodes[0].program);
        command.args(shlex::split(line).unwrap()).current_dir(self.dir.path()).stdin(Stdio::null());
        let output = command
            .envs(self.nodes[0].env.clone())
            .env("KONTIKI_ENDPOINTS", self.endpoints().join(","))
            .output()
            .unwrap();
        let outputs =
            [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it).into_owned());
        (output.status.success(), outputs)
    }

    /// Starts a stopped server.
    pub(crate) fn start(&mut self, index: usize) {
        let log = OpenOptions::new().create(true).append(true).open(self.log_path(index));
        let Node { program, env, .. } = &self.nodes[index];
        let child = spawn_with(program, &self.flags(index), env, log.unwrap());
        self.nodes[index].child = Some(child);
        if let Some(links) = &self.links {
            links.set_process(index, Some(self.process(index)));
        }
    }

    pub(crate) fn endpoint(&self, index: usize) -> String {
        format!("127.0.0.1:{}", self.nodes[index].client_port)
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        (0..self.nodes.len()).map(|index| self.endpoint(index)).collect()
    }

    pub(crate) fn data_dir(&self, index: usize) -> PathBuf {
        self.dir.path().join(&self.nodes[index].name)
    }

    fn log_path(&self, index: usize) -> PathBuf {
        self.dir.path().join(format!("{}.log", self.nodes[index].name))
    }

    pub(crate) fn log(&self, index: usize) -> String {
        fs::read_to_string(self.log_path(index)).unwrap_or_default()
    }

    pub(crate) fn child(&mut self, index: usize) -> &mut Child {
        self.nodes[index].child.as_mut().unwrap()
    }

    pub(crate) fn signal(&self, index: usize, with: Signal) {
        signal(self.nodes[index].child.as_ref().unwrap(), with);
    }

    /// Stops a server gracefully, and waits for it to exit.
    pub(crate) async fn stop(&mut self, index: usize) {
        self.signal(index, Signal::TERM);
        let status = end_of(self.child(index), "the server exits").await;
        assert!(status.success(), "{}: {status}", self.name(index));
        self.nodes[index].child = None;
    }

    /// Kills a server with `SIGKILL`.
    pub(crate) fn kill(&mut self, index: usize) {
        if let Some(mut child) = self.nodes[index].child.take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    pub(crate) async fn client(&self, index: usize) -> Client {
        client_of(&self.endpoint(index)).await
    }

    /// Waits until a server serves a linearizable read, which requires it to have caught up.
    pub(crate) async fn until_ready(&self, index: usize) {
        let client = self.client(index).await;
        until("the server is ready", async || {
            let mut client = client.clone();
            let read = client.get("ready?", None);
            tokio::time::timeout(Duration::from_secs(1), read).await.ok()?.ok()
        })
        .await;
    }

    /// Waits for a leader. If several servers claim leadership, returns the one with the highest
    /// term.
    pub(crate) async fn leader(&self) -> usize {
        until("a leader", async || {
            let mut leader = None;
            for index in 0..self.nodes.len() {
                let mut client = self.client(index).await;
                let request = tokio::time::timeout(Duration::from_millis(500), client.status());
                let Ok(Ok(status)) = request.await else { continue };
                let is_leader = status.leader() == status.header().unwrap().member_id();
                if is_leader && leader.is_none_or(|(term, _)| term < status.raft_term()) {
                    leader = Some((status.raft_term(), index));
                }
            }
            leader.map(|(_, index)| index)
        })
        .await
    }
}

fn flag_name(flag: &str) -> &str {
    flag.split_once('=').map_or(flag, |(name, _)| name)
}

/// Starts a server with a piped stdin, so that `--stop-with-stdin` stops it when the test exits.
pub(crate) fn spawn(flags: &[String], log: File) -> Child {
    spawn_with(Path::new(binary()), flags, &[], log)
}

fn spawn_with(
    program: &Path,
    flags: &[String],
    env: &[(&'static str, String)],
    log: File,
) -> Child {
    Command::new(program)
        .args(flags)
        .envs(env.iter().map(|(name, value)| (name, value)))
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()
        .unwrap()
}
