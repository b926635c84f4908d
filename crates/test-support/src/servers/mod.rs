//! Runs servers as real processes, which are stopped even if the test panics or is killed.

mod links;
mod members;

use std::{
    fs::{self, File, OpenOptions},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Output, Stdio},
    time::Duration,
};

use etcd_client::{Channel, Client};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tonic::transport::Endpoint;

pub use self::links::Links;
pub use crate::binary;
use crate::{Process, eventually, free_ports, process::profile_dir};

/// The timeouts of `kontiki dev`. Failover takes well under the documented two seconds.
const TIMEOUT_FLAGS: [&str; 2] = ["--heartbeat-interval=50", "--election-timeout=500"];

/// The timeout for waits whose duration the test does not measure.
pub const WAIT_LIMIT: Duration = Duration::from_secs(30);

/// Runs a test's future on one thread.
pub fn run<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, future)
}

/// Creates a temporary directory in the target directory, because `/tmp` may ignore fsync.
pub fn directory() -> TempDir {
    let parent = profile_dir().with_file_name("tmp");
    fs::create_dir_all(&parent).unwrap();
    TempDir::new_in(parent).unwrap()
}

/// Returns a client of one server. It connects lazily and reconnects automatically.
pub async fn client_of(endpoint: &str) -> Client {
    let channel = Endpoint::from_shared(format!("http://{endpoint}"))
        .unwrap()
        .connect_timeout(Duration::from_secs(1))
        .connect_lazy();
    Client::from_channel(Channel::Tonic(channel), None).await.unwrap()
}

/// Calls `attempt` until it returns `Some`. Panics after [`WAIT_LIMIT`].
pub async fn until<T>(what: &str, attempt: impl AsyncFnMut() -> Option<T>) -> T {
    eventually(what, WAIT_LIMIT, attempt).await
}

/// Waits for a process to exit.
pub async fn end_of(child: &mut Child, what: &str) -> ExitStatus {
    until(what, async || child.try_wait().unwrap()).await
}

/// Runs a `kontiki` command to completion.
pub fn kontiki(args: &[&str]) -> Output {
    Command::new(binary()).args(args).stdin(Stdio::null()).output().unwrap()
}

/// Sends a signal to a process.
pub fn signal(child: &Child, signal: Signal) {
    let pid = Pid::from_raw(i32::try_from(child.id()).unwrap()).unwrap();
    kill_process(pid, signal).unwrap();
}

/// A cluster. Its processes are killed when it is dropped.
#[derive(Debug)]
pub struct Servers {
    // Declared first, so that the processes end before their directory is removed.
    nodes: Vec<Node>,
    /// Contains the data directories and the logs.
    pub dir: TempDir,
    /// The proxies between the peers, if any.
    links: Option<Links>,
    /// Flags for all servers, in addition to their names, directories and URLs.
    flags: Vec<String>,
    /// Gives the servers different thread counts. Benchmarks turn this off to use the default.
    pub varies_threads: bool,
    /// Whether the programs are etcd, for a comparison.
    pub is_etcd: bool,
}

#[derive(Debug)]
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
    child: Option<Process>,
}

impl Drop for Servers {
    fn drop(&mut self) {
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
    pub async fn three() -> Self {
        let mut servers = Self::unstarted();
        servers.start_all().await;
        servers
    }

    /// Starts three servers that reach each other through proxies.
    pub async fn behind(links: &Links) -> Self {
        let mut servers = Self::unstarted_behind(links).await;
        servers.start_all().await;
        servers
    }

    /// Like [`behind`](Self::behind), without starting the servers.
    pub async fn unstarted_behind(links: &Links) -> Self {
        let mut servers = Self::unstarted();
        servers.route_through(links).await;
        servers
    }

    /// Puts a proxy in front of each peer port, before the first start.
    pub async fn route_through(&mut self, links: &Links) {
        let ports = free_ports(self.nodes.len());
        for (index, (&port, node)) in ports.iter().zip(&mut self.nodes).enumerate() {
            node.advertised_port = port;
            links.add(index, port, node.peer_port).await;
        }
        self.links = Some(links.clone());
    }

    /// Configures three servers without starting them.
    pub fn unstarted() -> Self {
        Self::unstarted_with(3)
    }

    /// Configures `count` servers without starting them.
    pub fn unstarted_with(count: usize) -> Self {
        Self::unstarted_in(directory(), count)
    }

    /// Like [`unstarted_with`](Self::unstarted_with), with the data in `dir`.
    pub fn unstarted_in(dir: TempDir, count: usize) -> Self {
        let mut servers = Self {
            nodes: Vec::new(),
            dir,
            links: None,
            flags: Vec::new(),
            varies_threads: true,
            is_etcd: false,
        };
        TIMEOUT_FLAGS.iter().for_each(|flag| servers.set_flag(flag));
        servers.set_flag("--log-segment-bytes=1048576");
        for _ in 0..count {
            servers.make_node(false);
        }
        servers
    }

    /// Configures a server that joins the existing cluster, without starting it or adding it as a
    /// member.
    pub fn make_joiner(&mut self) -> usize {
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
    pub fn mark_removed(&mut self, index: usize) {
        self.nodes[index].is_removed = true;
    }

    /// Lets a removed server rejoin as a new member.
    pub fn become_joiner(&mut self, index: usize) {
        self.nodes[index].is_removed = false;
        self.nodes[index].is_joiner = true;
    }

    /// The servers that were started, and neither stopped nor removed.
    pub fn running(&self) -> Vec<usize> {
        let is_running = |&index: &usize| {
            let node = &self.nodes[index];
            node.child.is_some() && !node.is_removed
        };
        (0..self.nodes.len()).filter(is_running).collect()
    }

    /// Sets a `--name=value` flag for the next start of every server.
    pub fn set_flag(&mut self, flag: &str) {
        self.flags.retain(|other| flag_name(other) != flag_name(flag));
        self.flags.push(flag.to_owned());
    }

    /// Assigns a new peer port to a server. It applies to the next start of every server.
    pub fn move_peer(&mut self, index: usize) {
        let port = free_ports(1)[0];
        (self.nodes[index].peer_port, self.nodes[index].advertised_port) = (port, port);
    }

    /// Returns the URL that the other servers dial.
    pub fn peer_url(&self, index: usize) -> String {
        format!("http://127.0.0.1:{}", self.nodes[index].advertised_port)
    }

    /// Returns a server's member name.
    pub fn name(&self, index: usize) -> &str {
        &self.nodes[index].name
    }

    /// Returns the process ID of a running server.
    pub fn process(&self, index: usize) -> u32 {
        self.nodes[index].child.as_ref().unwrap().id()
    }

    /// Starts all servers and waits until they are ready.
    pub async fn start_all(&mut self) {
        for index in 0..self.nodes.len() {
            self.start(index);
        }
        for index in 0..self.nodes.len() {
            self.until_ready(index).await;
        }
    }

    /// Sets an environment variable for the next start of a server.
    pub fn set_env(&mut self, index: usize, name: &'static str, value: String) {
        self.nodes[index].env.push((name, value));
    }

    /// Sets the binary for later starts of a server.
    pub fn set_program(&mut self, index: usize, program: &Path) {
        program.clone_into(&mut self.nodes[index].program);
    }

    /// Returns the binary for a server's next start.
    pub fn program(&self, index: usize) -> PathBuf {
        self.nodes[index].program.clone()
    }

    /// Returns the `--initial-cluster` flag of a server.
    pub fn initial_cluster(&self, index: usize) -> String {
        let node = &self.nodes[index];
        let members: Vec<String> = self
            .nodes
            .iter()
            .filter(|other| !other.is_removed && (node.is_joiner || !other.is_joiner))
            .map(|node| format!("{}=http://127.0.0.1:{}", node.name, node.advertised_port))
            .collect();
        format!("--initial-cluster={}", members.join(","))
    }

    /// Returns a server's command-line arguments.
    pub fn flags(&self, index: usize) -> Vec<String> {
        let node = &self.nodes[index];
        let state = if node.is_joiner { "existing" } else { "new" };
        let mut flags = vec![
            "serve".to_owned(),
            format!("--name={}", node.name),
            format!("--data-dir={}", self.data_dir(index).display()),
            format!("--listen-peer-urls=http://127.0.0.1:{}", node.peer_port),
            format!("--initial-advertise-peer-urls=http://127.0.0.1:{}", node.advertised_port),
            format!("--initial-cluster-state={state}"),
            "--stop-with-stdin".to_owned(),
        ];
        // A server that lists only itself delays its first election.
        if 1 < self.nodes.len() {
            flags.push(self.initial_cluster(index));
        }
        // Every fault test covers both kinds of runtime, whatever the machine's default is.
        if self.varies_threads {
            flags.push(format!("--threads={}", 1 + index % 3));
        }
        // On a busy machine, a hash at the default cost can outlast a request's timeout. The oldest
        // release lacks this flag.
        if node.program == Path::new(binary()) {
            flags.push("--bcrypt-cost=4".to_owned());
        }
        // If the variable is set, a proxy may be listening on the client port.
        if node.env.iter().all(|(name, _)| *name != "KONTIKI_LISTEN_CLIENT_URLS") {
            flags.push(format!("--listen-client-urls=http://127.0.0.1:{}", node.client_port));
        }
        // The server would merge the values of a repeated URL flag.
        flags.retain(|flag| self.flags.iter().all(|set| flag_name(set) != flag_name(flag)));
        flags.extend(self.flags.iter().cloned());
        if self.is_etcd { for_etcd(flags, &self.endpoint(index)) } else { flags }
    }

    /// Runs a `kontiki` command with the environment of the first server and the endpoints of all.
    /// Returns its stdout, or its stderr if it fails.
    pub fn command(&self, line: &str) -> Result<String, String> {
        let (is_success, [stdout, stderr]) = self.run_command(line);
        if is_success { Ok(stdout) } else { Err(stderr) }
    }

    /// Runs a command that must succeed, and returns both of its outputs.
    pub fn transcript(&self, line: &str) -> String {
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
    pub fn start(&mut self, index: usize) {
        let log = OpenOptions::new().create(true).append(true).open(self.log_path(index));
        let Node { program, env, .. } = &self.nodes[index];
        let mut command =
            if self.is_etcd { ending_with_parent(program) } else { Command::new(program) };
        command.args(self.flags(index)).envs(env.clone());
        self.nodes[index].child = Some(spawn_server(&mut command, log.unwrap()));
        if let Some(links) = &self.links {
            links.set_process(index, Some(self.process(index)));
        }
    }

    /// Returns a server's client address.
    pub fn endpoint(&self, index: usize) -> String {
        format!("127.0.0.1:{}", self.nodes[index].client_port)
    }

    /// Returns the client addresses of all servers, including stopped ones.
    pub fn endpoints(&self) -> Vec<String> {
        (0..self.nodes.len()).map(|index| self.endpoint(index)).collect()
    }

    /// Returns a server's data directory.
    pub fn data_dir(&self, index: usize) -> PathBuf {
        self.dir.path().join(&self.nodes[index].name)
    }

    fn log_path(&self, index: usize) -> PathBuf {
        self.dir.path().join(format!("{}.log", self.nodes[index].name))
    }

    /// Returns what a server has logged in all its runs.
    pub fn log(&self, index: usize) -> String {
        fs::read_to_string(self.log_path(index)).unwrap_or_default()
    }

    /// Returns the process of a running server.
    pub fn child(&mut self, index: usize) -> &mut Child {
        self.nodes[index].child.as_mut().unwrap()
    }

    /// Sends a signal to a running server.
    pub fn signal(&self, index: usize, with: Signal) {
        signal(self.nodes[index].child.as_ref().unwrap(), with);
    }

    /// Stops a server gracefully, and waits for it to exit.
    pub async fn stop(&mut self, index: usize) {
        self.signal(index, Signal::TERM);
        let status = end_of(self.child(index), "the server exits").await;
        assert!(status.success(), "{}: {status}", self.name(index));
        self.nodes[index].child = None;
    }

    /// Kills a server with `SIGKILL`.
    pub fn kill(&mut self, index: usize) {
        self.nodes[index].child = None;
    }

    /// Returns a client of one server.
    pub async fn client(&self, index: usize) -> Client {
        client_of(&self.endpoint(index)).await
    }

    /// Waits until a server serves a linearizable read, which requires it to have caught up.
    pub async fn until_ready(&self, index: usize) {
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
    pub async fn leader(&self) -> usize {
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

/// Keeps the flags that etcd knows, and adds those that it requires.
fn for_etcd(mut flags: Vec<String>, endpoint: &str) -> Vec<String> {
    let known =
        ["--name=", "--data-dir=", "--listen-", "--initial-", "--heartbeat-", "--election-"];
    flags.retain(|flag| known.iter().any(|prefix| flag.starts_with(prefix)));
    flags.push(format!("--advertise-client-urls=http://{endpoint}"));
    flags.push("--quota-backend-bytes=17179869184".to_owned());
    flags
}

/// A substitute for `--stop-with-stdin`, which etcd lacks.
fn ending_with_parent(program: &Path) -> Command {
    let mut command = Command::new("setpriv");
    command.arg("--pdeathsig=KILL").arg(program);
    command
}

/// Starts a server that logs to `log`.
pub fn spawn(flags: &[String], log: File) -> Process {
    spawn_server(Command::new(binary()).args(flags), log)
}

/// The stdin is piped, so that `--stop-with-stdin` stops the server when the test exits.
fn spawn_server(command: &mut Command, log: File) -> Process {
    Process::start(command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log))
}
