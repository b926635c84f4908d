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
    serve::trouble,
};

/// Tells, in the data directory, how the cluster was made.
const DESCRIPTION: &str = "dev.json";

/// How long servers may take to stop in order.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// What to do about a program on a port that cannot be another.
const END_IT: &str = "free the port and retry";

/// Leaders are replaced sooner than by default, for all servers share one machine and its
/// network cannot be slow; and segments are shorter, so that a start does not wait for the disk.
const SETTINGS: [&str; 6] =
    ["--heartbeat-interval", "50", "--election-timeout", "500", "--log-segment-bytes", "16777216"];

/// What must stay as it is while the data lives, and who has come and gone since.
#[derive(Debug, Deserialize, Serialize)]
struct Description {
    nodes: u16,
    base_port: u16,
    /// Numbers of servers that were added, or have taken the place of one that was lost.
    #[serde(default)]
    joiners: Vec<u16>,
    /// Numbers of founders that were removed.
    #[serde(default)]
    removed: Vec<u16>,
    /// The highest number that was ever given.
    #[serde(default)]
    highest: u16,
    /// Of this run: the flag of each server.
    #[serde(skip)]
    cache_bytes: Option<usize>,
    /// Of this run, too: the origin of the page, which may use the servers.
    #[serde(skip)]
    page: Option<String>,
    /// Of this run, too.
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
    pub(super) client_port: u16,
    peer_port: u16,
    /// Of its URLs.
    scheme: &'static str,
    pub(super) command: Vec<String>,
    log: PathBuf,
    process: Option<Process>,
}

/// What another process is told of a server.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(super) struct Seat {
    pub(super) name: String,
    /// Where clients reach it.
    pub(super) endpoint: String,
    pub(super) peer_url: String,
    pub(super) is_running: bool,
    /// How its process ended, if it has.
    #[serde(default)]
    pub(super) ended: Option<String>,
    /// What it was given on purpose.
    #[serde(default)]
    pub(super) troubles: Vec<Trouble>,
}

/// What a server that runs can be given on purpose, until it is started again.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Trouble {
    /// It stands still, as a machine does that is suspended.
    Paused,
    /// The other servers and this one do not hear each other.
    CutOff,
    /// It takes its disk for full.
    DiskFull,
}

struct Process {
    child: Child,
    troubles: Vec<Trouble>,
    /// The server stops when this is closed.
    lifeline: Option<ChildStdin>,
}

impl Cluster {
    /// Starts all servers. Nothing is started if a port is taken or the directory holds another
    /// cluster.
    pub(super) fn start(
        data_dir: &Path,
        (nodes, base_port): (u16, u16),
        (cache_bytes, has_tls): (Option<usize>, bool),
        page: Option<String>,
    ) -> Result<Self, Failure> {
        let program = env::current_exe().map_err(|error| {
            Failure::new(format!("cannot locate the kontiki executable: {error}"))
        })?;
        let known = Description::read(data_dir)?;
        let is_new = known.is_none();
        let mut description = known.unwrap_or_else(|| Description::new(nodes, base_port));
        description.cache_bytes = cache_bytes;
        description.page = page;
        description.check(data_dir, nodes, base_port)?;
        if has_tls {
            let names = ["localhost", "127.0.0.1", "::1"].map(str::to_owned).to_vec();
            let made = make_certificates(&data_dir.join("tls"), names);
            description.certificates =
                Some(made.map_err(|error| Failure::new(with_causes(&error)))?);
        }
        let numbers = description.numbers();
        let servers = numbers.iter().map(|&number| description.plan(data_dir, number));
        let mut servers = servers.collect::<Result<Vec<_>, _>>()?;
        // The ports of a cluster that is there stay what they are.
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

    /// The server that is to be added: it is not started and not remembered yet.
    pub(super) fn planned(&self) -> Result<Seat, Failure> {
        let number = self.description.highest + 1;
        let server = self.description.plan(&self.data_dir, number)?;
        server.check_ports(END_IT)?;
        Ok(server.seat())
    }

    /// All servers.
    pub(super) fn seats(&mut self) -> Vec<Seat> {
        self.servers
            .iter_mut()
            .map(|server| {
                let is_running = server.is_running();
                let ended = server.process().1.map(|status| server.obituary(status));
                let process = server.process.as_ref().filter(|_| is_running);
                let troubles = process.map_or_else(Vec::new, |process| process.troubles.clone());
                Seat { is_running, ended, troubles, ..server.seat() }
            })
            .collect()
    }

    /// Brings a server back: starts it, or takes its troubles away.
    pub(super) fn start_one(&mut self, name: &str) -> Result<(), Failure> {
        let program = self.program.clone();
        let server = self.find(name)?;
        if server.is_running() {
            let process = server.process.as_mut().filter(|process| !process.troubles.is_empty());
            let process =
                process.ok_or_else(|| Failure::new(format!("{name} is already running")))?;
            return process.recover().map_err(|error| unheard(name, &error));
        }
        server.check_ports(END_IT)?;
        server.start(&program)
    }

    /// Starts a server that the members know already, with an empty data directory: a new one,
    /// or one of this name that has to give way.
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

    /// Gives a server trouble on purpose.
    pub(super) fn trouble(&mut self, name: &str, trouble: Trouble) -> Result<(), Failure> {
        let server = self.find(name)?;
        if !server.is_running() {
            return Err(Failure::new(format!("{name} is not running")));
        }
        let Some(process) = &mut server.process else { return Ok(()) };
        if process.troubles.contains(&trouble) {
            return Ok(());
        }
        process.suffer(trouble).map_err(|error| unheard(name, &error))
    }

    /// Ends a server at once, if it runs.
    pub(super) fn end(&mut self, name: &str) -> Result<(), Failure> {
        let servers = self.servers.iter_mut().filter(|server| server.name == name);
        servers.filter_map(|server| server.process.as_mut()).for_each(Process::kill);
        Ok(())
    }

    /// Asks a server to stop.
    pub(super) fn stop_one(&mut self, name: &str) -> Result<(), Failure> {
        if let Some(process) = &mut self.find(name)?.process {
            process.stop();
        }
        Ok(())
    }

    /// Ends a server that is no member any more, and forgets it.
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

    /// The address of a server for clients.
    pub(super) fn endpoint(&self, index: usize) -> String {
        self.servers.get(index).map_or_else(String::new, |server| server.seat().endpoint)
    }

    /// What clients need to know beside the endpoint.
    pub(super) fn client_flags(&self) -> String {
        let ca_file = self.description.certificates.as_ref().map(|made| &made.ca_file);
        ca_file.map_or_else(String::new, |path| format!(" --cacert {}", path.display()))
    }

    /// Asks all servers to stop and waits for them; kills those that do not.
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

    /// Ends all servers at once.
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
    /// Asks it to stop in order. It has to run to hear that.
    fn stop(&mut self) {
        self.signal(Signal::CONT).unwrap_or_default(); // it is gone already
        self.lifeline = None;
    }

    fn suffer(&mut self, trouble: Trouble) -> io::Result<()> {
        match trouble {
            Trouble::Paused => self.signal(Signal::STOP)?,
            Trouble::CutOff => self.tell(trouble::CUT_OFF)?,
            Trouble::DiskFull => self.tell(trouble::DISK_FULL)?,
        }
        self.troubles.push(trouble);
        Ok(())
    }

    /// Takes all its troubles away.
    fn recover(&mut self) -> io::Result<()> {
        self.tell(trouble::NONE)?;
        self.signal(Signal::CONT)?;
        self.troubles.clear();
        Ok(())
    }

    /// A few bytes, for which the pipe has room even if nobody reads.
    fn tell(&mut self, line: &str) -> io::Result<()> {
        match &mut self.lifeline {
            Some(lifeline) => writeln!(lifeline, "{line}"),
            None => Ok(()), // it stops
        }
    }

    /// Only while the process is ours: its number may be another's afterwards.
    fn signal(&mut self, signal: Signal) -> io::Result<()> {
        if self.child.try_wait()?.is_none() {
            let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
            pid.map_or(Ok(()), |pid| rustix::process::kill_process(pid, signal))?;
        }
        Ok(())
    }

    fn kill(&mut self) {
        // Errors mean that it is gone already.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

impl Server {
    fn seat(&self) -> Seat {
        Seat {
            name: self.name.clone(),
            endpoint: match self.scheme {
                "http" => format!("127.0.0.1:{}", self.client_port),
                scheme => format!("{scheme}://127.0.0.1:{}", self.client_port),
            },
            peer_url: format!("{}://127.0.0.1:{}", self.scheme, self.peer_port),
            is_running: false,
            ended: None,
            troubles: Vec::new(),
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
        let mut child = Command::new(program)
            .args(self.command.iter().skip(1))
            .arg("--stop-with-stdin")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log)
            // Ctrl-C reaches us alone, and we stop the servers.
            .process_group(0)
            .spawn()
            .map_err(|error| Failure::new(format!("cannot start {}: {error}", self.name)))?;
        let lifeline = child.stdin.take();
        self.process = Some(Process { child, lifeline, troubles: Vec::new() });
        Ok(())
    }

    /// The process ID, and how it ended if it has.
    pub(super) fn process(&mut self) -> (u32, Option<ExitStatus>) {
        match &mut self.process {
            Some(process) => (process.child.id(), process.child.try_wait().ok().flatten()),
            None => (0, None),
        }
    }

    /// How the process ended, and the last words of its log if it ended by itself.
    pub(super) fn obituary(&self, status: ExitStatus) -> String {
        match status.signal() {
            Some(signal) => format!("{} was killed by signal {signal}", self.name),
            None => {
                let code = status.code().unwrap_or_default();
                format!("{} exited with code {code}: {}", self.name, self.last_words())
            }
        }
    }

    /// The last line of the log that says anything.
    fn last_words(&self) -> String {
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
            cache_bytes: None,
            page: None,
            certificates: None,
        }
    }

    /// What the directory holds, if anything.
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

    /// Refuses a directory that holds another cluster.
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
        let founders = (1..=self.nodes).filter(|number| !self.removed.contains(number));
        let mut numbers: Vec<u16> = founders.chain(self.joiners.iter().copied()).collect();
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

    /// The ports of a server, for clients and for the others.
    fn ports(&self, number: u16) -> Result<(u16, u16), Failure> {
        let port = |extra: u16| self.base_port.checked_add(10 * (number - 1) + extra);
        port(0).zip(port(1)).ok_or_else(|| {
            Failure::usage(format!(
                "--base-port {} is too high for this number of servers",
                self.base_port
            ))
        })
    }

    /// Address and command of a server.
    fn plan(&self, data_dir: &Path, number: u16) -> Result<Server, Failure> {
        let scheme = if self.certificates.is_some() { "https" } else { "http" };
        let url = |port: u16| format!("{scheme}://127.0.0.1:{port}");
        let joins = self.joiners.contains(&number) || self.nodes < number;
        // The founders tell each other by who they were at the birth; whoever joins asks those
        // that are there.
        let mut numbers = if joins { self.numbers() } else { (1..=self.nodes).collect() };
        if !numbers.contains(&number) {
            numbers.push(number);
        }
        let mut members = Vec::new();
        for other in numbers {
            members.push(format!("n{other}={}", url(self.ports(other)?.1)));
        }
        let (client_port, peer_port) = self.ports(number)?;
        let name = format!("n{number}");
        let mut command = vec![shown_program(), "serve".to_owned()];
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
        command.extend(SETTINGS.map(str::to_owned));
        let log = data_dir.join(format!("{name}.log"));
        Ok(Server { name, number, client_port, peer_port, scheme, command, log, process: None })
    }
}

/// The end of a file, which may be long: enough for a few lines.
fn end_of(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let len = file.metadata()?.len();
    file.seek(io::SeekFrom::Start(len.saturating_sub(16 << 10)))?;
    let mut end = Vec::new();
    file.read_to_end(&mut end)?;
    Ok(String::from_utf8_lossy(&end).into_owned())
}

fn unheard(name: &str, error: &io::Error) -> Failure {
    Failure::new(format!("cannot send the command to {name}: {error}"))
}

fn cannot_use(data_dir: &Path, why: &dyn fmt::Display) -> Failure {
    Failure::new(format!("cannot use --data-dir {}: {why}", data_dir.display()))
}

/// This program as a person would type it.
pub(super) fn shown_program() -> String {
    let typed = env::args().next().unwrap_or_else(|| "kontiki".to_owned());
    let here = env::current_dir().unwrap_or_default();
    match Path::new(&typed).strip_prefix(here) {
        // Without a slash a shell would look for it elsewhere.
        Ok(relative) if relative.components().count() == 1 => format!("./{}", relative.display()),
        Ok(relative) => relative.display().to_string(),
        Err(_) => typed,
    }
}
