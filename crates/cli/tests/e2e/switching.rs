//! Switching from etcd, with stored directories. `tests/switching` does so with a running etcd.

use std::{
    fs::{self, File},
    io::{Read as _, Write as _},
    net::TcpListener,
    os::unix::fs::symlink,
    path::PathBuf,
    process::{Command, Stdio},
    thread,
};

use kontiki_server::Origin;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::servers::{Process, Servers, binary, directory, end_of, free_ports, run, shared, until};

/// A working directory with etcd's stored directories, and the ports of one member.
struct Host {
    dir: TempDir,
    ports: Vec<u16>,
    variables: Vec<(&'static str, &'static str)>,
}

impl Host {
    fn new() -> Self {
        let dir = directory();
        let archive = include_bytes!("../../../server/tests/etcd/directories.tar.zst");
        let decoder = ruzstd::decoding::StreamingDecoder::new(&archive[..]).unwrap();
        tar::Archive::new(decoder).unpack(dir.path()).unwrap();
        Self { dir, ports: free_ports(2), variables: Vec::new() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn command(&self, line: &str) -> Command {
        let [client, peer] = [0, 1].map(|at| format!("http://127.0.0.1:{}", self.ports[at]));
        let mut command = Command::new(binary());
        command.args(line.split_whitespace()).current_dir(self.dir.path()).stdin(Stdio::null());
        command.env("KONTIKI_ENDPOINTS", &client).env("ETCD_LISTEN_CLIENT_URLS", client);
        command.env("ETCD_LISTEN_PEER_URLS", peer).env("ETCD_BCRYPT_COST", "4");
        command.envs(self.variables.iter().copied());
        command
    }

    #[track_caller]
    fn expect(&self, line: &str, is_success: bool, text: &str) -> String {
        let output = self.command(line).output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(
            output.status.success() == is_success && printed.contains(text),
            "{line}: {printed}"
        );
        printed
    }

    fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap()
    }

    async fn until_logged(&self, text: &str) {
        until(text, async || self.log().contains(text).then_some(())).await;
    }

    fn spawn(&self, line: &str) -> Process {
        Process::start(self.command(line).stderr(File::create(self.path("log")).unwrap()))
    }

    async fn serve(&self, line: &str) -> Process {
        let mut server = self.spawn(line);
        until(line, async || {
            assert!(server.try_wait().unwrap().is_none(), "{line}: {}", self.log());
            self.log().contains("ready to serve").then_some(())
        })
        .await;
        server
    }

    async fn refuses(&self, line: &str, text: &str) {
        let status = end_of(&mut self.spawn(line), line).await;
        assert!(!status.success() && self.log().contains(text), "{line}: {}", self.log());
    }

    fn shell(&self, script: &str) {
        let mut shell = Command::new("sh");
        let status = shell.args(["-ec", script]).current_dir(self.dir.path()).status().unwrap();
        assert!(status.success(), "{script}");
    }
}

fn on_host(test: impl AsyncFnOnce(Host)) {
    let _shared = shared();
    run(test(Host::new()));
}

#[test]
fn an_adoption_keeps_keys_revisions_leases_users_and_ids() {
    on_host(async |mut host| {
        host.variables = vec![("ETCD_ROOT_PASSWORD", "other"), ("ETCD_DISCOVERY_SRV", "a.test")];
        let expected: Value =
            serde_json::from_reader(File::open(host.path("expected.json")).unwrap()).unwrap();
        for version in ["3.5", "3.6", "3.7"] {
            let flags = format!("--data-dir {version} --initial-cluster-state existing");
            host.refuses(&format!("serve {flags}"), "KONTIKI_ADOPT_ETCD=true").await;
            host.expect(&format!("preflight -- {flags}"), false, "adoption would succeed");
            let line = format!("/usr/local/bin/etcd {flags} --adopt-etcd");
            let server = host.serve(&line).await;
            let got = host.expect("get a z -w json --user root:pw", true, "");
            let got: Value = serde_json::from_str(&got).unwrap();
            for field in ["cluster_id", "member_id", "revision"] {
                assert_eq!(got["header"][field], expected[version][field], "{version} {field}");
            }
            assert!(expected[version]["raft_term"].as_u64() < got["header"]["raft_term"].as_u64());
            assert!(got["count"] == 2 && got["kvs"][0]["version"] == 2, "{got}");
            let lease = got["kvs"][1]["lease"].as_i64().unwrap();
            host.expect(&format!("lease timetolive {lease:x} --user root:pw"), true, "TTL(600s)");
            host.expect("get a", false, "user name is empty");
            host.expect("put a later --user root:pw", true, "OK");
            drop(server);
            let _server = host.serve(&line).await;
            host.expect("get a --user root:pw", true, "later");
            host.expect(&format!("preflight -- {flags}"), true, "0 rejected");
        }
    });
}

#[test]
fn an_adoption_keeps_the_history_unless_that_is_too_large() {
    on_host(async |host| {
        for version in ["3.5", "3.6", "3.7"] {
            host.shell(&format!("rm -rf copy; cp -a {version} copy"));
            let server = host.serve(&format!("serve --adopt-etcd --data-dir {version}")).await;
            host.expect("get a --rev 2 --user root:pw", true, "a\n1");
            host.expect("get c --rev 5 --user root:pw", true, "c\n1");
            drop(server);
            let _server =
                host.serve("serve --adopt-etcd --data-dir copy --quota-backend-bytes 600").await;
            host.until_logged("more than half of --quota-backend-bytes").await;
            host.expect("get a --rev 2 --user root:pw", false, "has been compacted");
        }
    });
}

#[test]
fn an_adopted_or_restored_sole_voter_leads_at_once() {
    on_host(async |host| {
        host.expect("snapshot restore three-old.db --data-dir copy", true, "Restored");
        for dir in ["restored", "copy"] {
            let _server = host
                .spawn(&format!("serve --adopt-etcd --data-dir {dir} --election-timeout 50000"));
            host.until_logged("started the member").await;
            host.expect("put a 3 --command-timeout 20s", true, "OK");
        }
    });
}

#[test]
fn a_refusal_changes_nothing() {
    on_host(async |host| {
        let running = File::open(host.path("3.7/member/snap/db")).unwrap();
        running.lock().unwrap();
        host.shell("mv 3.6/member/wal elsewhere");
        for (dir, flag, reason) in [
            ("ahead", "", "is ahead of the database"),
            ("three", "", "has 3 members"),
            ("3.7", "", "still running"),
            ("3.6", "", "--wal-dir"),
            ("3.5", "--disk-reserve-bytes=9000000000000000", "the disk lacks"),
        ] {
            host.shell(&format!("cp -a {dir} {dir}.before"));
            let flags = format!("--data-dir {dir} --adopt-etcd {flag}");
            host.refuses(&format!("serve {flags}"), reason).await;
            host.expect(&format!("preflight -- {flags}"), dir == "3.7", reason);
            host.shell(&format!("diff -r {dir} {dir}.before"));
        }
        for _ in 0..2 {
            host.serve("serve --data-dir 3.6 --adopt-etcd --wal-dir elsewhere").await;
        }
    });
}

#[test]
fn etcds_files_are_current_until_the_first_start_and_never_afterwards() {
    on_host(async |host| {
        host.shell("mv restored default.etcd");
        host.refuses("serve", "KONTIKI_ADOPT_ETCD=true").await;
        let taken = TcpListener::bind(("127.0.0.1", host.ports[1])).unwrap();
        host.refuses("serve --adopt-etcd", "--listen-peer-urls").await;
        drop(taken);
        kontiki_test_support::wait_until_free(host.ports[1]);
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let flag = format!("--listen-metrics-urls http://{}", taken.local_addr().unwrap());
        host.refuses(&format!("serve --adopt-etcd {flag}"), "--listen-metrics-urls").await;
        host.refuses("etcd --adopt-etcd --enable-v2", "drops the keys").await;
        host.shell("test -f default.etcd/member/snap/db");
        host.refuses("serve", "KONTIKI_ADOPT_ETCD=true").await;
        host.serve("serve --adopt-etcd").await;
        host.serve("etcd --adopt-etcd --enable-v2").await;
        let server = host.serve("serve").await;
        host.expect("get a", true, "a\n2");
        drop(server);

        host.shell("cp -a default.etcd lost; rm -r lost/member/raft lost/member/store");
        host.refuses("serve --adopt-etcd --data-dir lost", "not adopted again").await;
        host.shell("for d in lost default.etcd; do rm $d/member/snap; mv $d/member/snap.etcd $d/member/snap; done");
        host.refuses("serve --adopt-etcd --data-dir lost", "already adopted").await;
        host.refuses("serve", "both Kontiki and etcd").await;
    });
}

#[test]
fn every_directory_gets_the_guard_and_a_visit_by_etcd_is_reported() {
    on_host(async |host| {
        host.expect("snapshot restore three-old.db --data-dir copy", true, "Restored");
        host.serve("serve --data-dir own").await;
        host.shell("test -f copy/member/snap; rm -r copy/member/wal own/member/wal own/member/snap; mv 3.7/member/* own/member");
        host.refuses("serve --data-dir own --adopt-etcd", "both Kontiki and etcd").await;
        for _ in 0..2 {
            host.serve("serve --data-dir own").await;
            assert!(host.log().contains("etcd has run in this data directory"));
        }
        host.shell("test -f own/member/snap; rm -r own/member/snap.ignored");
        host.serve("serve --data-dir own").await;
        assert!(!host.log().contains("etcd has run"));
    });
}

#[test]
fn empty_directories_of_etcd_are_no_data() {
    on_host(async |host| {
        host.shell("mkdir -p new/member/wal new/member/snap");
        for _ in 0..2 {
            host.serve("serve --data-dir new").await;
            assert!(!host.log().contains("etcd has run"), "{}", host.log());
            host.shell("test -f new/member/snap");
        }
    });
}

#[test]
fn an_adoption_without_data_founds_no_cluster() {
    on_host(async |host| {
        let named = format!("{}, and contains no data", host.path("typo").display());
        host.expect("preflight -- --data-dir typo", true, &named);
        host.expect("preflight -- --data-dir typo --adopt-etcd", false, "has no data");
        host.expect("preflight -- --data-dir 3.7 --adopt-etcd", true, "contains etcd's data");

        let alone = format!("--initial-cluster default=http://127.0.0.1:{}", host.ports[1]);
        let with_peer = format!("{alone},b=http://127.0.0.1:{}", free_ports(1)[0]);
        let error = format!("{}: the directory has no data", host.path("typo").display());
        for line in ["serve", "etcd", "serve --force-new-cluster", &format!("serve {alone}")] {
            host.refuses(&format!("{line} --data-dir typo --adopt-etcd"), &error).await;
            assert!(!host.path("typo").exists(), "{line}");
        }
        // The first refusal must leave nothing that counts as data.
        for _ in 0..2 {
            host.refuses(&format!("serve {with_peer} --data-dir typo --adopt-etcd"), &error).await;
            assert!(!host.log().contains("creating a new"), "{}", host.log());
        }
        host.serve("serve --data-dir typo").await;
        host.serve("serve --data-dir typo --adopt-etcd").await;
        host.expect("preflight -- --data-dir typo --adopt-etcd", true, "contains Kontiki's data");
    });
}

#[test]
fn an_adoption_without_data_joins_only_as_an_added_member() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted_with(2);
        let adopt = |servers: &mut Servers, index, value: &str| {
            servers.set_env(index, "KONTIKI_ADOPT_ETCD", value.to_owned());
        };
        servers.start(0);
        until("the founder starts", async || {
            servers.log(0).contains("started the member").then_some(())
        })
        .await;
        // Its vote would complete the empty cluster of its peer.
        adopt(&mut servers, 1, "true");
        servers.become_joiner(1);
        servers.start(1);
        assert!(!end_of(servers.child(1), "the refusal").await.success());
        assert!(servers.log(1).contains("the directory has no data"), "{}", servers.log(1));
        servers.kill(1);

        adopt(&mut servers, 1, "false");
        servers.start(1);
        servers.until_ready(1).await;
        servers.client(1).await.put("a", "1", None).await.unwrap();
        let added = servers.make_joiner();
        adopt(&mut servers, added, "true");
        servers.add_member(added).await;
        servers.until_ready(added).await;
        assert_eq!(servers.client(added).await.get("a", None).await.unwrap().count(), 1);
    });
}

#[test]
fn a_backup_is_verified_against_a_stopped_member() {
    let host = Host::new();
    host.expect("snapshot verify three-current.db --etcd-data-dir three", true, "No write");
    host.expect(
        "snapshot verify three-old.db --etcd-data-dir three",
        false,
        "writes have followed",
    );
    host.expect("snapshot verify three-old.db --etcd-data-dir 3.7", false, "not of this member's");
    host.shell("mv three/member/wal elsewhere");
    host.expect(
        "snapshot verify three-current.db --etcd-data-dir three",
        false,
        "with --etcd-wal-dir",
    );
}

#[test]
fn a_member_does_not_bootstrap_in_place_of_etcd() {
    on_host(async |host| {
        let etcd = TcpListener::bind(("127.0.0.1", free_ports(1)[0])).unwrap();
        let peers = format!(
            "default=http://127.0.0.1:{},b=http://{}",
            host.ports[1],
            etcd.local_addr().unwrap()
        );
        let line = format!("serve --data-dir own --initial-cluster {peers}");
        // It responds to one request, and then stops.
        thread::spawn(move || {
            let mut request = [0; 1024];
            for mut stream in etcd.incoming().flatten() {
                if stream.read(&mut request).is_ok() && request.starts_with(b"GET /members ") {
                    let head = "HTTP/1.0 200 OK\r\nX-Etcd-Cluster-Id: 1\r\n\r\n";
                    write!(stream, r#"{head}[{{"id":1}},{{"id":2}}]"#).unwrap();
                    // Like etcd, it leaves the connection open.
                    return drop(stream.read(&mut request));
                }
            }
        });
        let waiting = host.spawn(&line);
        host.until_logged("a peer runs etcd").await;
        drop(waiting);
        let waiting = host.spawn(&line);
        host.until_logged("were an etcd cluster").await;
        host.shell("test ! -e own/member/snap; test ! -e own/member/raft/identity");
        drop(waiting);
        let _founder = host.spawn(&format!("{line} --initial-cluster-token new"));
        host.until_logged("creating a new, empty cluster").await;
    });
}

/// The proxy of etcd's tests hangs after 16 connections to a member that does not listen yet.
#[test]
fn a_founder_opens_few_connections_to_a_peer_that_has_not_started() {
    on_host(async |host| {
        let proxy = TcpListener::bind(("127.0.0.1", free_ports(1)[0])).unwrap();
        let [first, second] = [1, 2].map(|ip| format!("http://127.0.0.{ip}:{}", host.ports[1]));
        // The occupied peer port ends the start before the node dials its peers.
        let _occupied = TcpListener::bind(("127.0.0.1", host.ports[1])).unwrap();
        let _founder = host.spawn(&format!(
            "serve --data-dir own --initial-advertise-peer-urls {first},{second} \
             --initial-cluster default={first},default={second},b=http://{}",
            proxy.local_addr().unwrap()
        ));
        host.until_logged("creating a new, empty cluster").await;
        proxy.set_nonblocking(true).unwrap();
        let connections = proxy.incoming().map_while(Result::ok).count();
        assert!((1..=6).contains(&connections), "{connections} connections");
    });
}

#[test]
fn the_root_password_applies_only_to_a_new_cluster() {
    on_host(async |mut host| {
        let server = host.serve("serve --data-dir open").await;
        host.expect("snapshot save empty.db", true, "");
        host.expect("etcdutl snapshot restore empty.db --data-dir copy", true, "Restored");
        drop(server);
        // A member that resynchronizes its store replays the time when its cluster was new.
        host.shell("rm -r open/member/store; printf 'pw\\r\\n' >password");
        host.variables = vec![("ETCD_ROOT_PASSWORD_FILE", "password")];
        for dir in ["open", "copy", "restored"] {
            let _server = host.serve(&format!("serve --adopt-etcd --data-dir {dir}")).await;
            host.expect("put a 1", true, "OK");
            host.until_logged("authentication is disabled").await;
        }
        let server = host.serve("serve --data-dir new").await;
        host.expect("get a", false, "user name is empty");
        host.expect("put a 1 --user root:pw", true, "OK");
        drop(server);
        let peers = format!(
            "default=http://127.0.0.1:{},b=http://127.0.0.1:{}",
            host.ports[1],
            free_ports(1)[0]
        );
        let without_quorum =
            host.spawn(&format!("serve --data-dir pair --initial-cluster {peers}"));
        host.until_logged("started the member").await;
        drop(without_quorum);
        host.shell("rm password");
        host.refuses("serve --data-dir pair", "provide the password again").await;
        host.serve("serve --data-dir new").await;
        host.refuses("serve --data-dir newer", "ETCD_ROOT_PASSWORD_FILE").await;
    });
}

#[test]
fn a_copy_never_uses_the_log_of_its_original() {
    on_host(async |host| {
        host.serve("serve --data-dir a --wal-dir a/wal").await;
        host.shell("cp -a a b; cp -a a before; mv b moved");
        host.serve("serve --data-dir moved").await;
        host.shell("diff -r a before; rm a/member/raft");
        // Earlier releases wrote absolute links.
        symlink(host.path("a/wal"), host.path("a/member/raft")).unwrap();
        host.shell("cp -a a c");
        host.refuses("serve --data-dir c", "belongs to the data directory").await;
        host.serve("serve --data-dir c --wal-dir c/wal").await;
        host.serve("serve --data-dir a").await;
        assert!(fs::read_link(host.path("a/member/raft")).unwrap().is_relative());

        let original = host.serve("serve --data-dir d --wal-dir fast").await;
        // Earlier releases wrote no record, and a copy that cannot start must not write one.
        host.shell("rm fast/DATA_DIR; mkdir -p e/member; cp -a d/member/raft e/member");
        let ports = free_ports(2);
        let urls = format!(
            "--listen-client-urls http://127.0.0.1:{} --listen-peer-urls http://127.0.0.1:{}",
            ports[0], ports[1]
        );
        host.expect(&format!("serve --data-dir e {urls}"), false, "cannot start the Raft node");
        drop(original);
        host.serve("serve --data-dir d").await;
        host.shell("rm -r e; cp -a d e");
        host.refuses("serve --data-dir e --wal-dir fast", "belongs to the data directory").await;
        host.expect("rebuild --data-dir e", false, "belongs to the data directory");
        host.shell("rm -r d");
        host.serve("serve --data-dir e").await;
        host.shell("mv fast faster");
        host.refuses("serve --data-dir e --wal-dir c/wal", "cannot follow the link").await;
        host.serve("serve --data-dir e --wal-dir faster").await;
    });
}

#[test]
fn only_equal_restores_share_a_cluster() {
    on_host(async |host| {
        for name in ["x", "y"] {
            let _server = host.serve(&format!("serve --data-dir {name}")).await;
            host.expect(&format!("put a {name}"), true, "OK");
            for (step, suffix) in
                [("get a", ""), ("lease grant 600", "-lease"), ("role add r", "-role")]
            {
                host.expect(step, true, "");
                host.expect(&format!("snapshot save {name}{suffix}.db"), true, "");
            }
        }
        let cluster = |arguments: &str| {
            host.shell("rm -rf new");
            host.expect(&format!("snapshot restore {arguments} --data-dir new"), true, "Restored");
            Origin::of(&host.path("new")).unwrap().cluster
        };
        let all =
            ["x.db", "y.db", "x-lease.db", "x-role.db", "x.db --bump-revision 0"].map(cluster);
        assert_eq!(std::collections::BTreeSet::from(all).len(), all.len(), "{all:?}");
        assert_eq!(cluster("x.db"), all[0]);
    });
}

#[test]
fn the_log_identifies_the_member_and_a_new_cluster() {
    on_host(async |host| {
        for is_new in [true, false] {
            host.serve("serve --name n0").await;
            let log = host.log();
            for text in [r#""id":"n0""#, "version", "listen-peer-urls", "cluster-id", "max-txn-ops"]
            {
                assert!(log.contains(text), "{text}: {log}");
            }
            assert!(!log.contains(r#""n1""#) && !log.contains("node#"), "{log}");
            assert_eq!(log.contains("creating a new, empty cluster"), is_new, "{log}");
        }
    });
}

#[test]
fn an_endpoint_may_omit_its_host() {
    on_host(async |host| {
        let _server = host.serve("serve").await;
        host.expect(&format!("endpoint health --endpoints :{}", host.ports[0]), true, "is healthy");
    });
}

#[cfg(target_os = "linux")]
#[test]
fn a_server_uses_no_huge_pages() {
    on_host(async |host| {
        let server = host.serve("serve").await;
        let status = fs::read_to_string(format!("/proc/{}/status", server.id())).unwrap();
        assert!(status.contains("THP_enabled:\t0"), "{status}");
    });
}

#[test]
fn help_and_errors_point_to_the_next_step() {
    on_host(async |host| {
        host.expect("migrate", false, "--adopt-etcd");
        host.expect("backup file", false, "kontiki snapshot save");
        host.expect("restore --help", false, "kontiki snapshot restore");
        assert!(host.expect("serve -h", true, "--help").lines().count() < 60);
        host.expect("serve --help", true, "--log-keep-bytes");

        let servers = Servers::three().await;
        servers.signal(2, Signal::STOP);
        let line =
            format!("status --cluster --command-timeout 2s --endpoints {}", servers.endpoint(0));
        let printed = host.expect(&line, false, &servers.endpoint(2));
        assert!(!printed.contains("status --cluster"), "{printed}");
    });
}
