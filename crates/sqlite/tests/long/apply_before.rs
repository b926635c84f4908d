//! Runs the manual's procedure for an entry that stops every node, on three processes under load.
//!
//! Each node is a copy of this test program. `PRAGMA max_page_count` stands in for a small disk: SQLite
//! returns the same error, but the file system keeps space for the log and the backup.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fmt,
    fs::{self, File},
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    process::{self, Command, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use kontiki::remote::{Admin, Overview};
use kontiki_http::{Access, admin_router, router};
use kontiki_sqlite::{
    Db,
    rusqlite::{self, Connection, functions::FunctionFlags},
    sql::{Remote, Sql},
};
use kontiki_test_support::{Process, free_ports, wait_until_free};
use tempfile::TempDir;
use tokio::task::JoinSet;
use tracing::{Event, Level, Metadata, field::Field, span};

use crate::app::{soon, until};

const SCHEMA: &str = "
    CREATE TABLE notes (id INTEGER PRIMARY KEY);
    CREATE TABLE results (value);
    CREATE VIEW endless AS WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n)
        SELECT x FROM n";
const INSERT: &str = "INSERT INTO notes VALUES (?)";

// These pass their rehearsal, as if the data changed afterwards.
const HANG: &str = "INSERT INTO results SELECT max(slowly(x))
    FROM (SELECT x FROM endless LIMIT iif(is_repeated(random()), -1, 1))";
const FULL_DISK: &str = "INSERT INTO results SELECT zeroblob(100000) FROM notes a, notes b
    LIMIT iif(is_repeated(random()), -1, 1)";
const ABORT: &str = "INSERT INTO results SELECT crash() WHERE is_repeated(random())";

/// Makes the program a node. It holds the HTTP port, the peer port, and the ports of the seeds.
const NODE_PORTS: &str = "KONTIKI_TEST_NODE_PORTS";
const FAILED_STARTS_MAX: usize = 10;
const TOKEN: &str = "secret";

#[tokio::test]
async fn a_hang() {
    match env::var(NODE_PORTS) {
        Ok(ports) => run_node(&ports).await,
        Err(_) => recover_from(HANG, 3).await,
    }
}

#[tokio::test]
async fn a_hang_with_a_member_down() {
    recover_from(HANG, 2).await;
}

#[tokio::test]
async fn a_full_disk() {
    recover_from(FULL_DISK, 3).await;
}

#[tokio::test]
async fn a_full_disk_with_a_member_down() {
    recover_from(FULL_DISK, 2).await;
}

#[tokio::test]
async fn an_abort() {
    recover_from(ABORT, 3).await;
}

#[tokio::test]
async fn an_abort_with_a_member_down() {
    recover_from(ABORT, 2).await;
}

/// Stops the cluster with `statement` while `running` members are up, and follows the procedure.
async fn recover_from(statement: &'static str, running: usize) {
    let mut cluster = Cluster::new();
    (0..3).for_each(|at| cluster.start(at, 3, None));
    let acknowledged = Arc::new(Mutex::new(BTreeSet::new()));
    let mut clients = JoinSet::new();
    for writer in 0..8_i64 {
        let db = cluster.connect(0..3);
        let acknowledged = Arc::clone(&acknowledged);
        clients.spawn(async move {
            for id in (writer..).step_by(8) {
                if db.execute(INSERT, [id]).await.is_ok() {
                    acknowledged.lock().unwrap().insert(id);
                }
            }
        });
    }
    let count = || acknowledged.lock().unwrap().len();
    until(async || 200 <= count()).await;
    cluster.nodes.retain(|at, _| *at < running);
    let before = count();
    until(async || before + 200 <= count()).await;
    let db = cluster.connect(0..running);
    clients.spawn(async move { drop(db.execute(statement, ()).await) });
    until(async || (0..running).any(|at| cluster.has_exited(at) || cluster.has_failed(at))).await;

    // Step 1: restart the members until each one that fails has named the entry.
    let limit = find_entry(&mut cluster, running).await;

    // Steps 2 to 4: set the limit, check the applied indexes, and take a backup.
    cluster.nodes.clear();
    (0..running).for_each(|at| cluster.start(at, 3, Some(limit)));
    until(async || {
        let members = cluster.overview(0).await.members;
        members.iter().filter(|member| member.applied == Some(limit - 1)).count() == running
    })
    .await;
    let old_id = cluster.overview(0).await.cluster;
    let backup = cluster.download(0);
    assert_eq!(kontiki::backup::verify(&backup[..]).unwrap().last.index.get(), limit - 1);
    assert!(cluster.log(0).contains("all entries below `apply_before` are applied"));
    let (diagnosis, _) = statement.split_once('(').unwrap();
    let is_named =
        |line: &str| line.contains("`apply_before` excludes") && line.contains(diagnosis);
    until(async || cluster.log(0).lines().any(is_named)).await;
    assert!(running == 3 || cluster.log(0).contains("has not reported its applied index"));

    // Step 5: restore it, with the running members as seeds.
    cluster.nodes.clear();
    clients.shutdown().await;
    for at in 0..running {
        let dir = cluster.dir.path().join(at.to_string());
        fs::rename(dir.join("data"), dir.join("old")).unwrap();
        fs::write(dir.join("backup"), &backup).unwrap();
        cluster.start(at, running, None);
    }
    if running < 3 {
        cluster.start(2, 3, None);
        assert_eq!(cluster.overview(2).await.cluster, old_id);
    }
    let acknowledged = acknowledged.lock().unwrap().clone();
    for at in 0..running {
        let db = cluster.connect(at..at + 1);
        let ids = soon(db.query::<i64>("SELECT id FROM notes", ())).await.unwrap();
        let ids = BTreeSet::from_iter(ids);
        let lost: Vec<_> = acknowledged.difference(&ids).collect();
        assert!(lost.is_empty(), "member {at} lacks {lost:?}");
        assert_eq!(db.query_one::<i64>("SELECT count(*) FROM results", ()).await.unwrap(), 0);
        db.execute(INSERT, [None::<i64>]).await.unwrap();
        assert_ne!(cluster.overview(at).await.cluster, old_id);
    }
}

async fn find_entry(cluster: &mut Cluster, running: usize) -> u64 {
    (0..running).for_each(|at| cluster.start(at, 3, None));
    let mut named = BTreeMap::new();
    let mut failed_starts = 0;
    until(async || {
        for at in 0..running {
            let has_exited = cluster.has_exited(at);
            let entry = named_entry(&cluster.log(at), has_exited);
            named.extend(entry.map(|index| (at, index)));
            if has_exited {
                failed_starts += usize::from(entry.is_some());
                cluster.start(at, 3, None);
            }
        }
        // A member does not fail if its peers exit before it learns that the entry is committed.
        named.len() == running || FAILED_STARTS_MAX <= failed_starts
    })
    .await;
    let limit = *named.values().next().unwrap();
    assert!(named.values().all(|index| *index == limit), "{named:?}");
    limit
}

/// Returns the entry that a node's log blames.
fn named_entry(log: &str, has_exited: bool) -> Option<u64> {
    let is_failure = |line: &&str| line.contains("this entry has failed or has not finished");
    let last_replayed = log.lines().rfind(|line| line.contains("replaying"));
    let last_replayed = last_replayed.filter(|line| has_exited && line.contains("an entry"));
    let (_, index) = log.lines().find(is_failure).or(last_replayed)?.split_once("index=")?;
    index.split_once(' ')?.0.parse().ok()
}

struct Cluster {
    /// Dropped before the directory.
    nodes: BTreeMap<usize, Process>,
    /// The three HTTP ports, and the three peer ports.
    ports: Vec<u16>,
    dir: TempDir,
}

impl Cluster {
    fn new() -> Self {
        Self { nodes: BTreeMap::new(), ports: free_ports(6), dir: tempfile::tempdir().unwrap() }
    }

    /// Kills node `at` if it runs, and starts it with the first `seeds` nodes as its seeds.
    fn start(&mut self, at: usize, seeds: usize, limit: Option<u64>) {
        self.nodes.remove(&at);
        let own = [self.ports[at], self.ports[3 + at]];
        own.into_iter().for_each(wait_until_free);
        let ports: Vec<_> =
            own.iter().chain(&self.ports[3..3 + seeds]).map(u16::to_string).collect();
        let dir = self.dir.path().join(at.to_string());
        fs::create_dir_all(&dir).unwrap();
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", "apply_before::a_hang", "--nocapture"]).current_dir(&dir);
        command.env(NODE_PORTS, ports.join(" "));
        command
            .env("KONTIKI_APPLY_BEFORE", limit.map(|index| index.to_string()).unwrap_or_default());
        let log = File::create(dir.join("log")).unwrap();
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log);
        self.nodes.insert(at, Process::start(&mut command));
    }

    /// The messages of the node's latest run.
    fn log(&self, at: usize) -> String {
        fs::read_to_string(self.dir.path().join(format!("{at}/log"))).unwrap()
    }

    fn has_exited(&mut self, at: usize) -> bool {
        self.nodes.get_mut(&at).unwrap().try_wait().unwrap().is_some()
    }

    fn has_failed(&self, at: usize) -> bool {
        self.log(at).contains("has failed or has not finished")
    }

    fn client(&self, nodes: std::ops::Range<usize>) -> kontiki_http::ClientBuilder {
        let urls = self.ports[nodes].iter().map(|port| format!("http://127.0.0.1:{port}"));
        kontiki_http::connect(urls).bearer(TOKEN)
    }

    fn connect(&self, nodes: std::ops::Range<usize>) -> Db<(), Remote<(), kontiki_http::Http>> {
        Db::remote(self.client(nodes).build::<Sql<()>>().unwrap())
    }

    async fn overview(&self, at: usize) -> Overview {
        self.client(at..at + 1).build::<Admin>().unwrap().overview().await.unwrap()
    }

    /// Takes a backup through the admin route.
    fn download(&self, at: usize) -> Vec<u8> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.ports[at])).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(2 * 60))).unwrap();
        let headers = format!("Host: localhost\r\nAuthorization: Bearer {TOKEN}");
        write!(stream, "POST /kontiki/backup HTTP/1.1\r\n{headers}\r\n\r\n").unwrap();
        let mut response = BufReader::new(stream);
        let mut status = String::new();
        response.read_line(&mut status).unwrap();
        assert!(status.contains("200"), "{status}");
        let mut backup = Vec::new();
        loop {
            // An empty line ends the headers and each chunk. The length of the next chunk follows.
            let mut lines =
                (&mut response).lines().map(Result::unwrap).skip_while(|line| !line.is_empty());
            let length = u64::from_str_radix(&lines.nth(1).unwrap(), 16).unwrap();
            if (&mut response).take(length).read_to_end(&mut backup).unwrap() == 0 {
                return backup;
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if thread::panicking() {
            for at in self.nodes.keys() {
                drop(writeln!(io::stderr(), "node {at}:\n{}", self.log(*at)));
            }
        }
    }
}

/// Serves a database in the current directory, and restores the file `backup` if that exists.
async fn run_node(ports: &str) {
    // The pipe closes if the test is killed.
    thread::spawn(|| {
        drop(io::copy(&mut io::stdin(), &mut io::sink()));
        process::exit(1)
    });
    tracing::subscriber::set_global_default(Stderr).unwrap();
    let addresses: Vec<_> = ports.split(' ').map(|port| format!("127.0.0.1:{port}")).collect();
    let mut node = Db::builder("data", &addresses[1], &addresses[2..]);
    if fs::exists("backup").unwrap() {
        node = node.restore("backup");
    }
    let db = node.migrations([SCHEMA]).connection(set_up).start().await.unwrap();
    let clients = router(db.raft().clone(), Access::bearer(TOKEN));
    let operators = admin_router(db.raft().clone(), Access::bearer(TOKEN));
    tokio::select! {
        result = kontiki_http::serve(&addresses[0], clients.merge(operators)) => result.unwrap(),
        error = db.stopped() => panic!("{}", kontiki::with_causes(&error)),
    }
}

fn set_up(db: &Connection) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC;
    // It keeps the endless statement from taking the CPU time of other tests.
    db.create_scalar_function("slowly", 1, flags, |call| {
        thread::sleep(Duration::from_millis(1));
        call.get::<i64>(0)
    })?;
    db.create_scalar_function("crash", 0, flags, |_| -> rusqlite::Result<i64> {
        process::abort()
    })?;
    // The rehearsal has the same random numbers as the entry. All nodes share the parent directory.
    db.create_scalar_function("is_repeated", 1, FunctionFlags::SQLITE_UTF8, |call| {
        Ok(File::create_new(format!("../seen{}", call.get::<i64>(0)?)).is_err())
    })?;
    db.pragma_update(None, "max_page_count", 2000)
}

/// Writes each message as an unbuffered line.
struct Stderr;

impl tracing::Subscriber for Stderr {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::INFO
    }

    fn event(&self, event: &Event<'_>) {
        let mut fields = Vec::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            fields.push(format!("{field}={value:?} "));
        });
        io::stderr().write_all((fields.concat() + "\n").as_bytes()).unwrap();
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
