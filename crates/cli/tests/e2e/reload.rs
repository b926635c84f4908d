//! SIGHUP, and the exit codes that decide whether a supervisor restarts a server.

use std::{
    fs::{self, File},
    path::Path,
};

use kontiki_server::tls::make_certificates;
use rustix::process::Signal;

use crate::servers::{Servers, directory, kontiki, run, shared, until};

async fn until_logged(path: &Path, text: &str) {
    until(text, async || fs::read_to_string(path).ok()?.contains(text).then_some(())).await;
}

#[test]
fn sighup_reopens_the_log_file_and_the_server_keeps_serving() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted_with(1);
        let log = servers.dir.path().join("server.log");
        servers.set_flag(&format!("--log-outputs={}", log.display()));
        servers.start_all().await;
        for round in 0..2 {
            fs::rename(&log, log.with_extension(round.to_string())).unwrap();
            servers.signal(0, Signal::HUP);
            until_logged(&log, "received SIGHUP").await;
            servers.command("put key value").unwrap();
        }
        servers.stop(0).await;
    });
}

/// Overwrites a file without changing its size or its modification time. PEM allows blank lines.
fn replace_unnoticed(path: &Path, source: &Path) {
    let mut content = fs::read(source).unwrap();
    content.resize(4096, b'\n');
    fs::write(path, content).unwrap();
    let file = File::options().write(true).open(path).unwrap();
    file.set_modified(std::time::UNIX_EPOCH).unwrap();
}

#[test]
fn sighup_reloads_certificates_that_look_unchanged() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted_with(1);
        let dir = servers.dir.path().to_owned();
        let install = |name: &str| {
            let made = make_certificates(&dir.join(name), vec!["127.0.0.1".into()]).unwrap();
            replace_unnoticed(&dir.join("tls.crt"), &made.cert_file);
            replace_unnoticed(&dir.join("tls.key"), &made.key_file);
            format!("get key --cacert {}", made.ca_file.display())
        };
        let first = install("first");
        let url = format!("https://{}", servers.endpoint(0));
        servers.set_env(0, "KONTIKI_LISTEN_CLIENT_URLS", url);
        servers.set_flag(&format!("--cert-file={}", dir.join("tls.crt").display()));
        servers.set_flag(&format!("--key-file={}", dir.join("tls.key").display()));
        servers.start(0);
        until("the server is ready", async || servers.command(&first).ok()).await;

        let second = install("second");
        servers.command(&second).unwrap_err();
        servers.signal(0, Signal::HUP);
        until("the new certificate is served", async || servers.command(&second).ok()).await;
    });
}

#[test]
fn a_file_that_is_not_there_yet_has_the_exit_code_that_is_retried() {
    let https = "--listen-client-urls=https://127.0.0.1:0";
    for (flags, cause) in [
        (&[https, "--cert-file=/no/file"][..], "client TLS: cannot read /no/file"),
        (&[https, "--cert-file=/dev/null"], "contains no valid"),
        (&["--listen-peer-urls=https://127.0.0.1:0", "--peer-cert-file=/no/file"], "peer TLS"),
        (&["--auth-token=jwt,sign-method=RS256,pub-key=/no/file"], "cannot read /no/file"),
        (&["--archive-url=/no/archive", "--archive-key-file=/no/file"], "--archive-key-file"),
        (&["--audit-log=/no/file"], "--audit-log: cannot write"),
        (&["--log-outputs=/no/file"], "--log-outputs: cannot write"),
    ] {
        let dir = directory();
        let data_dir = format!("--data-dir={}", dir.path().join("data").display());
        let output = kontiki(&[&["serve", &data_dir], flags].concat());
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(stderr.contains(cause), "{flags:?}: {stderr}");
        assert_eq!(output.status.code(), Some(1), "{flags:?}");
    }
}
