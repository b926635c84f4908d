//! What the deployment tools of etcd rely on.

use std::process::Command;

use crate::servers::{
    Running, Servers, binary, directory, free_ports, kontiki, run, shared, until,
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
        Running::start(command.args(["--listen-client-urls", &url, "--listen-peer-urls", &peer]));
    let file = |name: &str| format!("{}/data/fixtures/{name}", dir.path().display());
    let (cert, key) = (file("client/cert.pem"), file("client/key.pem"));
    let get = ["get", "k", "--endpoints", &url, "--cacert", &cert, "--cert", &cert, "--key", &key];
    run(until("a verified request", async || kontiki(&get).status.success().then_some(())));
    assert!(std::fs::exists(file("peer/key.pem")).unwrap());
}
