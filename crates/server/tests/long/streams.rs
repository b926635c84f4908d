//! The messages of every streaming RPC, one by one.
//!
//! Clients depend on message boundaries. Tests named `*_etcd` expect what etcd 3.7.4 sends.

use std::ops::Range;

use kontiki_server::proto::{
    etcdserverpb::{self as pb, request_op::Request, watch_request::RequestUnion},
    v3electionpb as election,
};
use prost::Message;
use ring::digest::{SHA256, digest};
use tokio::time::timeout;
use tokio_stream::{StreamExt as _, iter, once, pending};
use tonic::{Code, Streaming};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus,
};

use crate::harness::{Cluster, TIMEOUT, client::Client, runtime};

const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const OBSERVE: &str = "/v3electionpb.Election/Observe";

fn with_client(test: impl AsyncFnOnce(&mut Client)) {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        test(&mut cluster.client(0).await).await;
    });
}

async fn next<M>(stream: &mut Streaming<M>) -> Option<M> {
    timeout(TIMEOUT, stream.message()).await.unwrap().unwrap()
}

async fn collect<M>(mut stream: Streaming<M>) -> Vec<M> {
    let mut messages = Vec::new();
    while let Some(message) = next(&mut stream).await {
        messages.push(message);
    }
    messages
}

async fn put(client: &mut Client, key: &'static str) -> i64 {
    let put = pb::PutRequest { key: key.into(), ..Default::default() };
    client.put(put).await.unwrap().header.unwrap().revision
}

/// Writes the keys `k00000`, `k00001` and so on.
async fn fill(client: &mut Client, numbers: Range<usize>, value_bytes: usize) {
    let op = |number: &usize| {
        let (key, value) = (format!("k{number:05}").into(), vec![b'v'; value_bytes].into());
        let put = pb::PutRequest { key, value, ..Default::default() };
        pb::RequestOp { request: Some(Request::RequestPut(put)) }
    };
    for batch in Vec::from_iter(numbers).chunks((1_000_000 / value_bytes).clamp(1, 128)) {
        let success = batch.iter().map(op).collect();
        client.txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
    }
}

fn range_all() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

fn watch_all() -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

async fn delete_all(client: &mut Client) -> i64 {
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    client.delete_range(delete).await.unwrap().header.unwrap().revision
}

/// Returns the number of keys in each message. Checks that only the last message has the header,
/// `count` and `more`, and that all of them add up to the unary response.
async fn chunk_sizes(client: &mut Client, request: pb::RangeRequest) -> Vec<usize> {
    let messages = collect(client.range_stream(request.clone()).await.unwrap()).await;
    let mut chunks: Vec<_> = messages.into_iter().map(|it| it.range_response.unwrap()).collect();
    let sizes = chunks.iter().map(|chunk| chunk.kvs.len()).collect();
    let kvs = chunks.iter_mut().flat_map(|chunk| chunk.kvs.drain(..)).collect();
    let merged = pb::RangeResponse { kvs, ..chunks.pop().unwrap() };
    assert!(chunks.iter().all(|chunk| chunk.encoded_len() == 0), "{chunks:?}");
    assert!(merged == client.range(request.clone()).await.unwrap(), "{request:?}");
    sizes
}

#[test]
fn range_chunks_match_etcd() {
    with_client(async |client| {
        assert_eq!(chunk_sizes(client, range_all()).await, [0]);
        fill(client, 0..70, 1).await;
        let limit = |limit| pb::RangeRequest { limit, ..range_all() };
        let key = |key: &'static str| pb::RangeRequest { key: key.into(), ..Default::default() };
        for (request, expected) in [
            (range_all(), &[10, 20, 40][..]),
            (limit(1), &[1]),
            (limit(10), &[10]),
            (limit(11), &[10, 1]),
            (limit(69), &[10, 20, 39]),
            (limit(70), &[10, 20, 40]),
            (limit(i64::MAX), &[10, 20, 40]),
            (limit(-1), &[70]),
            (key("k00001"), &[1]),
            (key("missing"), &[0]),
            (pb::RangeRequest { limit: 1, ..key("k00001") }, &[1]),
            (pb::RangeRequest { range_end: "\0".into(), ..key("k00060") }, &[10]),
            (pb::RangeRequest { range_end: "a".into(), ..key("z") }, &[0]),
            (pb::RangeRequest { count_only: true, ..limit(3) }, &[0]),
            (pb::RangeRequest { keys_only: true, ..limit(30) }, &[10, 20]),
            (pb::RangeRequest { revision: 1, ..range_all() }, &[0]),
        ] {
            assert_eq!(chunk_sizes(client, request.clone()).await, expected, "{request:?}");
        }
    });
}

#[test]
fn range_chunks_adapt_to_value_sizes_like_etcd() {
    with_client(async |client| {
        fill(client, 0..50, 50_000).await;
        fill(client, 50..95, 180_000).await;
        assert_eq!(chunk_sizes(client, range_all()).await, [10, 20, 20, 20, 10, 10, 5]);
    });
}

/// Deviation: etcd sends the first ten keys in one message, whatever their size.
#[test]
fn range_chunks_fit_the_default_grpc_receive_limit() {
    with_client(async |client| {
        fill(client, 0..5, 1_000_000).await;
        assert_eq!(chunk_sizes(client, range_all()).await, [4, 1]);
        let limited = pb::RangeRequest { limit: 4, ..range_all() };
        assert_eq!(chunk_sizes(client, limited).await, [4]);
    });
}

#[test]
fn watch_history_is_batched_like_etcd() {
    with_client(async |client| {
        let start_revision = put(client, "k").await;
        for _ in 0..1_001 {
            put(client, "k").await;
        }
        let current = put(client, "other").await;
        let mut watch = client.watch(&[]).await;
        let created = watch.create(pb::WatchCreateRequest { start_revision, ..watch_all() }).await;
        assert_eq!((created.events.len(), created.header.unwrap().revision), (0, current));
        assert_eq!(watch.next().await.events.len(), 1_000);
        let last = watch.next().await;
        assert_eq!((last.events.len(), last.header.unwrap().revision), (2, current));
    });
}

#[test]
fn watch_control_messages_match_etcd() {
    with_client(async |client| {
        let start_revision = put(client, "k").await;
        let revision = put(client, "k").await;
        client.compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
        let header = client.range(range_all()).await.unwrap().header;
        let message = |watch_id, created, canceled| pb::WatchResponse {
            header,
            watch_id,
            created,
            canceled,
            ..Default::default()
        };
        let mut watch = client.watch(&[]).await;
        assert_eq!(watch.create(watch_all()).await, message(0, true, false));
        watch.ask(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
        assert_eq!(watch.next().await, message(-1, false, false));
        for watch_id in [7, 0] {
            watch.ask(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })).await;
        }
        assert_eq!(watch.next().await, message(0, false, true), "an unknown ID gets no response");

        // The revision is validated before the range.
        let invalid = pb::WatchCreateRequest { start_revision: -1, key: "z".into(), ..watch_all() };
        let cancel_reason = "etcdserver: mvcc: required revision has been compacted".to_owned();
        let rejected = pb::WatchResponse { cancel_reason, ..message(-1, true, true) };
        assert_eq!(watch.create(invalid).await, rejected);

        let compacted = pb::WatchCreateRequest { start_revision, ..watch_all() };
        assert_eq!(watch.create(compacted).await, message(1, true, false));
        let header = header.map(|header| pb::ResponseHeader { revision: 0, ..header });
        let canceled =
            pb::WatchResponse { header, compact_revision: revision, ..message(1, false, true) };
        assert_eq!(watch.next().await, canceled);
    });
}

#[test]
fn watch_fragments_match_etcd() {
    with_client(async |client| {
        fill(client, 0..50, 100_000).await;
        let mut watch = client.watch(&[]).await;
        watch.create(pb::WatchCreateRequest { prev_kv: true, fragment: true, ..watch_all() }).await;
        let revision = delete_all(client).await;
        for expected in [(20, true), (20, true), (10, false)] {
            let message = watch.next().await;
            assert_eq!((message.events.len(), message.fragment), expected);
            assert_eq!(message.header.unwrap().revision, revision);
        }
    });
}

/// Large revisions are encoded on another thread.
#[test]
fn a_large_revision_is_one_message_in_order_like_etcd() {
    with_client(async |client| {
        fill(client, 0..10, 1_000_000).await;
        let request = pb::WatchCreateRequest { prev_kv: true, ..watch_all() };
        let (mut live, mut late) = (client.watch(&[]).await, client.watch(&[]).await);
        live.create(request.clone()).await;
        let start_revision = delete_all(client).await;
        assert_eq!(live.next().await.events.len(), 10);
        late.create(pb::WatchCreateRequest { start_revision, ..request }).await;
        assert_eq!(late.next().await.events.len(), 10);
        put(client, "k").await;
        assert_eq!((live.next().await.events.len(), late.next().await.events.len()), (1, 1));
    });
}

#[test]
fn snapshot_messages_match_etcd() {
    with_client(async |client| {
        fill(client, 0..1, 100_000).await;
        let path = "/etcdserverpb.Maintenance/Snapshot";
        let stream = client.stream(path, &[], once(pb::SnapshotRequest {})).await;
        let mut messages: Vec<pb::SnapshotResponse> = collect(stream).await;
        assert!(messages.iter().all(|message| message.header.is_none()));
        let checksum = messages.pop().unwrap();
        let file: Vec<u8> = messages.iter().flat_map(|message| message.blob.to_vec()).collect();
        assert_eq!(checksum.blob, digest(&SHA256, &file).as_ref());
        assert_eq!(checksum.remaining_bytes, 0);
        let mut remaining = file.len();
        for message in messages {
            assert_eq!(message.blob.len(), remaining.min(32 << 10));
            remaining -= message.blob.len();
            assert_eq!(message.remaining_bytes, remaining as u64);
            assert_eq!(message.version, checksum.version);
        }
    });
}

async fn grant(client: &mut Client, id: i64) {
    let request = pb::LeaseGrantRequest { id, ttl: 600 };
    client.ask::<_, pb::LeaseGrantResponse>("Lease/LeaseGrant", request).await.unwrap();
}

#[test]
fn keep_alive_messages_match_etcd() {
    with_client(async |client| {
        grant(client, 1).await;
        let revision = put(client, "k").await;
        let requests = [1, 2, 1, 1, 0].map(|id| pb::LeaseKeepAliveRequest { id });
        let messages: Vec<pb::LeaseKeepAliveResponse> =
            collect(client.stream(KEEP_ALIVE, &[], iter(requests)).await).await;
        let renewed: Vec<_> = messages.iter().map(|message| (message.id, message.ttl)).collect();
        assert_eq!(renewed, [(1, 600), (2, 0), (1, 600), (1, 600), (0, 0)]);
        assert!(messages.iter().all(|message| message.header.unwrap().revision == revision));
    });
}

async fn campaign(client: &mut Client, lease: i64) -> Option<election::LeaderKey> {
    grant(client, lease).await;
    let request =
        election::CampaignRequest { name: "e".into(), lease, value: lease.to_string().into() };
    let response = client.call("/v3electionpb.Election/Campaign", request).await;
    response.map(|response: election::CampaignResponse| response.leader).unwrap()
}

#[test]
fn observe_messages_match_etcd() {
    with_client(async |client| {
        let leader = campaign(client, 1).await;
        let revision = put(client, "other").await;
        let request = election::LeaderRequest { name: "e".into() };
        let mut stream = client.stream(OBSERVE, &[], once(request)).await;
        let mut observe = async || {
            let message: election::LeaderResponse = next(&mut stream).await.unwrap();
            (message.kv.unwrap().value, message.header.unwrap().revision - revision)
        };
        assert_eq!(observe().await, ("1".into(), 0));
        for step in [1, 2] {
            let request = election::ProclaimRequest { leader: leader.clone(), value: "new".into() };
            let _: election::ProclaimResponse =
                client.call("/v3electionpb.Election/Proclaim", request).await.unwrap();
            assert_eq!(observe().await, ("new".into(), step));
        }
        let request = election::ResignRequest { leader };
        let _: election::ResignResponse =
            client.call("/v3electionpb.Election/Resign", request).await.unwrap();
        campaign(client, 2).await;
        assert_eq!(observe().await, ("2".into(), 4), "a resignation sends no message");
    });
}

#[test]
fn health_messages_match_etcd() {
    with_client(async |client| {
        for (name, status) in [("", ServingStatus::Serving), ("x", ServingStatus::ServiceUnknown)] {
            let request = once(HealthCheckRequest { service: name.to_owned() });
            let mut stream = client.stream("/grpc.health.v1.Health/Watch", &[], request).await;
            let message: HealthCheckResponse = next(&mut stream).await.unwrap();
            assert_eq!(message.status(), status);
        }
    });
}

#[test]
fn idle_streams_that_require_a_leader_end_without_one() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(2).await;
        let mut client = cluster.client(0).await;
        campaign(&mut client, 1).await;
        let metadata = [("hasleader", "true")];
        let requests = once(pb::LeaseKeepAliveRequest { id: 1 }).chain(pending());
        let keep_alive = client.stream(KEEP_ALIVE, &metadata, requests).await;
        let request = once(election::LeaderRequest { name: "e".into() });
        let observe = client.stream(OBSERVE, &metadata, request).await;
        let mut streams: [Streaming<()>; 2] = [keep_alive, observe];
        for stream in &mut streams {
            next(stream).await.unwrap();
        }
        cluster.stop(1).await;
        for mut stream in streams {
            let end = timeout(TIMEOUT, stream.message()).await.unwrap().unwrap_err();
            assert_eq!((end.code(), end.message()), (Code::Unavailable, "etcdserver: no leader"));
        }
    });
}
