//! The `Watch` service, over a real connection.

use std::time::Duration;

use kontiki_server::{
    Server, ServerOptions,
    proto::etcdserverpb::{
        self as pb, watch_create_request::FilterType, watch_request::RequestUnion,
    },
};
use tonic::Code;

use crate::harness::{
    Cluster,
    client::Client,
    runtime,
    watch::{on, on_a, put, told},
};

async fn delete(client: &mut Client, key: &'static str) -> i64 {
    let delete = pb::DeleteRangeRequest { key: key.into(), ..Default::default() };
    let answer: pb::DeleteRangeResponse = client.ask("KV/DeleteRange", delete).await.unwrap();
    answer.header.unwrap().revision
}

#[test]
fn writes_are_delivered_in_order_to_matching_watchers() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let mut client = cluster.client(0).await;
        let mut watching = cluster.client(0).await.watch(&[("hasleader", "true")]).await;
        let first = put(&mut client, "a1", "old").await;

        let created = watching.create(pb::WatchCreateRequest { prev_kv: true, ..on_a() }).await;
        assert!(created.created && !created.canceled && created.watch_id == 0);
        assert_eq!(created.header.unwrap().revision, first);
        let since = pb::WatchCreateRequest { start_revision: first, ..on("a1") };
        let created = watching.create(since).await;
        assert!(created.created && created.watch_id == 1);
        assert_eq!(told(&watching.next().await), (1, vec!["put a1=old".into()]));

        put(&mut client, "b", "nobody").await;
        let revision = put(&mut client, "a1", "new").await;
        let mut both = [watching.next().await, watching.next().await];
        both.sort_by_key(|response| response.watch_id);
        assert_eq!(told(&both[0]), (0, vec!["put a1=new was old".into()]));
        assert_eq!(told(&both[1]), (1, vec!["put a1=new".into()]));
        assert!(both.iter().all(|it| it.header.as_ref().unwrap().revision == revision));

        // One transaction is one message.
        watching.ask(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 1 })).await;
        let canceled = watching.next().await;
        assert!(canceled.canceled && canceled.watch_id == 1 && canceled.cancel_reason.is_empty());
        let op = |request| pb::RequestOp { request: Some(request) };
        let put_a2 = pb::PutRequest { key: "a2".into(), value: "2".into(), ..Default::default() };
        let delete_a1 = pb::DeleteRangeRequest { key: "a1".into(), ..Default::default() };
        let success = vec![
            op(pb::request_op::Request::RequestPut(put_a2)),
            op(pb::request_op::Request::RequestDeleteRange(delete_a1)),
        ];
        let txn = pb::TxnRequest { success, ..Default::default() };
        let answer: pb::TxnResponse = client.ask("KV/Txn", txn).await.unwrap();
        assert!(answer.succeeded);
        let both = vec!["put a2=2".into(), "del a1= was new".into()];
        assert_eq!(told(&watching.next().await), (0, both));
    });
}

#[test]
fn watcher_errors_match_etcd() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let mut client = cluster.client(0).await;
        let mut watching = cluster.client(0).await.watch(&[]).await;
        let mut revision = 0;
        for _ in 0..5 {
            revision = put(&mut client, "a", "v").await;
        }
        let compact = pb::CompactionRequest { revision: revision - 1, physical: false };
        let _: pb::CompactionResponse = client.ask("KV/Compact", compact).await.unwrap();

        let five = pb::WatchCreateRequest { watch_id: 5, ..on("a") };
        assert_eq!(watching.create(five.clone()).await.watch_id, 5);
        let empty = pb::WatchCreateRequest { range_end: "a".into(), ..on("b") };
        let negative = pb::WatchCreateRequest { start_revision: -1, ..on("b") };
        for (request, reason) in [
            (five, "mvcc: duplicate watch ID provided on the WatchStream"),
            (empty, "mvcc: watcher range is empty"),
            (negative, "etcdserver: mvcc: required revision has been compacted"),
        ] {
            let refused = watching.create(request).await;
            assert!(refused.created && refused.canceled && refused.watch_id == -1);
            assert_eq!(refused.cancel_reason, reason);
        }

        let gone = pb::WatchCreateRequest { start_revision: revision - 2, ..on("a") };
        let created = watching.create(gone).await;
        assert!(created.created && !created.canceled);
        assert_eq!(created.watch_id, 0, "a rejected watcher uses no ID");
        let canceled = watching.next().await;
        assert!(canceled.canceled && canceled.watch_id == created.watch_id);
        assert_eq!(
            (canceled.compact_revision, canceled.cancel_reason.as_str()),
            (revision - 1, "")
        );

        let kept = pb::WatchCreateRequest { start_revision: revision - 1, ..on("a") };
        let id = watching.create(kept).await.watch_id;
        assert_eq!(told(&watching.next().await), (id, vec!["put a=v".into(); 2]));
        // The stream is still open after these errors.
        delete(&mut client, "a").await;
        let mut ids = [watching.next().await.watch_id, watching.next().await.watch_id];
        ids.sort_unstable();
        assert_eq!(ids, [id, 5]);
    });
}

#[test]
fn filters_exclude_their_event_types() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let mut client = cluster.client(0).await;
        let mut watching = cluster.client(0).await.watch(&[]).await;
        for filter in [FilterType::Noput, FilterType::Nodelete] {
            watching
                .create(pb::WatchCreateRequest { filters: vec![filter.into()], ..on("a") })
                .await;
        }
        put(&mut client, "a", "1").await;
        delete(&mut client, "a").await;
        let mut both = [watching.next().await, watching.next().await];
        both.sort_by_key(|response| response.watch_id);
        assert_eq!(told(&both[0]), (0, vec!["del a=".into()]));
        assert_eq!(told(&both[1]), (1, vec!["put a=1".into()]));
    });
}

/// Kubernetes requests progress every 100 ms, and every cached list waits for the response.
#[test]
fn a_progress_notification_follows_all_earlier_events() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let mut client = cluster.client(0).await;
        let mut watching = cluster.client(0).await.watch(&[]).await;
        let ask = || RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        watching.ask(ask()).await;
        assert_eq!(watching.next().await.watch_id, -1);
        watching.create(on_a()).await;
        for _ in 0..20 {
            let revision = put(&mut client, "a", "1").await;
            let other = put(&mut client, "b", "1").await;
            watching.ask(ask()).await;
            let event = watching.next().await;
            assert_eq!((event.watch_id, event.header.unwrap().revision), (0, revision));
            let progress = watching.next().await;
            assert_eq!((progress.watch_id, progress.events.len()), (-1, 0));
            assert_eq!(progress.header.unwrap().revision, other);
        }
        // A watcher that starts at a future revision suppresses progress notifications.
        let future = pb::WatchCreateRequest { start_revision: 1_000, ..on("c") };
        let id = watching.create(future).await.watch_id;
        watching.ask(ask()).await;
        watching.ask(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: id })).await;
        assert!(watching.next().await.canceled);
        assert_eq!(watching.next().await.watch_id, -1);
    });
}

#[test]
fn an_idle_watcher_receives_progress_notifications() {
    runtime().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut options = ServerOptions::default();
        options.watch_progress_notify_interval = Some(Duration::from_millis(20));
        let server = Server::start_with(crate::harness::alone(&dir), options).await.unwrap();
        assert!(server.ready().await);
        let mut client = Client::connect(server.client_addresses()[0]).await;
        let mut watching = client.watch(&[]).await;
        let empty = pb::WatchCreateRequest { range_end: "a".into(), ..on("b") };
        assert_eq!(watching.create(empty).await.header.unwrap().revision, 1);
        watching.create(on("a")).await;
        let later =
            pb::WatchCreateRequest { start_revision: 100, progress_notify: true, ..on("a") };
        watching.create(later).await;
        let notified = watching.create(pb::WatchCreateRequest { progress_notify: true, ..on("a") });
        let id = notified.await.watch_id;
        let revision = put(&mut client, "b", "1").await;
        loop {
            let progress = watching.next().await;
            assert_eq!((progress.watch_id, progress.events.len()), (id, 0));
            if progress.header.unwrap().revision == revision {
                break;
            }
        }
        server.shutdown().await.unwrap();
        let end = loop {
            match watching.responses.message().await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("the stream ends with an error"),
                Err(status) => break status,
            }
        };
        assert_eq!((end.code(), end.message()), (Code::Unavailable, "etcdserver: server stopped"));
    });
}

#[test]
fn a_large_response_is_fragmented_on_request() {
    runtime().block_on(async {
        let cluster = Cluster::configured(1, |config| config.max_request_bytes = 300_000);
        let mut cluster = cluster;
        cluster.launch(0).await;
        cluster.ready(0).await;
        let mut client = cluster.client(0).await;
        put(&mut client, "a", "1").await;
        let value = "x".repeat(280_000).leak();
        for key in ["a1", "a2", "a3"] {
            put(&mut client, key, value).await;
        }
        let all = pb::DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: false };
        let start_revision = client.delete_range(all).await.unwrap().header.unwrap().revision;
        let mut watching = cluster.client(0).await.watch(&[]).await;
        let from = pb::WatchCreateRequest { start_revision, prev_kv: true, ..on_a() };
        watching.create(from.clone()).await;
        assert_eq!(watching.next().await.events.len(), 4);
        watching.create(pb::WatchCreateRequest { fragment: true, ..from }).await;
        let parts = [watching.next().await, watching.next().await];
        assert_eq!(
            parts.each_ref().map(|part| (part.fragment, part.events.len())),
            [(true, 3), (false, 1)]
        );
    });
}
