//! By default, strangers can neither connect to a node nor read its files.

use std::net::TcpListener;

use kontiki::{Raft, StartError, transport::TcpTransport, with_causes};

use crate::{
    hosts::Hosts,
    support::{Cluster, List, free_address, wiring::Network},
};

const WILDCARD: &str = "0.0.0.0:0";

#[track_caller]
fn assert_refused<T>(started: Result<T, StartError>) {
    let error = with_causes(&started.err().expect("the node has started"));
    assert!(error.contains("set `secret` or `tls`, or call `trust_network`"), "{error}");
}

#[tokio::test]
async fn a_node_listens_beyond_loopback_only_on_a_trusted_network() {
    let cluster = Cluster::new(1);
    let builders = || {
        let node = || cluster.builder(1);
        [
            node().listen(WILDCARD),
            node().also_listen(WILDCARD),
            node().listener(TcpListener::bind(WILDCARD).unwrap()),
            node().streams(Network::default().streams()),
        ]
    };
    for builder in builders() {
        assert_refused(builder.start().await);
    }
    assert_refused(cluster.builder(1).bootstrap([(1, WILDCARD)]).start().await);
    // It does not wait for its cluster first.
    let joiner = Raft::joiner(List::default()).data_dir(cluster.data_dir(1));
    assert_refused(joiner.listen(WILDCARD).join([free_address()]).start().await);
    assert!(!cluster.data_dir(1).exists());

    for builder in builders() {
        builder.trust_network().start().await.unwrap().shutdown().await.unwrap();
    }
    cluster.builder(1).listen("localhost:0").start().await.unwrap();
}

#[tokio::test]
async fn the_transport_as_a_value_has_the_same_default() {
    let start = async |transport| {
        Cluster::new(1)
            .builder(1)
            .listen(WILDCARD)
            .transport(transport)
            .start()
            .await?
            .shutdown()
            .await
            .unwrap();
        Ok(())
    };
    assert_refused(start(TcpTransport::new()).await);
    start(TcpTransport::new().trust_network()).await.unwrap();
}

#[tokio::test]
async fn a_host_listens_beyond_loopback_only_on_a_trusted_network() {
    let hosts = Hosts::new(1);
    let builders = || {
        [
            hosts.builder(1).listen(WILDCARD),
            hosts.builder(1).listener(TcpListener::bind(WILDCARD).unwrap()),
            hosts.builder(1).streams(Network::default().streams()),
        ]
    };
    for builder in builders() {
        assert_refused(builder.start().await);
    }
    for builder in builders() {
        builder.trust_network().start().await.unwrap().shutdown().await.unwrap();
    }
}

#[cfg(unix)]
mod files {
    use std::fs;

    use kontiki::backup::create_file;
    use kontiki_test_support::permissions::{expose, exposed};

    use super::*;

    #[tokio::test]
    async fn the_files_of_a_node_are_private_also_after_an_upgrade() {
        let cluster = Cluster::new(1);
        let dir = cluster.data_dir(1);
        let run = async || {
            let node = cluster.builder(1).start().await.unwrap();
            node.propose("confidential").await.unwrap();
            node.snapshot_now().await.unwrap();
            node.shutdown().await.unwrap();
        };
        run().await;
        assert_eq!(exposed(&dir), [""; 0]);

        expose(&dir, &["LOCK", "identity", "lineage", "wal", "snapshot"]);
        run().await;
        assert!(exposed(&dir).iter().all(String::is_empty), "{:?}", exposed(&dir));

        fs::write(dir.join("notes"), "").unwrap();
        expose(&dir, &["notes", "wal"]);
        run().await;
        assert_eq!(exposed(&dir), ["", "notes"]);
    }

    #[tokio::test]
    async fn the_files_of_a_host_are_private_also_after_an_upgrade() {
        let hosts = Hosts::new(1);
        let dir = hosts.dir.path().join("1");
        let host = hosts.builder(1).start().await.unwrap();
        let list = host.create::<List>(1, "list", [1]).await.unwrap();
        list.propose("confidential").await.unwrap();
        list.snapshot_now().await.unwrap();
        host.shutdown().await.unwrap();
        assert_eq!(exposed(&dir), [""; 0]);

        expose(&dir, &[""]);
        hosts.builder(1).start().await.unwrap().shutdown().await.unwrap();
        assert_eq!(exposed(&dir), [""; 0]);
    }

    #[test]
    fn a_backup_file_is_private_even_if_it_replaces_another() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        fs::write(&path, "old").unwrap();
        expose(dir.path(), &["backup"]);
        assert_eq!(create_file(&path).unwrap().metadata().unwrap().len(), 0);
        assert_eq!(exposed(dir.path()), [""]);
    }
}
