//! A host with several groups of typed registers.

use std::collections::BTreeMap;

use axum::{
    Json, Router,
    extract::{Request, State},
    response::Response,
    routing::post,
};
use kontiki::{GroupError, Host, HostEvent, Typed};
use tower_service::Service as _;

use crate::{
    Failure, Refusal, serve,
    settings::{COMPACTION, DRIFT_PPM_MAX, Settings, tune},
    typed::{self, Registers},
    unavailable,
};

const KIND: &str = "registers";

pub async fn run(
    settings: &Settings,
    id: u64,
    peers: &BTreeMap<u64, String>,
) -> Result<(), Failure> {
    let host = Host::builder(id)
        .data_dir(&settings.dir)
        .peers(peers.clone())
        .trust_network()
        .machines(KIND, |_| Ok(Typed::new(Registers::default())))
        .tune(tune)
        .compaction(COMPACTION)
        .log_options(settings.log_options());
    let host = if settings.leases { host.lease_reads(DRIFT_PPM_MAX) } else { host }.start().await?;
    let routes = Router::new()
        .route("/host/create", post(create))
        .route("/host/replace", post(replace))
        .route("/host/forget", post(forget))
        .fallback(route_to_group)
        .with_state(host.clone());
    tokio::select! {
        result = serve(settings, routes, host.stopped()) => result,
        Some(failure) = failed_replica(&host) => Err(failure),
    }
}

/// No fault of the driver justifies a failed replica, so one ends the process.
async fn failed_replica(host: &Host) -> Option<Failure> {
    let mut events = host.events();
    loop {
        if let HostEvent::ReplicaFailed { error, .. } = events.recv().await? {
            return Some(error.into());
        }
    }
}

/// Serves the routes of a typed application, for the group in the header `group`.
async fn route_to_group(State(host): State<Host>, request: Request) -> Result<Response, Refusal> {
    let group = request.headers().get("group").and_then(|it| it.to_str().ok()?.parse::<u64>().ok());
    let group = group.ok_or_else(|| unavailable("the request names no group"))?;
    let Ok(response) = typed::routes(host.group(group).map_err(unavailable)?).call(request).await;
    Ok(response)
}

async fn create(
    State(host): State<Host>,
    Json((group, hosts)): Json<(u64, Vec<u64>)>,
) -> Result<Json<()>, Refusal> {
    match host.create::<Typed<Registers>>(group, KIND, hosts).await {
        Ok(_) | Err(GroupError::AlreadyExists(_)) => Ok(Json(())),
        Err(error) => Err(unavailable(error)),
    }
}

async fn replace(State(host): State<Host>, Json(old): Json<u64>) -> Result<Json<()>, Refusal> {
    host.replace_host(old).await.map(Json).map_err(unavailable)
}

async fn forget(State(host): State<Host>, Json(old): Json<u64>) -> Result<Json<()>, Refusal> {
    host.forget_host(old).await.map(Json).map_err(unavailable)
}
