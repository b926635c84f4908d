//! The service's own HTTP API. Any node serves any request.

use std::{collections::BTreeMap, fmt::Display};

use axum::{
    Json, Router,
    extract::{Path, State},
    http::StatusCode,
    routing::get,
};
use kontiki::{ProposeError, Raft, Retry, Tolerance};

use crate::store::{Store, Write};

type Node = Raft<Store>;
type Failure = (StatusCode, String);

pub fn router(node: Raft<Store>) -> Router {
    Router::new()
        .route("/keys/{key}", get(read).put(put).delete(delete))
        .route("/health", get(health))
        .route("/voters", get(voters))
        .with_state(node)
}

fn unavailable(reason: impl Display) -> Failure {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"))
}

async fn read(State(node): State<Node>, Path(key): Path<String>) -> Result<String, Failure> {
    let value = node.read(move |store| store.get(&key)).await.map_err(unavailable)?;
    value.map_err(unavailable)?.ok_or((StatusCode::NOT_FOUND, "no such key\n".to_owned()))
}

async fn put(
    State(node): State<Node>,
    Path(key): Path<String>,
    value: String,
) -> Result<(), Failure> {
    propose(&node, &Write::Put { key, value }).await
}

async fn delete(State(node): State<Node>, Path(key): Path<String>) -> Result<(), Failure> {
    propose(&node, &Write::Delete { key }).await
}

async fn propose(node: &Node, write: &Write) -> Result<(), Failure> {
    node.propose(write.encode()).await.map(drop).map_err(|error: ProposeError| {
        let status = match error.retry() {
            Retry::Safe | Retry::Elsewhere => StatusCode::SERVICE_UNAVAILABLE,
            Retry::No => StatusCode::BAD_REQUEST,
            _ => StatusCode::GATEWAY_TIMEOUT, // the write may still take effect
        };
        (status, format!("{}\n", kontiki::with_causes(&error)))
    })
}

/// Succeeds if every member is a healthy voter. Wait for this between the restarts of two nodes.
async fn health(State(node): State<Node>) -> Result<(), Failure> {
    let health = node.health().await.map_err(unavailable)?;
    // A node that has lost its disk is a learner at first, and its old member is still a voter.
    let is_complete = health.tolerance == Tolerance::Failures(health.full_tolerance)
        && health.members.iter().all(|member| member.is_voter && member.is_serving);
    if is_complete { Ok(()) } else { Err(unavailable(format!("{health:?}"))) }
}

/// Maps the service's own node IDs to their addresses.
async fn voters(State(node): State<Node>) -> Result<Json<BTreeMap<String, String>>, Failure> {
    let membership = node.status().await.map_err(unavailable)?.membership;
    let voters = membership.voters().filter_map(|id| membership.member(id)).map(|member| {
        (String::from_utf8_lossy(&member.metadata()).into_owned(), member.address.to_string())
    });
    Ok(Json(voters.collect()))
}
