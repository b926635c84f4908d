//! An invalid command line is rejected with a specific message and exit code 2.

use std::{
    net::TcpListener,
    process::{Command, Stdio},
};

use crate::servers::{binary, directory, free_ports, kontiki};

/// Runs a command that must be rejected, and returns its error message.
fn refused(args: &[&str], environment: &[(&str, &str)]) -> String {
    let output = Command::new(binary())
        .args(args)
        .envs(environment.iter().copied())
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let told = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{args:?}: {told}");
    assert_eq!(output.stdout, b"", "{args:?}");
    told
}

#[test]
fn an_invalid_flag_is_reported_with_the_cause() {
    for (args, told) in [
        (&["serve", "--bogus"][..], "--bogus"),
        (&["serve", "-bogus=1"], "--bogus"),
        (&["serve", "--heartbeat-interval", "soon"], "--heartbeat-interval"),
        (&["serve", "-election-timeout=300"], "--election-timeout: 300 ms is less than five"),
        (&["serve", "--name", "a", "--initial-cluster", "b=http://h:1"], "--initial-cluster"),
        (&["serve", "--listen-client-urls", "localhost:1"], "--listen-client-urls"),
        (&["serve", "--log-level", "loud"], "--log-level"),
        (&["serve", "--threads", "0"], "--threads"),
        (&["serve", "--auth-token", "jwt,pub-key"], "pub-key has no value"),
        (&["serve", "--quota-backend-bytes", "5GB"], "a number of bytes, such as 5000000000"),
        (&["bench", "put", "--val-size", "1k"], "a number of bytes, such as"),
        (&["dev", "--nodes", "9"], "--nodes"),
        (&["dev", "--ephemeral", "--data-dir", "x"], "--ephemeral"),
        (&["get"], "<KEY>"),
        (&["get", "a", "--prefix", "--from-key"], "--from-key"),
        (&["put", "a"], "put requires a value"),
        (&["compact", "x"], "<REVISION>"),
        (&["get", "a", "--endpoints", "ftp://h:1"], "`ftp` is not supported"),
        (&["bench", "put", "--key-size", "1"], "--key-size 1"),
        (&["bench", "put", "--clients", "0"], "--clients"),
        (&["bench", "put", "--val-size", "99999999999999"], "at most 1 GiB"),
        (&["bench", "put", "--keys", "99999999999999"], "at most 100,000,000"),
        (&["bench", "kubernetes", "--pod-size", "99999999999999"], "at most 1 GiB"),
        (&["bench", "kubernetes", "--nodes", "99999999999999"], "at most 100,000,000"),
        (&["bench", "kubernetes", "--duration", "0s"], "--duration"),
        (&["labs", "no_such_lab"], "unknown scenario no_such_lab"),
        (&["members", "add", "n4"], "--peer-urls"),
        (&["members", "remove"], "<NAME|ID>"),
        (&["rebuild"], "--data-dir"),
        (&["serve", "--initial-cluster-state", "existing"], "at least one other member"),
        (&["unknown"], "unknown"),
    ] {
        let text = refused(args, &[]);
        assert!(text.contains(told), "{args:?}: {text}");
    }
}

#[test]
fn flags_override_kontiki_variables_which_override_etcd_variables() {
    let ours = ("KONTIKI_ELECTION_TIMEOUT", "200");
    let etcds = ("ETCD_ELECTION_TIMEOUT", "100");
    let told = refused(&["serve"], &[etcds]);
    assert!(told.contains("--election-timeout: 100 ms"), "{told}");
    let told = refused(&["serve"], &[etcds, ours]);
    assert!(told.contains("--election-timeout: 200 ms"), "{told}");
    let told = refused(&["serve", "-election-timeout", "300"], &[etcds, ours]);
    assert!(told.contains("--election-timeout: 300 ms"), "{told}");
    let told = refused(&["serve"], &[("ETCD_MAX_TXN_OPS", "many")]);
    assert!(told.contains("--max-txn-ops") && told.contains("ETCD_MAX_TXN_OPS"), "{told}");
}

/// The flags of etcd 3.7.4, except `--config-file`, which is read before all others.
/// `tests/clients/flags` compares them with a real etcd.
const FLAGS_OF_ETCD: &str = "\
    advertise-client-urls auth-token auth-token-ttl auto-compaction-mode \
    auto-compaction-retention auto-tls backend-batch-interval backend-batch-limit \
    backend-bbolt-freelist-type bcrypt-cost bootstrap-defrag-threshold-megabytes cert-file \
    cipher-suites client-cert-allowed-hostname client-cert-auth client-cert-file client-crl-file \
    client-key-file compact-hash-check-time compaction-batch-limit compaction-sleep-interval \
    corrupt-check-time cors data-dir discovery discovery-cacert discovery-cert \
    discovery-dial-timeout discovery-endpoints discovery-fallback \
    discovery-insecure-skip-tls-verify discovery-insecure-transport discovery-keepalive-time \
    discovery-keepalive-timeout discovery-key discovery-password discovery-proxy \
    discovery-request-timeout discovery-srv discovery-srv-name discovery-token discovery-user \
    distributed-tracing-address distributed-tracing-instance-id \
    distributed-tracing-sampling-rate distributed-tracing-service-name downgrade-check-time \
    election-timeout enable-distributed-tracing enable-grpc-gateway enable-log-rotation \
    enable-pprof feature-gates force-new-cluster grpc-keepalive-interval grpc-keepalive-min-time \
    grpc-keepalive-timeout heartbeat-interval host-whitelist initial-advertise-peer-urls \
    initial-cluster initial-cluster-state initial-cluster-token initial-election-tick-advance \
    key-file listen-client-http-urls listen-client-urls listen-metrics-urls listen-peer-urls \
    log-format log-level log-outputs log-rotation-config-json logger max-concurrent-streams \
    max-learners max-request-bytes max-snapshots max-txn-ops max-wals memory-mlock metrics name \
    peer-auto-tls peer-cert-allowed-cn peer-cert-allowed-hostname peer-cert-file \
    peer-client-cert-auth peer-client-cert-file peer-client-key-file peer-crl-file peer-key-file \
    peer-skip-client-san-verification peer-trusted-ca-file pre-vote quota-backend-bytes \
    raft-read-timeout raft-write-timeout self-signed-cert-validity snapshot-catchup-entries \
    snapshot-count socket-reuse-address socket-reuse-port strict-reconfig-check tls-max-version \
    tls-min-version trusted-ca-file unsafe-no-fsync v2-deprecation wal-dir \
    warning-apply-duration warning-unary-request-duration watch-progress-notify-interval";

/// The names that flags had in etcd 3.5 and 3.6.
const OLD_FLAGS_OF_ETCD: &str = "\
    experimental-backend-bbolt-freelist-type experimental-bootstrap-defrag-threshold-megabytes \
    experimental-compact-hash-check-enabled experimental-compact-hash-check-time \
    experimental-compaction-batch-limit experimental-compaction-sleep-interval \
    experimental-corrupt-check-time experimental-distributed-tracing-address \
    experimental-distributed-tracing-instance-id experimental-distributed-tracing-sampling-rate \
    experimental-distributed-tracing-service-name experimental-downgrade-check-time \
    experimental-enable-distributed-tracing experimental-enable-lease-checkpoint \
    experimental-enable-lease-checkpoint-persist experimental-initial-corrupt-check \
    experimental-max-learners experimental-memory-mlock \
    experimental-peer-skip-client-san-verification experimental-set-member-localaddr \
    experimental-snapshot-catchup-entries experimental-stop-grpc-service-on-defrag \
    experimental-txn-mode-write-with-shared-buffer experimental-warning-apply-duration \
    experimental-warning-unary-request-duration experimental-watch-progress-notify-interval";

/// Existing command lines, unit files and manifests must work unchanged.
#[test]
fn every_etcd_flag_is_accepted() {
    let flags = FLAGS_OF_ETCD.split_whitespace().chain(OLD_FLAGS_OF_ETCD.split_whitespace());
    let flags: Vec<String> = flags.map(|name| format!("--{name}")).collect();
    // An unknown flag stops the server at once. The error lists every unknown flag.
    let args = ["serve", "--no-such-flag"].into_iter().chain(flags.iter().map(String::as_str));
    let told = refused(&args.collect::<Vec<_>>(), &[]);
    assert!(told.contains("Error: unknown flags: --no-such-flag;"), "{told}");
}

#[test]
fn unknown_etcd_flags_are_all_reported_with_a_remedy() {
    let told = refused(&["serve", "-no-such-flag", "x", "--nor-this=w"], &[]);
    let named = "unknown flags: --no-such-flag, --nor-this; remove them";
    assert!(told.contains(named), "{told}");
}

/// The file is UTF-16 with CRLF line endings. Settings that it omits have their defaults,
/// regardless of flags and variables.
#[test]
fn a_config_file_replaces_flags_and_environment_variables() {
    let dir = directory();
    let path = dir.path().join("etcd.conf.yml");
    let text = "name: a\r\nelection-timeout: 300\r\nwal-dir:\r\n";
    let utf_16: Vec<u8> =
        [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect();
    std::fs::write(&path, utf_16).unwrap();
    let args = ["serve", "-config-file", path.to_str().unwrap(), "--heartbeat-interval=7"];
    let told = refused(&args, &[("ETCD_ELECTION_TIMEOUT", "100")]);
    assert!(
        told.contains("300 ms is less than five times --heartbeat-interval (100 ms)"),
        "{told}"
    );
    let told = refused(&["serve"], &[("ETCD_CONFIG_FILE", path.to_str().unwrap())]);
    assert!(told.contains("300 ms is less than"), "{told}");

    for (text, why) in [
        ("election-timeout: soon\n", "the settings were read from"),
        (
            "peer-transport-security:\n  client-cert-auth: true\n",
            "--peer-client-cert-auth requires",
        ),
        ("peer-transport-security:\n\tcert-file: c\n", "line 2 is indented with a tab"),
    ] {
        std::fs::write(&path, text).unwrap();
        let told = refused(&args, &[]);
        assert!(told.contains(why), "{text:?}: {told}");
    }
}

/// Unit files and manifests omit a setting by leaving it empty.
#[test]
fn an_empty_variable_is_treated_as_unset() {
    let empty = |names: &[&'static str]| names.iter().map(|&name| (name, "")).collect::<Vec<_>>();
    let mut variables = empty(&[
        "ETCD_NAME",
        "ETCD_DATA_DIR",
        "ETCD_LISTEN_CLIENT_URLS",
        "ETCD_ADVERTISE_CLIENT_URLS",
        "ETCD_LISTEN_PEER_URLS",
        "ETCD_INITIAL_ADVERTISE_PEER_URLS",
        "ETCD_INITIAL_CLUSTER",
        "ETCD_INITIAL_CLUSTER_STATE",
        "ETCD_INITIAL_CLUSTER_TOKEN",
        "ETCD_HEARTBEAT_INTERVAL",
        "ETCD_MAX_TXN_OPS",
        "ETCD_LOG_LEVEL",
        "KONTIKI_CACHE_BYTES",
        "KONTIKI_ELECTION_TIMEOUT",
    ]);
    variables.push(("ETCD_ELECTION_TIMEOUT", "100")); // the only invalid value
    let told = refused(&["serve"], &variables);
    assert!(told.contains("--election-timeout: 100 ms"), "{told}");
}

#[test]
fn etcd_flags_without_effect_are_accepted() {
    let output = Command::new(binary())
        .args(["serve", "--data-dir", "/dev/null/nowhere", "-snapshot-count=10000", "--pre-vote"])
        .args(["--strict-reconfig-check=false", "--logger", "zap", "--initial-cluster"])
        .arg("default=http://localhost:2380, ")
        .env("ETCD_MAX_WALS", "5")
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let told = String::from_utf8(output.stderr).unwrap();
    for flag in ["snapshot-count", "pre-vote", "strict-reconfig-check", "logger", "max-wals"] {
        assert!(told.contains(&format!("--{flag} has no effect: ")), "{flag}: {told}");
    }
    assert_eq!(output.status.code(), Some(1), "{told}");
}

#[test]
fn an_unknown_kontiki_variable_is_reported() {
    let output = Command::new(binary())
        .args(["serve", "--data-dir", "/dev/null/nowhere"])
        .envs([("KONTIKI_NO_SUCH_THING", "1"), ("ETCD_CONF_FILE", "f"), ("KONTIKI_PORT", "1")])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let told = String::from_utf8(output.stderr).unwrap();
    assert!(told.contains("ignoring unknown setting KONTIKI_NO_SUCH_THING"), "{told}");
    assert_eq!(output.status.code(), Some(1), "only the directory is invalid: {told}");
}

/// The data directory is invalid, so that a server that accepts the settings exits with code 1.
#[test]
fn a_misspelled_setting_is_rejected_with_the_intended_name() {
    let typo = [("KONTIKI_TRUSTED_CA_FLIE", "ca.crt")];
    let expected = "KONTIKI_TRUSTED_CA_FLIE looks like a misspelling of KONTIKI_TRUSTED_CA_FILE";
    for command in ["serve", "etcd"] {
        let told = refused(&[command, "--data-dir=/dev/null/nowhere"], &typo);
        assert!(told.contains(expected), "{told}");
    }
    let run = |args: &[&str]| Command::new(binary()).args(args).envs(typo).output().unwrap();
    assert!(run(&["serve", "--help"]).status.success());
    let report = String::from_utf8(run(&["preflight"]).stdout).unwrap();
    assert!(report.contains(&format!("rejected: unknown setting {expected}")), "{report}");
    let mut hook = Command::new(binary());
    hook.arg("version").envs(typo).env("CHECK_KONTIKI_SETTINGS", "true");
    assert_eq!(hook.output().unwrap().status.code(), Some(2));

    let dir = directory();
    let path = dir.path().join("etcd.yml");
    for (text, intended) in [
        ("client-transport-security: {trusted-ca-flie: ca.crt}", "trusted-ca-file"),
        ("client-transport-securty: {trusted-ca-file: ca.crt}", "client-transport-security"),
    ] {
        std::fs::write(&path, format!("data-dir: /dev/null/nowhere\n{text}\n")).unwrap();
        let told = refused(&["serve", "--config-file", path.to_str().unwrap()], &[]);
        assert!(told.contains(&format!("misspelling of {intended};")), "{told}");
    }
}

#[test]
fn client_certificates_without_an_https_url_are_rejected() {
    let args =
        ["serve", "--data-dir=/dev/null/nowhere", "--client-cert-auth", "--trusted-ca-file=ca"];
    let told = refused(&args, &[]);
    assert!(told.contains("requires an https:// URL in --listen-client-urls"), "{told}");
}

#[test]
fn a_port_in_use_is_reported_with_its_flag() {
    let dir = directory();
    for (flag, other) in [
        ("--listen-peer-urls", "--listen-client-urls"),
        ("--listen-client-urls", "--listen-peer-urls"),
    ] {
        let holder = TcpListener::bind("127.0.0.1:0").unwrap();
        let taken = holder.local_addr().unwrap();
        let output = Command::new(binary())
            .args(["serve", flag, &format!("http://{taken}")])
            .args([other, &format!("http://127.0.0.1:{}", free_ports(1)[0])])
            .arg("--data-dir")
            .arg(dir.path().join("data"))
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let log = String::from_utf8(output.stderr).unwrap();
        let told = log.lines().last().unwrap_or_default();
        assert_eq!(output.status.code(), Some(1), "{log}");
        assert!(told.contains(&format!("{flag}: cannot ")), "{told}");
        assert!(told.contains(&taken.to_string()) && told.contains("in use"), "{told}");
        let identity = dir.path().join("data/member/raft/identity");
        assert!(!identity.exists(), "a failed start must not bootstrap a cluster");
    }
}

#[test]
fn help_and_version_are_printed() {
    for command in [
        "dev",
        "serve",
        "put",
        "get",
        "del",
        "txn",
        "compact",
        "status",
        "members",
        "move-leader",
        "alarm",
        "rebuild",
    ] {
        let output = Command::new(binary()).args([command, "--help"]).output().unwrap();
        assert!(output.status.success());
        assert!(String::from_utf8(output.stdout).unwrap().contains("Usage: kontiki "));
    }
    let output = Command::new(binary()).arg("--help").output().unwrap();
    assert!(String::from_utf8(output.stdout).unwrap().contains("kontiki dev "));
    let output = Command::new(binary()).arg("--version").output().unwrap();
    let version = format!("kontiki {}\n", env!("CARGO_PKG_VERSION"));
    assert_eq!(String::from_utf8(output.stdout).unwrap(), version);
}

#[test]
fn the_help_command_prints_the_same_as_the_flag_with_grouped_commands() {
    let stdout = |args: &[&str]| {
        let output = Command::new(binary()).args(args).output().unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    for command in [&[][..], &["serve"], &["members", "add"]] {
        assert_eq!(
            stdout(&[&["help"], command].concat()),
            stdout(&[command, &["--help"]].concat())
        );
    }
    assert_eq!(stdout(&["snapshot", "help"]), stdout(&["snapshot", "--help"]));
    assert_eq!(stdout(&["snapshot", "help", "save"]), stdout(&["snapshot", "save", "--help"]));
    assert!(stdout(&["help"]).contains("\nAccess control:\n  auth "));
    assert!(refused(&["help", "unknown"], &[]).contains("unknown"));
}

#[test]
fn a_file_that_is_not_a_backup_is_rejected() {
    let dir = directory();
    let file = dir.path().join("notes.txt");
    let path = file.to_str().unwrap();
    for length in [0, 100, 512, 8192 + 32] {
        std::fs::write(&file, "x".repeat(length)).unwrap();
        for args in [
            &["snapshot", "status", path][..],
            &["snapshot", "restore", path, "--data-dir", "made"],
            &["snapshot", "restore", path, "--data-dir", "made", "--skip-hash-check"],
        ] {
            let told = String::from_utf8(kontiki(args).stderr).unwrap();
            assert!(told.contains("notes.txt is not a backup file"), "{length}, {args:?}: {told}");
        }
    }
}
