//! Whether the common name of a client certificate identifies a user.

use std::{fs, process::Command};

use etcd_client::UserAddOptions;
use kontiki_server::tls::make_certificates;

use crate::servers::{
    Process, Servers, binary, directory, free_ports, kontiki, run, shared, until,
};

#[derive(Clone, Copy, Debug)]
enum Source {
    Unset,
    Flag(&'static str),
    Variable,
    File,
}

/// Enables auth, and returns whether a certificate alone then grants the root role.
async fn certificate_is_root(source: Source) -> bool {
    let dir = directory();
    let made = make_certificates(dir.path(), vec!["127.0.0.1".into()]).unwrap();
    let [ca, cert, key] =
        [&made.ca_file, &made.cert_file, &made.key_file].map(|path| path.to_str().unwrap());
    let ports = free_ports(2);
    let url = format!("https://127.0.0.1:{}", ports[0]);
    let peer = format!("http://127.0.0.1:{}", ports[1]);
    let mut command = Command::new(binary());
    command.current_dir(&dir).args(["serve", "--data-dir", "data"]);
    command.args(["--listen-client-urls", &url, "--listen-peer-urls", &peer]);
    command.args(["--trusted-ca-file", ca, "--cert-file", cert, "--key-file", key]);
    let _server = Process::silent(match source {
        Source::Unset => &mut command,
        Source::Flag(flag) => command.arg(flag),
        Source::Variable => command.env("ETCD_CLIENT_CERT_AUTH", "false"),
        Source::File => {
            let yaml = format!(
                "data-dir: data\nlisten-client-urls: {url}\nlisten-peer-urls: {peer}\n\
                 client-transport-security:\n  trusted-ca-file: {ca}\n  cert-file: {cert}\n  \
                 key-file: {key}\n  client-cert-auth: false\n"
            );
            fs::write(dir.path().join("config.yml"), yaml).unwrap();
            command.arg("--config-file=config.yml")
        }
    });
    let succeeds = |line: &str| {
        let flags = ["--endpoints", &url, "--cacert", ca, "--cert", cert, "--key", key];
        kontiki(&line.split(' ').chain(flags).collect::<Vec<_>>()).status.success()
    };
    until("the server is ready", async || succeeds("get k").then_some(())).await;
    // The certificate's common name is "kontiki".
    for line in [
        "role add root",
        "user add kontiki --no-password",
        "user grant-role kontiki root",
        "user add root --no-password",
        "user grant-role root root",
    ] {
        assert!(succeeds(line), "{line}");
    }
    let allows_passwordless_root = succeeds("auth enable");
    if !allows_passwordless_root {
        for line in ["user delete root", "user add root:pw", "auth enable", "get k --user root:pw"]
        {
            assert!(succeeds(line), "{line}");
        }
    }
    let is_root = succeeds("user list");
    assert_eq!(is_root, allows_passwordless_root, "root must be able to log in: {source:?}");
    is_root
}

#[test]
fn certificates_identify_users_by_default() {
    let _shared = shared();
    for source in [Source::Unset, Source::Flag("--client-cert-auth")] {
        assert!(run(certificate_is_root(source)), "{source:?}");
    }
}

#[test]
fn certificates_do_not_authenticate_if_client_cert_auth_is_false() {
    let _shared = shared();
    for source in [Source::Flag("--client-cert-auth=false"), Source::Variable, Source::File] {
        assert!(!run(certificate_is_root(source)), "{source:?}");
    }
}

/// Cilium creates its users over plaintext, and then restarts the server with TLS.
#[test]
fn a_passwordless_root_can_be_allowed_before_tls_is_on() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted();
        servers.set_flag("--allow-passwordless-root");
        servers.start_all().await;
        let mut client = servers.client(0).await;
        client.user_add("root", "", Some(UserAddOptions::new().with_no_pwd())).await.unwrap();
        client.user_grant_role("root", "root").await.unwrap();
        client.auth_enable().await.unwrap();
        client.put("k", "v", None).await.unwrap_err();
    });
}
