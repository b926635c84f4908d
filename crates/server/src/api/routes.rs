//! Which call is answered where.

use std::{sync::Arc, time::Duration};

use ::http::{HeaderMap, header::CONTENT_TYPE, uri::PathAndQuery};
use prost::Message;
use tonic::Status;

use crate::{
    api::{
        backup, cluster, downgrade,
        http::{self, gateway, page},
        kv, leases, locks, maintenance, range_stream, watch,
    },
    net::{
        budget::Share,
        grpc::{self, Answers, Body, Call, Received, Request, Requests, Response},
    },
    state::{
        auth::{self, Caller, Guarded},
        service::Service,
    },
    status::{self, Failure, Refusal},
    telemetry::{metrics::Method, top, trace},
};

/// All services and methods of the API, sorted: `(service, [method, …])`.
pub(crate) const API: &[(&str, &[&str])] = include!(concat!(env!("OUT_DIR"), "/services.rs"));

/// What a message may have beside the request in it, as in etcd.
const OVERHEAD_BYTES_MAX: usize = 512 * 1024;

/// Answers one call.
pub(crate) async fn answer(service: &Arc<Service>, share: &Arc<Share>, call: Request) -> Response {
    if !is_grpc(&call) {
        if let Some(refused) = http::check_host(&service.limits.hosts, &call) {
            return refused;
        }
        if gateway::is_for(call.uri().path()) {
            return gateway::answer(service, share, call).await;
        }
        if let Some(answer) = page::answer(service, &call).await {
            return answer;
        }
        return http::answer(service, call).await;
    }
    let path = call.uri().path_and_query().cloned();
    let path = path.as_ref().map_or("", PathAndQuery::path);
    trace::begin(service, path, timeout(call.headers()));
    let answer = match check_metadata(service, path, call.headers()) {
        Ok(()) => dispatch(service, share, call).await,
        Err(failure) => Err(failure),
    };
    match answer {
        Ok(answer) => {
            if !matches!(answer.body(), Body::Frames(_)) {
                trace::answered();
            }
            answer
        }
        Err(Failure(status)) => {
            trace::failed(&status);
            grpc::refuse(&status)
        }
    }
}

pub(crate) fn is_grpc(call: &Request) -> bool {
    let kind = call.headers().get(CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// How long the client waits, if it says so: up to eight digits and a unit.
fn timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (count, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let count: u32 = count.parse().ok()?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(count)
}

/// What etcd's clients can ask for beside the request itself.
fn check_metadata(service: &Service, path: &str, headers: &HeaderMap) -> Result<(), Failure> {
    let version = headers.get("client-api-version");
    let version = version.map(|version| str::from_utf8(version.as_bytes())).transpose();
    let version = version.map_err(|_| Refusal::InvalidClientApiVersion)?;
    service.meters.client_versions.count(version, STREAMS.contains(&path));
    let needs_leader = headers.get("hasleader").is_some_and(|value| value == "true");
    if needs_leader && service.soft_state().leader.is_none() {
        return Err(Refusal::NoLeader.into());
    }
    Ok(())
}

async fn dispatch(
    service: &Arc<Service>,
    share: &Arc<Share>,
    call: Request,
) -> Result<Response, Failure> {
    let path = call.uri().path().to_owned();
    if path.starts_with("/grpc.health.v1.Health/") {
        return Ok(service.health.answer(call).await);
    }
    let caller = Caller::of(call.headers(), call.extensions().get(), true);
    if !STREAMS.contains(&path.as_str()) {
        return unary((service, &caller), share, &path, Call::Http(Box::new(call))).await;
    }
    let needs_leader = call.headers().get("hasleader").is_some_and(|value| value == "true");
    let (answers, response) = grpc::stream(service.meters.methods.get(&path));
    let (service, share) = (Arc::clone(service), Arc::clone(share));
    let client = Client { service, caller, share, needs_leader };
    tokio::spawn(client.stream(path, Call::Http(Box::new(call)), answers));
    Ok(response)
}

/// The methods that have streams.
pub(crate) const STREAMS: &[&str] = &[
    "/etcdserverpb.KV/RangeStream",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/etcdserverpb.Maintenance/Snapshot",
    "/etcdserverpb.Watch/Watch",
    "/v3electionpb.Election/Observe",
];

/// Whoever has opened a stream.
pub(crate) struct Client {
    pub(crate) service: Arc<Service>,
    pub(crate) caller: Caller,
    pub(crate) share: Arc<Share>,
    pub(crate) needs_leader: bool,
}

impl Client {
    /// Serves one of [`STREAMS`] to its end.
    pub(crate) async fn stream(self, path: String, call: Call, answers: Answers) {
        let Self { service, caller, share, needs_leader } = self;
        let bytes_max = request_bytes_max(&service);
        let method = service.meters.methods.get(&path);
        match path.as_str() {
            "/etcdserverpb.Watch/Watch" => {
                let requests = requests(call, bytes_max, method);
                watch::watch(service, caller, share, requests, answers, needs_leader).await;
            }
            "/etcdserverpb.KV/RangeStream" => {
                let requests = requests(call, bytes_max, method);
                range_stream::range_stream(service, caller, share, requests, answers).await;
            }
            "/etcdserverpb.Maintenance/Snapshot" => {
                backup::snapshot(service, caller, requests(call, bytes_max, method), answers).await;
            }
            "/v3electionpb.Election/Observe" => {
                locks::observe(service, caller, requests(call, bytes_max, method), answers).await;
            }
            _ => {
                let requests = requests(call, bytes_max, method);
                leases::keep_alive(service, caller, requests, answers).await;
            }
        }
    }
}

fn requests<M: Message + Default>(
    call: Call,
    bytes_max: usize,
    method: Option<Arc<Method>>,
) -> Requests<M> {
    let requests = match call {
        Call::Http(call) => Requests::new(*call, bytes_max),
        Call::Messages(messages) => Requests::all(&messages),
    };
    requests.counted(method)
}

/// Answers a call of the method at `path` that has one message and one answer.
pub(crate) async fn unary(
    (service, caller): (&Arc<Service>, &Caller),
    share: &Arc<Share>,
    path: &str,
    call: Call,
) -> Result<Response, Failure> {
    macro_rules! unary {
        ($method:path) => {
            $method(service, receive((service, caller), share, call).await?)
                .await
                .map(|answer| grpc::reply_within(&answer, share))
        };
    }
    match path {
        "/etcdserverpb.KV/Range" => {
            kv::range(service, receive((service, caller), share, call).await?).await
        }
        "/etcdserverpb.KV/Put" => unary!(kv::put),
        "/etcdserverpb.KV/DeleteRange" => unary!(kv::delete_range),
        "/etcdserverpb.KV/Txn" => {
            kv::txn(service, receive((service, caller), share, call).await?).await
        }
        "/etcdserverpb.KV/Compact" => unary!(kv::compact),
        "/etcdserverpb.Lease/LeaseGrant" => unary!(leases::grant),
        "/etcdserverpb.Lease/LeaseRevoke" => unary!(leases::revoke),
        "/etcdserverpb.Lease/LeaseTimeToLive" => unary!(leases::time_to_live),
        "/etcdserverpb.Lease/LeaseLeases" => unary!(leases::leases),
        "/v3lockpb.Lock/Lock" => unary!(locks::lock),
        "/v3lockpb.Lock/Unlock" => unary!(locks::unlock),
        "/v3electionpb.Election/Campaign" => unary!(locks::campaign),
        "/v3electionpb.Election/Proclaim" => unary!(locks::proclaim),
        "/v3electionpb.Election/Leader" => unary!(locks::leader),
        "/v3electionpb.Election/Resign" => unary!(locks::resign),
        "/etcdserverpb.Auth/AuthEnable" => unary!(auth::auth_enable),
        "/etcdserverpb.Auth/AuthDisable" => unary!(auth::auth_disable),
        "/etcdserverpb.Auth/AuthStatus" => unary!(auth::auth_status),
        "/etcdserverpb.Auth/Authenticate" => unary!(auth::authenticate),
        "/etcdserverpb.Auth/UserAdd" => unary!(auth::user_add),
        "/etcdserverpb.Auth/UserGet" => unary!(auth::user_get),
        "/etcdserverpb.Auth/UserList" => unary!(auth::user_list),
        "/etcdserverpb.Auth/UserDelete" => unary!(auth::user_delete),
        "/etcdserverpb.Auth/UserChangePassword" => unary!(auth::user_change_password),
        "/etcdserverpb.Auth/UserGrantRole" => unary!(auth::user_grant_role),
        "/etcdserverpb.Auth/UserRevokeRole" => unary!(auth::user_revoke_role),
        "/etcdserverpb.Auth/RoleAdd" => unary!(auth::role_add),
        "/etcdserverpb.Auth/RoleGet" => unary!(auth::role_get),
        "/etcdserverpb.Auth/RoleList" => unary!(auth::role_list),
        "/etcdserverpb.Auth/RoleDelete" => unary!(auth::role_delete),
        "/etcdserverpb.Auth/RoleGrantPermission" => unary!(auth::role_grant_permission),
        "/etcdserverpb.Auth/RoleRevokePermission" => unary!(auth::role_revoke_permission),
        "/etcdserverpb.Cluster/MemberAdd" => unary!(cluster::member_add),
        "/etcdserverpb.Cluster/MemberList" => unary!(cluster::member_list),
        "/etcdserverpb.Cluster/MemberPromote" => unary!(cluster::member_promote),
        "/etcdserverpb.Cluster/MemberRemove" => unary!(cluster::member_remove),
        "/etcdserverpb.Cluster/MemberUpdate" => unary!(cluster::member_update),
        "/kontikipb.Cluster/MemberReplace" => unary!(cluster::member_replace),
        "/kontikipb.Maintenance/Top" => unary!(top::top),
        "/etcdserverpb.Maintenance/Alarm" => unary!(maintenance::alarm),
        "/etcdserverpb.Maintenance/Defragment" => unary!(maintenance::defragment),
        "/etcdserverpb.Maintenance/Downgrade" => unary!(downgrade::downgrade),
        "/etcdserverpb.Maintenance/Hash" => unary!(maintenance::hash),
        "/etcdserverpb.Maintenance/HashKV" => unary!(maintenance::hash_kv),
        "/etcdserverpb.Maintenance/MoveLeader" => unary!(maintenance::move_leader),
        "/etcdserverpb.Maintenance/Status" => unary!(maintenance::status),
        path => Err(not_there(path).into()),
    }
}

/// The message of a call, if whoever makes it may do so.
async fn receive<M: Message + Default + Guarded>(
    (service, caller): (&Service, &Caller),
    share: &Arc<Share>,
    call: Call,
) -> Result<Received<M>, Failure> {
    let mut received: Received<M> = match call {
        Call::Http(call) => grpc::receive(*call, request_bytes_max(service), share).await?,
        Call::Messages(mut messages) => grpc::received(messages.pop().unwrap_or_default(), share)?,
    };
    trace::received(received.message.subject(), received.bytes);
    if let Some(memory) = auth::check(service, caller, &received.message).await? {
        received.share = Arc::new(share.of_user(&memory));
    }
    Ok(received)
}

pub(crate) fn request_bytes_max(service: &Service) -> usize {
    service.limits.request_bytes_max + OVERHEAD_BYTES_MAX
}

/// The answer to a method that does not exist, in grpc-go's words, or not here yet, in ours.
fn not_there(path: &str) -> Status {
    let Some((service, method)) = path.strip_prefix('/').and_then(|path| path.rsplit_once('/'))
    else {
        return Status::unimplemented(format!("malformed method name: {path:?}"));
    };
    match API.iter().find(|(name, _)| *name == service) {
        Some((_, methods)) if methods.contains(&method) => status::not_yet(service, method),
        Some(_) => Status::unimplemented(format!("unknown method {method} for service {service}")),
        None => Status::unimplemented(format!("unknown service {service}")),
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn a_method_that_is_not_there_is_named() {
        let cases = [
            (
                "/etcdserverpb.Lease/LeaseGrant",
                "etcdserver: Lease.LeaseGrant is not implemented yet",
            ),
            ("/etcdserverpb.KV/Get", "unknown method Get for service etcdserverpb.KV"),
            ("/etcdserverpb.Kv/Put", "unknown service etcdserverpb.Kv"),
            ("/a/b/c", "unknown service a/b"),
            ("/a", "malformed method name: \"/a\""),
            ("", "malformed method name: \"\""),
        ];
        for (path, message) in cases {
            let status = not_there(path);
            assert_eq!((status.code(), status.message()), (Code::Unimplemented, message));
        }
    }

    #[test]
    fn a_timeout_is_read() {
        let read = |text: &str| {
            timeout(&HeaderMap::from_iter([(
                "grpc-timeout".parse().unwrap(),
                text.parse().unwrap(),
            )]))
        };
        assert_eq!(read("100m"), Some(Duration::from_millis(100)));
        assert_eq!(read("99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        for text in ["", "m", "1", "1x", "-1S", "é"] {
            assert_eq!(read(text), None, "{text}");
        }
    }

    #[test]
    fn the_api_is_all_of_etcds() {
        let count: usize = API.iter().map(|(_, methods)| methods.len()).sum();
        assert_eq!((API.len(), count), (8, 49));
    }
}
