//! A raw gRPC client, which sends requests and returns responses unmodified.

use std::net::SocketAddr;

use kontiki_server::proto::etcdserverpb::{self as pb, watch_request::RequestUnion};
use kontiki_test_support::grpc::Connection;
use prost::{
    DecodeError, Message,
    bytes::{Buf, BufMut},
    encoding::{DecodeContext, WireType},
};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::{Stream, wrappers::ReceiverStream};
use tonic::{Code, Status, Streaming};

use super::TIMEOUT;

/// The status code and message of a rejected request.
pub(crate) type Refused = (Code, String);

/// A connection to one server.
pub(crate) struct Client {
    connection: Connection,
}

/// A stream of watchers.
pub(crate) struct Watching {
    requests: mpsc::Sender<pb::WatchRequest>,
    pub(crate) responses: Streaming<pb::WatchResponse>,
}

impl Watching {
    pub(crate) async fn ask(&self, request: RequestUnion) {
        let request = pb::WatchRequest { request_union: Some(request) };
        self.requests.send(request).await.expect("the stream is open");
    }

    /// The next message.
    pub(crate) async fn next(&mut self) -> pb::WatchResponse {
        let message = timeout(TIMEOUT, self.responses.message()).await.expect("timed out");
        message.expect("no error").expect("the stream has ended")
    }

    /// Creates a watcher, and returns the creation response.
    pub(crate) async fn create(&mut self, request: pb::WatchCreateRequest) -> pb::WatchResponse {
        self.ask(RequestUnion::CreateRequest(request)).await;
        self.next().await
    }
}

impl Client {
    pub(crate) async fn connect(to: SocketAddr) -> Self {
        Self { connection: Connection::open(to).await }
    }

    /// Calls the unary method at `path`.
    pub(crate) async fn call<Q, A>(&mut self, path: &str, request: Q) -> Result<A, Status>
    where
        Q: Message + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        self.connection.unary(path, request).await
    }

    /// Calls a unary method with one metadata header.
    pub(crate) async fn call_with_metadata<Q, A>(
        &mut self,
        header: (&'static str, &'static str),
        path: &str,
        request: Q,
    ) -> Result<A, Status>
    where
        Q: Message + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        self.connection.with_metadata(&[header]).unary(path, request).await
    }

    /// Opens any streaming RPC.
    pub(crate) async fn stream<Q: Message + 'static, A: Message + Default + 'static>(
        &mut self,
        path: &str,
        metadata: &[(&'static str, &'static str)],
        requests: impl Stream<Item = Q> + Send + 'static,
    ) -> Streaming<A> {
        self.connection.with_metadata(metadata).streaming(path, requests).await.expect("a stream")
    }

    /// Opens a stream of watchers.
    pub(crate) async fn watch(&mut self, metadata: &[(&'static str, &'static str)]) -> Watching {
        let (requests, received) = mpsc::channel(8);
        let received = ReceiverStream::new(received);
        Watching {
            requests,
            responses: self.stream("/etcdserverpb.Watch/Watch", metadata, received).await,
        }
    }

    /// Calls the unary method `Service/Method`, and returns the code and message of its error.
    pub(crate) async fn ask<Q, A>(&mut self, method: &str, request: Q) -> Result<A, Refused>
    where
        Q: Message + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        let answer = self.call(&format!("/etcdserverpb.{method}"), request).await;
        answer.map_err(|status| (status.code(), status.message().to_owned()))
    }

    pub(crate) async fn range(
        &mut self,
        request: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Status> {
        self.call("/etcdserverpb.KV/Range", request).await
    }

    /// Opens a range stream.
    pub(crate) async fn range_stream(
        &mut self,
        request: pb::RangeRequest,
    ) -> Result<Streaming<pb::RangeStreamResponse>, Status> {
        self.connection.server_streaming("/etcdserverpb.KV/RangeStream", request).await
    }

    pub(crate) async fn put(&mut self, request: pb::PutRequest) -> Result<pb::PutResponse, Status> {
        self.call("/etcdserverpb.KV/Put", request).await
    }

    pub(crate) async fn delete_range(
        &mut self,
        request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Status> {
        self.call("/etcdserverpb.KV/DeleteRange", request).await
    }

    pub(crate) async fn txn(&mut self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        self.call("/etcdserverpb.KV/Txn", request).await
    }

    pub(crate) async fn compact(
        &mut self,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Status> {
        self.call("/etcdserverpb.KV/Compact", request).await
    }

    pub(crate) async fn status(&mut self) -> Result<pb::StatusResponse, Status> {
        self.call("/etcdserverpb.Maintenance/Status", pb::StatusRequest {}).await
    }

    pub(crate) async fn member_list(&mut self) -> Result<pb::MemberListResponse, Status> {
        let request = pb::MemberListRequest { linearizable: true };
        self.call("/etcdserverpb.Cluster/MemberList", request).await
    }

    /// Checks the health of `service`. 1 is `SERVING`, and 2 is `NOT_SERVING`.
    pub(crate) async fn health(&mut self, service: &str) -> Result<i32, Status> {
        let request = tonic_health::pb::HealthCheckRequest { service: service.to_owned() };
        let answer: tonic_health::pb::HealthCheckResponse =
            self.call("/grpc.health.v1.Health/Check", request).await?;
        Ok(answer.status)
    }
}

/// Bytes that are sent without encoding.
#[derive(Clone, Debug, Default)]
pub(crate) struct Raw(pub(crate) Vec<u8>);

impl Message for Raw {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        buf.put_slice(&self.0);
    }

    fn merge_field(
        &mut self,
        _: u32,
        _: WireType,
        _: &mut impl Buf,
        _: DecodeContext,
    ) -> Result<(), DecodeError> {
        Ok(())
    }

    fn encoded_len(&self) -> usize {
        self.0.len()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}
