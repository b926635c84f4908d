//! Tests that nodes encrypt peer traffic and reject peers without a certificate.

use std::{fs, path::Path, time::Duration};

use kontiki::{
    StartError,
    tls::{Tls, TlsOptions, make_certificates},
    transport::Discovered,
};

use crate::{
    hosts::{Hosts, replica},
    support::{Cluster, List, by_majority, eventually, leader},
};

/// The request timeout of a node that must not reach its peers. A slow machine can only hide a failure.
const OBSERVATION: Duration = Duration::from_secs(2);

fn certificates(dir: &Path) -> Tls {
    let made = make_certificates(&dir.join("tls"), vec!["127.0.0.1".into()]).unwrap();
    let mut options = TlsOptions::default();
    options.cert_file = Some(made.cert_file);
    options.key_file = Some(made.key_file);
    options.trusted_ca_file = Some(made.ca_file);
    Tls::new(options).unwrap()
}

/// Returns an endpoint with an allowlist, and one that is trusted but not on that list. The second
/// has no allowlist, so it accepts connections from the first.
fn allowed_and_excluded(dir: &Path) -> [Tls; 2] {
    let files = ["allowed", "excluded"].map(|name| {
        make_certificates(&dir.join(name), vec!["127.0.0.1".into(), name.into()]).unwrap()
    });
    let ca_file = dir.join("both.crt");
    fs::write(&ca_file, files.each_ref().map(|it| fs::read(&it.ca_file).unwrap()).concat())
        .unwrap();
    let [allowed, excluded] = files;
    [(allowed, vec!["allowed".to_owned()]), (excluded, Vec::new())].map(|(files, hosts)| {
        let mut options = TlsOptions::default();
        options.cert_file = Some(files.cert_file);
        options.key_file = Some(files.key_file);
        options.trusted_ca_file = Some(ca_file.clone());
        options.allowed_hosts = hosts;
        Tls::new(options).unwrap()
    })
}

#[tokio::test]
async fn a_node_that_is_not_on_the_allowlist_is_not_dialed() {
    let cluster = Cluster::new(3);
    let [allowed, excluded] = allowed_and_excluded(cluster.dir.path());
    let third =
        cluster.builder(3).tls(excluded).request_timeout(OBSERVATION).start().await.unwrap();
    let mut nodes = Vec::new();
    for id in 1..=2 {
        nodes.push(
            cluster.builder(id).tune(by_majority).tls(allowed.clone()).start().await.unwrap(),
        );
    }
    nodes[leader(&nodes).await].propose("secret").await.unwrap();
    let proposed = third.propose("from outside").await;
    assert!(proposed.is_err(), "{proposed:?}");
    assert_eq!(third.read_stale(|list| list.0.len()).await.unwrap(), 0);
}

#[tokio::test]
async fn discovery_rejects_a_node_that_is_not_on_the_allowlist() {
    let cluster = Cluster::new(1);
    let [allowed, excluded] = allowed_and_excluded(cluster.dir.path());
    let _node = cluster.builder(1).tls(excluded).start().await.unwrap();
    let (peers, own) = ([cluster.members[0].1.clone()], ["127.0.0.1:1".to_owned()]);
    eventually("discovery reports the allowlist", || async {
        let found = Discovered::by_any(&peers, &own, Duration::ZERO, Some(&allowed)).await;
        found.unwrap_err().to_string().contains("any allowed hostname").then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_host_that_is_not_on_the_allowlist_is_not_dialed() {
    let cluster = Hosts::new(3);
    let [allowed, excluded] = allowed_and_excluded(cluster.dir.path());
    // The first host learns of the others only if they complete a connection to it.
    let first = cluster.builder(1).tls(excluded).start().await.unwrap();
    let second = cluster.builder(2).tls(allowed.clone()).start().await.unwrap();
    let _third = cluster.builder(3).tls(allowed).start().await.unwrap();
    second.create::<List>(1, "list", [2, 3]).await.unwrap().propose("secret").await.unwrap();
    assert_eq!(first.status().await.unwrap().peers.len(), 0);
}

#[tokio::test]
async fn nodes_with_certificates_replicate_and_others_are_rejected() {
    let cluster = Cluster::new(3);
    let tls = certificates(cluster.dir.path());
    let mut nodes = Vec::new();
    for id in 1..=2 {
        nodes.push(cluster.builder(id).tune(by_majority).tls(tls.clone()).start().await.unwrap());
    }
    // The third node has no certificate, so only the first two participate.
    nodes.push(cluster.builder(3).request_timeout(OBSERVATION).start().await.unwrap());
    let at = leader(&nodes[..2]).await;
    nodes[at].propose("secret").await.unwrap();
    let alone = nodes[2].propose("from outside").await;
    assert!(alone.is_err(), "{alone:?}");
    assert_eq!(nodes[2].read_stale(|list| list.0.len()).await.unwrap(), 0);

    nodes.pop().unwrap().shutdown().await.unwrap();
    let started = cluster.builder(3).tls(tls).start().await;
    let third = started.map_err(|error: StartError| error.to_string()).unwrap();
    eventually("the node has caught up", || async {
        let len = third.read_stale(|list| list.0.len()).await.unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
        (len == 1).then_some(())
    })
    .await;
}

#[tokio::test]
async fn hosts_with_certificates_connect_and_others_do_not() {
    let cluster = Hosts::new(3);
    let tls = certificates(cluster.dir.path());
    let first = cluster.builder(1).tls(tls.clone()).start().await.unwrap();
    let _plain = cluster.builder(3).start().await.unwrap();
    let second = cluster.builder(2).tls(tls).start().await.unwrap();
    first.create::<List>(1, "list", [1, 2]).await.unwrap().propose("secret").await.unwrap();
    assert_eq!(replica::<List>(&second, 1).await.read(|list| list.0.len()).await.unwrap(), 1);
    assert_eq!(first.status().await.unwrap().peers.len(), 1);
}
