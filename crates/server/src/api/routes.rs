//! Routes client requests to their handlers.

use std::{
    pin::{Pin, pin},
    sync::Arc,
};

use ::http::{HeaderMap, StatusCode, Version, header::CONTENT_TYPE};
use futures_util::FutureExt as _;
use prost::Message;
use tonic::Status;
use tonic_health::pb::HealthCheckRequest;

use crate::{
    api::{
        access::{self, Admitted, Caller, Guarded},
        auth, backup, cluster,
        deadline::{self, Deadline, Retry},
        downgrade, gzip,
        health::Health,
        http::{self, debug_vars, gateway, host, page},
        import, kv, leases, locks, maintenance, range_stream, streams, watch,
    },
    memory::clients::Share,
    net::{
        grpc::{self, Body, Call, Received, Request, Requests, Response, ResponseSender},
        request_body::RequestBody,
    },
    proto::{API, StreamingRpc, UnaryRpc},
    state::service::Service,
    status::{Failure, Refusal},
    telemetry::trace,
};

/// Serves one gRPC or HTTP request.
///
/// The future is moved several times before it runs, so its size matters. Only the key-value
/// handlers are part of it, and everything else is boxed.
pub(crate) async fn answer(
    service: &Arc<Service>,
    share: &Arc<Share>,
    call: Box<Request>,
) -> Response {
    if !is_grpc(&call) {
        return boxed(|| serve_http(service, share, *call)).await;
    }
    let path = call.uri().path();
    let timeout = deadline::timeout(call.headers());
    let deadline = Deadline::after(&service.env, timeout);
    trace::begin(&service.telemetry, path, timeout);
    let rpc = UnaryRpc::from_path(path);
    if let Err(Failure(status)) = check_version(service, path, call.headers()) {
        return refuse(&status);
    }
    if lacks_leader(service, call.headers())
        && let Err(Failure(status)) = boxed(|| wait_for_leader(service, deadline)).await
    {
        return refuse(&status);
    }
    let compresses = rpc.is_some() && gzip::is_requested(call.headers());
    let answer = match rpc {
        Some(rpc) => {
            let retry = Retry::of(rpc, deadline, &service.env);
            let result = {
                let caller = Caller::of(call.headers(), call.extensions().get(), true);
                let handler = pin!(unary(service, &caller, share, rpc, Call::Http(call)));
                deadline.run(&service.env, handler).await
            };
            retry.report(&service.env, result).await
        }
        None => boxed(|| serve_other(service, share, call, deadline)).await,
    };
    match answer {
        Ok(answer) => {
            if !matches!(answer.body(), Body::Frames(_)) {
                trace::answered();
            }
            if compresses {
                boxed(|| gzip::compress_response(service, share, answer)).await
            } else {
                answer
            }
        }
        Err(Failure(status)) => refuse(&status),
    }
}

fn refuse(status: &Status) -> Response {
    trace::failed(status);
    grpc::refuse(status)
}

async fn wait_for_leader(service: &Service, deadline: Deadline) -> Result<(), Failure> {
    deadline.run(&service.env, pin!(service.wait_for_failover())).await
}

/// Boxes a future. Creating it here keeps it off the caller's stack frame as well.
#[inline(never)]
fn boxed<F: Future>(create: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::pin(create())
}

async fn serve_http(service: &Arc<Service>, share: &Arc<Share>, call: Request) -> Response {
    let refused = host::check_whitelist(&service.settings.http.hosts, &call);
    if let Some(refused) = refused.or_else(|| host::check_rebinding(service, &call)) {
        return refused;
    }
    if gateway::is_for(call.uri().path()) {
        return gateway::answer(service, share, call).await;
    }
    // A successful CORS preflight would let any web page send gRPC requests over TLS.
    if call.method() == ::http::Method::OPTIONS && is_rpc(call.uri().path()) {
        let mut response = Response::new(Body::Done);
        *response.status_mut() = StatusCode::NOT_FOUND;
        return response;
    }
    if let Some(answer) = page::answer(service, &call).await {
        return answer;
    }
    if let Some(answer) = debug_vars::answer(service, &call).await {
        return answer;
    }
    http::answer(service, call).await
}

/// Whether a request is gRPC, by the rules of grpc-go.
///
/// gRPC is exempt from the checks of the host because browsers use HTTP/2 only with TLS, where DNS
/// rebinding fails certificate verification. They can send any content type over HTTP/1.1.
pub(crate) fn is_grpc(call: &Request) -> bool {
    let kind = call.headers().get(CONTENT_TYPE);
    let subtype = kind.and_then(|kind| kind.as_bytes().strip_prefix(b"application/grpc"));
    matches!(subtype, Some([] | [b'+' | b';', ..]))
        && call.version() == Version::HTTP_2
        && call.method() == ::http::Method::POST
}

fn is_rpc(path: &str) -> bool {
    UnaryRpc::from_path(path).is_some() || StreamingRpc::from_path(path).is_some()
}

/// Handles etcd's `client-api-version` metadata.
pub(crate) fn check_version(
    service: &Service,
    path: &str,
    headers: &HeaderMap,
) -> Result<(), Failure> {
    let version = headers.get(&grpc::headers::API_VERSION);
    let version = version.map(|version| str::from_utf8(version.as_bytes())).transpose();
    let version = version.map_err(|_| Refusal::InvalidClientApiVersion)?;
    service
        .telemetry
        .meters
        .client_versions
        .count(version, StreamingRpc::from_path(path).is_some());
    Ok(())
}

/// Whether a request has etcd's `hasleader` metadata while this member has no leader.
pub(crate) fn lacks_leader(service: &Service, headers: &HeaderMap) -> bool {
    needs_leader(headers) && service.soft_state().leader.is_none()
}

pub(crate) fn needs_leader(headers: &HeaderMap) -> bool {
    headers.get(&grpc::headers::HAS_LEADER).is_some_and(|value| value == "true")
}

/// Serves a gRPC request that is not one of etcd's unary RPCs.
async fn serve_other(
    service: &Arc<Service>,
    share: &Arc<Share>,
    mut call: Box<Request>,
    deadline: Deadline,
) -> Result<Response, Failure> {
    let path = call.uri().path().to_owned();
    if path.starts_with("/grpc.health.v1.Health/") {
        // tonic would buffer the message without a memory budget or a timeout.
        let received: Received<HealthCheckRequest> = {
            let receive = pin!(grpc::receive(&mut call, &service.settings.limits, share));
            deadline.run(&service.env, receive).await?
        };
        call.headers_mut().remove("grpc-encoding");
        *call.body_mut() = RequestBody::Complete(grpc::encode_response(&received.message)?);
        return Ok(Health::new(service, deadline).answer(*call).await);
    }
    let rpc = StreamingRpc::from_path(&path).ok_or_else(|| unknown_method(&path))?;
    let caller = Caller::of(call.headers(), call.extensions().get(), true);
    let needs_leader = needs_leader(call.headers());
    let (mut answers, mut response) = grpc::stream(service.telemetry.meters.methods.get(&path));
    if gzip::is_requested(call.headers()) {
        answers =
            gzip::compress_stream((Arc::clone(service), Arc::clone(share)), &mut response, answers);
    }
    let (service, share) = (Arc::clone(service), Arc::clone(share));
    let client = Client { service, caller, share, needs_leader };
    tokio::spawn(client.stream_until(deadline, rpc, path, Call::Http(call), answers));
    Ok(response)
}

/// The client of a streaming RPC.
pub(crate) struct Client {
    pub(crate) service: Arc<Service>,
    pub(crate) caller: Caller,
    pub(crate) share: Arc<Share>,
    pub(crate) needs_leader: bool,
}

impl Client {
    /// Like [`stream`](Self::stream), but ends the RPC at `deadline`.
    pub(crate) async fn stream_until(
        self,
        deadline: Deadline,
        rpc: StreamingRpc,
        path: String,
        call: Call,
        answers: ResponseSender,
    ) {
        let env = Arc::clone(&self.service.env);
        let ended = {
            let stream = pin!(self.stream(rpc, path, call, answers.clone()).map(Ok));
            deadline.run(&env, stream).await
        };
        if let Err(Failure(status)) = ended {
            drop(answers.send(Err(status)).await);
        }
    }

    /// Serves a streaming RPC until it ends.
    pub(crate) async fn stream(
        self,
        rpc: StreamingRpc,
        path: String,
        call: Call,
        answers: ResponseSender,
    ) {
        let service = Arc::clone(&self.service);
        // As in etcd, a backup in progress survives the loss of the leader.
        let needs_leader = self.needs_leader
            && !matches!(rpc, StreamingRpc::Snapshot | StreamingRpc::SnapshotWithHistory);
        let ended = {
            let handler = pin!(self.handle(rpc, path, call, answers.clone()));
            let is_watch = matches!(rpc, StreamingRpc::Watch | StreamingRpc::Observe);
            streams::supervise(&service, needs_leader, is_watch, &answers, handler).await
        };
        if let Err(Failure(status)) = ended {
            drop(answers.send(Err(status)).await);
        }
    }

    async fn handle(self, rpc: StreamingRpc, path: String, call: Call, answers: ResponseSender) {
        let Self { service, caller, share, .. } = self;
        let (limits, method) =
            (service.settings.limits, service.telemetry.meters.methods.get(&path));
        match rpc {
            StreamingRpc::Watch => {
                let delivery = call.delivery();
                let requests = Requests::new(call, limits, Arc::clone(&share), method);
                watch::watch(service, caller, share, delivery, requests, answers).await;
            }
            StreamingRpc::RangeStream => {
                let requests = Requests::new(call, limits, Arc::clone(&share), method);
                range_stream::range_stream(service, caller, share, requests, answers).await;
            }
            StreamingRpc::Snapshot | StreamingRpc::SnapshotWithHistory => {
                let has_history = matches!(rpc, StreamingRpc::SnapshotWithHistory);
                let requests = Requests::new(call, limits, share, method);
                backup::snapshot(service, caller, has_history, requests, answers).await;
            }
            StreamingRpc::Observe => {
                let requests = Requests::new(call, limits, share, method);
                locks::observe(service, caller, requests, answers).await;
            }
            StreamingRpc::LeaseKeepAlive => {
                let requests = Requests::new(call, limits, share, method);
                leases::keep_alive(service, caller, requests, answers).await;
            }
        }
    }
}

/// Looks up the unary RPC at `path`.
pub(crate) fn unary_rpc(path: &str) -> Result<UnaryRpc, Status> {
    UnaryRpc::from_path(path).ok_or_else(|| unknown_method(path))
}

/// Serves a unary RPC.
#[expect(clippy::too_many_lines, reason = "one line per RPC")]
pub(crate) async fn unary(
    service: &Arc<Service>,
    caller: &Caller,
    share: &Arc<Share>,
    rpc: UnaryRpc,
    call: Call,
) -> Result<Response, Failure> {
    macro_rules! serve {
        ($handler:path) => {{
            let permit;
            // The block ends the request's lifetime, so the future does not hold it twice.
            let response = {
                let request = receive(service, caller, share, call).await?;
                permit = Arc::clone(&request.permit);
                $handler(service, request)
            }
            .await;
            let response = permit.check_response(service).and(response);
            permit.record(response.as_ref().err());
            response
        }};
    }
    macro_rules! unary {
        ($handler:path) => {
            boxed(|| async { serve!($handler).map(|message| grpc::reply_within(&message, share)) })
                .await
        };
    }
    match rpc {
        UnaryRpc::Range => serve!(kv::range),
        UnaryRpc::Put => serve!(kv::put),
        UnaryRpc::Txn => serve!(kv::txn),
        UnaryRpc::DeleteRange => boxed(|| async { serve!(kv::delete_range) }).await,
        UnaryRpc::Compact => unary!(kv::compact),
        UnaryRpc::LeaseGrant => unary!(leases::grant),
        UnaryRpc::LeaseRevoke => unary!(leases::revoke),
        UnaryRpc::LeaseTimeToLive => unary!(leases::time_to_live),
        UnaryRpc::LeaseLeases => unary!(leases::leases),
        UnaryRpc::Lock => unary!(locks::lock),
        UnaryRpc::Unlock => unary!(locks::unlock),
        UnaryRpc::Campaign => unary!(locks::campaign),
        UnaryRpc::Proclaim => unary!(locks::proclaim),
        UnaryRpc::Leader => unary!(locks::leader),
        UnaryRpc::Resign => unary!(locks::resign),
        UnaryRpc::AuthEnable => unary!(auth::auth_enable),
        UnaryRpc::AuthDisable => unary!(auth::auth_disable),
        UnaryRpc::AuthStatus => unary!(auth::auth_status),
        UnaryRpc::Authenticate => unary!(auth::authenticate),
        UnaryRpc::UserAdd => unary!(auth::user_add),
        UnaryRpc::UserGet => unary!(auth::user_get),
        UnaryRpc::UserList => unary!(auth::user_list),
        UnaryRpc::UserDelete => unary!(auth::user_delete),
        UnaryRpc::UserChangePassword => unary!(auth::user_change_password),
        UnaryRpc::UserGrantRole => unary!(auth::user_grant_role),
        UnaryRpc::UserRevokeRole => unary!(auth::user_revoke_role),
        UnaryRpc::RoleAdd => unary!(auth::role_add),
        UnaryRpc::RoleGet => unary!(auth::role_get),
        UnaryRpc::RoleList => unary!(auth::role_list),
        UnaryRpc::RoleDelete => unary!(auth::role_delete),
        UnaryRpc::RoleGrantPermission => unary!(auth::role_grant_permission),
        UnaryRpc::RoleRevokePermission => unary!(auth::role_revoke_permission),
        UnaryRpc::MemberAdd => unary!(cluster::member_add),
        UnaryRpc::MemberList => unary!(cluster::member_list),
        UnaryRpc::MemberPromote => unary!(cluster::member_promote),
        UnaryRpc::MemberRemove => unary!(cluster::member_remove),
        UnaryRpc::MemberUpdate => unary!(cluster::member_update),
        UnaryRpc::MemberReplace => unary!(cluster::member_replace),
        UnaryRpc::WitnessAdd => unary!(cluster::witness_add),
        UnaryRpc::Redundancy => unary!(maintenance::redundancy),
        UnaryRpc::Health => unary!(maintenance::health),
        UnaryRpc::Timeline => unary!(maintenance::timeline),
        UnaryRpc::ArchiveSnapshot => unary!(maintenance::archive_snapshot),
        UnaryRpc::Import => unary!(import::import),
        UnaryRpc::Top => unary!(maintenance::top),
        UnaryRpc::Alarm => unary!(maintenance::alarm),
        UnaryRpc::Defragment => unary!(maintenance::defragment),
        UnaryRpc::Downgrade => unary!(downgrade::downgrade),
        UnaryRpc::Hash => unary!(maintenance::hash),
        UnaryRpc::HashKV => unary!(maintenance::hash_kv),
        UnaryRpc::MoveLeader => unary!(maintenance::move_leader),
        UnaryRpc::Status => unary!(maintenance::status),
    }
}

/// Receives, decodes and authorizes a unary request.
async fn receive<M: Message + Default + Guarded + 'static>(
    service: &Service,
    caller: &Caller,
    share: &Arc<Share>,
    call: Call,
) -> Result<Admitted<M>, Failure> {
    let limits = &service.settings.limits;
    let delivery = call.delivery();
    let received: Received<M> = match call {
        Call::Http(mut call) => grpc::receive(&mut call, limits, share).await?,
        Call::Messages(mut messages) => {
            grpc::received(messages.pop().unwrap_or_default(), limits, share).await?
        }
        Call::Channel(_) => unreachable!("only streaming RPCs use a channel"),
    };
    trace::received(received.message.subject(), received.bytes);
    access::admit_unary(service, caller, received, delivery).await
}

/// The error for an unknown method, with grpc-go's messages.
fn unknown_method(path: &str) -> Status {
    let Some((service, method)) = path.strip_prefix('/').and_then(|path| path.rsplit_once('/'))
    else {
        return Status::unimplemented(format!("malformed method name: {path:?}"));
    };
    match API.iter().find(|(name, _)| *name == service) {
        Some(_) => Status::unimplemented(format!("unknown method {method} for service {service}")),
        None => Status::unimplemented(format!("unknown service {service}")),
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn an_unknown_method_is_reported_as_unimplemented() {
        let cases = [
            ("/etcdserverpb.KV/Get", "unknown method Get for service etcdserverpb.KV"),
            ("/etcdserverpb.Kv/Put", "unknown service etcdserverpb.Kv"),
            ("/a/b/c", "unknown service a/b"),
            ("/a", "malformed method name: \"/a\""),
            ("", "malformed method name: \"\""),
        ];
        for (path, message) in cases {
            let status = unknown_method(path);
            assert_eq!((status.code(), status.message()), (Code::Unimplemented, message));
        }
    }

    #[test]
    fn the_future_of_a_request_is_small() {
        fn future_size<A, B, C, F>(_: impl Fn(A, B, C) -> F) -> usize {
            size_of::<F>()
        }
        let size = future_size(answer);
        assert!(size <= 2048, "{size} bytes; box the futures of rare requests");
    }

    #[test]
    fn the_api_covers_all_etcd_services_and_methods() {
        let count: usize = API.iter().map(|(_, methods)| methods.len()).sum();
        assert_eq!((API.len(), count), (8, 49));
    }
}
