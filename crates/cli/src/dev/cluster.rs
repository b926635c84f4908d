//! The servers of a development cluster: their addresses, commands and processes.

use std::{
    env, fmt,
    fs::{self, File, OpenOptions},
    io::{self, Read as _, Seek as _, Write as _},
    net::TcpListener,
    os::unix::process::{CommandExt as _, ExitStatusExt as _},
    path::{Path, PathBuf},
    process::{Child, ChildStdin, Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use kontiki_server::tls::{SelfMade, make_certificates};
use rustix::process::{Pid, Signal};
use serde::{Deserialize, Serialize};
use tokio::time;

use crate::{
    failure::{Failure, with_causes},
    serve::fault_command,
};

const AUDIT_LOG: &str = "KONTIKI_AUDIT_LOG";

/// The file in the data directory that records the cluster's layout.
const DESCRIPTION: &str = "dev.json";

/// The time limit for a graceful shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The advice for a conflict on a port that cannot be changed.
const FREE_THE_PORT: &str = "free the port and retry";

/// The election timeout is shorter than the default, because all servers share one machine and have
/// no network delay. Segments are smaller, so that preallocation does not delay startup.
const SETTINGS: [&str; 6] =
    ["--heartbeat-interval", "50", "--election-timeout", "500", "--log-segment-bytes", "16777216"];

/// The settings that are fixed at bootstrap, and the membership changes since then.
#[derive(Debug, Deserialize, Serialize)]
struct Description {
    nodes: u16,
    base_port: u16,
    /// Whether the last of the initial servers is a witness.
    #[serde(default)]
    has_witness: bool,
    /// The numbers of the servers that were added or replaced.
    #[serde(default)]
    joiners: Vec<u16>,
    /// The numbers of the initial members that were removed.
    #[serde(default)]
    removed: Vec<u16>,
    /// The highest server number ever assigned.
    #[serde(default)]
    highest: u16,
    /// The `--cache-bytes` of each server. Not persisted.
    #[serde(skip)]
    cache_bytes: Option<usize>,
    /// The origin of the web UI, which the servers allow through CORS. Not persisted.
    #[serde(skip)]
    page: Option<String>,
    /// The certificates for `--tls`. Not persisted.
    #[serde(skip)]
    certificates: Option<SelfMade>,
}

pub(super) struct Cluster {
    pub(super) servers: Vec<Server>,
    description: Description,
    program: PathBuf,
    data_dir: PathBuf,
    is_new: bool,
}

/// One server and its process.
pub(super) struct Server {
    pub(super) name: String,
    number: u16,
    pub(super) is_witness: bool,
    pub(super) client_port: u16,
    peer_port: u16,
    /// The scheme of the server's URLs.
    scheme: &'static str,
    pub(super) command: Vec<String>,
    log: PathBuf,
    process: Option<Process>,
}

/// A server's state, as reported over the control socket.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(super) struct ServerInfo {
    pub(super) name: String,
    /// The client endpoint.
    pub(super) endpoint: String,
    pub(super) peer_url: String,
    pub(super) is_running: bool,
    #[serde(default)]
    pub(super) is_witness: bool,
    /// Describes how the process exited, if it has.
    #[serde(default)]
    pub(super) ended: Option<String>,
    /// The injected faults.
    #[serde(default, rename = "troubles")]
    pub(super) faults: Vec<Fault>,
}

/// A fault that can be injected into a running server. `kontiki dev start` clears it.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Fault {
    /// The process is suspended.
    Paused,
    /// The server is partitioned from its peers.
    CutOff,
    /// The server behaves as if its disk were full.
    DiskFull,
}

struct Process {
    child: Child,
    faults: Vec<Fault>,
    /// The server stops when this is closed.
    stdin: Option<ChildStdin>,
}

impl Cluster {
    /// Starts all servers. Starts none if a port is in use or the directory contains a different
    /// cluster.
    pub(super) fn start(
        data_dir: &Path,
        (nodes, base_port, has_witness): (u16, u16, bool),
        (cache_bytes, has_tls): (Option<usize>, bool),
        page: Option<String>,
    ) -> Result<Self, Failure> {
        let program = env::current_exe().map_err(|error| {
            Failure::new(format!("cannot locate the kontiki executable: {error}"))
        })?;
        let known = Description::read(data_dir)?;
        let is_new = known.is_none();
        let mut description = known
            .unwrap_or_else(|| Description { has_witness, ..Description::new(nodes, base_port) });
        description.cache_bytes = cache_bytes;
        description.page = page;
        description.check(data_dir, nodes, base_port)?;
        if has_witness && !description.has_witness {
            return Err(Failure::usage(format!(
                "{} contains a cluster without a witness; omit --witness, or choose another --data-dir",
                data_dir.display()
            )));
        }
        if has_tls {
            let names = ["localhost", "127.0.0.1", "::1"].map(str::to_owned).to_vec();
            let made = make_certificates(&data_dir.join("tls"), names);
            description.certificates =
                Some(made.map_err(|error| Failure::new(with_causes(&error)))?);
        }
        let numbers = description.numbers();
        let servers = numbers.iter().map(|&number| description.plan(data_dir, number));
        let mut servers = servers.collect::<Result<Vec<_>, _>>()?;
        // The ports of an existing cluster cannot be changed.
        let advice = if is_new {
            "choose different ports with --base-port"
        } else {
            "free the port, or create another cluster with --base-port and --data-dir"
        };
        for server in &servers {
            server.check_ports(advice)?;
        }
        if is_new {
            description.write(data_dir)?;
        }
        for server in &mut servers {
            server.start(&program)?;
        }
        Ok(Self { servers, description, program, data_dir: data_dir.to_path_buf(), is_new })
    }

    /// Describes the server that would be added next, without starting or recording it.
    pub(super) fn planned(&self) -> Result<ServerInfo, Failure> {
        let number = self.description.highest + 1;
        let server = self.description.plan(&self.data_dir, number)?;
        server.check_ports(FREE_THE_PORT)?;
        Ok(server.info())
    }

    /// The state of all servers.
    pub(super) fn describe_servers(&mut self) -> Vec<ServerInfo> {
        self.servers
            .iter_mut()
            .map(|server| {
                let is_running = server.is_running();
                let ended = server.process().1.map(|status| server.describe_exit(status));
                let process = server.process.as_ref().filter(|_| is_running);
                let faults = process.map_or_else(Vec::new, |process| process.faults.clone());
                ServerInfo { is_running, ended, faults, ..server.info() }
            })
            .collect()
    }

    /// Starts a stopped server, or clears the faults of a running one.
    pub(super) fn start_one(&mut self, name: &str) -> Result<(), Failure> {
        let program = self.program.clone();
        let server = self.find(name)?;
        if server.is_running() {
            let process = server.process.as_mut().filter(|process| !process.faults.is_empty());
            let process =
                process.ok_or_else(|| Failure::new(format!("{name} is already running")))?;
            return process.recover().map_err(|error| cannot_send(name, &error));
        }
        server.check_ports(FREE_THE_PORT)?;
        server.start(&program)
    }

    /// Starts a server that is already a member, with an empty data directory. An existing server
    /// of that name is killed, and its data is deleted.
    pub(super) fn join(&mut self, name: &str) -> Result<(), Failure> {
        let number = name.strip_prefix('n').and_then(|number| number.parse().ok());
        let highest = self.description.highest;
        let Some(number @ 1..) = number.filter(|number| *number <= highest + 1) else {
            return Err(Failure::new(format!("invalid server name {name}")));
        };
        self.end(name)?;
        let dir = self.data_dir.join(name);
        match fs::remove_dir_all(&dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(Failure::new(format!("cannot remove {}: {error}", dir.display())));
            }
            _ => {}
        }
        self.description.add(number);
        self.description.write(&self.data_dir)?;
        self.servers.retain(|server| server.number != number);
        self.servers.push(self.description.plan(&self.data_dir, number)?);
        self.servers.sort_by_key(|server| server.number);
        self.start_one(name)
    }

    /// Injects a fault into a server.
    pub(super) fn inject_fault(&mut self, name: &str, fault: Fault) -> Result<(), Failure> {
        let server = self.find(name)?;
        if !server.is_running() {
            return Err(Failure::new(format!("{name} is not running")));
        }
        let Some(process) = &mut server.process else { return Ok(()) };
        if process.faults.contains(&fault) {
            return Ok(());
        }
        process.inject(fault).map_err(|error| cannot_send(name, &error))
    }

    /// Kills a server if it is running.
    pub(super) fn end(&mut self, name: &str) -> Result<(), Failure> {
        let servers = self.servers.iter_mut().filter(|server| server.name == name);
        servers.filter_map(|server| server.process.as_mut()).for_each(Process::kill);
        Ok(())
    }

    /// Requests a graceful shutdown of a server.
    pub(super) fn stop_one(&mut self, name: &str) -> Result<(), Failure> {
        if let Some(process) = &mut self.find(name)?.process {
            process.stop();
        }
        Ok(())
    }

    /// Kills a server that is no longer a member, and removes it from the layout.
    pub(super) fn forget(&mut self, name: &str) -> Result<(), Failure> {
        let number = self.find(name)?.number;
        self.end(name)?;
        self.description.remove(number);
        self.description.write(&self.data_dir)?;
        self.servers.retain(|server| server.number != number);
        Ok(())
    }

    fn find(&mut self, name: &str) -> Result<&mut Server, Failure> {
        let known: Vec<String> = self.servers.iter().map(|server| server.name.clone()).collect();
        let server = self.servers.iter_mut().find(|server| server.name == name);
        server.ok_or_else(|| {
            Failure::new(format!("unknown server {name}; expected one of {}", known.join(", ")))
        })
    }

    pub(super) fn greeting(&self) -> String {
        format!(
            "starting {} servers with {} data in {}",
            self.servers.len(),
            if self.is_new { "new" } else { "existing" },
            self.data_dir.display()
        )
    }

    /// The client endpoint of a server.
    pub(super) fn endpoint(&self, index: usize) -> String {
        self.servers.get(index).map_or_else(String::new, |server| server.info().endpoint)
    }

    /// The flags that clients need in addition to the endpoint.
    pub(super) fn client_flags(&self) -> String {
        let ca_file = self.description.certificates.as_ref().map(|made| &made.ca_file);
        ca_file.map_or_else(String::new, |path| format!(" --cacert {}", path.display()))
    }

    /// Shuts down all servers gracefully, and kills those that exceed the time limit.
    pub(super) async fn stop(&mut self) -> Result<(), Failure> {
        self.processes().for_each(Process::stop);
        let deadline = Instant::now() + STOP_TIMEOUT;
        while Instant::now() < deadline {
            if self.processes().all(|process| !matches!(process.child.try_wait(), Ok(None))) {
                return Ok(());
            }
            time::sleep(Duration::from_millis(20)).await;
        }
        self.kill()
    }

    /// Kills all servers.
    pub(super) fn kill(&mut self) -> Result<(), Failure> {
        let running: Vec<String> = self
            .servers
            .iter_mut()
            .filter_map(|server| {
                let process = server.process.as_mut()?;
                let is_running = matches!(process.child.try_wait(), Ok(None));
                process.kill();
                is_running.then(|| server.name.clone())
            })
            .collect();
        if running.is_empty() {
            return Ok(());
        }
        Err(Failure::new(format!(
            "killed {} before graceful shutdown completed",
            running.join(", ")
        )))
    }

    fn processes(&mut self) -> impl Iterator<Item = &mut Process> {
        self.servers.iter_mut().filter_map(|server| server.process.as_mut())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.processes().for_each(Process::kill);
    }
}

impl Process {
    /// Requests a graceful shutdown. A suspended process must be resumed to notice the request.
    fn stop(&mut self) {
        self.signal(Signal::CONT).unwrap_or_default(); // it may have exited
        self.stdin = None;
    }

    fn inject(&mut self, fault: Fault) -> io::Result<()> {
        match fault {
            Fault::Paused => self.signal(Signal::STOP)?,
            Fault::CutOff => self.send(fault_command::CUT_OFF)?,
            Fault::DiskFull => self.send(fault_command::DISK_FULL)?,
        }
        self.faults.push(fault);
        Ok(())
    }

    /// Clears all injected faults.
    fn recover(&mut self) -> io::Result<()> {
        self.send(fault_command::NONE)?;
        self.signal(Signal::CONT)?;
        self.faults.clear();
        Ok(())
    }

    /// Does not block: the line fits into the pipe buffer even if the server is not reading.
    fn send(&mut self, line: &str) -> io::Result<()> {
        match &mut self.stdin {
            Some(stdin) => writeln!(stdin, "{line}"),
            None => Ok(()), // the server is shutting down
        }
    }

    /// Does nothing once the process has been reaped, because its ID may have been reused.
    fn signal(&mut self, signal: Signal) -> io::Result<()> {
        if self.child.try_wait()?.is_none() {
            let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
            pid.map_or(Ok(()), |pid| rustix::process::kill_process(pid, signal))?;
        }
        Ok(())
    }

    fn kill(&mut self) {
        // An error means that the process has already exited.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

impl Server {
    fn info(&self) -> ServerInfo {
        ServerInfo {
            name: self.name.clone(),
            endpoint: match self.scheme {
                "http" => format!("127.0.0.1:{}", self.client_port),
                scheme => format!("{scheme}://127.0.0.1:{}", self.client_port),
            },
            peer_url: format!("{}://127.0.0.1:{}", self.scheme, self.peer_port),
            is_running: false,
            is_witness: self.is_witness,
            ended: None,
            faults: Vec::new(),
        }
    }

    fn is_running(&mut self) -> bool {
        let process = self.process.as_mut();
        process.is_some_and(|process| matches!(process.child.try_wait(), Ok(None)))
    }

    fn start(&mut self, program: &Path) -> Result<(), Failure> {
        let log = OpenOptions::new().create(true).append(true).open(&self.log);
        let log: File = log.map_err(|error| {
            Failure::new(format!("cannot write the log {}: {error}", self.log.display()))
        })?;
        // Each member needs its own audit log.
        let audit_log = env::var_os(AUDIT_LOG).filter(|path| !path.is_empty() && path != "stdout");
        let audit_log = audit_log.map(|path| PathBuf::from(path).with_added_extension(&self.name));
        let mut child = Command::new(program)
            .args(self.command.iter().skip(1))
            .arg("--stop-with-stdin")
            .envs(audit_log.map(|path| (AUDIT_LOG, path)))
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log)
            // Only this process receives Ctrl-C, and it then stops the servers.
            .process_group(0)
            .spawn()
            .map_err(|error| Failure::new(format!("cannot start {}: {error}", self.name)))?;
        let stdin = child.stdin.take();
        self.process = Some(Process { child, stdin, faults: Vec::new() });
        Ok(())
    }

    /// The process ID, and the exit status if the process has exited.
    pub(super) fn process(&mut self) -> (u32, Option<ExitStatus>) {
        match &mut self.process {
            Some(process) => (process.child.id(), process.child.try_wait().ok().flatten()),
            None => (0, None),
        }
    }

    /// Describes an exit. Includes the last log message unless a signal killed the process.
    pub(super) fn describe_exit(&self, status: ExitStatus) -> String {
        match status.signal() {
            Some(signal) => format!("{} was killed by signal {signal}", self.name),
            None => {
                let code = status.code().unwrap_or_default();
                format!("{} exited with code {code}: {}", self.name, self.last_log_message())
            }
        }
    }

    /// The message of the last nonempty log line.
    fn last_log_message(&self) -> String {
        let text = end_of(&self.log).unwrap_or_default();
        let line = text.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or_default();
        serde_json::from_str::<serde_json::Value>(line)
            .ok()
            .and_then(|line| line.get("msg")?.as_str().map(str::to_owned))
            .unwrap_or_else(|| line.to_owned())
    }

    fn check_ports(&self, advice: &str) -> Result<(), Failure> {
        for (port, whose) in [(self.client_port, "client"), (self.peer_port, "peer")] {
            TcpListener::bind(("127.0.0.1", port)).map_err(|error| {
                let name = &self.name;
                let reason = match error.kind() {
                    io::ErrorKind::AddrInUse => "address already in use".to_owned(),
                    _ => error.to_string(),
                };
                Failure::new(format!(
                    "cannot bind {whose} port {port} for {name}: {reason}; {advice}"
                ))
            })?;
        }
        Ok(())
    }
}

impl Description {
    fn new(nodes: u16, base_port: u16) -> Self {
        let (joiners, removed) = (Vec::new(), Vec::new());
        Self {
            nodes,
            base_port,
            joiners,
            removed,
            highest: nodes,
            has_witness: false,
            cache_bytes: None,
            page: None,
            certificates: None,
        }
    }

    /// Reads the layout of an existing cluster, if the directory contains one.
    fn read(data_dir: &Path) -> Result<Option<Self>, Failure> {
        let path = data_dir.join(DESCRIPTION);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| cannot_use(data_dir, &error))?,
        };
        let mut found: Self = serde_json::from_slice(&bytes).map_err(|error| {
            cannot_use(data_dir, &format_args!("{} is corrupt: {error}", path.display()))
        })?;
        found.highest = found.highest.max(found.nodes);
        Ok(Some(found))
    }

    /// Rejects a directory that contains a different cluster.
    fn check(&self, data_dir: &Path, nodes: u16, base_port: u16) -> Result<(), Failure> {
        if (self.nodes, self.base_port) == (nodes, base_port) {
            return Ok(());
        }
        let Self { nodes, base_port, .. } = self;
        Err(Failure::usage(format!(
            "{} contains a {nodes}-node cluster with base port {base_port}; restart it with \
             --nodes {nodes} --base-port {base_port}, or choose another --data-dir",
            data_dir.display(),
        )))
    }

    fn write(&self, data_dir: &Path) -> Result<(), Failure> {
        let text = serde_json::to_string(self).map_err(Failure::new)?;
        fs::create_dir_all(data_dir)
            .and_then(|()| fs::write(data_dir.join(DESCRIPTION), text))
            .map_err(|error| cannot_use(data_dir, &error))
    }

    /// The numbers of all servers.
    fn numbers(&self) -> Vec<u16> {
        let initial = (1..=self.nodes).filter(|number| !self.removed.contains(number));
        let mut numbers: Vec<u16> = initial.chain(self.joiners.iter().copied()).collect();
        numbers.sort_unstable();
        numbers.dedup();
        numbers
    }

    fn add(&mut self, number: u16) {
        if !self.joiners.contains(&number) {
            self.joiners.push(number);
        }
        self.removed.retain(|removed| *removed != number);
        self.highest = self.highest.max(number);
    }

    fn remove(&mut self, number: u16) {
        self.joiners.retain(|joiner| *joiner != number);
        if number <= self.nodes {
            self.removed.push(number);
        }
    }

    /// The client port and the peer port of a server.
    fn ports(&self, number: u16) -> Result<(u16, u16), Failure> {
        let port = |extra: u16| self.base_port.checked_add(10 * (number - 1) + extra);
        port(0).zip(port(1)).ok_or_else(|| {
            Failure::usage(format!(
                "--base-port {} is too high for this number of servers",
                self.base_port
            ))
        })
    }

    /// Builds the addresses and the command line of a server.
    fn plan(&self, data_dir: &Path, number: u16) -> Result<Server, Failure> {
        let scheme = if self.certificates.is_some() { "https" } else { "http" };
        let url = |port: u16| format!("{scheme}://127.0.0.1:{port}");
        let founders = self.nodes.saturating_sub(self.has_witness.into());
        let is_witness = self.has_witness && number == self.nodes;
        let joins = self.joiners.contains(&number) || founders < number;
        // Initial members must all have the original `--initial-cluster`. A joining member needs
        // the current members, to discover the cluster through them.
        let mut numbers = if joins { self.numbers() } else { (1..=founders).collect() };
        if !numbers.contains(&number) {
            numbers.push(number);
        }
        let mut members = Vec::new();
        for other in numbers {
            members.push(format!("n{other}={}", url(self.ports(other)?.1)));
        }
        let (client_port, peer_port) = self.ports(number)?;
        let name = format!("n{number}");
        let mut command = vec![program_name(), "serve".to_owned()];
        let mut flag = |flag: &str, value: String| command.extend([flag.to_owned(), value]);
        flag("--name", name.clone());
        flag("--data-dir", data_dir.join(&name).display().to_string());
        flag("--listen-client-urls", url(client_port));
        flag("--listen-peer-urls", url(peer_port));
        flag("--initial-cluster", members.join(","));
        flag("--initial-cluster-token", format!("dev-{}", self.base_port));
        if joins {
            flag("--initial-cluster-state", "existing".to_owned());
        }
        if let Some(SelfMade { ca_file, cert_file, key_file, .. }) = &self.certificates {
            let path = |path: &Path| path.display().to_string();
            for side in ["", "peer-"] {
                flag(&format!("--{side}cert-file"), path(cert_file));
                flag(&format!("--{side}key-file"), path(key_file));
            }
            flag("--peer-trusted-ca-file", path(ca_file));
        }
        if let Some(origin) = &self.page {
            flag("--cors", origin.clone());
        }
        if let Some(bytes) = self.cache_bytes {
            flag("--cache-bytes", bytes.to_string());
        }
        command.extend(is_witness.then(|| "--witness".to_owned()));
        command.extend(SETTINGS.map(str::to_owned));
        let log = data_dir.join(format!("{name}.log"));
        Ok(Server {
            name,
            number,
            is_witness,
            client_port,
            peer_port,
            scheme,
            command,
            log,
            process: None,
        })
    }
}

/// Reads the end of a possibly large file, which is enough for a few lines.
fn end_of(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let len = file.metadata()?.len();
    file.seek(io::SeekFrom::Start(len.saturating_sub(16 << 10)))?;
    let mut end = Vec::new();
    file.read_to_end(&mut end)?;
    Ok(String::from_utf8_lossy(&end).into_owned())
}

fn cannot_send(name: &str, error: &io::Error) -> Failure {
    Failure::new(format!("cannot send the command to {name}: {error}"))
}

fn cannot_use(data_dir: &Path, why: &dyn fmt::Display) -> Failure {
    Failure::new(format!("cannot use --data-dir {}: {why}", data_dir.display()))
}

/// The name of this program, for commands that the user can run.
pub(super) fn program_name() -> String {
    let typed = env::args().next().unwrap_or_else(|| "kontiki".to_owned());
    let here = env::current_dir().unwrap_or_default();
    match Path::new(&typed).strip_prefix(here) {
        // Without a slash, a shell would search `PATH`.
        Ok(relative) if relative.components().count() == 1 => format!("./{}", relative.display()),
        Ok(relative) => relative.display().to_string(),
        Err(_) => typed,
    }
}
