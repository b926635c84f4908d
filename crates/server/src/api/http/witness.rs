//! The probes and metrics of a witness.

use http::{Method, StatusCode};
use kontiki::Status;

use super::{
    JSON, Query, health_response, is_known, method_not_allowed, metrics, metrics_response, respond,
    text, version,
};
use crate::{
    net::grpc::{Request, Response},
    state::{readiness::awaits_promotion, witness::WitnessService},
    status::{self, Failure},
};

/// Serves one request. A path that needs data returns 503, so that clients try another endpoint.
pub(crate) async fn answer(service: &WitnessService, request: Request) -> Response {
    let unavailable = |why: &str| text(StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n"));
    let (path, query) = (request.uri().path(), Query(request.uri().query().unwrap_or_default()));
    if !is_known(path) {
        // The format of the JSON gateway's errors.
        let error = status::witness();
        let (code, message) = (i32::from(error.code()), error.message());
        let body = serde_json::json!({ "error": message, "code": code, "message": message });
        return respond(StatusCode::SERVICE_UNAVAILABLE, JSON, body.to_string());
    }
    if request.method() != Method::GET {
        return method_not_allowed();
    }
    let status = match service.status().await {
        Ok(status) => status,
        Err(Failure(error)) => return unavailable(error.message()),
    };
    let is_liveness = path.starts_with("/livez")
        || (path == "/health" && query.all("serializable").any(|value| value == "true"));
    let problem = unready_reason(&status).filter(|_| !is_liveness);
    match path {
        "/version" => version(),
        "/metrics" => {
            let mut body = String::new();
            metrics_response(metrics::write_witness(service, &status, &mut body), body)
        }
        "/health" => health_response(problem.map(str::to_owned)),
        _ => problem.map_or_else(|| text(StatusCode::OK, "ok\n"), unavailable),
    }
}

/// Why the cluster cannot rely on this witness if a data node fails now.
fn unready_reason(status: &Status) -> Option<&'static str> {
    let reasons = [
        (status.soft_state.leader.is_none(), "RAFT NO LEADER"),
        (
            awaits_promotion(&status.membership, status.identity.id),
            "the witness is not a voter yet",
        ),
        (status.damaged.is_some(), "ALARM CORRUPT"),
        (status.is_storage_full, "ALARM NOSPACE"),
        (status.is_disk_hung, status::DISK_HUNG),
    ];
    reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
}
