//! `/debug/vars`: the variables that etcd publishes with Go's `expvar`.
//!
//! `memstats` describes the Go runtime, and `cmdline` can contain secrets, so both are omitted.

use http::{Method, StatusCode};
use kontiki::Role;
use rustix::process::{Resource, getrlimit};
use serde_json::json;

use super::{JSON, let_read, method_not_allowed, respond};
use crate::{
    net::grpc::{Request, Response},
    state::service::Service,
};

/// Returns `None` if the request is for another path, or is a CORS preflight.
pub(crate) async fn answer(service: &Service, request: &Request) -> Option<Response> {
    if request.uri().path() != "/debug/vars" || request.method() == Method::OPTIONS {
        return None;
    }
    let mut response = if request.method() == Method::GET {
        respond(StatusCode::OK, JSON, variables(service).await)
    } else {
        method_not_allowed()
    };
    let_read(&mut response, http::HeaderValue::from_static("*"));
    Some(response)
}

async fn variables(service: &Service) -> String {
    let id = |id: u64| format!("{id:x}");
    let raft = service.raft.status().await.ok().map(|status| {
        let soft_state = service.soft_state();
        json!({
            "id": id(service.registry.me().id),
            "term": soft_state.term.get(),
            "commit": status.commit_index.get(),
            "applied": status.applied_index.get(),
            "lead": id(service.registry.id_of(soft_state.leader)),
            "raftState": match soft_state.role {
                Role::Leader => "StateLeader",
                Role::Candidate => "StateCandidate",
                Role::PreCandidate => "StatePreCandidate",
                _ => "StateFollower",
            },
        })
    });
    let files_max = getrlimit(Resource::Nofile).current;
    format!("{}\n", json!({ "file_descriptor_limit": files_max, "raft.status": raft }))
}
