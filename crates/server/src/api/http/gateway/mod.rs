//! The API as JSON over plain HTTP, at `/v3/…`: etcd's gateway.
//!
//! Translation uses the protobuf descriptors: fields keep their `.proto` names and order, bytes are
//! base64, 64-bit integers are strings, and default values are omitted. Streams have one JSON object
//! per line.
//!
//! To prevent cross-site request forgery, cross-origin requests are rejected unless `--cors` allows
//! them.

mod json;
mod lines;
mod request;
pub(crate) mod websocket;

use std::{
    pin::pin,
    sync::{Arc, LazyLock},
};

use http::{
    HeaderMap, HeaderName, HeaderValue, Method, StatusCode,
    header::{CONTENT_TYPE, ORIGIN},
};
use prost_reflect::{DescriptorPool, MethodDescriptor};
use serde_json::json;
use tonic::{Code, Status};

use crate::{
    api::{
        access::Caller,
        deadline::{self, Deadline},
        http::host,
        routes,
    },
    config::Url,
    memory::clients::Share,
    net::grpc::{self, Body, Call, Request, Response},
    proto::StreamingRpc,
    state::service::Service,
    status::Failure,
    telemetry::trace,
};
use json::Json;
use lines::Lines;

/// The path of each method, relative to `/v3`.
pub(crate) const PATHS: &[(&str, &str)] = &[
    ("/kv/range", "etcdserverpb.KV.Range"),
    ("/kv/put", "etcdserverpb.KV.Put"),
    ("/kv/deleterange", "etcdserverpb.KV.DeleteRange"),
    ("/kv/txn", "etcdserverpb.KV.Txn"),
    ("/kv/compaction", "etcdserverpb.KV.Compact"),
    ("/watch", "etcdserverpb.Watch.Watch"),
    ("/lease/grant", "etcdserverpb.Lease.LeaseGrant"),
    ("/lease/revoke", "etcdserverpb.Lease.LeaseRevoke"),
    ("/kv/lease/revoke", "etcdserverpb.Lease.LeaseRevoke"),
    ("/lease/keepalive", "etcdserverpb.Lease.LeaseKeepAlive"),
    ("/lease/timetolive", "etcdserverpb.Lease.LeaseTimeToLive"),
    ("/kv/lease/timetolive", "etcdserverpb.Lease.LeaseTimeToLive"),
    ("/lease/leases", "etcdserverpb.Lease.LeaseLeases"),
    ("/kv/lease/leases", "etcdserverpb.Lease.LeaseLeases"),
    ("/cluster/member/add", "etcdserverpb.Cluster.MemberAdd"),
    ("/cluster/member/remove", "etcdserverpb.Cluster.MemberRemove"),
    ("/cluster/member/update", "etcdserverpb.Cluster.MemberUpdate"),
    ("/cluster/member/list", "etcdserverpb.Cluster.MemberList"),
    ("/cluster/member/promote", "etcdserverpb.Cluster.MemberPromote"),
    ("/maintenance/alarm", "etcdserverpb.Maintenance.Alarm"),
    ("/maintenance/status", "etcdserverpb.Maintenance.Status"),
    ("/maintenance/defragment", "etcdserverpb.Maintenance.Defragment"),
    ("/maintenance/hash", "etcdserverpb.Maintenance.Hash"),
    ("/maintenance/hashkv", "etcdserverpb.Maintenance.HashKV"),
    ("/maintenance/snapshot", "etcdserverpb.Maintenance.Snapshot"),
    ("/maintenance/transfer-leadership", "etcdserverpb.Maintenance.MoveLeader"),
    ("/maintenance/downgrade", "etcdserverpb.Maintenance.Downgrade"),
    ("/auth/enable", "etcdserverpb.Auth.AuthEnable"),
    ("/auth/disable", "etcdserverpb.Auth.AuthDisable"),
    ("/auth/status", "etcdserverpb.Auth.AuthStatus"),
    ("/auth/authenticate", "etcdserverpb.Auth.Authenticate"),
    ("/auth/user/add", "etcdserverpb.Auth.UserAdd"),
    ("/auth/user/get", "etcdserverpb.Auth.UserGet"),
    ("/auth/user/list", "etcdserverpb.Auth.UserList"),
    ("/auth/user/delete", "etcdserverpb.Auth.UserDelete"),
    ("/auth/user/changepw", "etcdserverpb.Auth.UserChangePassword"),
    ("/auth/user/grant", "etcdserverpb.Auth.UserGrantRole"),
    ("/auth/user/revoke", "etcdserverpb.Auth.UserRevokeRole"),
    ("/auth/role/add", "etcdserverpb.Auth.RoleAdd"),
    ("/auth/role/get", "etcdserverpb.Auth.RoleGet"),
    ("/auth/role/list", "etcdserverpb.Auth.RoleList"),
    ("/auth/role/delete", "etcdserverpb.Auth.RoleDelete"),
    ("/auth/role/grant", "etcdserverpb.Auth.RoleGrantPermission"),
    ("/auth/role/revoke", "etcdserverpb.Auth.RoleRevokePermission"),
    ("/lock/lock", "v3lockpb.Lock.Lock"),
    ("/lock/unlock", "v3lockpb.Lock.Unlock"),
    ("/election/campaign", "v3electionpb.Election.Campaign"),
    ("/election/proclaim", "v3electionpb.Election.Proclaim"),
    ("/election/leader", "v3electionpb.Election.Leader"),
    ("/election/observe", "v3electionpb.Election.Observe"),
    ("/election/resign", "v3electionpb.Election.Resign"),
];

const JSON: HeaderValue = HeaderValue::from_static("application/json");

static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let bytes = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
    DescriptorPool::decode(&bytes[..]).expect("the build script generates valid descriptors")
});

/// Whether a path belongs to the gateway.
pub(crate) fn is_for(path: &str) -> bool {
    relative(path).is_some()
}

/// The path below `/v3`, or below `/v3beta`, which older clients use.
fn relative(path: &str) -> Option<&str> {
    let rest = path.strip_prefix("/v3beta").or_else(|| path.strip_prefix("/v3"))?;
    rest.starts_with('/').then_some(rest)
}

/// Whether a request for this path must be canceled when its client disconnects.
pub(crate) fn ends_with_connection(path: &str) -> bool {
    relative(path).is_some_and(|path| {
        path == "/watch" || path.starts_with("/lock/") || path.starts_with("/election/")
    })
}

/// Whether the client decides when a request for this path ends.
pub(crate) fn waits_indefinitely(path: &str) -> bool {
    matches!(
        relative(path),
        Some("/watch" | "/lock/lock" | "/election/campaign" | "/election/observe")
    )
}

pub(crate) fn is_keepalive(path: &str) -> bool {
    relative(path) == Some("/lease/keepalive")
}

/// Handles one request.
pub(crate) async fn answer(service: &Arc<Service>, share: &Arc<Share>, call: Request) -> Response {
    let page = call.headers().get(ORIGIN).filter(|origin| is_allowed(service, origin)).cloned();
    let mut response = match serve(service, share, call).await {
        Ok(response) => response,
        Err(Failure(status)) => {
            trace::failed(&status);
            refuse(&status)
        }
    };
    if let Some(page) = page {
        crate::api::http::let_read(&mut response, page);
    }
    response
}

/// The response for an error.
pub(crate) fn refuse(status: &Status) -> Response {
    respond(http_status(status.code()), Body::Plain(error_body(status).into()))
}

fn error_body(status: &Status) -> String {
    let (code, message) = (i32::from(status.code()), json!(status.message()));
    format!(r#"{{"code":{code},"message":{message},"details":[]}}"#)
}

async fn serve(
    service: &Arc<Service>,
    share: &Arc<Share>,
    mut call: Request,
) -> Result<Response, Failure> {
    if *call.method() == Method::OPTIONS {
        return Ok(respond(StatusCode::OK, Body::Done)); // CORS preflight
    }
    check_origin(service, &call)?;
    if service.settings.http.has_no_gateway {
        return Err(Status::not_found(
            "the JSON gateway is disabled (--enable-grpc-gateway=false)",
        )
        .into());
    }
    let method = relative(call.uri().path()).and_then(method_at);
    let method = method.ok_or_else(|| Status::not_found("Not Found"))?;
    let is_upgrade = *call.method() == Method::GET && websocket::is_upgrade(&call);
    if *call.method() != Method::POST && !is_upgrade {
        return Err(Status::unimplemented("Method Not Allowed").into());
    }
    unwrap_metadata(call.headers_mut());
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    routes::check_version(service, &path, call.headers())?;
    // As in etcd's gateway, zero means no timeout.
    let timeout = deadline::timeout(call.headers()).filter(|timeout| !timeout.is_zero());
    let deadline = Deadline::after(&service.env, timeout);
    if routes::lacks_leader(service, call.headers()) {
        deadline.run(&service.env, pin!(service.wait_for_failover())).await?;
    }
    let mut invocation = Invocation {
        service: Arc::clone(service),
        share: Arc::clone(share),
        caller: Caller::of(call.headers(), call.extensions().get(), false),
        needs_leader: routes::needs_leader(call.headers()),
        deadline,
        method,
        path,
    };
    if is_upgrade {
        invocation.caller.token =
            websocket::token(&call).map(Into::into).or(invocation.caller.token);
        return websocket::accept(invocation, call);
    }
    let messages = request::read(service, share, &invocation.method, call).await?;
    if let Some(rpc) = StreamingRpc::from_path(&invocation.path) {
        let mut lines = invocation.stream(rpc, Call::Messages(messages));
        // A backup that ends normally after an error would look complete to `curl -f`.
        lines.aborts_on_error = matches!(rpc, StreamingRpc::Snapshot);
        return Ok(respond(lines.wait_for_status().await, lines.into_body()));
    }
    if messages.len() != 1 {
        return Err(Status::invalid_argument("request body contains multiple requests").into());
    }
    trace::begin(&service.telemetry, &invocation.path, None);
    let body = invocation.run(Call::Messages(messages)).await?;
    trace::answered();
    Ok(respond(StatusCode::OK, body))
}

/// Copies each `Grpc-Metadata-NAME` header to `NAME`, where a gRPC client would have sent it.
fn unwrap_metadata(headers: &mut HeaderMap) {
    for name in ["token", "authorization", "hasleader", "client-api-version"] {
        if let Some(value) = headers.get(format!("grpc-metadata-{name}")).cloned() {
            headers.insert(HeaderName::from_static(name), value);
        }
    }
}

/// A method and its caller.
struct Invocation {
    service: Arc<Service>,
    share: Arc<Share>,
    caller: Caller,
    method: MethodDescriptor,
    /// The gRPC path of the method.
    path: String,
    needs_leader: bool,
    deadline: Deadline,
}

impl Invocation {
    fn is_streaming(&self) -> bool {
        self.method.is_server_streaming()
    }

    /// Starts a streaming method. Dropping the result cancels it.
    fn stream(&self, rpc: StreamingRpc, call: Call) -> Lines {
        let client = routes::Client {
            service: Arc::clone(&self.service),
            caller: self.caller.clone(),
            share: Arc::clone(&self.share),
            needs_leader: self.needs_leader,
        };
        let (answers, answered) = grpc::answers();
        tokio::spawn(client.stream_until(self.deadline, rpc, self.path.clone(), call, answers));
        Lines::new(answered, self.method.output())
    }

    /// Calls the method, and returns its JSON response.
    async fn run(&self, call: Call) -> Result<Body, Failure> {
        let Self { service, share, caller, method, path, .. } = self;
        if let Some(rpc) = StreamingRpc::from_path(path) {
            return Ok(self.stream(rpc, call).into_body());
        }
        let handler = pin!(routes::unary(service, caller, share, routes::unary_rpc(path)?, call));
        let answer = self.deadline.run(&service.env, handler).await?;
        let Body::Message(frame) = answer.into_body() else {
            return Err(Status::internal("response contains no message").into());
        };
        json::body(service, Json::of(method.output(), frame.slice(grpc::HEADER_LEN..)))
    }
}

fn method_at(path: &str) -> Option<MethodDescriptor> {
    let (_, name) = PATHS.iter().find(|(known, _)| *known == path)?;
    let (service, method) = name.rsplit_once('.')?;
    DESCRIPTORS.get_service_by_name(service)?.methods().find(|found| found.name() == method)
}

/// Whether `--cors` allows an origin.
pub(crate) fn is_allowed(service: &Service, origin: &HeaderValue) -> bool {
    let mut allowed = service.settings.http.cors.iter();
    allowed.any(|allowed| allowed == "*" || allowed.as_bytes() == origin.as_bytes())
}

/// Rejects cross-origin requests that are not allowed.
fn check_origin(service: &Service, call: &Request) -> Result<(), Status> {
    let Some(origin) = call.headers().get(ORIGIN) else { return Ok(()) };
    if is_own(origin, call) || is_allowed(service, origin) {
        return Ok(());
    }
    let origin = String::from_utf8_lossy(origin.as_bytes());
    let text = format!("cross-origin request from {origin} rejected; allow the origin with --cors");
    Err(Status::permission_denied(text))
}

/// Whether a request is same-origin.
pub(crate) fn is_own(origin: &HeaderValue, call: &Request) -> bool {
    let origin = origin.to_str().map(Url::parse);
    origin.is_ok_and(|origin| {
        origin.scheme().is_some() && origin.authority() == host::authority(call)
    })
}

fn respond(status: StatusCode, body: Body) -> Response {
    let mut response = http::Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    response
}

/// Maps a gRPC code to an HTTP status, like grpc-gateway.
pub(crate) fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Cancelled | Code::Unknown | Code::Internal | Code::DataLoss => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use prost::Message as _;
    use prost_reflect::DynamicMessage;

    use super::{json::translate, request::encode, *};

    #[test]
    fn every_path_maps_to_a_method_and_every_method_has_a_path() {
        for (path, name) in PATHS {
            assert!(method_at(path).is_some_and(|method| method.full_name() == *name), "{path}");
        }
        let without: Vec<String> = crate::proto::API
            .iter()
            .flat_map(|(service, methods)| methods.iter().map(move |it| format!("{service}.{it}")))
            .filter(|name| PATHS.iter().all(|(_, known)| known != name))
            .collect();
        assert_eq!(without, ["etcdserverpb.KV.RangeStream"], "as in etcd");
    }

    #[test]
    fn messages_are_serialized_as_in_etcds_gateway() {
        let put = method_at("/kv/put").unwrap();
        let text = br#" {"key": "Zm9v", "value": "YmFy", "lease": "7", "what": 1} "#;
        let message =
            DynamicMessage::decode(put.input(), encode(&put, text).unwrap().remove(0)).unwrap();
        assert_eq!(message.get_field_by_name("lease").unwrap().as_i64(), Some(7));
        assert_eq!(encode(&put, b"").unwrap(), [Bytes::new()]);
        assert_eq!(encode(&put, b"{}\n{}").unwrap().len(), 2);
        assert!(encode(&put, b"{").is_err());
        let txn = method_at("/kv/txn").unwrap();
        assert_eq!(
            encode(&txn, br#"{"success": [{"requestPut": {"key": "Zm\r\n9v\n"}}]}"#).unwrap(),
            encode(&txn, br#"{"success": [{"request_put": {"key": "Zm9v"}}]}"#).unwrap(),
        );
        assert!(encode(&put, br#"{"key": 1}"#).is_err());

        let range = method_at("/kv/range").unwrap().output();
        let text = br#"{"header":{"revision":"3"},"kvs":[{"key":"Zm9v","create_revision":"2"}],"count":"1"}"#;
        let mut reader = serde_json::Deserializer::from_slice(text);
        let message = DynamicMessage::deserialize(range.clone(), &mut reader).unwrap();
        assert_eq!(translate(range, message.encode_to_vec().into()).unwrap().as_bytes(), text);
    }
}
