//! The peer port: enabling TLS by etcd's procedure, and clients that connect to it by mistake.

use kontiki_server::tls::{SelfMade, make_certificates};

use crate::{
    raw,
    servers::{Servers, kontiki, run, shared, until},
};

fn certificates(servers: &Servers, name: &str) -> SelfMade {
    make_certificates(&servers.dir.path().join(name), vec!["127.0.0.1".into()]).unwrap()
}

fn set_certificates(servers: &mut Servers, made: &SelfMade) {
    servers.set_flag(&format!("--peer-cert-file={}", made.cert_file.display()));
    servers.set_flag(&format!("--peer-key-file={}", made.key_file.display()));
    servers.set_flag(&format!("--peer-trusted-ca-file={}", made.ca_file.display()));
}

fn https_url(servers: &Servers, index: usize) -> String {
    servers.peer_url(index).replace("http:", "https:")
}

/// Every server gets these flags from its next start on, so call this before each start.
fn require_tls(servers: &mut Servers, index: usize) {
    let url = https_url(servers, index);
    servers.set_flag(&format!("--listen-peer-urls={url}"));
    servers.set_flag(&format!("--initial-advertise-peer-urls={url}"));
}

async fn restart(servers: &mut Servers, index: usize) {
    servers.stop(index).await;
    servers.start(index);
    for index in 0..3 {
        servers.until_ready(index).await;
    }
}

#[test]
fn etcds_procedure_enables_peer_tls_while_all_members_serve() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        let made = certificates(&servers, "peers");
        set_certificates(&mut servers, &made);
        for index in 0..3 {
            restart(&mut servers, index).await;
        }
        for index in 0..3 {
            let url = https_url(&servers, index);
            let update = format!("members update {} --peer-urls {url}", servers.name(index));
            until("the update", async || servers.command(&update).ok()).await;
            require_tls(&mut servers, index);
            restart(&mut servers, index).await;
        }
        let members = servers.command("members list -w simple").unwrap();
        assert!((0..3).all(|index| members.contains(&https_url(&servers, index))), "{members}");
    });
}

#[test]
fn members_serve_between_an_update_and_their_restart() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        servers.kill(2);
        let command = |servers: &Servers, index, line: &str| {
            let line =
                format!("{line} --command-timeout 30s --endpoints {}", servers.endpoint(index));
            let output = kontiki(&Vec::from_iter(line.split(' ')));
            assert!(output.status.success(), "{line}: {output:?}");
        };
        until("a leader", async || servers.command("put k v").ok()).await;
        for index in [0, 1] {
            servers.move_peer(index);
            let (name, url) = (servers.name(index), servers.peer_url(index));
            command(&servers, index, &format!("members update {name} --peer-urls {url}"));
            command(&servers, 1 - index, "put k v");
        }
        servers.start(2);
        for index in [0, 1] {
            restart(&mut servers, index).await;
        }
    });
}

#[test]
fn unusable_peer_certificates_do_not_separate_members_with_plaintext_urls() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted();
        for index in 0..3 {
            // Each has its own CA, and the last one's files are missing.
            let made = certificates(&servers, &index.to_string());
            set_certificates(&mut servers, &made);
            if index == 2 {
                std::fs::remove_file(made.cert_file).unwrap();
            }
            servers.start(index);
        }
        for index in 0..3 {
            servers.until_ready(index).await;
        }
    });
}

#[test]
fn a_plaintext_member_with_a_foreign_certificate_stays_connected_during_a_migration() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted();
        let foreign = certificates(&servers, "foreign");
        set_certificates(&mut servers, &foreign);
        servers.start_all().await;
        let made = certificates(&servers, "peers");
        set_certificates(&mut servers, &made);
        servers.set_flag("--peer-allow-plain-text");
        for index in 0..2 {
            servers.set_flag(&format!("--listen-peer-urls={}", https_url(&servers, index)));
            restart(&mut servers, index).await;
        }
    });
}

#[test]
fn a_client_on_the_peer_port_is_directed_to_the_client_port() {
    const ADVICE: &str = "connect to the client port";
    let _shared = shared();
    for uses_tls in [false, true] {
        run(async {
            let mut servers = Servers::unstarted_with(1);
            let made = certificates(&servers, "peers");
            if uses_tls {
                set_certificates(&mut servers, &made);
                require_tls(&mut servers, 0);
            }
            servers.start_all().await;
            let url = servers.peer_url(0);
            let response = raw::get(url.trim_start_matches("http://"), "/health");
            assert!(response.contains(ADVICE), "{response}");

            let mut attempts = vec![vec![format!("--endpoints={url}")]];
            attempts.extend(uses_tls.then(|| {
                vec![
                    format!("--endpoints={}", https_url(&servers, 0)),
                    format!("--cacert={}", made.ca_file.display()),
                    format!("--cert={}", made.cert_file.display()),
                    format!("--key={}", made.key_file.display()),
                ]
            }));
            for flags in attempts {
                let args = ["get", "key"].into_iter().chain(flags.iter().map(String::as_str));
                let stderr = String::from_utf8(kontiki(&Vec::from_iter(args)).stderr).unwrap();
                assert!(stderr.contains(ADVICE), "{flags:?}: {stderr}");
            }
        });
    }
}

#[test]
fn a_tls_client_learns_that_a_peer_port_uses_plaintext() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted_with(1);
        servers.start_all().await;
        let endpoints = format!("--endpoints={}", https_url(&servers, 0));
        let stderr = String::from_utf8(kontiki(&["get", "key", &endpoints]).stderr).unwrap();
        assert!(stderr.contains("the remote host is not using TLS"), "{stderr}");
    });
}
