//! The routes for operators.

use std::{io, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{Request, State},
    http::{StatusCode, Version, header},
    response::IntoResponse as _,
    routing::{get, post},
};
use kontiki::{
    Raft, ReadError, StateMachine,
    db::MaintenanceError,
    remote::{Admin, RequestOf},
};
use serde::Deserialize as _;
use serde_json::{Value, json};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::spawn_blocking,
    time::timeout,
};

use crate::{
    Access,
    download::download,
    limits::{BodyReader, Budget},
    metrics,
    operator::{ComparisonReport, NodeReport, Target},
    wire::{
        self, ADMIN_PATH, BACKUP_PATH, COMPARE_PATH, EXPORT_PATH, Failure, LIVENESS_PATH,
        REPAIR_PATH, Refusal, Reply, STATUS_PATH, VERSION_HEADER,
    },
};

const BODY_BYTES_MAX: usize = 64 << 10;
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Probes need no authorization, so they must not be able to fill the node's request queue.
const PROBES_MAX: usize = 16;

/// Returns the routes for operators, which `kontiki admin` calls. They can remove members and read all
/// data, so give them their own token.
///
/// | Route | Response |
/// | --- | --- |
/// | `GET /livez` | 200 while the node runs. Needs no authorization |
/// | `GET /readyz` | 200 if it can serve a linearizable read. Needs no authorization |
/// | `GET /metrics` | Prometheus gauges of its status, and of its database if it has one |
/// | `GET /kontiki/overview` | The [`Overview`](kontiki::remote::Overview) |
/// | `GET /kontiki/status` | The [`NodeReport`], which adds the node's position and version |
/// | `GET /kontiki/safe-to-stop` | 200 if the cluster keeps serving without this node |
/// | `POST /kontiki/admin` | The response to a message of a `Client<Admin, _>` |
/// | `POST /kontiki/backup` | A [backup](Raft::backup) |
/// | `POST /kontiki/export` | A [plain SQLite file](Raft::try_export_database), with its version in the header `Kontiki-Schema-Version` |
/// | `POST /kontiki/compare` | The [`ComparisonReport`] of the members' databases |
/// | `POST /kontiki/repair` | 200 once this node has [replaced its database](Raft::replace_database). The body has the `cluster` and the `id` of its status |
///
/// The router has no fallback, so it can be merged or nested. `access` covers only these routes.
///
/// A body may take 64 KiB. One backup or export runs at a time, includes all acknowledged writes, and
/// is aborted if its caller stops reading for 60 seconds. A probe returns 503 if it fails or takes two
/// seconds. A witness is ready once it knows a leader.
pub fn admin_router<S: StateMachine>(raft: Raft<S>, access: Access) -> Router {
    routes(raft, access, None)
}

/// Like [`admin_router`], but `/metrics` returns the Prometheus text from `render`. Use it with a
/// recorder of the `metrics` crate, which receives all of the library's metrics.
pub fn admin_router_with_metrics<S: StateMachine>(
    raft: Raft<S>,
    access: Access,
    render: impl Fn() -> String + Send + Sync + 'static,
) -> Router {
    routes(raft, access, Some(Box::new(render)))
}

type RenderFn = Box<dyn Fn() -> String + Send + Sync>;

struct Api<S: StateMachine> {
    raft: Raft<S>,
    render: Option<RenderFn>,
    bodies: BodyReader,
    downloads: Budget,
    liveness_probes: Semaphore,
    /// Separate, because these wait without a quorum, and the node is live nevertheless.
    readiness_probes: Semaphore,
}

fn routes<S: StateMachine>(raft: Raft<S>, access: Access, render: Option<RenderFn>) -> Router {
    let api = Api {
        raft,
        render,
        bodies: BodyReader::new(BODY_BYTES_MAX),
        downloads: Budget::new("backups or exports", 1, 1),
        liveness_probes: Semaphore::new(PROBES_MAX),
        readiness_probes: Semaphore::new(PROBES_MAX),
    };
    let routes = Router::new()
        .route(ADMIN_PATH, post(Api::<S>::call))
        .route(BACKUP_PATH, post(Api::<S>::backup))
        .route(EXPORT_PATH, post(Api::<S>::export))
        .route(COMPARE_PATH, post(Api::<S>::compare))
        .route(REPAIR_PATH, post(Api::<S>::repair))
        .route(STATUS_PATH, get(Api::<S>::status))
        .route("/kontiki/overview", get(Api::<S>::overview))
        .route("/kontiki/safe-to-stop", get(Api::<S>::safe_to_stop))
        .route("/metrics", get(Api::<S>::metrics));
    access
        .protect(routes)
        .route(LIVENESS_PATH, get(Api::<S>::livez))
        .route("/readyz", get(Api::<S>::readyz))
        .with_state(Arc::new(api))
}

impl<S: StateMachine> Api<S> {
    async fn call(State(api): State<Arc<Self>>, request: Request) -> Reply {
        let request = serde_json::from_slice(&api.bodies.read(request).await?);
        wire::applied(&api.administer(request.map_err(Refusal::invalid)?).await?)
    }

    async fn overview(State(api): State<Arc<Self>>) -> Reply {
        let request = wire::convert(&json!({"admin": "overview"})).expect("the format is stable");
        wire::answered(&api.administer(request).await?["overview"])
    }

    /// Gives each failure its status code, so that `curl --fail` notices it.
    async fn administer(&self, request: RequestOf<Admin>) -> Result<Value, Failure> {
        let response = json!(self.raft.serve_admin(request).await);
        Failure::deserialize(&response).map_or(Ok(response), Err)
    }

    async fn safe_to_stop(State(api): State<Arc<Self>>) -> Reply {
        let health = api.raft.health().await.map_err(Refusal::unavailable)?;
        if health.member(api.raft.identity().id).is_some_and(|member| member.is_safe_to_stop) {
            return wire::answered(&true);
        }
        let cause = health.limited_by().map(|(member, problem)| format!(": {member} {problem}"));
        let cause = cause.unwrap_or_default();
        Err(Refusal::unavailable(format!("this node is not known to be safe to stop{cause}")))
    }

    async fn status(State(api): State<Arc<Self>>) -> Reply {
        wire::answered(&NodeReport::of(&api.raft).await.map_err(Refusal::unavailable)?)
    }

    async fn backup(State(api): State<Arc<Self>>, version: Version) -> Reply {
        let slot = api.reserve_download(version)?;
        let write = async move |to| api.raft.backup(to).await.map(drop).map_err(io::Error::other);
        download(slot, write).await
    }

    async fn export(State(api): State<Arc<Self>>, version: Version) -> Reply {
        let slot = api.reserve_download(version)?;
        let export = api.raft.try_export_database().await.map_err(refusal)?;
        let schema = export.version();
        let write = async move |mut to| spawn_blocking(move || export.write_to(&mut to)).await?;
        let mut response = download(slot, write).await?;
        response.headers_mut().insert(VERSION_HEADER, schema.into());
        Ok(response)
    }

    fn reserve_download(&self, version: Version) -> Result<OwnedSemaphorePermit, Refusal> {
        if version < Version::HTTP_11 {
            let reason = "HTTP/1.0 cannot report an incomplete file; use HTTP/1.1";
            return Err(Refusal::rejected(StatusCode::HTTP_VERSION_NOT_SUPPORTED, reason));
        }
        self.downloads.reserve(0)
    }

    async fn compare(State(api): State<Arc<Self>>) -> Reply {
        let comparison = api.raft.try_compare_databases().await.map_err(refusal)?;
        wire::answered(&ComparisonReport::new(&comparison))
    }

    async fn repair(State(api): State<Arc<Self>>, request: Request) -> Reply {
        let target = serde_json::from_slice(&api.bodies.read(request).await?);
        let target: Target = target.map_err(Refusal::invalid)?;
        let own = Target::of(&api.raft);
        if target != own {
            let reason = format!(
                "the request has reached n{} of cluster {}; use the address of the member itself",
                own.id, own.cluster
            );
            return Err(Refusal::rejected(StatusCode::CONFLICT, reason));
        }
        api.raft.try_replace_database().await.map_err(refusal)?;
        wire::answered(&own)
    }

    async fn metrics(State(api): State<Arc<Self>>) -> Reply {
        let text = match &api.render {
            Some(render) => render(),
            None => {
                let status = api.raft.status().await.map_err(Refusal::unavailable)?;
                metrics::render(&status, api.raft.try_database_status().as_ref())
            }
        };
        Ok(([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], text).into_response())
    }

    async fn livez(State(api): State<Arc<Self>>) -> Reply {
        // An overloaded node rejects the request, but a restart would not help it.
        let is_live = async { !matches!(api.raft.status().await, Err(ReadError::Stopped(_))) };
        probe(&api.liveness_probes, is_live, "the node has stopped or does not respond").await
    }

    async fn readyz(State(api): State<Arc<Self>>) -> Reply {
        probe(&api.readiness_probes, api.is_ready(), "the node is not ready").await
    }

    async fn is_ready(&self) -> bool {
        let Ok(status) = self.raft.status().await else { return false };
        let members = &status.membership.members;
        if members.iter().any(|member| member.id == status.identity.id && member.is_witness()) {
            return status.soft_state.leader.is_some(); // a witness serves no reads
        }
        !status.is_removed() && self.raft.read_barrier().await.is_ok()
    }
}

fn refusal(error: MaintenanceError) -> Refusal {
    match error {
        MaintenanceError::NoDatabase | MaintenanceError::NoExport => {
            Refusal::rejected(StatusCode::BAD_REQUEST, error)
        }
        _ => Refusal::unavailable(error),
    }
}

/// The failure has no details, because anyone can read it.
async fn probe(slots: &Semaphore, check: impl Future<Output = bool>, failure: &str) -> Reply {
    let check = async {
        let _slot = slots.acquire().await;
        check.await
    };
    match timeout(PROBE_TIMEOUT, check).await {
        Ok(true) => Ok("ok\n".into_response()),
        Ok(false) | Err(_) => Err(Refusal::unavailable(failure)),
    }
}
