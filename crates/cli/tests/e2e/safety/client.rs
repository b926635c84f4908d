//! A gRPC client with an explicit token, which never retries or logs in again.

use bytes::Bytes;
use http_body_util::Full;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kontiki_server::proto::{etcdserverpb as pb, v3lockpb};
use kontiki_test_support::grpc::Connection;
use prost::Message;
use tokio::{net::TcpStream, time::timeout};
use tonic::{Status, Streaming};

use crate::servers::{Servers, WAIT_LIMIT};

/// The error is the status message without etcd's prefix.
pub(super) type Reply<T> = Result<T, String>;

#[derive(Clone)]
pub(super) struct Api {
    connection: Connection,
    pub(super) token: String,
}

impl Api {
    pub(super) fn at(servers: &Servers, index: usize) -> Self {
        Self { connection: Connection::lazy(servers.endpoint(index)), token: String::new() }
    }

    pub(super) fn with_token(&self, token: &str) -> Self {
        Self { token: token.to_owned(), ..self.clone() }
    }

    /// An anonymous client on the same connection.
    pub(super) async fn etcd(&self) -> etcd_client::Client {
        let channel = etcd_client::Channel::Tonic(self.connection.channel());
        etcd_client::Client::from_channel(channel, None).await.unwrap()
    }

    /// Sends one request. The package of `method` defaults to `etcdserverpb`.
    pub(super) async fn stream<R: Message + Default + 'static>(
        &self,
        method: &str,
        message: impl Message + 'static,
    ) -> Reply<Streaming<R>> {
        let package = if method.contains('.') { "" } else { "etcdserverpb." };
        let path = format!("/{package}{method}");
        let token = (!self.token.is_empty()).then_some(("token", self.token.as_str()));
        let connection = self.connection.with_metadata(token.as_slice());
        let response = timeout(WAIT_LIMIT, connection.server_streaming(&path, message)).await;
        response.expect("a response").map_err(|status| describe(&status))
    }

    /// Sends one request and returns the first response. `()` ignores its content.
    pub(super) async fn call<R: Message + Default + 'static>(
        &self,
        method: &str,
        message: impl Message + 'static,
    ) -> Reply<R> {
        next(&mut self.stream(method, message).await?).await
    }

    pub(super) async fn login(&self, name: &str, password: &str) -> Reply<Self> {
        let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
        let response: pb::AuthenticateResponse = self.call("Auth/Authenticate", request).await?;
        Ok(self.with_token(&response.token))
    }

    pub(super) async fn set_password(&self, name: &str, password: &str) -> Reply<()> {
        let request = pb::AuthUserChangePasswordRequest {
            name: name.into(),
            password: password.into(),
            ..Default::default()
        };
        self.call("Auth/UserChangePassword", request).await
    }

    pub(super) async fn add_role(&self, name: &str) -> Reply<()> {
        self.call("Auth/RoleAdd", pb::AuthRoleAddRequest { name: name.into() }).await
    }

    /// Takes the role `app` from the user `app`.
    pub(super) async fn revoke_app(&self) -> Reply<()> {
        self.call(
            "Auth/UserRevokeRole",
            pb::AuthUserRevokeRoleRequest { name: "app".into(), role: "app".into() },
        )
        .await
    }

    pub(super) async fn put(&self, key: &'static str, value: &str) -> Reply<()> {
        self.call(
            "KV/Put",
            pb::PutRequest {
                key: key.into(),
                value: value.to_owned().into(),
                ..Default::default()
            },
        )
        .await
    }

    /// Counts the keys with a prefix.
    pub(super) async fn count(&self, prefix: &'static str, serializable: bool) -> Reply<i64> {
        let request = pb::RangeRequest {
            key: prefix.into(),
            range_end: format!("{prefix}~").into(),
            serializable,
            ..Default::default()
        };
        Ok(self.call::<pb::RangeResponse>("KV/Range", request).await?.count)
    }

    /// Watches a key from the current revision.
    pub(super) async fn watch(&self, key: &'static str) -> Reply<Streaming<pb::WatchResponse>> {
        let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        let mut stream = self.stream("Watch/Watch", pb::WatchRequest { request_union }).await?;
        let created: pb::WatchResponse = next(&mut stream).await?;
        if created.canceled { Err(created.cancel_reason) } else { Ok(stream) }
    }

    pub(super) async fn grant(&self, id: i64, ttl: i64) {
        self.call::<()>("Lease/LeaseGrant", pb::LeaseGrantRequest { id, ttl }).await.unwrap();
    }

    /// Renews a lease and returns its TTL.
    pub(super) async fn renew(&self, id: i64) -> Reply<i64> {
        let response: pb::LeaseKeepAliveResponse =
            self.call("Lease/LeaseKeepAlive", pb::LeaseKeepAliveRequest { id }).await?;
        Ok(response.ttl)
    }

    pub(super) async fn time_to_live(&self, id: i64) -> Reply<i64> {
        let response: pb::LeaseTimeToLiveResponse = self
            .call("Lease/LeaseTimeToLive", pb::LeaseTimeToLiveRequest { id, keys: false })
            .await?;
        Ok(response.ttl)
    }

    /// Acquires the lock `job`.
    pub(super) async fn lock(self, lease: i64) -> Reply<()> {
        self.call("v3lockpb.Lock/Lock", v3lockpb::LockRequest { name: "job".into(), lease }).await
    }

    pub(super) async fn unlock(self, lease: i64) -> Reply<()> {
        self.call(
            "v3lockpb.Lock/Unlock",
            v3lockpb::UnlockRequest { key: format!("job/{lease:x}").into() },
        )
        .await
    }
}

fn describe(status: &Status) -> String {
    status.message().replace("etcdserver: ", "")
}

pub(super) async fn next<R>(stream: &mut Streaming<R>) -> Reply<R> {
    let message = timeout(WAIT_LIMIT, stream.message()).await.expect("a message");
    Ok(message.map_err(|status| describe(&status))?.expect("the stream is open"))
}

/// The whole HTTP response, or `None` if the member is not listening.
pub(super) async fn http_get(servers: &Servers, index: usize, path: &str) -> Option<String> {
    let endpoint = servers.endpoint(index);
    let path = path.to_owned();
    // The proxies between the servers run on this thread.
    tokio::task::spawn_blocking(move || crate::raw::try_get(endpoint, &path)).await.unwrap().ok()
}

/// Sends a small request with a timeout, and returns its error. Unlike a gRPC library, this does not
/// cancel the request at the deadline.
pub(super) async fn outlast_deadline(
    servers: &Servers,
    index: usize,
    path: &str,
    timeout_millis: u32,
    message: &impl Message,
) -> Status {
    let message = message.encode_to_vec();
    let frame = [&[0, 0, 0, 0, u8::try_from(message.len()).unwrap()][..], &message].concat();
    let socket = TcpStream::connect(servers.endpoint(index)).await.unwrap();
    let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(socket));
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let request = http::Request::post(format!("http://localhost/{path}"))
        .header("content-type", "application/grpc")
        .header("grpc-timeout", format!("{timeout_millis}m"))
        .body(Full::new(Bytes::from(frame)));
    let response = sender.send_request(request.unwrap()).await.unwrap();
    Status::from_header_map(response.headers()).expect("an error")
}
