//! Runs the ledger example as processes, and operates them with `kontiki admin`.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::PathBuf,
    process::{Command, Output},
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use kontiki_test_support::{Process, binary, example, free_ports, raw, wait_until_free};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

pub(super) const SEEDS: [usize; 3] = [0, 1, 2];
pub(super) const OTHERS: [usize; 3] = [3, 4, 5];

const WAIT_LIMIT: Duration = Duration::from_secs(300);

/// Most attempts start a process, so shorter intervals would starve the nodes.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
const INTERVAL_MAX: Duration = Duration::from_secs(2);

/// One cluster runs at a time. On a small machine, several would keep timing out each other's leaders.
static MACHINE: Mutex<()> = Mutex::new(());

#[track_caller]
pub(super) fn until<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        assert!(start.elapsed() < WAIT_LIMIT, "timed out waiting for {what}");
        thread::sleep((start.elapsed() / 10).clamp(INTERVAL_MIN, INTERVAL_MAX));
    }
}

/// Up to six nodes, each of which is named by its position in `ports`.
pub(super) struct Cluster {
    // Declared first, so that the processes end before their directory is removed.
    running: BTreeMap<usize, Process>,
    dir: TempDir,
    ports: Vec<u16>,
    /// The variables of all nodes that start from now on, as under an orchestrator.
    env: Vec<(String, String)>,
    _machine: MutexGuard<'static, ()>,
}

impl Cluster {
    /// Starts the seeds, and waits until they serve.
    pub(super) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("cluster.secret"), "0123456789abcdef".repeat(4)).unwrap();
        fs::write(dir.path().join("admin.token"), "token\n").unwrap();
        let mut cluster = Self {
            running: BTreeMap::new(),
            dir,
            ports: free_ports(6),
            env: Vec::new(),
            _machine: MACHINE.lock().unwrap_or_else(PoisonError::into_inner),
        };
        cluster.start(&SEEDS);
        cluster.settle(&SEEDS, &[]);
        cluster
    }

    pub(super) fn address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", self.ports[node])
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        (0..self.ports.len()).map(|node| self.address(node)).collect()
    }

    pub(super) fn running_addresses(&self) -> Vec<String> {
        self.running.keys().map(|&node| self.address(node)).collect()
    }

    pub(super) fn data_dir(&self, node: usize) -> PathBuf {
        self.dir.path().join(format!("data-{node}"))
    }

    fn log_file(&self, node: usize) -> PathBuf {
        self.dir.path().join(format!("{node}.log"))
    }

    pub(super) fn wait_for_log(&self, node: usize, text: &str) {
        let has_text = || fs::read_to_string(self.log_file(node)).unwrap().contains(text);
        until(&format!("`{text}` in the log of node {node}"), || has_text().then_some(()));
    }

    /// `assignment` is `NAME=VALUE`.
    pub(super) fn set(&mut self, assignment: &str) {
        let (name, value) = assignment.split_once('=').unwrap();
        self.env.push((name.to_owned(), value.to_owned()));
    }

    pub(super) fn start(&mut self, nodes: &[usize]) {
        for &node in nodes {
            let log = File::options().create(true).append(true).open(self.log_file(node)).unwrap();
            let mut command = example("ledger");
            command.arg(self.data_dir(node)).arg(self.address(node));
            command.args(SEEDS.map(|seed| self.address(seed)));
            command.current_dir(&self.dir).envs(self.env.clone()).stderr(log);
            wait_until_free(self.ports[node]);
            assert!(self.running.insert(node, Process::start(&mut command)).is_none());
        }
    }

    /// Sends SIGTERM to all of `nodes` at once, and waits until they have exited without an error.
    pub(super) fn terminate(&mut self, nodes: &[usize]) {
        for node in nodes {
            // The handler is installed before the port opens.
            until("the port", || raw::try_get(self.address(*node), "/livez").ok());
            kill_process(Pid::from_child(&self.running[node]), Signal::TERM).unwrap();
        }
        for node in nodes {
            let mut process = self.running.remove(node).unwrap();
            let status = until("a node to exit", || process.try_wait().unwrap());
            assert!(status.success(), "node {node} has ended with {status}");
        }
    }

    /// Kills the nodes, and deletes their data.
    pub(super) fn destroy(&mut self, nodes: &[usize]) {
        for &node in nodes {
            self.running.remove(&node);
            fs::remove_dir_all(self.data_dir(node)).unwrap();
        }
    }

    /// Runs `kontiki admin` with the running nodes as its endpoints.
    pub(super) fn try_admin(&self, arguments: &str) -> Output {
        let mut command = Command::new(binary());
        command.current_dir(&self.dir).arg("admin").args(arguments.split(' '));
        command.args(["--token-file=admin.token", "--command-timeout=300s"]);
        command.env("KONTIKI_ADMIN_ENDPOINTS", self.running_addresses().join(","));
        command.output().unwrap()
    }

    /// Waits until the cluster can serve a command, which needs a leader, and returns its output.
    #[track_caller]
    #[expect(clippy::print_stderr, reason = "a failure includes the errors of the command")]
    pub(super) fn admin(&self, arguments: &str) -> String {
        until(arguments, || {
            let Output { status, stdout, stderr } = self.try_admin(arguments);
            eprintln!("{arguments}: {status} {}", String::from_utf8_lossy(&stderr));
            status.success().then(|| String::from_utf8(stdout).unwrap())
        })
    }

    /// Returns the status of each running node, if all of them respond.
    fn statuses(&self) -> Option<Vec<Value>> {
        let output: Value =
            serde_json::from_slice(&self.try_admin("status -w json").stdout).ok()?;
        let endpoints = output["endpoints"].as_array().unwrap().iter();
        endpoints.map(|each| Some(each["status"].clone()).filter(Value::is_object)).collect()
    }

    /// Returns the ID of a running node, as in `n2`.
    pub(super) fn id(&self, node: usize) -> String {
        let position = self.running.keys().position(|&running| running == node).unwrap();
        format!("n{}", until("the status", || self.statuses())[position]["id"])
    }

    /// Waits until each running node is ready, and reports exactly these members.
    #[track_caller]
    pub(super) fn settle(&mut self, voters: &[usize], learners: &[usize]) {
        let voters = voters.iter().map(|&node| (self.address(node), true));
        let mut expected = Vec::from_iter(learners.iter().map(|&node| (self.address(node), false)));
        expected.extend(voters);
        expected.sort();
        until(&format!("these members, and whether they vote: {expected:?}"), || {
            for (node, process) in &mut self.running {
                assert_eq!(process.try_wait().unwrap(), None, "node {node} has exited");
            }
            let is_settled = |status: &Value| {
                // A node that replaces a voter at the same address first sees only that voter.
                let mut members = status["members"].as_array().unwrap().iter();
                members_of(status) == expected && members.any(|own| own["id"] == status["id"])
            };
            let is_ready = |address: &String| {
                raw::try_get(address, "/readyz").is_ok_and(|reply| reply.contains(" 200 "))
            };
            let is_done = self.running_addresses().iter().all(is_ready)
                && self.statuses()?.iter().all(is_settled);
            is_done.then_some(())
        });
    }

    /// Waits until the cluster has promoted one of `candidates`, and returns it.
    pub(super) fn promoted(&self, candidates: &[usize]) -> usize {
        until("a promotion", || {
            // A promotion that some node lacks may still be overwritten.
            let views = Vec::from_iter(self.statuses()?.iter().map(members_of));
            let is_voter =
                |node| views.iter().all(|view| view.contains(&(self.address(node), true)));
            candidates.iter().copied().find(|&node| is_voter(node))
        })
    }
}

/// Returns the address of each member, and whether it votes.
fn members_of(status: &Value) -> Vec<(String, bool)> {
    let members = status["members"].as_array().unwrap().iter().map(|member| {
        (member["address"].as_str().unwrap().to_owned(), member["is_voter"].as_bool().unwrap())
    });
    let mut members = Vec::from_iter(members);
    members.sort();
    members
}

impl Drop for Cluster {
    #[expect(clippy::print_stderr, reason = "a failure includes the logs of the nodes")]
    fn drop(&mut self) {
        for node in (0..self.ports.len()).filter(|_| thread::panicking()) {
            let log = fs::read_to_string(self.log_file(node)).unwrap_or_default();
            eprintln!("--- node {node} at {}\n{log}", self.address(node));
        }
    }
}
