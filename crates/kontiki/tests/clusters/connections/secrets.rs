//! A secret keeps other nodes out, and can be enabled and rotated while the cluster runs.

use std::{future::ready, time::Duration};

use kontiki::{
    Builder, ChannelTransport, Raft, StartError,
    tls::{Secret, Tls, TlsOptions, make_certificates},
    transport::Streams,
};
use tokio::time::timeout;

use crate::{
    hosts::{Hosts, replica},
    support::{
        Cluster, List, by_majority, concurrently, eventually, free_address, leader, until_applied,
        wiring::{Network, secret},
    },
};

/// A node that is going to connect does so well within this. A slow machine can only hide a failure.
const OBSERVATION: Duration = Duration::from_secs(2);

fn secured(builder: Builder<List>, secret: Option<Secret>) -> Builder<List> {
    match secret {
        Some(secret) => builder.secret(secret),
        None => builder,
    }
}

fn outsiders() -> [Option<Secret>; 3] {
    [None, Some(secret(2)), Some(secret(2).also_accept(&secret(1)).allow_plain_text())]
}

#[tokio::test]
async fn a_member_without_the_secret_can_neither_vote_nor_read() {
    concurrently(outsiders(), async |wrong| {
        let cluster = Cluster::new(3);
        let start = |id, secret| {
            secured(cluster.builder(id).tune(by_majority), secret)
                .request_timeout(OBSERVATION)
                .start()
        };
        let first = start(1, Some(secret(1))).await.unwrap();
        let outsider = start(3, wrong).await.unwrap();
        // Together, they would be a quorum.
        first.propose("needs a vote").await.unwrap_err();

        let nodes = [first, start(2, Some(secret(1))).await.unwrap()];
        nodes[leader(&nodes).await].propose("confidential").await.unwrap();
        outsider.read(|list| list.0.len()).await.unwrap_err();
        assert_eq!(outsider.read_stale(|list| list.0.len()).await.unwrap(), 0);
    })
    .await;
}

#[tokio::test]
async fn a_node_without_the_secret_cannot_join() {
    concurrently(outsiders(), async |wrong| {
        let cluster = Cluster::new(1);
        let seed = &cluster.members[0].1;
        let start = |number, address: String, secret| {
            let builder = Raft::joiner(List::default()).data_dir(cluster.data_dir(number));
            secured(builder, secret).listen(address).seeds([seed]).bootstrap_once().start()
        };
        let first = start(1, seed.clone(), Some(secret(1))).await.unwrap();
        timeout(OBSERVATION, start(2, free_address(), wrong)).await.expect_err("it has joined");
        assert_eq!(first.status().await.unwrap().membership.members.len(), 1);
        start(3, free_address(), Some(secret(1))).await.unwrap();
    })
    .await;
}

/// From no secret to the first one, and on to the second.
fn steps() -> [Secret; 5] {
    let (old, new) = (secret(1), secret(2));
    [
        old.clone().allow_plain_text(),
        old.clone(),
        old.clone().also_accept(&new),
        new.clone().also_accept(&old),
        new,
    ]
}

/// Both nodes are needed for each write.
#[tokio::test]
async fn a_secret_is_enabled_and_rotated_by_rolling_restarts() {
    concurrently([None, Some(Network::default())], async |network| {
        let cluster = Cluster::new(2);
        let start = |id, secret| {
            let builder = secured(cluster.builder(id), secret);
            network
                .iter()
                .fold(builder, |builder, network| {
                    builder.streams(network.streams()).trust_network()
                })
                .start()
        };
        let mut nodes = vec![start(1, None).await.unwrap(), start(2, None).await.unwrap()];
        let restarts = steps().into_iter().flat_map(|step| [(1, step.clone()), (2, step)]);
        for (written, (id, secret)) in restarts.enumerate() {
            nodes.remove(0).shutdown().await.unwrap();
            nodes.push(start(id, Some(secret)).await.unwrap());
            // The leader steps down if the restart is slow, and a read that was forwarded to it then fails.
            let read = || async { nodes[1].read_barrier().await.ok() };
            eventually("the cluster has recovered", read).await;
            assert_eq!(nodes[1].propose("write").await.unwrap().response, written + 1);
            until_applied(&nodes[0], written + 1).await;
        }
    })
    .await;
}

#[tokio::test]
async fn hosts_enable_a_secret_and_reject_another() {
    let cluster = Hosts::new(3);
    let plain = cluster.builder(1).start().await.unwrap();
    let second = cluster.builder(2).secret(secret(1).allow_plain_text()).start().await.unwrap();
    second.create::<List>(1, "list", [1, 2]).await.unwrap().propose("one").await.unwrap();
    plain.shutdown().await.unwrap();

    let first = cluster.builder(1).secret(secret(1)).start().await.unwrap();
    let _outsider = cluster.builder(3).secret(secret(2)).start().await.unwrap();
    // The leader steps down if the restart is slow, and a read that was forwarded to it then fails.
    let list = replica::<List>(&first, 1).await;
    let read = || async { list.read(|list| list.0.len()).await.ok() };
    assert_eq!(eventually("the group has recovered", read).await, 1);
    assert_eq!(first.status().await.unwrap().peers.len(), 1);
}

fn certificates(cluster: &Cluster, change: fn(&mut TlsOptions)) -> Tls {
    let made =
        make_certificates(&cluster.dir.path().join("tls"), vec!["127.0.0.1".into()]).unwrap();
    let mut options = TlsOptions::default();
    options.cert_file = Some(made.cert_file);
    options.key_file = Some(made.key_file);
    options.trusted_ca_file = Some(made.ca_file);
    change(&mut options);
    Tls::new(options).unwrap()
}

/// The second node cannot be dialed, and has no socket to fall back on.
#[tokio::test]
async fn certificates_and_their_fallback_use_the_hook() {
    concurrently([true, false], async |has_certificate| {
        let cluster = Cluster::new(2);
        let network = Network::default();
        let tls = certificates(&cluster, |options| options.allows_plain_text = true);
        let first = cluster.builder(1).streams(network.streams()).trust_network();
        let first = if has_certificate { first.tls(tls.clone()) } else { first };
        let _first = first.start().await.unwrap();
        let streams = Streams::new(move |address| ready(network.connect(&address)));
        let second = cluster.builder(2).streams(streams).tls(tls).start().await.unwrap();
        second.propose("write").await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn a_secret_is_never_ignored_or_overridden() {
    let cluster = Cluster::new(1);
    let tls = certificates(&cluster, |_| {});
    let secured =
        Streams::with_secret(secret(1), |address| ready(Network::default().connect(&address)));
    for builder in [
        cluster.builder(1).secret(secret(1)).tls(tls.clone()),
        cluster.builder(1).tls(tls.clone()).secret(secret(1)),
        cluster.builder(1).tls(tls).transport(ChannelTransport::new()),
        cluster.builder(1).secret(secret(1)).transport(ChannelTransport::new()),
        cluster.builder(1).streams(secured).secret(secret(1).allow_plain_text()),
    ] {
        assert!(matches!(builder.start().await, Err(StartError::Setting { .. })));
    }
}

#[tokio::test]
async fn a_secret_or_mutual_tls_allows_listening_beyond_loopback() {
    let cluster = Cluster::new(1);
    let node = || cluster.builder(1).listen("0.0.0.0:0");
    let one_way = certificates(&cluster, |options| options.trusted_ca_file = None);
    let error = node().tls(one_way).start().await.unwrap_err().to_string();
    assert!(error.contains("`tls` does not verify both sides"), "{error}");
    for builder in [
        node().secret(secret(1)),
        node().secret(secret(1).allow_plain_text()),
        node().tls(certificates(&cluster, |_| {})),
    ] {
        builder.start().await.unwrap().shutdown().await.unwrap();
    }
    Hosts::new(1).builder(1).listen("0.0.0.0:0").secret(secret(1)).start().await.unwrap();
}
