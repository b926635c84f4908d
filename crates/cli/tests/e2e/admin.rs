//! `kontiki admin` operates applications that run in the test's process.

use std::{
    fs,
    process::{Output, Stdio},
    time::Duration,
};

use futures_util::future::join_all;
use kontiki::{Application, Context, Raft, StateMachine, Typed};
use kontiki_http::{
    Access,
    axum::{Router, body::Body, routing::post},
};
use kontiki_sqlite::{Db, rusqlite::Connection};
use kontiki_test_support::eventually;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{net::TcpStream, process::Command};

use crate::servers::{binary, directory, free_ports, run, shared};

const WAIT_LIMIT: Duration = Duration::from_secs(180);

/// A table name and a context that would clear the terminal.
const HOSTILE: &str = "a\u{1b}[2J";

/// The directory in which the commands run, and their endpoints.
struct Operator {
    dir: TempDir,
    urls: Vec<String>,
}

impl Operator {
    fn new() -> Self {
        Self { dir: directory(), urls: Vec::new() }
    }

    async fn serve(&mut self, router: Router) {
        let address = address();
        tokio::spawn(kontiki_http::serve(address.clone(), router));
        let connect = async || TcpStream::connect(&address).await.ok();
        eventually("the port is open", WAIT_LIMIT, connect).await;
        self.urls.push(address);
    }

    async fn watch<S: StateMachine>(&mut self, raft: &Raft<S>) {
        self.serve(kontiki_http::admin_router(raft.clone(), Access::bearer("token"))).await;
    }

    /// Starts the nodes n1 to n`size`, with one row.
    async fn start(&mut self, size: usize) -> Vec<Db> {
        let mut seeds: Vec<String> = (0..size).map(|_| address()).collect();
        seeds.sort();
        let schema =
            format!("CREATE TABLE \"{HOSTILE}\" (a); INSERT INTO \"{HOSTILE}\" VALUES (1)");
        let nodes = seeds.iter().zip(1..).map(|(seed, id)| {
            let node = Db::builder(self.dir.path().join(format!("n{id}")), seed, &seeds);
            let node = node.migrations([&schema]);
            node.start_with(move |node| node.context(format!("{HOSTILE}{id}")))
        });
        let nodes: Vec<Db> = join_all(nodes).await.into_iter().map(Result::unwrap).collect();
        for node in &nodes {
            let read =
                async || node.query::<i64>(&format!("SELECT * FROM \"{HOSTILE}\""), ()).await;
            eventually("the node serves", WAIT_LIMIT, async || read().await.ok()).await;
            self.watch(node.raft()).await;
        }
        nodes
    }

    async fn output(&self, line: &str) -> Output {
        let mut command = Command::new(binary());
        command.args(line.split(' ')).current_dir(self.dir.path()).stdin(Stdio::null()).env_clear();
        if line.starts_with("admin") && !line.contains("--command-timeout") {
            command.args(["--command-timeout", "60s"]);
        }
        command.env("KONTIKI_ADMIN_ENDPOINTS", self.urls.join(","));
        let output = command.env("KONTIKI_ADMIN_TOKEN", "token").output().await.unwrap();
        assert!(!output.stdout.contains(&0x1b) && !output.stderr.contains(&0x1b), "{output:?}");
        output
    }

    /// Repeats a command until it exits with `code` and prints `text`, as an operator would during an
    /// election. Returns its standard output.
    async fn until(&self, line: &str, code: i32, text: &str) -> String {
        eventually(&format!("`{line}` prints {text:?}"), WAIT_LIMIT, async || {
            let output = self.output(line).await;
            let stdout = String::from_utf8(output.stdout).unwrap();
            let all = format!("{stdout}{}", String::from_utf8_lossy(&output.stderr));
            (output.status.code() == Some(code) && all.contains(text)).then_some(stdout)
        })
        .await
    }

    async fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.until(&format!("{line} -w json"), 0, "{").await).unwrap()
    }

    #[track_caller]
    fn assert_fails(output: &Output, code: i32, text: &str) {
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(code) && stderr.contains(text), "{output:?}");
    }

    fn files(&self) -> Vec<String> {
        let entries = fs::read_dir(self.dir.path()).unwrap().map(Result::unwrap);
        let files = entries.filter(|entry| entry.path().is_file());
        files.map(|entry| entry.file_name().into_string().unwrap()).collect()
    }
}

fn address() -> String {
    format!("127.0.0.1:{}", free_ports(1)[0])
}

#[test]
fn status_follows_a_transfer_a_removal_and_the_loss_of_the_quorum() {
    let _shared = shared();
    run(async {
        let mut operator = Operator::new();
        let mut nodes = operator.start(3).await;
        operator.until("admin status", 0, "Failures tolerated: 1 of 1").await;
        operator.until("admin status -w table", 0, "| a\\x1b[2J3 |").await;
        operator.until("admin transfer n2", 0, "n2 is the leader.").await;
        let status = operator.json("admin status").await;
        assert_eq!(status["endpoints"][1]["status"]["id"], 2);
        assert_eq!(status["endpoints"][1]["status"]["version"], 1);
        operator.until("admin members remove n9", 1, "cannot remove n9").await;
        assert_eq!(operator.json("admin members remove 3").await, json!({"removed": 3}));
        operator.until("admin status", 0, "Failures tolerated: 0 of 0").await;

        // A graceful stop of one of two voters leaves no quorum.
        nodes.remove(0).shutdown().await.unwrap();
        let setting = format!("KONTIKI_REBUILD={:016x}:n2", nodes[0].raft().identity().cluster);
        let text = operator.until("admin status", 0, &setting).await;
        let last = nodes[0].raft().status().await.unwrap().last;
        assert!(text.contains(&format!(" {last} ")) && text.contains("is unreachable"), "{text}");
        assert!(text.contains(&format!("No status from http://{}", operator.urls[0])), "{text}");
    });
}

#[test]
fn a_wrong_copy_is_found_exported_and_repaired() {
    let _shared = shared();
    run(async {
        // Two copies have no majority that would repair one of them.
        let mut operator = Operator::new();
        let _nodes = operator.start(2).await;
        operator.until("admin compare", 0, "All copies are equal").await;
        let open = |name: &str| Connection::open(operator.dir.path().join(name)).unwrap();
        open("n2/data.sqlite").execute_batch(&format!("UPDATE \"{HOSTILE}\" SET a = 2")).unwrap();
        let difference = "differs in the rows of the table a\\x1b[2J";
        operator.until("admin compare", 1, difference).await;
        operator.until("admin status", 0, "differs in the rows").await;

        let value = |name: &str| -> i64 {
            let tables = "SELECT group_concat(name) FROM sqlite_schema";
            assert_eq!(open(name).query_one(tables, [], |row| row.get(0)), Ok(HOSTILE.to_owned()));
            open(name)
                .query_one(&format!("SELECT a FROM \"{HOSTILE}\""), [], |row| row.get(0))
                .unwrap()
        };
        let exported = operator.json("admin export wrong --member n2").await;
        assert_eq!(exported, json!({"file": "wrong", "version": 1}));
        assert_eq!(value("wrong"), 2);
        Operator::assert_fails(&operator.output("admin export wrong").await, 1, "already exists");

        Operator::assert_fails(&operator.output("admin repair n7").await, 1, "responds as n7");
        operator.until("admin transfer n1", 0, "").await;
        operator.until("admin repair n2", 0, "Replaced the database of n2").await;
        assert_eq!(operator.json("admin compare").await["is_equal"], true);
        operator.until("admin export right --member n2", 0, "at schema version 1").await;
        assert_eq!(value("right"), 1);
    });
}

#[test]
fn a_backup_is_saved_by_any_node_and_verified_without_one() {
    let _shared = shared();
    run(async {
        let mut operator = Operator::new();
        operator.urls.push(address()); // nothing listens there
        let _nodes = operator.start(1).await;
        let saved = operator.json("admin backup file").await;
        let path = operator.dir.path().canonicalize().unwrap().join("file");
        let bytes = fs::read(&path).unwrap();
        let digest = ring::digest::digest(&ring::digest::SHA256, &bytes);
        let checksum = data_encoding::HEXLOWER.encode(digest.as_ref());
        assert_eq!(saved["restore"], format!("{}@sha256:{checksum}", path.display()));
        assert_eq!(operator.files(), ["file"]);

        let other = operator.dir.path().join("app.db");
        fs::write(&other, "SQLite format 3\0, and its rows").unwrap();
        Operator::assert_fails(&operator.output("admin backup app.db").await, 1, "already exists");
        fs::remove_file(other).unwrap();

        operator.urls.clear();
        assert_eq!(operator.json("admin verify file").await, saved);
        operator.until("admin verify file", 0, "KONTIKI_RESTORE=").await;
        let output = operator.output("snapshot status file").await;
        Operator::assert_fails(&output, 1, "check it with `kontiki admin verify`");

        // A transfer that ends early must not replace the previous backup.
        let half = bytes[..bytes.len() / 2].to_vec();
        fs::write(operator.dir.path().join("half"), &half).unwrap();
        Operator::assert_fails(&operator.output("admin verify half").await, 1, "is truncated");
        fs::remove_file(operator.dir.path().join("half")).unwrap();
        let kind = [("content-type", "application/octet-stream")];
        let truncated = post(async move || (kind, Body::from(half)));
        operator.serve(Router::new().route("/kontiki/backup", truncated)).await;
        Operator::assert_fails(&operator.output("admin backup file").await, 1, "is truncated");
        assert_eq!(fs::read(&path).unwrap(), bytes);
        assert_eq!(operator.files(), ["file"]);
    });
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Idle<const VERSION: u32>;

impl<const VERSION: u32> Application for Idle<VERSION> {
    const VERSION: u32 = VERSION;

    type Command = ();
    type Response = ();

    fn apply(&mut self, (): (), _: &Context) {}
}

#[test]
fn a_typed_application_shows_its_waiting_version_and_has_no_database() {
    let _shared = shared();
    run(async {
        let mut operator = Operator::new();
        let members = [(1, address()), (2, address())];
        let old = Raft::builder(1, Typed::new(Idle::<1>)).data_dir(operator.dir.path().join("1"));
        let new = Raft::builder(2, Typed::new(Idle::<2>)).data_dir(operator.dir.path().join("2"));
        let old = old.bootstrap(members.clone()).start().await.unwrap();
        let new = new.bootstrap(members).start().await.unwrap();
        operator.watch(&old).await;
        operator.watch(&new).await;
        operator.until("admin status", 0, "Migration: waits for n1\n").await;
        operator.until("admin backup file", 0, "KONTIKI_RESTORE=").await;
        for line in ["admin compare", "admin repair n1", "admin export plain"] {
            Operator::assert_fails(&operator.output(line).await, 1, "has no database");
        }
        assert_eq!(operator.files(), ["file"]);
    });
}

#[test]
fn mistakes_in_the_endpoints_and_the_token_name_their_remedy() {
    let _shared = shared();
    run(async {
        let mut operator = Operator::new();
        let output = operator.output("admin status").await;
        Operator::assert_fails(&output, 2, "set --endpoints or KONTIKI_ADMIN_ENDPOINTS");
        operator.serve(Router::new()).await;
        Operator::assert_fails(&operator.output("admin status").await, 1, "(404 Not Found)");

        // The kernel accepts connections for a frozen process.
        let frozen = std::net::TcpListener::bind(address()).unwrap();
        operator.urls = vec![frozen.local_addr().unwrap().to_string()];
        let output = operator.output("admin backup file --command-timeout 100ms").await;
        Operator::assert_fails(&output, 1, "no response within 100ms");

        operator.urls.clear();
        let _nodes = operator.start(1).await;
        let output = operator.output("admin status --token wrong").await;
        Operator::assert_fails(&output, 1, "set KONTIKI_ADMIN_TOKEN");
        fs::write(operator.dir.path().join("token"), "token\n").unwrap();
        operator.until("admin status --token wrong --token-file token", 0, "Leader: n1").await;

        let mut other = Operator::new();
        let _others = other.start(1).await;
        operator.urls.append(&mut other.urls);
        for line in ["admin status", "admin members remove n1", "admin backup file"] {
            Operator::assert_fails(&operator.output(line).await, 1, "several clusters");
        }
    });
}
