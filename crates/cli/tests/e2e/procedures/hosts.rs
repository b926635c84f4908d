//! Simulated hosts: a directory and a loopback address each, and a minimal service manager.
//!
//! Commands run in `bash`, where `systemctl` and `apt-get` are functions that forward their
//! arguments to this module. Services are started from the unit files in `packaging/systemd`.

use std::{
    env,
    fs::{self, File, Permissions},
    io::{BufRead as _, BufReader, Write as _},
    os::{
        fd::OwnedFd,
        unix::{
            fs::{MetadataExt as _, PermissionsExt as _, chown, symlink},
            net::{UnixDatagram, UnixStream},
            process::CommandExt as _,
        },
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;

use super::manual::{Substitutions, read};
use crate::servers::{binary, free_ports, signal};

/// The password that the operator types at every prompt. The backup configuration contains it too.
const PASSWORD: &str = "example root password";

/// Longer than the documented readiness check, which retries for a minute.
const TIMEOUT: Duration = Duration::from_secs(150);

/// The user and group `nobody`, which stand in for `kontiki` when the test runs as root.
const NOBODY: u32 = 65534;

/// The only programs on `PATH`, besides `kontiki` and etcd's.
const PROGRAMS: &str =
    "bash cat chown cp curl date grep install ls mktemp mv openssl rm rmdir setpriv sleep";

/// Standard input is the connection to the service manager. `$OWNER` is the service user.
const PRELUDE: &str = r#"
set -eo pipefail
exec 3<&0 </dev/null
request() { local status; echo "$*" >&3; read -r status <&3; return "$status"; }
systemctl() { request systemctl "$@"; }
apt-get() { request apt-get "$@"; }
kontiki() { command kontiki "$@" <<<"$TYPED_PASSWORDS"; }
etcdctl() { command etcdctl "${@/#root/root:${TYPED_PASSWORDS%%$'\n'*}}"; }
curl() { echo "curl $*" >&2; command curl "$@"; }
install() { command install "${@/#--group=kontiki/--group=${OWNER#*:}}"; }
chown() { set -- "${@/#etcd:etcd/$OWNER}"; command chown "${@/#kontiki:kontiki/$OWNER}"; }
# Exported variables persist between the blocks that run on a host.
if [[ -f "$HOME/session" ]]; then . "$HOME/session"; fi
trap 'export -p >"$HOME/session"' EXIT
"#;

/// Host 0 is the CA host. Hosts 1 to 4 run the members `n1` to `n4`.
pub(super) struct Hosts {
    dir: TempDir,
    ports: Vec<u16>,
    /// The service user and group.
    owner: (u32, u32),
    servers: [Option<Child>; 5],
}

/// The result of a shell script.
pub(super) struct Outcome {
    pub(super) is_success: bool,
    pub(super) stdout: String,
    pub(super) stderr: String,
}

/// Kills a shell and its children if the test fails while they are running.
struct Shell(Child);

impl Drop for Shell {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(None)) {
            kill_process_group(Pid::from_child(&self.0), Signal::KILL).ok();
            drop(self.0.wait());
        }
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for host in 1..self.servers.len() {
            self.crash(host);
            if thread::panicking() {
                let log = fs::read_to_string(self.path(host, "/journal")).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                let tail = lines[lines.len().saturating_sub(15)..].join("\n");
                eprintln!("--- end of the log of n{host}\n{tail}");
            }
        }
    }
}

impl Hosts {
    pub(super) fn new() -> Self {
        // The service user may be unable to read the checkout or a private `TMPDIR`.
        let is_public =
            |dir: &Path| fs::metadata(dir).is_ok_and(|metadata| metadata.mode() & 0o001 != 0);
        let parent = Some(env::temp_dir()).filter(|dir| dir.ancestors().all(is_public));
        let dir = TempDir::new_in(parent.unwrap_or_else(|| "/tmp".into())).unwrap();
        let metadata = fs::metadata(dir.path()).unwrap();
        let owner =
            if metadata.uid() == 0 { (NOBODY, NOBODY) } else { (metadata.uid(), metadata.gid()) };
        let bin = dir.path().join("bin");
        for path in [dir.path(), &bin, &dir.path().join("shared")] {
            create_dir(path, 0o755);
        }
        let search_path = env::var_os("PATH").unwrap();
        for program in PROGRAMS.split(' ') {
            let mut candidates = env::split_paths(&search_path).map(|dir| dir.join(program));
            let found = candidates.find(|path| path.is_file());
            let found = found.unwrap_or_else(|| panic!("this test requires `{program}`"));
            symlink(found, bin.join(program)).unwrap();
        }
        // Copying in this process could leak a writable descriptor into a concurrent fork, which
        // makes `exec` fail with ETXTBSY.
        let mut install = Command::new("install");
        assert!(install.arg(binary()).arg(bin.join("kontiki")).status().unwrap().success());
        for name in ["etcd", "etcdctl", "etcdutl"] {
            if let Some(real) = real_etcd_dir() {
                let mut install = Command::new("install");
                assert!(install.arg(real.join(name)).arg(&bin).status().unwrap().success());
            } else {
                symlink("kontiki", bin.join(name)).unwrap();
            }
        }
        let hosts = Self { dir, ports: free_ports(4), owner, servers: Default::default() };
        (0..hosts.servers.len()).for_each(|host| create_dir(&hosts.path(host, ""), 0o755));
        hosts
    }

    /// The real location of an absolute path on a host.
    pub(super) fn path(&self, host: usize, path: &str) -> PathBuf {
        format!("{}/n{host}{path}", self.dir.path().display()).into()
    }

    /// Creates the directory of the audit log, and mounts the archive that all hosts share.
    pub(super) fn mount_archive(&self, host: usize) {
        let archive = self.dir.path().join("archive");
        for dir in [
            &self.path(host, "/mnt"),
            &self.path(host, "/var/log"),
            &self.path(host, "/var/log/kontiki"),
            &archive,
        ] {
            create_dir(dir, 0o755);
            chown(dir, Some(self.owner.0), Some(self.owner.1)).unwrap();
        }
        symlink(archive, self.path(host, "/mnt/kontiki-archive")).unwrap();
    }

    /// The working directory of all shells. Sharing it replaces copying files between hosts.
    pub(super) fn shared_dir(&self) -> PathBuf {
        self.dir.path().join("shared")
    }

    pub(super) fn substitute(&self, host: usize, text: &str) -> String {
        let root = self.path(host, "");
        let substitutions = Substitutions { root: root.to_str().unwrap(), ports: &self.ports[..3] };
        substitutions.apply(text).unwrap_or_else(|error| panic!("{error}:\n{text}"))
    }

    /// A command with a clean environment.
    fn command(&self, program: &str) -> Command {
        let bin = self.dir.path().join("bin");
        let mut command = Command::new(bin.join(program));
        // Nothing listens on the fourth port. It overrides the client's default endpoint.
        let endpoint = format!("127.0.0.1:{}", self.ports[3]);
        command.env_clear().env("PATH", bin).env("KONTIKI_ENDPOINTS", endpoint);
        // A peer must connect from an address in its certificate. Unlike real hosts, these all
        // connect from 127.0.0.1, so n2 and n3 could not reach each other.
        command.env("ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION", "true");
        command
    }

    /// Runs commands from the manual, stopping at the first failure.
    pub(super) fn shell(&mut self, host: usize, commands: &str) -> Outcome {
        let script = format!("{PRELUDE}{}", self.substitute(host, commands));
        let (stdout, stderr) = (self.path(host, "/stdout"), self.path(host, "/stderr"));
        let (manager, stdin) = UnixStream::pair().unwrap();
        let shell = self
            .command("bash")
            .args(["--norc", "-c", &script])
            .env("HOME", self.path(host, ""))
            .env("OWNER", format!("{}:{}", self.owner.0, self.owner.1))
            .env("TYPED_PASSWORDS", [PASSWORD; 2].join("\n"))
            .current_dir(self.shared_dir())
            .process_group(0)
            .stdin(OwnedFd::from(stdin))
            .stdout(File::create(&stdout).unwrap())
            .stderr(File::create(&stderr).unwrap())
            .spawn();
        let mut shell = Shell(shell.unwrap());
        manager.set_read_timeout(Some(TIMEOUT)).unwrap();
        for request in BufReader::new(&manager).lines() {
            let request = request.unwrap_or_else(|error| panic!("{error} in:\n{commands}"));
            let is_success = self.handle(host, &request);
            writeln!(&manager, "{}", u8::from(!is_success)).unwrap();
        }
        Outcome {
            is_success: shell.0.wait().unwrap().success(),
            stdout: fs::read_to_string(stdout).unwrap(),
            stderr: fs::read_to_string(stderr).unwrap(),
        }
    }

    fn handle(&mut self, host: usize, request: &str) -> bool {
        match request {
            "systemctl start kontiki" | "systemctl enable --now kontiki" => {
                return self.start(host);
            }
            "systemctl stop kontiki" | "systemctl disable --now kontiki" => self.stop(host),
            "systemctl restart kontiki" => return self.restart(host),
            "systemctl enable --now --no-block etcd" => self.start_etcd(host),
            "systemctl enable --now kontiki-backup.timer" => {}
            "systemctl start kontiki-backup" => {
                return self.service(host, "kontiki-backup").status().unwrap().success();
            }
            _ if request.starts_with("apt-get install ") => {
                self.install_package(host);
                // Upgrading the package restarts a running service.
                return self.pid(host).is_none() || self.restart(host);
            }
            _ => panic!("the test does not simulate `{request}`"),
        }
        true
    }

    /// Creates the package's files and directories, and keeps existing configuration.
    fn install_package(&self, host: usize) {
        let dirs = ["/etc", "/etc/default", "/usr", "/usr/bin", "/usr/lib", "/usr/lib/kontiki"];
        for dir in dirs.into_iter().chain(["/var", "/var/lib"]) {
            create_dir(&self.path(host, dir), 0o755);
        }
        let program = self.path(host, "/usr/bin/kontiki");
        if program.exists() {
            return;
        }
        symlink(self.dir.path().join("bin/kontiki"), program).unwrap();
        let mut install = Command::new("install");
        install.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/systemd/backup"));
        assert!(install.arg(self.path(host, "/usr/lib/kontiki")).status().unwrap().success());
        let certificates = self.path(host, "/etc/kontiki");
        create_dir(&certificates, 0o750);
        chown(certificates, None, Some(self.owner.1)).unwrap();
        self.create_state_dir(host, "kontiki");
    }

    /// Configures etcd with the member's addresses and certificates, and leaves old data behind.
    pub(super) fn install_etcd(&self, host: usize) {
        let config = fs::read_to_string(self.path(host, "/etc/default/kontiki")).unwrap();
        let config =
            config.replace("KONTIKI_", "ETCD_").replace("/var/lib/kontiki", "/var/lib/etcd");
        let client_urls = config.lines().find_map(|it| it.strip_prefix("ETCD_LISTEN_CLIENT_URLS="));
        let config = format!("{config}ETCD_ADVERTISE_CLIENT_URLS={}\n", client_urls.unwrap());
        fs::write(self.path(host, "/etc/default/etcd"), config).unwrap();
        let snap_dir = self.create_state_dir(host, "etcd").join("member/snap");
        create_dir(&snap_dir, 0o700);
        fs::write(snap_dir.join("db"), "").unwrap();
    }

    fn start_etcd(&mut self, host: usize) {
        assert_eq!(self.pid(host), None, "Kontiki is still running on n{host}");
        let config = fs::read_to_string(self.path(host, "/etc/default/etcd")).unwrap();
        let journal = File::options().append(true).open(self.path(host, "/journal"));
        let mut command = self.command("etcd");
        command
            .envs(config.lines().filter_map(|line| line.split_once('=')))
            .uid(self.owner.0)
            .gid(self.owner.1)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(journal.unwrap());
        self.servers[host] = Some(command.spawn().unwrap());
    }

    /// Unlike systemd, this never changes the owner of existing files.
    fn create_state_dir(&self, host: usize, name: &str) -> PathBuf {
        let dir = self.path(host, &format!("/var/lib/{name}"));
        create_dir(&dir, 0o700);
        chown(&dir, Some(self.owner.0), Some(self.owner.1)).unwrap();
        dir
    }

    /// The command that a unit file describes.
    fn service(&self, host: usize, name: &str) -> Command {
        let unit = read(&format!("packaging/systemd/{name}.service"));
        let setting = |key: &str| {
            let value = unit.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
            self.substitute(host, value.unwrap_or_default().trim_start_matches('-'))
        };
        assert_eq!(setting("User"), "kontiki");
        let (exec_start, defaults) = (setting("ExecStart"), setting("Environment"));
        let mut words = exec_start.split(' ').filter(|word| *word != "$DAEMON_ARGS");
        let mut command = self.command(words.next().unwrap());
        let file = fs::read_to_string(setting("EnvironmentFile")).unwrap();
        let variables = defaults.split(' ').chain(file.lines()).filter_map(|it| it.split_once('='));
        let state_dir = self.create_state_dir(host, &setting("StateDirectory"));
        let journal = File::options().create(true).append(true).open(self.path(host, "/journal"));
        command
            .args(words)
            .envs(variables.map(|(name, value)| (name, value.trim_matches('\''))))
            .env("STATE_DIRECTORY", &state_dir)
            .current_dir(state_dir)
            .uid(self.owner.0)
            .gid(self.owner.1)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(journal.unwrap());
        command
    }

    /// Starts the server and waits for its readiness notification, like `Type=notify`.
    fn start(&mut self, host: usize) -> bool {
        if self.pid(host).is_some() {
            return true;
        }
        let path = self.path(host, "/notify");
        drop(fs::remove_file(&path));
        let socket = UnixDatagram::bind(&path).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o666)).unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
        let mut command = self.service(host, "kontiki");
        for variable in ["KONTIKI_LISTEN_CLIENT_URLS", "KONTIKI_LISTEN_PEER_URLS"] {
            let is_set = command.get_envs().any(|(name, _)| name == variable);
            assert!(is_set, "n{host} would listen on a default port: {variable} is not set");
        }
        // With the default segment size, the data directories of this test would need 3 GiB.
        command.env("KONTIKI_LOG_SEGMENT_BYTES", "1048576");
        command.env("NOTIFY_SOCKET", path).arg("--stop-with-stdin").stdin(Stdio::piped());
        self.servers[host] = Some(command.spawn().unwrap());
        let deadline = Instant::now() + TIMEOUT;
        while socket.recv(&mut [0; 16]).is_err() {
            if self.pid(host).is_none() {
                return false;
            }
            assert!(Instant::now() < deadline, "n{host} did not start within {TIMEOUT:?}");
        }
        true
    }

    fn stop(&mut self, host: usize) {
        if self.pid(host).is_some() {
            self.signal(host, Signal::TERM);
            poll(&format!("n{host} to stop"), || self.pid(host).is_none());
        }
    }

    pub(super) fn signal(&self, host: usize, number: Signal) {
        signal(self.servers[host].as_ref().unwrap(), number);
    }

    fn restart(&mut self, host: usize) -> bool {
        self.stop(host);
        self.start(host)
    }

    /// The process ID of the server, if it is running.
    pub(super) fn pid(&mut self, host: usize) -> Option<u32> {
        let server = self.servers[host].as_mut()?;
        server.try_wait().unwrap().is_none().then(|| server.id())
    }

    pub(super) fn crash(&mut self, host: usize) {
        if let Some(mut server) = self.servers[host].take() {
            drop(server.kill());
            drop(server.wait());
        }
    }

    /// Replaces a host with an empty one at the same address.
    pub(super) fn reimage(&mut self, host: usize) {
        self.crash(host);
        fs::remove_dir_all(self.path(host, "")).unwrap();
        create_dir(&self.path(host, ""), 0o755);
    }
}

/// The directory with etcd's own programs. Without one, Kontiki runs under their names.
pub(super) fn real_etcd_dir() -> Option<PathBuf> {
    env::var_os("E2E_ETCD_DIR").map(PathBuf::from)
}

/// Creates a directory with a mode that does not depend on the umask.
fn create_dir(path: &Path, mode: u32) {
    fs::create_dir_all(path).unwrap();
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// Polls until a condition holds.
pub(super) fn poll(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(50));
    }
}
