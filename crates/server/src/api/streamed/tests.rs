//! Compares streamed responses with buffered ones, for a client that has only the minimum of memory.

use std::{future::poll_fn, pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use http_body::Body as _;
use kontiki_store::{DeleteRangeRequest, PutRequest, Request};
use prost::Message;
use tempfile::TempDir;
use tonic::{Code, Status};

use super::{Outline, Recipient, respond};
use crate::{
    RunningServer, Server, ServerConfig,
    api::{access::Caller, deadline::Deadline, from_wire, kv, routes},
    memory::{
        MemoryBudget,
        clients::{Clients, Purpose, Share},
    },
    net::{
        grpc::{self, Body, Call, Delivery, Framing, HEADER_LEN},
        request_body::RequestBody,
    },
    proto::{
        StreamingRpc, UnaryRpc,
        etcdserverpb::{
            self as pb,
            range_request::{SortOrder, SortTarget},
            request_op, response_op,
            watch_request::RequestUnion,
        },
    },
    state::service::MEMORY_INTERVAL,
    status::response_lost,
};

const KEYS: usize = 60;
const VALUE_BYTES: usize = 100_000;

struct Member {
    server: RunningServer,
    /// The budget of the `poor` client. The data leaves it only the minimum.
    memory: Arc<MemoryBudget>,
    poor: Arc<Share>,
    rich: Arc<Share>,
    _dir: TempDir,
}

impl Member {
    /// Starts a member with 6 MB of values, every other one of which is compressed.
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let server = Server::start(ServerConfig::on_free_ports(dir.path())).await.unwrap();
        assert!(server.ready().await);
        let mut state = 1_u64;
        let mut random = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            state.to_be_bytes()[0]
        };
        for number in 0..KEYS {
            let mut value = vec![0; VALUE_BYTES];
            value[..VALUE_BYTES >> (number % 2)].fill_with(&mut random);
            let key = format!("k{number:02}").into();
            let put = Request::Put(PutRequest { key, value: value.into(), ..Default::default() });
            kv::write(&server.service, None, put, VALUE_BYTES).await.unwrap();
        }
        let memory = MemoryBudget::with_spare(0);
        let poor = Arc::new(Clients::new(&memory).share());
        let rich = Arc::new(Clients::with_bytes(512 << 20).share());
        Self { server, memory, poor, rich, _dir: dir }
    }

    async fn call(&self, share: &Arc<Share>, method: &str, request: &impl Message) -> Body {
        self.call_encoded(share, method, request, "identity").await
    }

    async fn call_encoded(
        &self,
        share: &Arc<Share>,
        method: &str,
        request: &impl Message,
        encoding: &str,
    ) -> Body {
        let call = http::Request::post(format!("/etcdserverpb.{method}"))
            .version(http::Version::HTTP_2)
            .header("content-type", "application/grpc")
            .header("grpc-encoding", encoding)
            .body(RequestBody::Complete(grpc::encode_response(request).unwrap()));
        let response = routes::answer(&self.server.service, share, Box::new(call.unwrap())).await;
        assert!(Status::from_header_map(response.headers()).is_none(), "{:?}", response.headers());
        response.into_body()
    }

    /// Reads the next whole frames, or the status. The client must never hold much memory.
    async fn receive(&self, body: &mut Body) -> Result<Bytes, Status> {
        let mut framing = Framing::default();
        let mut frames = Vec::new();
        while frames.is_empty() || !framing.is_between_messages() {
            let frame = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await.unwrap()?;
            assert!(self.memory.client_bytes() < 6 << 20, "{} bytes", self.memory.client_bytes());
            let data = frame
                .into_data()
                .map_err(|end| Status::from_header_map(end.trailers_ref().unwrap()).unwrap())?;
            framing.advance(&data);
            frames.extend_from_slice(&data);
        }
        Ok(frames.into())
    }

    /// Returns the frame of a unary response, which must be streamed for the poor client only.
    async fn frame(&self, share: &Arc<Share>, method: &str, request: &impl Message) -> Bytes {
        let mut body = self.call(share, method, request).await;
        assert_eq!(matches!(body, Body::Frames(_)), Arc::ptr_eq(share, &self.poor));
        let frame = self.receive(&mut body).await.unwrap();
        assert_eq!(self.receive(&mut body).await.unwrap_err().code(), Code::Ok);
        frame
    }

    async fn delete_all(&self) -> i64 {
        let delete = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
        kv::write(&self.server.service, None, Request::DeleteRange(delete), 0).await.unwrap();
        self.server.service.store.revision()
    }

    /// Returns the stream of a watcher that was created.
    async fn watch(
        &self,
        share: &Arc<Share>,
        create: pb::WatchCreateRequest,
        encoding: &str,
    ) -> Body {
        let mut body = self.call_encoded(share, "Watch/Watch", &creation(create), encoding).await;
        let created: pb::WatchResponse = decode(&self.receive(&mut body).await.unwrap());
        assert!(created.created && !created.canceled, "{created:?}");
        body
    }
}

fn decode<M: Message + Default>(frame: &Bytes) -> M {
    M::decode(frame.slice(HEADER_LEN..)).unwrap()
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

fn sorted() -> pb::RangeRequest {
    pb::RangeRequest { sort_target: SortTarget::Value.into(), ..all() }
}

fn deletion(key: &'static str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key.into(), range_end: "l".into(), prev_kv: true }
}

fn txn(requests: impl IntoIterator<Item = request_op::Request>) -> pb::TxnRequest {
    let success = requests.into_iter().map(|it| pb::RequestOp { request: Some(it) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

fn with_prev() -> pb::WatchCreateRequest {
    let pb::RangeRequest { key, range_end, .. } = all();
    pb::WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() }
}

fn creation(create: pb::WatchCreateRequest) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

#[tokio::test]
async fn streamed_reads_have_the_bytes_of_buffered_ones() {
    let member = Member::start().await;
    let ranges = [
        all(),
        pb::RangeRequest { limit: 41, sort_order: SortOrder::Descend.into(), ..all() },
        pb::RangeRequest { limit: 30, revision: 50, min_create_revision: 7, ..all() },
        pb::RangeRequest { limit: 60, ..all() },
    ];
    for range in &ranges {
        let streamed = member.frame(&member.poor, "KV/Range", range).await;
        assert!(streamed == member.frame(&member.rich, "KV/Range", range).await, "{range:?}");
    }
    let small = [
        pb::RangeRequest { count_only: true, ..all() },
        pb::RangeRequest { key: "k07".into(), ..Default::default() },
        pb::RangeRequest { key: "x".into(), ..all() },
        pb::RangeRequest { range_end: "k05".into(), limit: 2, ..sorted() },
    ];
    let txn = txn(small.into_iter().chain([all()]).map(request_op::Request::RequestRange));
    let streamed = member.frame(&member.poor, "KV/Txn", &txn).await;
    assert!(streamed == member.frame(&member.rich, "KV/Txn", &txn).await);
}

#[tokio::test]
async fn streamed_writes_have_the_bytes_of_buffered_ones() {
    use request_op::Request::{RequestDeleteRange, RequestPut, RequestRange, RequestTxn};
    let (first, second) = tokio::join!(Member::start(), Member::start());
    let put = |key: &'static str| {
        RequestPut(pb::PutRequest { key: key.into(), prev_kv: true, ..Default::default() })
    };
    let nested = txn([put("k02"), put("k03"), put("k"), RequestDeleteRange(deletion("k40"))]);
    let txn = txn([put("k01"), RequestRange(all()), RequestTxn(nested), RequestRange(all())]);

    // The members differ only in the header.
    let streamed = first.frame(&first.poor, "KV/Txn", &txn).await;
    let header = decode::<pb::TxnResponse>(&streamed).header;
    let buffered: pb::TxnResponse = decode(&second.frame(&second.rich, "KV/Txn", &txn).await);
    assert_eq!(header.unwrap().revision, buffered.header.unwrap().revision);
    assert!(streamed == grpc::encode_response(&pb::TxnResponse { header, ..buffered }).unwrap());

    let streamed = first.frame(&first.poor, "KV/DeleteRange", &deletion("k")).await;
    let header = decode::<pb::DeleteRangeResponse>(&streamed).header;
    let buffered = decode(&second.frame(&second.rich, "KV/DeleteRange", &deletion("k")).await);
    let buffered = pb::DeleteRangeResponse { header, ..buffered };
    assert!(buffered.deleted == 41 && streamed == grpc::encode_response(&buffered).unwrap());
}

#[tokio::test]
async fn a_compaction_waits_for_a_stream_or_truncates_it() {
    let member = Member::start().await;
    let service = &member.server.service;
    let expected = member.frame(&member.rich, "KV/Range", &all()).await;
    let mut patient = member.call_encoded(&member.poor, "KV/Range", &all(), "gzip").await;
    let mut late = member.call(&member.poor, "KV/Range", &all()).await;
    let canceled = member.call(&member.poor, "KV/Range", &all()).await;
    drop(canceled);
    let revision = member.delete_all().await;
    kv::compact_to(service, revision).await.unwrap();
    service.store.flush().unwrap();
    while service.store.compact_step().unwrap() {}
    assert!(member.receive(&mut patient).await.unwrap() == expected);

    service.store.release_pins(revision);
    kv::until_compacted(service, revision).await.unwrap();
    assert_eq!(member.receive(&mut late).await.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test]
async fn the_caller_explains_a_failure_after_the_first_byte() {
    let member = Member::start().await;
    let service = &member.server.service;
    let recipient =
        Recipient { share: Arc::clone(&member.poor), delivery: Delivery::Pieces, path: "" };
    let outline = Outline {
        response: response_op::Response::ResponseRange(pb::RangeResponse::default()),
        parts: vec![(0, service.store.pin_range(&from_wire::range(all())).unwrap())],
    };
    let response = respond(service, recipient, outline, |_| response_lost()).await;
    let mut body = response.unwrap().into_body();
    let revision = member.delete_all().await;
    kv::compact_to(service, revision).await.unwrap();
    service.store.release_pins(revision);
    kv::until_compacted(service, revision).await.unwrap();
    let status = member.receive(&mut body).await.unwrap_err();
    assert!(status.message().contains("the write was applied"), "{status}");
}

#[tokio::test]
async fn a_write_whose_response_expires_does_not_invite_a_retry() {
    let member = Member::start().await;
    let service = &member.server.service;
    let call = http::Request::post("/etcdserverpb.KV/DeleteRange")
        .version(http::Version::HTTP_2)
        .header("content-type", "application/grpc")
        .header("grpc-timeout", "1S")
        .body(RequestBody::Complete(grpc::encode_response(&deletion("k")).unwrap()));
    let response = routes::answer(service, &member.poor, Box::new(call.unwrap())).await;
    Deadline::after(&service.env, Some(Duration::from_secs(1))).expired(&service.env).await;
    let status = match Status::from_header_map(response.headers()) {
        Some(status) => status, // it expired before the first byte
        None => member.receive(&mut response.into_body()).await.unwrap_err(),
    };
    assert_eq!(status.code(), Code::Unavailable, "{status}");
}

#[tokio::test]
async fn what_cannot_be_streamed_fails_before_the_first_byte() {
    let member = Member::start().await;
    let service = &member.server.service;
    let share = &member.poor;
    let as_json = async |rpc, request: Vec<u8>| {
        let call = Call::Messages(vec![request.into()]);
        routes::unary(service, &Caller::default(), share, rpc, call).await.map(drop).unwrap_err().0
    };
    let reads = txn(vec![request_op::Request::RequestRange(all()); 128]);
    let status = as_json(UnaryRpc::Txn, reads.encode_to_vec()).await;
    assert_eq!(status.message(), "etcdserver: the response would be too large");

    // Its charge would exceed all the memory of this client.
    let status = as_json(UnaryRpc::DeleteRange, deletion("k").encode_to_vec()).await;
    assert_eq!(status.code(), Code::Unknown, "{status}");
    assert!(status.message().contains("the write was applied"), "{status}");
}

#[tokio::test]
async fn an_oversized_revision_is_one_message_or_its_fragments() {
    let member = Member::start().await;
    let service = &member.server.service;
    service.store.limit_watch_memory(64 << 20);
    let mut live = member.watch(&member.rich, with_prev(), "identity").await;
    let start_revision = member.delete_all().await;
    let expected = member.receive(&mut live).await.unwrap();
    let response: pb::WatchResponse = decode(&expected);
    assert_eq!(response.events.len(), KEYS);

    let create = pb::WatchCreateRequest { start_revision, ..with_prev() };
    for encoding in ["identity", "gzip"] {
        let mut body = member.watch(&member.poor, create.clone(), encoding).await;
        assert!(member.receive(&mut body).await.unwrap() == expected, "{encoding}");
    }

    let fragmented = pb::WatchCreateRequest { fragment: true, ..create.clone() };
    let mut body = member.watch(&member.poor, fragmented, "identity").await;
    let mut events = Vec::new();
    while events.len() < KEYS {
        let fragment: pb::WatchResponse = decode(&member.receive(&mut body).await.unwrap());
        assert!(fragment.events.len() < KEYS / 4 && fragment.header == response.header);
        events.extend(fragment.events);
        assert_eq!(fragment.fragment, events.len() < KEYS);
    }
    assert!(events == response.events);

    // The gateway cannot translate pieces.
    let (sender, mut frames) = grpc::answers();
    let client = routes::Client {
        service: Arc::clone(service),
        caller: Caller::default(),
        share: Arc::clone(&member.rich),
        needs_leader: false,
    };
    let call = Call::Messages(vec![creation(create).encode_to_vec().into()]);
    tokio::spawn(client.stream(StreamingRpc::Watch, String::new(), call, sender));
    frames.recv().await.unwrap().unwrap();
    assert!(frames.recv().await.unwrap().unwrap() == expected);
}

#[tokio::test]
async fn a_synced_watcher_gets_an_oversized_revision_and_the_next_despite_a_compaction() {
    let member = Member::start().await;
    let service = &member.server.service;
    service.store.limit_watch_memory(1 << 20);
    let mut body = member.watch(&member.poor, with_prev(), "identity").await;
    let revision = member.delete_all().await;
    let put = Request::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
    kv::write(service, None, put, 0).await.unwrap();
    kv::compact_to(service, revision + 1).await.unwrap();

    let deleted: pb::WatchResponse = decode(&member.receive(&mut body).await.unwrap());
    let lengths = deleted.events.iter().map(|it| it.prev_kv.as_ref().map(|prev| prev.value.len()));
    assert!(lengths.eq([Some(VALUE_BYTES); KEYS]));
    assert_eq!(deleted.header.unwrap().revision, revision);
    let next: pb::WatchResponse = decode(&member.receive(&mut body).await.unwrap());
    assert_eq!((next.header.unwrap().revision, next.events.len()), (revision + 1, 1));
    kv::until_compacted(service, revision + 1).await.unwrap();
}

#[tokio::test]
async fn a_watcher_without_memory_is_rejected_and_the_others_get_their_events() {
    let member = Member::start().await;
    let mut body = member.watch(&member.poor, with_prev(), "identity").await;
    let kept: Vec<_> = std::iter::from_fn(|| member.poor.try_keep(1 << 10)).collect();
    let next = async |body: &mut Body| -> pb::WatchResponse {
        let frame = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await;
        decode(&frame.unwrap().unwrap().into_data().unwrap())
    };
    let rejected =
        next(&mut member.call(&member.poor, "Watch/Watch", &creation(with_prev())).await).await;
    assert!(rejected.created && rejected.canceled);
    assert_eq!(rejected.cancel_reason, "etcdserver: too many requests");

    // The event waits in the store until there is memory to encode it.
    let large = Purpose::Large;
    let others: Vec<_> = std::iter::from_fn(|| member.poor.try_charge(large, 1 << 10)).collect();
    let value = vec![7; 20_000].into();
    let put = Request::Put(PutRequest { key: "k".into(), value, ..PutRequest::default() });
    kv::write(&member.server.service, None, put, 0).await.unwrap();
    assert!(member.server.service.env.timeout(MEMORY_INTERVAL, next(&mut body)).await.is_none());
    assert_eq!(member.server.service.store.watch_counts().pending_events, 1);
    drop(others);
    assert_eq!(next(&mut body).await.events.len(), 1);
    drop(kept);
}
