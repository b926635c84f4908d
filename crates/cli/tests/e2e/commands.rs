//! The client commands and the benchmark, against Kontiki servers.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpListener,
    os::unix::net::UnixDatagram,
    process::{Command, Stdio},
    time::Duration,
};

use rustix::process::Signal;

use crate::servers::{
    Process, Servers, alone, binary, end_of, kontiki, run, shared, signal, until,
};

/// Runs a client command and returns what it prints.
fn ask(endpoint: &str, args: &[&str]) -> String {
    let output = kontiki(&[&["--endpoints", endpoint], args].concat());
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{args:?}: {errors}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn client_command_output_matches_etcdctl() {
    let _shared = shared();
    run(async {
        let servers = Servers::three().await;
        let (first, second) = (&servers.endpoint(0)[..], &servers.endpoint(1)[..]);
        assert_eq!(ask(first, &["put", "hello", "world"]), "OK\n");
        assert_eq!(ask(second, &["put", "hello", "you", "--prev-kv"]), "OK\nhello\nworld\n");
        assert_eq!(ask(first, &["get", "hello"]), "hello\nyou\n");
        assert_eq!(ask(first, &["get", "h", "--prefix", "--print-value-only"]), "you\n");
        assert_eq!(ask(first, &["get", "h", "--prefix", "--count-only"]), "1\n");
        for get in
            [&["get", "h", "--prefix"][..], &["get", "h", "i", "--count-only", "-w", "fields"]]
        {
            assert_eq!(ask(first, &[get, &["--stream"]].concat()), ask(first, get));
        }
        assert_eq!(ask(first, &["get", "nothing"]), "");
        let json = ask(first, &["get", "hello", "-w", "json"]);
        assert!(json.contains(r#""kvs":[{"key":"aGVsbG8=","create_revision":2,"#), "{json}");
        assert!(json.ends_with("\"version\":2,\"value\":\"eW91\"}],\"count\":1}\n"), "{json}");
        let fields = ask(first, &["get", "hello", "-w", "fields"]);
        assert!(fields.contains("\"Key\" : \"hello\"\n") && fields.ends_with("\"Count\" : 1\n"));
        assert_eq!(ask(second, &["del", "hello", "--prev-kv"]), "1\nhello\nyou\n");
        let compacted = ask(first, &["compact", "2"]);
        assert_eq!(compacted, "compacted revision 2\n");

        let status = ask(&servers.endpoints().join(","), &["status", "-w", "table"]);
        assert_eq!(status.lines().count(), 7, "{status}");
        assert_eq!(status.matches(" true |").count(), 1, "{status}");
        assert_eq!(ask(first, &["members"]).matches(", started, n").count(), 3);

        let refused = kontiki(&["--endpoints", first, "user", "passwd", "root"]);
        let told = String::from_utf8(refused.stderr).unwrap();
        assert!(told.contains("the password must not be empty") && !told.contains("--n"), "{told}");

        let refused = kontiki(&["--endpoints", first, "get", "k", "--rev", "1000"]);
        assert_eq!(refused.status.code(), Some(1));
        let told = String::from_utf8(refused.stderr).unwrap();
        assert_eq!(told, "Error: etcdserver: mvcc: required revision is a future revision\n");
    });
}

#[test]
fn endpoint_command_output_matches_etcdctl() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        let at = &servers.endpoint(0)[..];
        let healthy = ask(at, &["endpoint", "health", "--cluster"]);
        let is_healthy = "is healthy: successfully committed proposal: took = ";
        assert_eq!(healthy.matches(is_healthy).count(), 3, "{healthy}");
        let status = ask(at, &["endpoint", "--cluster", "status"]);
        let cells: Vec<Vec<&str>> = status.lines().map(|line| line.split(", ").collect()).collect();
        assert!(cells.len() == 3 && cells.iter().all(|cells| cells.len() == 16), "{status}");
        assert_eq!(cells.iter().filter(|cells| cells[8] == "true").count(), 1, "{status}");
        until("all servers have applied the write", async || {
            let hashes = ask(at, &["endpoint", "hashkv", "--cluster", "--rev=1"]);
            let hashes: Vec<&str> =
                hashes.lines().filter_map(|line| line.split_once(", ")).map(|(_, it)| it).collect();
            (hashes.len() == 3 && hashes.iter().all(|hash| *hash == hashes[0])).then_some(())
        })
        .await;
        let json = ask(at, &["endpoint", "hashkv", "-w", "json"]);
        assert!(
            json.starts_with(&format!("[{{\"Endpoint\":\"{at}\",\"HashKV\":{{\"header\"")),
            "{json}"
        );
        let done = ask(at, &["defrag", "--cluster"]);
        assert_eq!(
            done.matches("Finished defragmenting etcd member[http://127.").count(),
            3,
            "{done}"
        );
        let table = ask(at, &["endpoint", "health", "-w", "table"]);
        assert!(table.contains("|    ENDPOINT     | HEALTH |"), "{table}");

        // The physical compaction takes several seconds on a loaded machine.
        let timeout = "--command-timeout=60s";
        let scale = ask(at, &["check", "datascale", "--auto-compact", "--auto-defrag", timeout]);
        assert!(scale.contains("PASS: Approximate system memory used : "), "{scale}");
        assert_eq!(ask(at, &["get", "--prefix", "", "--count-only"]), "0\n");

        servers.kill(1);
        let gone = servers.endpoint(1);
        let all = servers.endpoints().join(",");
        for (what, told) in [
            ("health", format!("{gone} is unhealthy: failed to commit proposal: cannot reach")),
            ("status", format!("Failed to get the status of endpoint {gone} (cannot reach")),
            ("hashkv", format!("Failed to get the hash of endpoint {gone} (cannot reach")),
        ] {
            let output = kontiki(&["endpoint", what, "--endpoints", &all]);
            let errors = String::from_utf8(output.stderr).unwrap();
            assert!(errors.contains(&told) && output.status.code() == Some(1), "{errors}");
            assert_eq!(String::from_utf8(output.stdout).unwrap().lines().count(), 2);
        }
    });
}

#[test]
fn check_perf_fails_when_writes_are_rejected() {
    let _alone = alone();
    run(async {
        let mut servers = Servers::unstarted();
        servers.set_flag("--quota-backend-bytes=100000");
        servers.start_all().await;
        let checked = kontiki(&["check", "perf", "--endpoints", &servers.endpoint(0)]);
        let told = String::from_utf8(checked.stdout).unwrap();
        assert!(told.contains("database space exceeded"), "{told}");
        assert!(!told.contains("Throughput"), "{told}");
        assert_eq!(checked.status.code(), Some(1));
    });
}

#[test]
fn lease_and_lock_commands_work() {
    let _shared = shared();
    run(async {
        let servers = Servers::three().await;
        let at = &servers.endpoint(0)[..];
        let granted = ask(at, &["lease", "grant", "60"]);
        let id = granted.split(' ').nth(1).unwrap();
        assert_eq!(granted, format!("lease {id} granted with TTL(60s)\n"));
        assert_eq!(ask(at, &["put", "k", "v", "--lease", id]), "OK\n");
        let left = ask(at, &["lease", "timetolive", id, "--keys"]);
        assert!(
            left.starts_with(&format!("lease {id} granted with TTL(60s), remaining(")),
            "{left}"
        );
        assert!(left.ends_with("s), attached keys([k])\n"), "{left}");
        let kept = ask(at, &["lease", "keep-alive", id, "--once"]);
        assert_eq!(kept, format!("lease {id} keepalived with TTL(60)\n"));
        assert_eq!(ask(at, &["lease", "list"]), format!("found 1 leases\n{id}\n"));
        assert_eq!(ask(at, &["lease", "revoke", id]), format!("lease {id} revoked\n"));
        assert_eq!(ask(at, &["get", "k"]), "");
        let revoked = ask(at, &["lease", "timetolive", id]);
        assert_eq!(revoked, format!("lease {id} already expired\n"));

        let script = r#"echo "$ETCD_LOCK_KEY"; exit 7"#;
        let args = ["lock", "backup", "--endpoints", at, "--", "sh", "-c", script];
        let done = kontiki(&args);
        let told = String::from_utf8(done.stdout).unwrap();
        assert!(done.status.code() == Some(7) && told.starts_with("backup/"), "{told}");
        // As with etcdctl, flags after the command are ours unless `--` comes first.
        let echoed = kontiki(&["lock", "backup", "--endpoints", at, "echo", "mine", "--ttl", "9"]);
        assert_eq!(echoed.stdout, b"mine\n");
        let failed = kontiki(&["lock", "backup", "--endpoints", at, "--", "/there/is/none"]);
        let told = String::from_utf8(failed.stderr).unwrap();
        assert!(told.starts_with("Error: cannot run /there/is/none: "), "{told}");
        assert_eq!(ask(at, &["get", "backup", "--prefix"]), "", "the lock is still held");
        assert_eq!(ask(at, &["lease", "list"]), "found 0 leases\n");
    });
}

#[test]
fn watch_commands_print_writes_and_leader_changes() {
    let _shared = shared();
    run(async {
        let servers = Servers::three().await;
        let at = &servers.endpoint(0)[..];
        let lines = |args: &[&str]| Running(Process::piped(Command::new(binary()).args(args)));
        ask(at, &["put", "user/1", "a"]);
        let mut watch = lines(&["watch", "user/", "--prefix", "--rev", "2", "--endpoints", at]);
        assert_eq!(watch.lines(3), ["PUT", "user/1", "a"]);
        ask(&servers.endpoint(1), &["del", "user/1"]);
        assert_eq!(watch.lines(3), ["DELETE", "user/1", ""]);

        let script = r#"echo "$ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY""#;
        let range = ["watch", "c", "--rev", "1", "--endpoints", at, "--", "sh", "-c", script];
        let mut watch = lines(&range);
        ask(at, &["put", "c", "1"]);
        assert_eq!(watch.lines(4), ["PUT", "c", "1", r#""PUT" "c""#]);

        let mut one = lines(&["elect", "boss", "one", "--endpoints", at]);
        assert_eq!(one.lines(2)[1], "one");
        let mut listener = lines(&["elect", "boss", "--listen", "--endpoints", at]);
        assert_eq!(listener.lines(2)[1], "one");
        let mut two = lines(&["elect", "boss", "two", "--endpoints", at]);
        signal(&one.0, Signal::INT);
        assert_eq!(end_of(&mut one.0, "the leader resigns").await.code(), Some(0));
        assert_eq!(two.lines(2)[1], "two");
        assert_eq!(listener.lines(2)[1], "two");
    });
}

/// The lock holder's server dies or hangs. The lock is kept through another server, or is given up
/// in time if none is available.
#[test]
fn a_lock_survives_the_loss_of_its_server_and_stays_exclusive() {
    let _alone = alone(); // the election and a renewal must fit into the TTL
    run(async {
        let mut servers = Servers::three().await;
        let all = servers.endpoints().join(",");
        let lock = |more: &[&str]| {
            let args = [&["lock", "job", "--ttl", "3", "--endpoints"], more].concat();
            let mut command = Command::new(binary());
            Running(Process::piped(command.args(args).stdin(Stdio::null())))
        };
        let script = "trap 'echo end; exit 3' TERM; echo begin; while :; do sleep 0.1; done";
        let mut first = lock(&[&all, "--", "sh", "-c", script]);
        assert_eq!(first.lines(1), ["begin"]);
        servers.kill(0);
        servers.until_ready(1).await;
        let mut second = lock(&[&all, "--", "echo", "next"]);
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert!(first.0.try_wait().unwrap().is_none(), "the lock was lost with one server");
        assert!(second.0.try_wait().unwrap().is_none(), "the lock has two holders");
        signal(&first.0, Signal::TERM);
        assert_eq!(first.lines(1), ["end"]);
        assert_eq!(end_of(&mut first.0, "the first holder exits").await.code(), Some(3));
        assert_eq!(second.lines(1), ["next"]);
        servers.start(0);
        servers.until_ready(0).await;

        let script = "echo $$; while :; do sleep 0.1; done";
        let mut alone = lock(&[&servers.endpoint(0), "--", "sh", "-c", script]);
        let pid = alone.lines(1).remove(0);
        servers.signal(0, Signal::STOP);
        let others = [servers.endpoint(1), servers.endpoint(2)].join(",");
        let mut next = lock(&[&others, "--", "echo", "next"]);
        assert_eq!(next.lines(1), ["next"]);
        // An exited process has no command line.
        let command_line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        assert!(command_line.is_empty(), "the lock had two holders");
        assert_eq!(end_of(&mut alone.0, "the holder reports the lost lock").await.code(), Some(1));
    });
}

/// Lines on stdin create watchers. A watcher that the server rejects does not affect the others.
#[test]
fn an_interactive_watch_covers_several_keys() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted();
        servers.start_all().await;
        let at = servers.endpoint(0);
        let mut command = Command::new(binary());
        command.args(["watch", "-i", "--endpoints", &at]).stdin(Stdio::piped());
        let mut watch = Running(Process::piped(&mut command));
        for key in ["a", "b", "b"] {
            ask(&at, &["put", key, "0"]);
        }
        ask(&at, &["compact", "4"]);
        let typed = "progress\nwatch a --rev 2\nnonsense\nwatch b --rev 4\nwatch a\n";
        let mut stdin = watch.0.stdin.take().unwrap();
        stdin.write_all(typed.as_bytes()).unwrap();
        assert_eq!(watch.lines(3), ["PUT", "b", "0"]);
        loop {
            // The watcher may not have been created yet.
            ask(&at, &["put", "a", "1"]);
            stdin.write_all(b"progress\n").unwrap();
            let first = watch.lines(1).remove(0);
            if first == "PUT" {
                assert_eq!(watch.lines(2), ["a", "1"]);
                break;
            }
            assert!(first.starts_with("progress notify: "), "{first}");
        }
    });
}

/// A hung process still accepts connections.
#[test]
fn an_unresponsive_server_is_skipped() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted();
        servers.start_all().await;
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let all = format!("{},{}", silent.local_addr().unwrap(), servers.endpoint(0));
        ask(&all, &["put", "a", "1"]);
        let told = kontiki(&["get", "a", "--endpoints", "127.0.0.1:420000"]);
        assert_eq!(told.status.code(), Some(2), "{told:?}");
    });
}

/// A command that prints lines continuously.
struct Running(Process);

impl Running {
    fn lines(&mut self, count: usize) -> Vec<String> {
        let mut lines = vec![String::new()];
        let stdout = self.0.stdout.as_mut().unwrap();
        while lines.len() <= count {
            let mut byte = [0];
            stdout.read_exact(&mut byte).unwrap();
            match byte[0] {
                b'\n' => lines.push(String::new()),
                byte => lines.last_mut().unwrap().push(char::from(byte)),
            }
        }
        lines.truncate(count);
        lines
    }
}

/// One of three servers restarts after a power failure. It reports its local state and the missing
/// quorum.
#[test]
fn a_lost_quorum_is_shown_and_logged() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        servers.set_flag("--log-level=warn");
        (0..3).for_each(|index| servers.kill(index));
        servers.start(0);
        let endpoint = servers.endpoint(0);
        let args = ["status", "--cluster", "--endpoints", &endpoint];
        let (shown, told) = until("the server reports its status", async || {
            let output = kontiki(&args);
            let (shown, told) =
                (String::from_utf8(output.stdout), String::from_utf8(output.stderr));
            assert_eq!(output.status.code(), Some(1), "{shown:?}");
            shown.ok().filter(|shown| !shown.is_empty()).zip(told.ok())
        })
        .await;
        assert_eq!(shown.lines().count(), 1, "{shown}");
        assert!(shown.contains(&endpoint), "{shown}");
        let expected =
            "the cluster has no leader: 1 of 3 voters responded, and a quorum requires 2";
        assert!(told.contains(expected), "{told}");

        let begin = "no leader: a quorum is down";
        until("a warning", async || servers.log(0).contains(begin).then_some(())).await;
        servers.start(1);
        until("the recovery is logged", async || {
            servers.log(0).contains("a leader again").then_some(())
        })
        .await;
        assert_eq!(servers.log(0).matches(begin).count(), 1, "{}", servers.log(0));
    });
}

/// Under systemd, a server reports when it has started, and must not be restarted after its
/// removal.
#[test]
fn a_removed_server_shuts_down_cleanly() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted();
        let socket = servers.dir.path().join("notify");
        let manager = UnixDatagram::bind(&socket).unwrap();
        servers.set_env(2, "NOTIFY_SOCKET", socket.to_str().unwrap().to_owned());
        servers.start_all().await;
        let mut state = [0; 16];
        let length = manager.recv(&mut state).unwrap();
        assert_eq!(&state[..length], b"READY=1");

        ask(&servers.endpoint(0), &["members", "remove", "n3"]);
        let status = end_of(servers.child(2), "the removed server exits").await;
        assert_eq!(status.code(), Some(0));
        let log = servers.log(2);
        let last = log.lines().last().unwrap_or_default();
        assert!(last.contains("this member was removed from the cluster"), "{log}");
    });
}

#[test]
fn a_duplicate_member_name_is_rejected() {
    let _shared = shared();
    run(async {
        let servers = Servers::three().await;
        let endpoint = &servers.endpoint(0)[..];
        let url = "http://127.0.0.1:9";
        let before = ask(endpoint, &["members"]);
        for args in [
            &["members", "add", "n2", "--peer-urls", url][..],
            &["members", "replace", "n1", "--name", "n2", "--peer-urls", url],
        ] {
            let refused = kontiki(&[&["--endpoints", endpoint], args].concat());
            let told = String::from_utf8(refused.stderr).unwrap();
            assert_eq!(refused.status.code(), Some(1), "{told}");
            assert!(told.starts_with("Error: the name n2 is already used by member "), "{told}");
        }
        assert_eq!(ask(endpoint, &["members"]), before);
    });
}

/// Replacing the wrong member would lose the quorum as soon as that member is stopped.
#[test]
fn replacing_a_member_needed_for_quorum_requires_an_override() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        servers.kill(2);
        let endpoint = &servers.endpoint(0)[..];
        let replace = |args: &[&str]| {
            let done = kontiki(&[&["members", "replace", "--endpoints", endpoint], args].concat());
            (done.status.success(), String::from_utf8(done.stderr).unwrap())
        };
        let (is_done, told) = replace(&["n2"]);
        assert!(!is_done && told.contains("n2 is reachable but n3 is not"), "{told}");
        for args in [&["n3"][..], &["n2", "--force"]] {
            let (is_done, told) = replace(args);
            assert!(is_done, "{told}");
        }
        let (is_done, told) = replace(&["n3"]);
        assert!(!is_done && told.contains("is already being replaced by"), "{told}");
    });
}

#[test]
fn a_transaction_is_read_from_stdin() {
    let _shared = shared();
    run(async {
        let servers = Servers::three().await;
        let endpoint = servers.endpoint(2);
        ask(&endpoint, &["put", "k", "a b"]);
        let mut child = Command::new(binary())
            .args(["txn", "--endpoints", &endpoint])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let text = "value(\"k\") = \"a b\"\n\nput k \"c d\"\nget k\n\ndel k\n\n";
        child.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap(), "SUCCESS\n\nOK\n\nk\nc d\n");
    });
}

#[test]
fn the_benchmark_reports_its_operations() {
    let _alone = alone();
    run(async {
        let servers = Servers::three().await;
        let endpoints = servers.endpoints().join(",");
        for work in ["put", "get", "mixed", "txn", "range"] {
            let line = ask(
                &endpoints,
                &[
                    "bench",
                    work,
                    "--total",
                    "200",
                    "--warmup",
                    "100ms",
                    "--keys",
                    "50",
                    "--limit",
                    "10",
                    "--clients",
                    "8",
                    "--json",
                ],
            );
            let result: serde_json::Value = serde_json::from_str(&line).unwrap();
            assert_eq!(result["work"], work);
            assert_eq!(result["operations"], 200, "{line}");
            assert_eq!(result["errors"], serde_json::json!({}), "{line}");
            assert!(result["latency_us"]["p50"].as_u64().unwrap() > 0, "{line}");
        }
    });
}
