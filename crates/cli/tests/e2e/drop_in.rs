//! The binary as a drop-in replacement for etcd, with etcd's program names and configuration.
//! `tests/differential` compares the details with a real etcd.

use std::{
    fs::{self, File},
    net::TcpStream,
    os::unix::process::CommandExt as _,
    path::Path,
    process::{Command, Stdio},
};

use kontiki_server::tls::make_certificates;

use crate::servers::{Process, Servers, binary, directory, free_ports, run, shared, until};

/// A command that runs under `name`, in `dir`.
fn tool(name: &str, dir: &Path, line: &str) -> Command {
    let mut command = Command::new(binary());
    command.arg0(format!("/usr/local/bin/{name}")).current_dir(dir).args(line.split_whitespace());
    command
}

fn output(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[test]
fn the_binary_acts_as_etcd_and_its_tools() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let dir = dir.path();
        let [client, peer, other] = free_ports(3)[..] else { unreachable!() };
        make_certificates(dir, vec!["localhost".into()]).unwrap();
        let config = format!(
            "name: n1\nlisten-client-urls: unix://plain.sock,unixs://tls.sock\n\
             listen-metrics-urls: http://127.0.0.1:{client}\n\
             listen-peer-urls: http://127.0.0.1:{peer},http://127.0.0.1:{other}\n\
             client-transport-security: {{cert-file: server.crt, key-file: server.key, trusted-ca-file: ca.crt}}\n\
             force-new-cluster: no\nlog-level: INFO\nlog-segment-bytes: 1.048576e+06\nbcrypt-cost: 4\n"
        );
        fs::write(dir.join("etcd.yml"), config).unwrap();
        let socket = ("KONTIKI_HEALTH_SOCKET", "health.sock");
        let health = || tool("kontiki", dir, "health").envs([socket]).output().unwrap().status;
        assert!(!health().success());
        let _etcd = Process::silent(tool("etcd", dir, "-config-file etcd.yml").envs([socket]));
        until("the server is alive", async || health().success().then_some(())).await;
        assert!(dir.join("n1.etcd/member").is_dir());
        TcpStream::connect(("127.0.0.1", other)).unwrap();

        let endpoints = ("ETCDCTL_ENDPOINTS", "unix://plain.sock");
        let etcdctl = |line: &str| output(tool("etcdctl", dir, line).envs([endpoints]));
        until("a put", async || (etcdctl("--debug=false put a 1") == "OK\n").then_some(())).await;
        etcdctl("snapshot save db");
        assert!(output(&mut tool("etcdutl", dir, "hashkv db")).ends_with(", 2, 2\n"));
        assert!(output(&mut tool("etcd", dir, "--version")).starts_with("etcd Version: 3."));
        let warned = output(
            tool("kontiki", dir, "get a").envs([endpoints, ("KONTIKI_ENDPOINTS", "unix://none")]),
        );
        assert!(warned.contains("ETCDCTL_ENDPOINTS is ignored"), "{warned}");

        // Without --client-cert-auth, the certificate's common name is not a user.
        for line in [
            "user add root:r",
            "user add kontiki --no-password",
            "user grant-role kontiki root",
            "auth enable",
        ] {
            etcdctl(line);
        }
        let get =
            "--endpoints unixs://tls.sock --cacert ca.crt --cert server.crt --key server.key get a";
        assert!(etcdctl(get).contains("user name is empty"), "{}", etcdctl(get));
        assert_eq!(etcdctl(&format!("--user root --password r {get}")), "a\n1\n");
        assert!(health().success());

        for (method, has_body) in [("GET", true), ("HEAD", false)] {
            let head = format!("{method} /metrics HTTP/1.0");
            let text = crate::raw::exchange(("127.0.0.1", client), &head, &[]).unwrap();
            let sample =
                r#"certificate_expiry_timestamp_seconds{side="client",file="server.crt"} "#;
            assert!(
                text.starts_with("HTTP/1.0 200") && text.contains(sample) == has_body,
                "{text}"
            );
        }
    });
}

#[test]
fn preflight_lists_every_problem_and_writes_nothing() {
    let dir = directory();
    let variables = "# etcd\r\nETCD_ENABLE_V2=False\r\nETCD_PROXY=on\r\nexport ETCD_SNAPSHOT_COUNT=\"10000\"\r\n\
                     ETCD_MAX_TXN_OPS=many\r\nETCD_DISCOVERY_SRV=example.com\r\nETCD_LOG_OUTPUTS=etcd.log\r\n";
    fs::write(dir.path().join("env"), variables).unwrap();
    let line = "preflight --env-file env -- etcd --bogus=secret --auto-tls \
                --listen-peer-urls=https://127.0.0.1:1 --peer-cert-file=missing.crt";
    let report = output(&mut tool("kontiki", dir.path(), line));
    for expected in [
        "rejected: --bogus: unknown",
        "rejected: invalid value 'many' for '--max-txn-ops",
        "rejected: --proxy",
        "rejected: --discovery-srv",
        "cannot read missing.crt",
        "differs: --snapshot-count has no effect",
        "\n5 rejected",
    ] {
        assert!(report.contains(expected), "{expected}: {report}");
    }
    assert!(tool("kontiki", dir.path(), "preflight").output().unwrap().status.success());
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[cfg(target_os = "linux")]
#[test]
fn a_failed_write_to_stderr_does_not_change_the_exit_code() {
    let dir = directory();
    for (line, code) in [("snapshot status missing", 1), ("serve --bogus", 2)] {
        let full = File::options().write(true).open("/dev/full").unwrap();
        assert_eq!(
            tool("kontiki", dir.path(), line).stderr(full).status().unwrap().code(),
            Some(code)
        );
    }
}

#[test]
fn a_rolling_restart_logs_no_error() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        for index in 0..3 {
            // A peer that stops during its handshake looks like this.
            drop(TcpStream::connect(servers.peer_url(index).trim_start_matches("http://")));
            servers.stop(index).await;
            servers.start(index);
            servers.until_ready(index).await;
        }
        for log in (0..3).map(|index| servers.log(index)) {
            assert!(!log.contains(r#""level":"error""#), "{log}");
        }
    });
}
