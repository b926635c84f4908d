//! The client port of a witness, which reports its status and sends all other clients elsewhere.

use std::{future::poll_fn, pin::Pin};

use http_body::Body as _;
use tonic_health::pb::{HealthCheckResponse, health_check_response::ServingStatus};

use crate::{
    api::{http, raft_status, routes},
    net::grpc::{self, Request, Response},
    proto::UnaryRpc,
    state::witness::{WitnessService, is_learner},
    status::{self, Failure, Refusal},
};

/// Serves one gRPC or HTTP request. A witness knows no users, so it authenticates none.
pub(crate) async fn answer(service: &WitnessService, request: Request) -> Response {
    if routes::is_grpc(&request) {
        return serve_grpc(service, request).await.unwrap_or_else(|Failure(it)| grpc::refuse(&it));
    }
    match http::host::check_whitelist(&service.settings.http.hosts, &request) {
        Some(rejection) => rejection,
        None => http::witness::answer(service, request).await,
    }
}

async fn serve_grpc(service: &WitnessService, request: Request) -> Result<Response, Failure> {
    if request.uri().path() == "/grpc.health.v1.Health/Check" {
        discard(request).await;
        return Ok(grpc::reply(&HealthCheckResponse { status: ServingStatus::Serving.into() }));
    }
    // clientv3 reopens a stream after UNAVAILABLE.
    let rpc = UnaryRpc::from_path(request.uri().path()).ok_or_else(status::witness)?;
    discard(request).await;
    let WitnessService { registry, settings, .. } = service;
    match rpc {
        UnaryRpc::Status => {
            let status = service.status().await?;
            let mut response = raft_status::status(registry, &status);
            response.is_learner = is_learner(&status);
            Ok(grpc::reply(&response))
        }
        UnaryRpc::Redundancy => {
            let status = service.status().await?;
            Ok(grpc::reply(&raft_status::redundancy(registry, &status, &settings.timing)))
        }
        UnaryRpc::Health => {
            let health = service.raft.health().await?;
            Ok(grpc::reply(&raft_status::health(registry, &service.status().await?, &health)))
        }
        // After this error, but not after UNAVAILABLE, clientv3 retries even a write elsewhere.
        _ => Err(Refusal::NotForLearners.into()),
    }
}

/// Reads a request to its end. An earlier response would reset the stream.
async fn discard(request: Request) {
    let mut body = request.into_body();
    while let Some(Ok(_)) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {}
}
