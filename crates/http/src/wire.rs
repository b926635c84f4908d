//! The paths and failure messages that the routers and the client share.

use std::fmt::Display;

use axum::{
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

pub(crate) const CALL_PATH: &str = "/kontiki/call";
pub(crate) const ADMIN_PATH: &str = "/kontiki/admin";
pub(crate) const STATUS_PATH: &str = "/kontiki/status";
pub(crate) const BACKUP_PATH: &str = "/kontiki/backup";
pub(crate) const EXPORT_PATH: &str = "/kontiki/export";
pub(crate) const COMPARE_PATH: &str = "/kontiki/compare";
pub(crate) const REPAIR_PATH: &str = "/kontiki/repair";
pub(crate) const LIVENESS_PATH: &str = "/livez";
pub(crate) const PEER_PATH: &str = "/kontiki/peer";
/// The protocol to which a peer upgrades its connection.
pub(crate) const PEER_PROTOCOL: &str = "kontiki-peer";
pub(crate) const JSON: &str = "application/json";
pub(crate) const FILE: &str = "application/octet-stream";
/// The schema version of an export.
pub(crate) const VERSION_HEADER: &str = "kontiki-schema-version";

/// The failures of [`kontiki::remote::Response`] that this crate creates, in their released format.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Failure {
    Unavailable(String),
    Rejected(String),
    Unknown(String),
    Aborted(String),
    ResponseLost,
    Pending,
}

/// A failure with its status code.
#[derive(Debug)]
pub(crate) struct Refusal {
    status: StatusCode,
    failure: Failure,
}

/// The result of a handler.
pub(crate) type Reply = Result<Response, Refusal>;

impl Refusal {
    pub(crate) fn rejected(status: StatusCode, reason: impl Display) -> Self {
        Self { status, failure: Failure::Rejected(reason.to_string()) }
    }

    pub(crate) fn unavailable(reason: impl Display) -> Self {
        Failure::Unavailable(reason.to_string()).into()
    }

    pub(crate) fn invalid(reason: impl Display) -> Self {
        Failure::Rejected(format!("invalid request: {reason}")).into()
    }

    pub(crate) fn with_status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        let status = match failure {
            Failure::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            Failure::Rejected(_) => StatusCode::BAD_REQUEST,
            Failure::Unknown(_) | Failure::Pending => StatusCode::GATEWAY_TIMEOUT,
            Failure::Aborted(_) => StatusCode::UNPROCESSABLE_ENTITY,
            Failure::ResponseLost => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self { status, failure }
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let mut response = json(&self.failure).expect("JSON can represent any string");
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        if self.status == StatusCode::UNAUTHORIZED {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        // Callers that were turned away must not occupy the connections that others need.
        if matches!(self.status.as_u16(), 401 | 403 | 408 | 503) {
            headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

fn json(value: &impl Serialize) -> serde_json::Result<Response> {
    let mut body = serde_json::to_vec(value)?;
    body.push(b'\n');
    Ok(([(header::CONTENT_TYPE, JSON)], body).into_response())
}

/// Encodes the result of a request that has changed nothing.
pub(crate) fn answered(value: &impl Serialize) -> Reply {
    json(value).map_err(|error| {
        let reason = format!("cannot encode the answer as JSON: {error}");
        Refusal::rejected(StatusCode::INTERNAL_SERVER_ERROR, reason)
    })
}

/// Encodes the result of a command. It stays applied if that fails.
pub(crate) fn applied(value: &impl Serialize) -> Reply {
    json(value).map_err(|error| {
        tracing::warn!(%error, "cannot encode the response of a command as JSON");
        Failure::ResponseLost.into()
    })
}

/// Converts between types with the same JSON. The library's messages are public only in that form.
pub(crate) fn convert<T: DeserializeOwned>(value: &impl Serialize) -> serde_json::Result<T> {
    serde_json::from_slice(&serde_json::to_vec(value)?)
}
