//! `GET /page/status`: streams the server's status as newline-delimited JSON. A line is sent when
//! the role, term or leader changes, twice a second while the log advances or the cluster's health
//! changes, and otherwise every two seconds.
//!
//! The stream exposes data from `Maintenance.Status` and `/metrics`, and requires the same
//! permission as the former. Other members' web UIs may read it cross-origin, so a UI keeps working
//! after the member that served it has failed.
//!
//! With the query `?relay`, the stream also carries the other members' lines, as
//! `{"relayed": ID, "status": LINE}` or `{"relayed": ID, "failure": {"kind", "message"}}`. They share
//! the stream because browsers allow only six HTTP/1.1 connections per origin.

use std::{pin::Pin, sync::Arc, task::Context, task::Poll, time::Duration};

use bytes::Bytes;
use http::{
    HeaderValue, StatusCode,
    header::{CACHE_CONTROL, CONTENT_TYPE, ORIGIN},
};
use http_body::Frame;
use kontiki::{
    MemberRole, Role, Status,
    health::{Health, ProgressState},
    protocol::Promotion,
    with_causes,
};
use serde_json::{Value, json};
use tokio::{
    sync::mpsc,
    time::{self, Instant, MissedTickBehavior},
};

use super::{WebPage, connect_sources, relay::Relay};
use crate::{
    api::{
        access::{self, Caller},
        http::{Query, gateway},
        raft_status,
    },
    net::grpc::{Body, Request, Response},
    proto::etcdserverpb::StatusRequest,
    state::service::Service,
    status::Failure,
    telemetry::metrics::process,
};

/// The interval between checks for log progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum interval between lines, so that clients can detect a lost server.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// Authorizes the request and starts the stream.
pub(super) async fn answer(service: &Arc<Service>, request: &Request) -> Response {
    let origin = request.headers().get(ORIGIN);
    if !is_origin_allowed(service, request) {
        let text = "cross-origin status request rejected; open the web UI at a client URL that a \
                    member advertises, or allow the origin with --cors";
        return error_response(StatusCode::FORBIDDEN, text);
    }
    let caller = Caller::of(request.headers(), request.extensions().get(), false);
    let mut response = match access::admit(service, &caller, &StatusRequest {}).await {
        Ok(_) => {
            let (lines, receiver) = mpsc::channel(1);
            let relays = Query(request.uri().query().unwrap_or_default()).has("relay");
            tokio::spawn(stream_status(Arc::clone(service), caller, relays, lines));
            http::Response::new(Body::Stream(tonic::body::Body::new(Lines(receiver))))
        }
        Err(Failure(status)) => {
            error_response(gateway::http_status(status.code()), status.message())
        }
    };
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/x-ndjson"));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if let Some(origin) = origin {
        crate::api::http::let_read(&mut response, origin.clone());
    }
    response
}

/// Whether the request's origin is a member or is allowed by `--cors`. Browsers omit `Origin` from
/// same-origin and `no-cors` requests.
fn is_origin_allowed(service: &Service, request: &Request) -> bool {
    let Some(origin) = request.headers().get(ORIGIN) else {
        return request.headers().get("sec-fetch-site").is_none_or(|site| site != "cross-site");
    };
    let is_member =
        || connect_sources(service).iter().any(|own| own.as_bytes() == origin.as_bytes());
    gateway::is_own(origin, request) || gateway::is_allowed(service, origin) || is_member()
}

fn error_response(status: StatusCode, why: &str) -> Response {
    let body = json!({ "error": why }).to_string();
    let mut response = http::Response::new(Body::Plain(body.into()));
    *response.status_mut() = status;
    response
}

/// Sends lines until the client disconnects or loses permission, or the server stops.
async fn stream_status(
    service: Arc<Service>,
    caller: Caller,
    relays: bool,
    lines: mpsc::Sender<String>,
) {
    let (sender, mut relayed) = mpsc::channel(1);
    let mut relay = relays.then(|| Relay::new(Arc::clone(&service), caller.token.clone(), sender));
    let mut soft_state = service.watch_soft_state();
    let mut ticks = time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_sent: Option<(Instant, _)> = None;
    loop {
        let has_changed = tokio::select! {
            biased;
            () = service.shutdown.wait() => return,
            () = lines.closed() => return,
            Ok(()) = soft_state.changed() => true,
            _ = ticks.tick() => false,
            Some(line) = relayed.recv() => {
                if send_authorized(&service, &caller, &line, &lines).await {
                    continue;
                }
                return;
            }
        };
        if let Some(relay) = &mut relay {
            relay.update();
        }
        let status = match service.raft.status().await {
            Ok(status) => status,
            Err(error) => {
                drop(lines.send(format!("{}\n", json!({ "error": with_causes(&error) }))).await);
                return;
            }
        };
        let health = status.health.as_ref().map(|health| (health.tolerance, health.limited_by()));
        let progress = (log_indexes(&status), health);
        let is_due = last_sent
            .is_none_or(|(at, last)| last != progress || KEEPALIVE_INTERVAL <= at.elapsed());
        if !has_changed && !is_due {
            continue;
        }
        last_sent = Some((Instant::now(), progress));
        if !send_authorized(&service, &caller, &line(&service, &status), &lines).await {
            return;
        }
    }
}

/// Sends `line` if the caller is still authorized, and an error otherwise. Returns whether the
/// stream continues.
async fn send_authorized(
    service: &Service,
    caller: &Caller,
    line: &Value,
    lines: &mpsc::Sender<String>,
) -> bool {
    if let Err(Failure(status)) = access::admit(service, caller, &StatusRequest {}).await {
        drop(lines.send(format!("{}\n", json!({ "error": status.message() }))).await);
        return false;
    }
    lines.send(format!("{line}\n")).await.is_ok()
}

fn log_indexes(status: &Status) -> [u64; 5] {
    [
        status.log_start.index.get(),
        status.applied_index.get(),
        status.commit_index.get(),
        status.durable_index.get(),
        status.last.index.get(),
    ]
}

/// Builds one status line. Fields may only be added, because the UI may be served by a member of
/// another version.
fn line(service: &Service, status: &Status) -> Value {
    let registry = &service.registry;
    let me = registry.me();
    let [start, applied, committed, durable, end] = log_indexes(status);
    let (requests, answered, latency) = service.telemetry.meters.methods.answered();
    let leader = status.soft_state.leader;
    json!({
        "member": format!("{:x}", me.id),
        "name": registry.name_of(me.node),
        "node": me.node.0,
        "cluster": format!("{:x}", registry.cluster_id()),
        "version": env!("CARGO_PKG_VERSION"),
        "can_write": service.settings.http.web_page != WebPage::Read,
        "has_users": service.auth.is_enabled(),
        "role": role(status.soft_state.role),
        "term": status.soft_state.term.get(),
        "vote": status.voted_for.map(|node| node.0),
        "leader": leader.map(|leader| leader.0),
        "leader_for_ms": leader.and(service.telemetry.meters.leader_for()).map(millis),
        "log": {
            "start": start + 1,
            "applied": applied,
            "committed": committed,
            "durable": durable,
            "end": end,
            "end_term": status.last.term.get(),
            "bytes": status.log_bytes,
            "cut": status.last_cut.as_ref().map(|cut| [cut.start().get(), cut.end().get()]),
        },
        "store": {
            "revision": service.store.revision(),
            "compacted": service.store.compact_revision(),
            "bytes": service.store.size_bytes(),
            "free_bytes": Some(service.telemetry.meters.free_bytes()).filter(|bytes| *bytes != u64::MAX),
        },
        "memory_bytes": process::memory_bytes(),
        "requests": requests,
        "answered": answered,
        "latency_us": micros(latency),
        "election_timeout_ms": millis(service.settings.timing.election_timeout),
        "faults": faults(service, status),
        "members": members(service, status),
        "peers": peers(status),
        "health": status.health.as_ref().map(|it| health(service, it)),
        "is_degraded": status.redundancy.is_degraded,
        "is_single_copy": status.redundancy.is_single_copy,
        "awaited": status.redundancy.awaited.iter().map(|node| node.0).collect::<Vec<_>>(),
    })
}

/// The failure tolerance, and what limits it.
fn health(service: &Service, health: &Health) -> Value {
    let limit = health.limited_by().map(|(node, problem)| {
        let problem = raft_status::problem(&service.registry, node, problem);
        json!({ "node": node.0, "problem": problem.name, "description": problem.description })
    });
    json!({
        "tolerated": raft_status::tolerated_failures(health),
        "tolerated_max": health.full_tolerance,
        "limit": limit,
    })
}

/// The replication progress of each peer. Empty unless this server is the leader.
fn peers(status: &Status) -> Vec<Value> {
    let peers = status.progress.iter().map(|peer| {
        json!({
            "node": peer.id.0,
            "match": peer.match_index.get(),
            "sends": match peer.state {
                ProgressState::Probe => "probe",
                ProgressState::Snapshot => "snapshot",
                _ => "entries",
            },
            "silent_ms": millis(status.now - peer.acked_at),
            "round_trip_us": peer.round_trip.map(micros),
            "is_full": peer.report.is_full,
            "is_damaged": peer.report.damaged.is_some(),
            "needs_snapshot": peer.report.needs_snapshot.is_some(),
        })
    });
    peers.collect()
}

fn role(role: Role) -> &'static str {
    match role {
        Role::Leader => "leader",
        Role::Candidate => "candidate",
        Role::PreCandidate => "pre-candidate",
        Role::Stopped => "stopped",
        _ => "follower",
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// This server's active faults. The web UI shows an alert for each.
fn faults(service: &Service, status: &Status) -> Vec<&'static str> {
    let alarms = service.registry.own_alarms();
    let is_stalled = status.oldest_write.is_some_and(|at| Duration::from_secs(1) < status.now - at);
    let all = [
        ("full", status.is_storage_full),
        ("damaged-log", status.damaged.is_some()),
        ("damaged-store", alarms.corrupt || status.needs_snapshot.is_some()),
        ("conflict", alarms.conflict),
        ("stalled-disk", is_stalled),
    ];
    all.into_iter().filter_map(|(name, is_active)| is_active.then_some(name)).collect()
}

/// All members, including those being removed.
fn members(service: &Service, status: &Status) -> Vec<Value> {
    let known = service.registry.list();
    let of = |node| {
        let id = service.registry.id_of(Some(node));
        known.iter().find(|member| member.id == id)
    };
    let members = status.membership.members.iter().map(|member| {
        let (role, replaces) = match member.role {
            MemberRole::Voter => ("voter", None),
            MemberRole::Learner { promotion: Promotion::Replacing(old) } => {
                ("learner", Some(old.0))
            }
            MemberRole::Learner { .. } => ("learner", None),
            _ => ("leaving", None),
        };
        json!({
            "node": member.id.0,
            "id": of(member.id).map(|member| format!("{:x}", member.id)),
            "name": service.registry.name_of(member.id),
            "role": role,
            "replaces": replaces,
            "is_witness": member.is_witness(),
            "urls": of(member.id).map(|member| &member.client_ur_ls),
        })
    });
    members.collect()
}

/// The streaming response body.
struct Lines(mpsc::Receiver<String>);

impl http_body::Body for Lines {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        self.0.poll_recv(cx).map(|line| line.map(|line| Ok(Frame::data(line.into()))))
    }
}
