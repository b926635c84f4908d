//! Watches while members stop.

use kontiki_server::proto::etcdserverpb::{self as pb, watch_request::RequestUnion};
use tonic::Code;

use crate::harness::{
    Cluster, TIMEOUT, runtime,
    watch::{on_a, put, told},
};

/// A client that resumes on another server receives each missed event exactly once.
#[test]
fn a_watch_resumes_on_any_server() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(3).await;
        let mut client = cluster.client(0).await;
        let mut watching = cluster.client(2).await.watch(&[("hasleader", "true")]).await;
        watching.create(on_a()).await;
        let first = put(&mut client, "a", "1").await;
        assert_eq!(watching.next().await.header.unwrap().revision, first);
        cluster.stop(2).await;
        put(&mut client, "a", "2").await;
        let mut watching = cluster.client(1).await.watch(&[]).await;
        watching.create(pb::WatchCreateRequest { start_revision: first + 1, ..on_a() }).await;
        assert_eq!(told(&watching.next().await).1, ["put a=2"]);

        // Without a leader, a stream that requires one ends, and the other stream continues.
        let mut anxious = cluster.client(1).await.watch(&[("hasleader", "true")]).await;
        anxious.create(on_a()).await;
        cluster.stop(0).await;
        let end = tokio::time::timeout(TIMEOUT, anxious.responses.message()).await.unwrap();
        let end = end.unwrap_err();
        assert_eq!((end.code(), end.message()), (Code::Unavailable, "etcdserver: no leader"));
        watching.ask(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
        assert_eq!(watching.next().await.watch_id, -1);
    });
}
