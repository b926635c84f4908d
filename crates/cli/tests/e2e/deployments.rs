//! What the deployment tools of etcd rely on.

use std::process::Command;

use sha1::{Digest as _, Sha1};

use crate::servers::{
    Process, Servers, binary, client_of, directory, free_ports, kontiki, run, shared, until,
};

const CONNECTED: &str = "established TCP streaming connection with remote peer";
const REMOVED: &str = "the member has been permanently removed from the cluster";

#[test]
fn a_restarted_member_logs_whether_it_is_still_a_member() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        let status = servers.client(2).await.status().await.unwrap();
        until("the first line", async || servers.log(2).contains(CONNECTED).then_some(())).await;
        servers.stop(2).await;
        let id = status.header().unwrap().member_id();
        until("the removal", async || servers.client(0).await.member_remove(id).await.ok()).await;
        servers.start(2);
        until("the second line", async || servers.log(2).contains(REMOVED).then_some(())).await;
        assert_eq!(servers.log(2).matches(CONNECTED).count(), 1);
    });
}

#[test]
fn generated_certificates_are_also_at_etcds_paths() {
    let _shared = shared();
    let (dir, ports) = (directory(), free_ports(2));
    let [url, peer] = [0, 1].map(|index| format!("https://127.0.0.1:{}", ports[index]));
    let mut command = Command::new(binary());
    command.current_dir(&dir).args(["serve", "--data-dir=data", "--auto-tls", "--peer-auto-tls"]);
    let _server =
        Process::silent(command.args(["--listen-client-urls", &url, "--listen-peer-urls", &peer]));
    let file = |name: &str| format!("{}/data/fixtures/{name}", dir.path().display());
    let (cert, key) = (file("client/cert.pem"), file("client/key.pem"));
    let get = ["get", "k", "--endpoints", &url, "--cacert", &cert, "--cert", &cert, "--key", &key];
    run(until("a verified request", async || kontiki(&get).status.success().then_some(())));
    assert!(std::fs::exists(file("peer/key.pem")).unwrap());
}

/// Each member advertises two ports, and listens on the one that `side` selects.
#[test]
fn peers_fail_over_between_peer_urls() {
    let _shared = shared();
    let (dir, ports) = (directory(), free_ports(9));
    let url = |member: usize, kind: usize| format!("http://127.0.0.1:{}", ports[3 * member + kind]);
    let peer_urls = |member| {
        let mut urls = vec![url(member, 0), url(member, 1)];
        urls.sort();
        urls
    };
    let start = |member: usize, side: usize| {
        let count = (member + 1).max(2);
        let listed = (0..count).flat_map(|n| [0, 1].map(|side| format!("n{n}={}", url(n, side))));
        Process::silent(Command::new(binary()).current_dir(&dir).args([
            "serve".to_owned(),
            format!("--name=n{member}"),
            format!("--listen-client-urls={}", url(member, 2)),
            format!("--listen-peer-urls={}", url(member, side)),
            format!("--initial-advertise-peer-urls={}", peer_urls(member).join(",")),
            format!("--initial-cluster={}", listed.collect::<Vec<_>>().join(",")),
            format!("--initial-cluster-state={}", if member < 2 { "new" } else { "existing" }),
        ]))
    };
    run(async {
        let put = async |member| {
            let client = client_of(url(member, 2).trim_start_matches("http://")).await;
            until("a write", async || client.clone().put("k", "v", None).await.ok()).await;
            client
        };
        let founders = [start(0, 0), start(1, 1)];
        let mut client = put(0).await;
        let taken = vec![url(2, 0), url(1, 0)];
        assert!(client.member_add(taken, None).await.unwrap_err().to_string().contains("exist"));
        client.member_add(peer_urls(2), None).await.unwrap();
        let joiner = start(2, 1);
        put(2).await;

        drop((founders, joiner));
        let _restarted = [start(0, 1), start(1, 0), start(2, 0)];
        put(1).await;
        let listed = put(2).await.member_list().await.unwrap();
        let listed: Vec<_> = listed.members().iter().map(|it| it.peer_urls().to_vec()).collect();
        assert_eq!(listed, [0, 1, 2].map(peer_urls));
    });
}

/// The second founder derives the IDs differently, as the previous release does.
#[test]
fn founders_agree_on_ids_with_https_peer_urls() {
    let _shared = shared();
    let (dir, ports) = (directory(), free_ports(4));
    let peer = |member: usize| format!("https://127.0.0.1:{}", ports[member]);
    let endpoint = |member: usize| format!("127.0.0.1:{}", ports[2 + member]);
    let start = |member: usize, count: usize, like_etcd: bool| {
        let listed: Vec<_> = (0..count).map(|n| format!("n{n}={}", peer(n))).collect();
        Process::silent(Command::new(binary()).current_dir(&dir).args([
            "serve".to_owned(),
            "--peer-auto-tls".to_owned(),
            format!("--name=n{member}"),
            format!("--data-dir={member}-of-{count}"),
            format!("--listen-client-urls=http://{}", endpoint(member)),
            format!("--listen-peer-urls={}", peer(member)),
            format!("--initial-cluster={}", listed.join(",")),
            format!("--etcd-member-ids={like_etcd}"),
        ]))
    };
    let ids = async |member: usize| {
        let client = client_of(&endpoint(member)).await;
        let listed = until("a list", async || client.clone().member_list().await.ok()).await;
        listed.members().iter().map(etcd_client::Member::id).collect::<Vec<_>>()
    };
    run(async {
        let digest = Sha1::digest(format!("{}etcd-cluster", peer(0)));
        let etcds = u64::from_be_bytes(digest[..8].try_into().unwrap());
        for like_etcd in [true, false] {
            let _server = start(0, 1, like_etcd);
            assert_eq!(ids(0).await, [etcds], "the first start decides");
        }
        let _founders = [start(0, 2, true), start(1, 2, false)];
        // They agree once their records are in the log.
        until("equal IDs", async || (ids(0).await == ids(1).await).then_some(())).await;
    });
}
