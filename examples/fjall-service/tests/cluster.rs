//! Three processes of the service, under load and faults.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    net::TcpListener,
    path::PathBuf,
    process::{Child, Command},
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use tempfile::TempDir;

const OLD: &str = "old.secret";
const NEW: &str = "new.secret";

struct Cluster {
    dir: TempDir,
    addresses: Vec<String>,
}

/// A process that is killed when this is dropped.
struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

fn eventually<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        assert!(start.elapsed() < Duration::from_secs(60), "timed out until {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

fn agent() -> ureq::Agent {
    let config =
        ureq::Agent::config_builder().proxy(None).timeout_global(Some(Duration::from_secs(10)));
    config.build().into()
}

impl Cluster {
    /// The ports are below the ephemeral range, so no connection takes one while its node is down.
    fn new(first_port: u16) -> Self {
        let candidates = (first_port..).map(|port| format!("127.0.0.1:{port}"));
        let addresses =
            candidates.filter(|address| TcpListener::bind(address).is_ok()).take(3).collect();
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(OLD), "0123456789abcdef0123456789abcdef\n").unwrap();
        fs::write(dir.path().join(NEW), "fedcba9876543210fedcba9876543210\n").unwrap();
        fs::write(dir.path().join("export"), "[\"imported\",\"from openraft\"]\nnull\n").unwrap();
        Self { dir, addresses }
    }

    fn data_dir(&self, node: usize) -> PathBuf {
        self.dir.path().join(node.to_string())
    }

    fn log(&self, node: usize) -> PathBuf {
        self.dir.path().join(format!("{node}.log"))
    }

    fn start(&self, node: usize, settings: &[(&str, &str)]) -> Node {
        let mut command = Command::new(env!("CARGO_BIN_EXE_fjall-service"));
        command
            .current_dir(&self.dir)
            .env("DATA_DIR", self.data_dir(node))
            .env("NAME", format!("node-{node}"));
        command.env("ADDRESS", &self.addresses[node]).env("SEEDS", self.addresses.join(","));
        command.env("SECRET_FILE", OLD).env("IMPORT_FILE", "export").envs(settings.iter().copied());
        command.stderr(File::options().create(true).append(true).open(self.log(node)).unwrap());
        Node(command.spawn().unwrap())
    }

    fn get(&self, agent: &ureq::Agent, node: usize, path: &str) -> Option<String> {
        let response = agent.get(format!("http://{}{path}", self.addresses[node])).call();
        response.ok()?.into_body().read_to_string().ok()
    }

    fn put(&self, agent: &ureq::Agent, node: usize, key: &str) -> bool {
        agent.put(format!("http://{}/keys/{key}", self.addresses[node])).send(key).is_ok()
    }

    /// Waits until each node serves reads, and knows all voters by the service's own IDs.
    fn until_complete(&self) {
        let expected = (0..3).map(|node| (format!("node-{node}"), self.addresses[node].clone()));
        let expected = serde_json::to_string(&BTreeMap::from_iter(expected)).unwrap();
        for node in 0..3 {
            let imported = eventually("reads work", || self.get(&agent(), node, "/keys/imported"));
            assert_eq!(imported, "from openraft");
            eventually("all are healthy", || self.get(&agent(), node, "/health"));
            eventually("all vote", || {
                self.get(&agent(), node, "/voters").filter(|voters| *voters == expected)
            });
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in (0..3).filter(|_| thread::panicking()) {
            eprintln!("node {node}:\n{}", fs::read_to_string(self.log(node)).unwrap_or_default());
        }
    }
}

/// Stops the writers, also after a failure.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[cfg(target_os = "linux")]
fn listening_sockets(Node(child): &Node) -> usize {
    let process = PathBuf::from(format!("/proc/{}", child.id()));
    let files = fs::read_dir(process.join("fd")).unwrap();
    let open: Vec<_> = files.filter_map(|file| fs::read_link(file.ok()?.path()).ok()).collect();
    let tables = ["net/tcp", "net/tcp6"]
        .map(|name| fs::read_to_string(process.join(name)).unwrap_or_default());
    let is_listening = |line: &&str| {
        let fields: Vec<_> = line.split_whitespace().collect();
        fields[3] == "0A" && open.contains(&format!("socket:[{}]", fields[9]).into())
    };
    tables.concat().lines().filter(is_listening).count()
}

#[test]
fn no_write_is_lost_to_kills_a_wiped_disk_or_a_rotation() {
    let cluster = &Cluster::new(19_400);
    let mut nodes: Vec<_> = (0..3).map(|node| Some(cluster.start(node, &[]))).collect();
    cluster.until_complete();
    #[cfg(target_os = "linux")]
    assert!(nodes.iter().flatten().all(|node| listening_sockets(node) == 1));

    let acknowledged = &Mutex::new(Vec::new());
    let is_done = &AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(is_done);
        for writer in 0..6 {
            scope.spawn(move || {
                let agent = agent();
                for number in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    let key = format!("{writer}-{number}");
                    if cluster.put(&agent, writer % 3, &key) {
                        acknowledged.lock().unwrap().push(key);
                    } else {
                        thread::sleep(Duration::from_millis(10));
                    }
                }
            });
        }
        let until_more_writes = || {
            let count = || acknowledged.lock().unwrap().len();
            let before = count();
            eventually("writes continue", || (before + 20 <= count()).then_some(()));
        };
        let mut restart = |node: usize, is_wiped: bool, settings: &[(&str, &str)]| {
            nodes[node] = None;
            until_more_writes();
            if is_wiped {
                fs::remove_dir_all(cluster.data_dir(node)).unwrap();
            }
            nodes[node] = Some(cluster.start(node, settings));
            cluster.until_complete();
            until_more_writes();
        };
        // The first seed must not import the file again.
        restart(0, true, &[]);
        for settings in [
            &[("SECRET_FILE", OLD), ("OTHER_SECRET_FILE", NEW)][..],
            &[("SECRET_FILE", NEW), ("OTHER_SECRET_FILE", OLD)],
            &[("SECRET_FILE", NEW)],
        ] {
            (0..3).for_each(|node| restart(node, false, settings));
        }
        restart(2, true, &[("SECRET_FILE", NEW)]);

        nodes.clear();
        // One node returns with the old secret, and both sides say so.
        nodes.extend(
            (0..3).map(|node| Some(cluster.start(node, &[("SECRET_FILE", [NEW, NEW, OLD][node])]))),
        );
        until_more_writes();
        for node in 0..3 {
            let log = || fs::read_to_string(cluster.log(node)).unwrap();
            eventually("the mismatch is logged", || log().contains("wrong secret").then_some(()));
            assert!(!log().contains("0123456789abcdef") && !log().contains("fedcba9876543210"));
        }
        nodes[2] = None;
        nodes[2] = Some(cluster.start(2, &[("SECRET_FILE", NEW)]));
        cluster.until_complete();
    });

    let acknowledged = &*acknowledged.lock().unwrap();
    println!("{} writes were acknowledged", acknowledged.len());
    thread::scope(|scope| {
        for node in 0..3 {
            scope.spawn(move || {
                let agent = agent();
                for key in acknowledged {
                    let value =
                        eventually(key, || cluster.get(&agent, node, &format!("/keys/{key}")));
                    assert_eq!(value, *key);
                }
            });
        }
    });
}

#[test]
fn a_scheduled_backup_restores_a_new_cluster() {
    let cluster = Cluster::new(19_450);
    let nodes: Vec<_> = (0..3).map(|node| cluster.start(node, &[])).collect();
    eventually("a write succeeds", || cluster.put(&agent(), 1, "later").then_some(()));
    cluster.until_complete();
    drop(nodes);

    let nodes: Vec<_> =
        (0..3).map(|node| cluster.start(node, &[("BACKUP_SECONDS", "1")])).collect();
    let backup = cluster.dir.path().join("saved");
    eventually("a backup exists", || {
        let files =
            (0..3).filter_map(|node| fs::read_dir(cluster.data_dir(node).join("backups")).ok());
        let mut paths = files.flatten().map(|file| file.unwrap().path());
        fs::copy(paths.find(|path| path.extension().is_some())?, &backup).ok()
    });
    drop(nodes);

    (0..3).for_each(|node| fs::remove_dir_all(cluster.data_dir(node)).unwrap());
    let _nodes: Vec<_> =
        (0..3).map(|node| cluster.start(node, &[("RESTORE_FILE", "saved")])).collect();
    cluster.until_complete();
    assert_eq!(cluster.get(&agent(), 2, "/keys/later").as_deref(), Some("later"));
}
