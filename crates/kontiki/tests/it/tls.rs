//! Nodes that encrypt what they say to each other, and let in nobody without a certificate.

use std::{path::Path, time::Duration};

use kontiki::{
    StartError,
    tls::{Tls, TlsOptions, make_certificates},
};

use crate::{
    common::{Cluster, List, leader},
    hosts::{Hosts, replica},
};

fn certificates(dir: &Path) -> Tls {
    let made = make_certificates(&dir.join("tls"), vec!["127.0.0.1".into()]).unwrap();
    let mut options = TlsOptions::default();
    options.cert_file = Some(made.cert_file);
    options.key_file = Some(made.key_file);
    options.trusted_ca_file = Some(made.ca_file);
    Tls::new(options).unwrap()
}

#[tokio::test]
async fn nodes_with_certificates_agree_and_others_are_not_heard() {
    let cluster = Cluster::new(3);
    let tls = certificates(cluster.dir.path());
    let mut nodes = Vec::new();
    for id in 1..=2 {
        nodes.push(cluster.builder(id).tls(tls.clone()).start().await.unwrap());
    }
    // It has no certificate, so these two are all there are.
    nodes.push(cluster.start(3).await);
    let at = leader(&nodes[..2]).await;
    nodes[at].propose("secret").await.unwrap();
    let alone = nodes[2].propose("from outside").await;
    assert!(alone.is_err(), "{alone:?}");
    assert_eq!(nodes[2].read_stale(|list| list.0.len()).await.unwrap(), 0);

    nodes.pop().unwrap().shutdown().await.unwrap();
    let started = cluster.builder(3).tls(tls).start().await;
    let third = started.map_err(|error: StartError| error.to_string()).unwrap();
    crate::common::eventually("it has caught up", || async {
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
