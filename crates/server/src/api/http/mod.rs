//! The plain HTTP endpoints on the client port: health, metrics and version.
//!
//! Paths, bodies and status codes match etcd's, for compatibility with load balancers, kubelets and
//! Prometheus. HTTP/2 is detected by the connection preface, and gRPC by the content type.

pub(crate) mod debug_vars;
pub(crate) mod gateway;
pub(crate) mod host;
mod metrics;
pub mod page;
mod peer_metrics;
pub(crate) mod witness;

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{
    HeaderValue, Method, StatusCode,
    header::{ALLOW, CONTENT_TYPE},
};
use kontiki_store::RangeRequest;
use tokio::time::{self, Instant};

use crate::{
    net::grpc::{self, Body, Response},
    proto::{
        API_VERSION,
        etcdserverpb::{AlarmMember, AlarmType},
    },
    state::{alarms::Alarms, service::Service},
    status::{DISK_HUNG, Failure, Refusal},
};

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";

/// The request headers allowed by CORS, as in etcd.
const CORS_HEADERS: &str = "accept, content-type, authorization";
const CORS_METHODS: &str = "POST, GET, OPTIONS, PUT, DELETE";

/// How long all checks of one probe may take together. The kubelet waits one second by default.
const PROBE_TIMEOUT: Duration = Duration::from_millis(800);

/// Serves one request.
pub(crate) async fn answer(service: &Arc<Service>, request: grpc::Request) -> Response {
    let path = request.uri().path().to_owned();
    let query = Query(request.uri().query().unwrap_or_default());
    let mut answer = match path.as_str() {
        // CORS preflight. As in etcd, it succeeds for any path.
        _ if *request.method() == Method::OPTIONS => text(StatusCode::OK, ""),
        _ if !is_known(&path) => text(StatusCode::NOT_FOUND, "404 page not found\n"),
        "/metrics" if *request.method() == Method::HEAD => {
            metrics_text(service).await.map(|_| Body::Done)
        }
        _ if *request.method() != Method::GET => method_not_allowed(),
        "/health" => health(service, &query).await,
        "/metrics" => metrics_text(service).await,
        "/version" => version(),
        path => checks(service, path, &query).await,
    };
    let_read(&mut answer, HeaderValue::from_static("*")); // on every response, as in etcd
    answer
}

/// The response to plain HTTP on a gRPC-only port.
pub(crate) fn elsewhere() -> Response {
    text(
        StatusCode::NOT_FOUND,
        "this port serves only gRPC; send HTTP requests to --listen-client-http-urls\n",
    )
}

/// Adds the CORS headers that allow `origin` to read the response.
pub(crate) fn let_read(answer: &mut Response, origin: HeaderValue) {
    let headers = [
        ("access-control-allow-headers", HeaderValue::from_static(CORS_HEADERS)),
        ("access-control-allow-methods", HeaderValue::from_static(CORS_METHODS)),
        ("access-control-allow-origin", origin),
    ];
    for (name, value) in headers {
        answer.headers_mut().insert(name, value);
    }
}

fn is_known(path: &str) -> bool {
    let is_check = |prefix, checks: &[Check]| {
        path.strip_prefix(prefix).is_some_and(|rest| {
            rest.is_empty() || checks.iter().any(|check| rest.strip_prefix('/') == Some(check.0))
        })
    };
    matches!(path, "/health" | "/metrics" | "/version")
        || is_check("/livez", LIVE)
        || is_check("/readyz", READY)
}

/// A URL query string.
struct Query<'a>(&'a str);

impl Query<'_> {
    /// All values of `name`. No supported parameter needs percent-decoding.
    fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        let pairs = self.0.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        pairs.filter(move |(key, _)| *key == name).map(|(_, value)| value)
    }

    fn has(&self, name: &str) -> bool {
        self.all(name).next().is_some()
    }
}

/// `GET /health`: whether this server can serve linearizable reads, or local reads with
/// `serializable=true`.
///
/// Its own alarms and manual ones fail the check unless listed in `exclude`. Unlike in etcd, other
/// members' automatic alarms do not, because this server keeps serving. Neither does a state
/// conflict, which affects all members.
async fn health(service: &Arc<Service>, query: &Query<'_>) -> Response {
    let is_local = query.all("serializable").any(|value| value == "true");
    let mut own = Alarms { conflict: false, ..service.registry.own_alarms() };
    own.corrupt &= !is_local; // used as a liveness probe, which must not interrupt a repair
    let manual = service.restrictions.borrow().alarms.clone();
    let alarms = own.kinds().chain(manual.iter().map(AlarmMember::alarm));
    let mut alarms = alarms.map(|kind| kind.as_str_name());
    let alarm = alarms.find(|name| query.all("exclude").all(|excluded| excluded != *name));
    let reason = if let Some(name) = alarm {
        Some(format!("ALARM {name}"))
    } else if !is_local && service.soft_state().leader.is_none() {
        Some("RAFT NO LEADER".to_owned())
    } else {
        read(service, is_local, Instant::now() + PROBE_TIMEOUT)
            .await
            .err()
            .map(|why| format!("RANGE ERROR:{why}"))
    };
    service.telemetry.meters.health(reason.is_none());
    health_response(reason)
}

fn health_response(reason: Option<String>) -> Response {
    match reason {
        None => respond(StatusCode::OK, TEXT, "{\"health\":\"true\",\"reason\":\"\"}"),
        Some(reason) => {
            let body = format!("{{\"health\":\"false\",\"reason\":\"{reason}\"}}\n");
            respond(StatusCode::SERVICE_UNAVAILABLE, TEXT, body)
        }
    }
}

/// Probes by reading an arbitrary key. A linearizable probe fails immediately without a leader, or with a hung disk.
async fn read(service: &Arc<Service>, is_local: bool, deadline: Instant) -> Result<(), String> {
    if !is_local && service.soft_state().leader.is_none() {
        return Err(Refusal::NoLeader.message().to_owned());
    }
    let answer = time::timeout_at(deadline, read_now(service, is_local)).await;
    answer.unwrap_or_else(|_| Err(Refusal::TimedOut.message().to_owned()))
}

async fn read_now(service: &Arc<Service>, is_local: bool) -> Result<(), String> {
    let to_message = |Failure(status)| status.message().to_owned();
    if !is_local {
        service.readiness.check().map_err(to_message)?;
        if service.is_disk_hung().await {
            return Err(DISK_HUNG.to_owned());
        }
        service.read_barrier().await.map_err(to_message)?;
    }
    let request = RangeRequest { key: "health".into(), ..RangeRequest::default() };
    if let Some(answer) = service.store.try_get(&request) {
        return service
            .report_corruption(answer)
            .map(drop)
            .map_err(|error| to_message(error.into()));
    }
    let read = move |service: &Service, _: &dyn Fn() -> bool| {
        service.report_corruption(service.store.range(&request)).map(drop).map_err(Failure::from)
    };
    service.run_blocking(read).await.map_err(to_message)
}

/// A named check of `/livez` or `/readyz`.
#[derive(Clone, Copy)]
struct Check(&'static str);

const LIVE: &[Check] = &[Check("serializable_read")];
const READY: &[Check] = &[
    Check("data_corruption"),
    Check("serializable_read"),
    Check("linearizable_read"),
    Check("non_learner"),
];

impl Check {
    async fn run(
        self,
        service: &Arc<Service>,
        is_liveness: bool,
        deadline: Instant,
    ) -> Result<(), String> {
        match self.0 {
            "serializable_read" => {
                // A joining or repairing member is alive, but not ready.
                if !is_liveness {
                    service
                        .readiness
                        .check()
                        .map_err(|Failure(status)| status.message().to_owned())?;
                }
                read(service, true, deadline).await
            }
            "linearizable_read" => read(service, false, deadline).await,
            "non_learner" if service.registry.is_learner() => {
                Err("this server is a learner".into())
            }
            "data_corruption" if service.readiness.is_repairing() => {
                Err("the store was corrupt and is being resynchronized from peers".into())
            }
            "data_corruption" if service.restrictions.borrow().has_alarm(AlarmType::Corrupt) => {
                Err("alarm activated: CORRUPT".into())
            }
            "data_corruption" => service.store.check().map_err(|fatal| fatal.to_string()),
            _ => Ok(()),
        }
    }
}

/// `GET /livez`, `GET /readyz` and their per-check subpaths.
async fn checks(service: &Arc<Service>, path: &str, query: &Query<'_>) -> Response {
    let (name, one) = match path.split_at(1).1.split_once('/') {
        Some((name, one)) => (name, Some(one)),
        None => (path.split_at(1).1, None),
    };
    let all = if name == "livez" { LIVE } else { READY };
    let mut report = String::new();
    let mut is_ok = true;
    let deadline = Instant::now() + PROBE_TIMEOUT;
    for check in all {
        if one.is_some_and(|one| one != check.0) || query.all("exclude").any(|out| out == check.0) {
            continue;
        }
        let line = match check.run(service, name == "livez", deadline).await {
            Ok(()) => format!("[+]{} ok\n", check.0),
            Err(why) => {
                is_ok = false;
                format!("[-]{} failed: {why}\n", check.0)
            }
        };
        report.push_str(&line);
    }
    if !is_ok {
        return text(StatusCode::SERVICE_UNAVAILABLE, format!("{report}{name} check failed\n"));
    }
    if query.has("verbose") {
        return text(StatusCode::OK, format!("{report}ok\n"));
    }
    text(StatusCode::OK, "ok\n")
}

async fn metrics_text(service: &Service) -> Response {
    let mut body = String::with_capacity(16 << 10);
    let written = metrics::write(service, &mut body).await;
    metrics_response(written, body)
}

fn metrics_response(written: fmt::Result, body: String) -> Response {
    if let Err(error) = written {
        return text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n"));
    }
    respond(StatusCode::OK, "text/plain; version=0.0.4; charset=utf-8", body)
}

fn method_not_allowed() -> Response {
    let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    response
}

fn text(status: StatusCode, body: impl Into<Bytes>) -> Response {
    respond(status, TEXT, body)
}

fn respond(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> Response {
    let mut response = http::Response::new(Body::Plain(body.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

fn version() -> Response {
    respond(
        StatusCode::OK,
        JSON,
        format!(
            "{{\"etcdserver\":\"{API_VERSION}\",\"etcdcluster\":\"{API_VERSION}\",\
             \"storage\":\"{API_VERSION}\"}}"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_defined_health_paths_are_recognized() {
        for path in ["/health", "/livez", "/livez/serializable_read", "/readyz/non_learner"] {
            assert!(is_known(path), "{path}");
        }
        for path in ["/", "", "/healthz", "/livez/non_learner", "/readyz/", "/livezx", "/v3/kv/put"]
        {
            assert!(!is_known(path), "{path}");
        }
    }

    #[test]
    fn a_query_parameter_may_be_repeated() {
        let query = Query("exclude=a&verbose&exclude=b");
        assert_eq!(query.all("exclude").collect::<Vec<_>>(), ["a", "b"]);
        assert!(query.has("verbose") && !query.has("serializable"));
    }
}
