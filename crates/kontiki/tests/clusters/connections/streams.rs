//! An application's hook and streams can fail without harming the node.

use std::{
    future::{pending, ready},
    io,
    net::TcpListener,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use kontiki::{
    ChannelTransport, NodeId, Raft, StartError,
    transport::{AcceptError, Streams},
};
use tokio::{
    io::{AsyncRead, ReadBuf, duplex, sink},
    time::timeout,
};
use tokio_util::either::Either;

use crate::support::{
    Cluster, List, WAIT_LIMIT, by_majority, eventually, until_applied, wiring::Network,
};

struct Panicking;

impl AsyncRead for Panicking {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        _: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        panic!("a bug in the application's stream")
    }
}

fn named(count: u64) -> Cluster {
    let members = (1..=count).map(|id| (id, format!("node-{id}:1"))).collect();
    Cluster { members, ..Cluster::new(0) }
}

/// The first node cannot be dialed, so each of its own lanes must recover from every failure.
#[tokio::test]
async fn a_failing_hook_harms_only_its_connection() {
    let cluster = named(3);
    let network = Network::default();
    let calls = Arc::new(AtomicUsize::new(0));
    let (counted, peers) = (Arc::clone(&calls), network.clone());
    let streams = Streams::new(move |address| {
        let call = if address == "node-2:1" {
            counted.fetch_add(1, Ordering::Relaxed)
        } else {
            usize::MAX
        };
        assert!(2 <= call, "a bug in the hook");
        let peers = peers.clone();
        async move {
            match call / 2 {
                1 => panic!("a bug in the hook's future"),
                2 => Err(io::Error::other("bad gateway")),
                3 => Ok(Either::Right(tokio::io::join(Panicking, sink()))),
                4 => peers.connect("node-3:1").map(Either::Left),
                5 => pending().await,
                _ => peers.connect(&address).map(Either::Left),
            }
        }
    });
    // Node 1 must lead while it cannot reach node 2.
    let first = cluster.builder(1).tune(by_majority).trust_network().streams(streams);
    let first = first.start().await.unwrap();
    let never_leads = |id| {
        let builder = cluster.builder(id).trust_network().streams(network.streams());
        builder.tune(|config| config.election_timeout = Duration::from_secs(3_600)).start()
    };
    let (second, _third) = tokio::try_join!(never_leads(2), never_leads(3)).unwrap();
    first.propose("served meanwhile").await.unwrap();
    until_applied(&second, 1).await;
    assert!(12 < calls.load(Ordering::Relaxed));
}

#[tokio::test]
async fn only_a_refused_connection_is_evidence_of_an_exit() {
    for kind in [io::ErrorKind::ConnectionRefused, io::ErrorKind::Other, io::ErrorKind::TimedOut] {
        let cluster = named(3);
        let network = Network::default();
        let mut nodes: Vec<Raft<List>> = Vec::new();
        for id in 1..=3 {
            let peers = network.clone();
            let dial =
                move |address: String| ready(peers.connect(&address).map_err(|_| kind.into()));
            let builder =
                cluster.builder(id).trust_network().streams(network.add(Streams::new(dial)));
            let builder =
                builder.tune(|config| config.election_timeout = Duration::from_secs(600_000));
            nodes.push(builder.request_timeout(WAIT_LIMIT).start().await.unwrap());
        }
        nodes[0].campaign().unwrap();
        for node in &nodes {
            node.propose("before").await.unwrap();
        }
        drop(nodes.remove(0)); // this stops the node without a leadership transfer
        let is_evidence = kind == io::ErrorKind::ConnectionRefused;
        // Evidence counts for one second. A slow machine can only hide a failure.
        let limit = if is_evidence { WAIT_LIMIT } else { Duration::from_millis(1_200) };
        let mut state = nodes[0].watch();
        let elected =
            timeout(limit, state.wait_for(|state| state.leader.is_some_and(|id| id != NodeId(1))));
        assert_eq!(elected.await.is_ok(), is_evidence, "{kind}");
    }
}

#[tokio::test]
async fn a_new_member_receives_a_snapshot_and_needs_only_an_advertised_address() {
    let cluster = named(1);
    let network = Network::default();
    let compaction =
        kontiki::Compaction { snapshot_after_bytes: 1_000, keep_bytes: 0, ..<_>::default() };
    let start = |id: u64| {
        let builder =
            Raft::joiner(List::default()).data_dir(cluster.data_dir(id)).compaction(compaction);
        let builder = builder.tune(|config| config.purge_entries_min = 1);
        let builder =
            builder.log_options(crate::support::small_log()).seeds(["node-1:1"]).bootstrap_once();
        builder.advertise(format!("node-{id}:1")).trust_network().streams(network.streams()).start()
    };
    let first = start(1).await.unwrap();
    for _ in 0..8 {
        first.propose(vec![7; 200_000]).await.unwrap();
    }
    eventually("the log is purged", || async {
        (2 < first.status().await.ok()?.log_start.index.get()).then_some(())
    })
    .await;
    until_applied(&start(2).await.unwrap(), 8).await;
}

#[tokio::test]
async fn streams_serve_one_running_node_and_limit_their_backlog() {
    let cluster = named(2);
    let streams = Network::default().streams();
    let accept = || streams.accept(duplex(1).0, None);
    assert_eq!(accept(), Err(AcceptError::NotListening));
    for _ in 0..2 {
        let node =
            cluster.builder(1).trust_network().streams(streams.clone()).start().await.unwrap();
        let second = cluster.builder(2).trust_network().streams(streams.clone()).start().await;
        assert!(matches!(second, Err(StartError::Listen { .. })));
        // The node cannot take any of these before this task yields.
        assert_eq!(
            std::iter::repeat_with(accept).take(1_000).position(|result| result.is_err()),
            Some(64)
        );
        assert_eq!(accept(), Err(AcceptError::Busy));
        node.shutdown().await.unwrap();
        assert_eq!(accept(), Err(AcceptError::NotListening));
    }
}

#[tokio::test]
async fn streams_are_never_ignored() {
    let cluster = named(1);
    let builder = || cluster.builder(1).streams(Network::default().streams());
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    for builder in [builder().listener(socket), builder().transport(ChannelTransport::new())] {
        assert!(matches!(builder.start().await, Err(StartError::Setting { .. })));
    }
}
