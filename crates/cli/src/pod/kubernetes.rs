//! The requests to the Kubernetes API server: the StatefulSet's size and rollout, the bootstrap
//! record, the stop lock, the pods and their claims.

use std::{collections::BTreeMap, env, error::Error, fs, path::Path, time::Duration};

use bytes::Bytes;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use kontiki_server::tls::{Tls, TlsOptions};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::{net::TcpStream, time};

use super::{
    plan::{Record, Size},
    rollout::Server,
};
use crate::failure::{Failure, with_causes};

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// The keys of the bootstrap record's ConfigMap.
const FOUNDERS: &str = "founders";
const VOLUME_PREFIX: &str = "volume-";
const STOPPING: &str = "stopping";
const SUSPECT_REVISION: &str = "suspect-revision";

/// The annotation of a StatefulSet whose single replica is a cluster, and not a partial shutdown.
const SINGLE_MEMBER: &str = "kontiki/single-member";
const REVISION: &str = "controller-revision-hash";
const SERVER_CONTAINER: &str = "kontiki";

/// The objects of one StatefulSet.
#[derive(Debug)]
pub(super) struct Api {
    stateful_set: String,
    record: String,
    pods: String,
    claims: String,
}

/// A request failed.
#[derive(Debug)]
pub(super) struct ApiError {
    /// The status with which the API server has rejected it.
    status: Option<StatusCode>,
    message: String,
}

impl ApiError {
    /// Whether the object or the pod's permissions no longer exist, as after `helm uninstall`.
    pub(super) fn is_gone(&self) -> bool {
        let gone = [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN, StatusCode::NOT_FOUND];
        self.status.is_some_and(|status| gone.contains(&status))
    }
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        Self::new(error.message)
    }
}

/// The version of the record that a change is based on.
#[derive(Debug)]
pub(super) struct Version(String);

/// Lets one pod stop at a time. Its value is the name and UID of a terminating pod, so the deletion
/// of that pod releases it.
#[derive(Debug)]
pub(super) enum StopLock {
    Free(Version),
    HeldBy(String),
}

/// A rolling update that has not reached all pods.
#[derive(Debug)]
pub(super) struct Rollout {
    pub(super) revision: String,
    pub(super) replicas: u32,
    pub(super) partition: u32,
}

#[derive(Deserialize)]
pub(super) struct PodState {
    metadata: Metadata,
    #[serde(default)]
    status: PodStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodStatus {
    phase: String,
    conditions: Vec<Condition>,
    container_statuses: Vec<ContainerStatus>,
}

#[derive(Deserialize)]
struct Condition {
    r#type: String,
    status: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ContainerStatus {
    name: String,
    #[serde(default)]
    restart_count: u32,
    started: Option<bool>,
    #[serde(default)]
    state: Value,
}

impl PodState {
    pub(super) fn uid(&self) -> &str {
        &self.metadata.uid
    }

    pub(super) fn revision(&self) -> Option<&str> {
        self.metadata.labels.get(REVISION).map(String::as_str)
    }

    pub(super) const fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    pub(super) fn is_ready(&self) -> bool {
        self.status.conditions.iter().any(|it| it.r#type == "Ready" && it.status == "True")
    }

    fn server_status(&self) -> Option<&ContainerStatus> {
        self.status.container_statuses.iter().find(|it| it.name == SERVER_CONTAINER)
    }

    pub(super) fn has_restarted(&self) -> bool {
        self.server_status().is_some_and(|it| it.restart_count != 0)
    }

    pub(super) fn server(&self) -> Server {
        let Some(server) = self.server_status() else {
            return if self.status.phase == "Pending" { Server::Stuck } else { Server::Starting };
        };
        match server.state["waiting"]["reason"].as_str() {
            // After a reboot, the kubelet creates the containers of a pod that has run before.
            Some("ContainerCreating") if self.status.phase != "Pending" => Server::Starting,
            Some(_) => Server::Stuck,
            None if server.started == Some(true) => Server::Started,
            None => Server::Starting,
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    uid: String,
    resource_version: String,
    deletion_timestamp: Option<String>,
    generation: Option<u64>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct StatefulSet {
    metadata: Metadata,
    spec: Spec,
    #[serde(default)]
    status: SetStatus,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    replicas: u32,
    update_strategy: Strategy,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Strategy {
    r#type: String,
    #[serde(default)]
    rolling_update: RollingUpdate,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RollingUpdate {
    partition: u32,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SetStatus {
    observed_generation: Option<u64>,
    update_revision: String,
    updated_replicas: u32,
}

#[derive(Deserialize)]
struct ConfigMap {
    metadata: Metadata,
    #[serde(default)]
    data: BTreeMap<String, String>,
}

impl Api {
    pub(super) fn new(namespace: &str, set: &str) -> Self {
        Self {
            stateful_set: format!("/apis/apps/v1/namespaces/{namespace}/statefulsets/{set}"),
            record: format!("/api/v1/namespaces/{namespace}/configmaps/{set}-bootstrap"),
            pods: format!("/api/v1/namespaces/{namespace}/pods"),
            claims: format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims"),
        }
    }

    /// The desired pods. There are none while the StatefulSet is being deleted.
    pub(super) async fn size(&self, has_witness: bool) -> Result<Size, ApiError> {
        let StatefulSet { metadata, spec, .. } = get(&self.stateful_set).await?;
        let replicas = if metadata.deletion_timestamp.is_some() { 0 } else { spec.replicas };
        let is_single = replicas == 1 && metadata.annotations.contains_key(SINGLE_MEMBER);
        Ok(Size { replicas, has_witness, is_single })
    }

    /// Returns `None` until the controller has computed the revision of the latest template.
    pub(super) async fn rollout(&self) -> Result<Option<Rollout>, ApiError> {
        Self::rollout_of(&self.stateful_set).await
    }

    /// Also returns `None` under an earlier chart, whose Role does not allow the request.
    pub(super) async fn witness_rollout(&self) -> Result<Option<Rollout>, ApiError> {
        match Self::rollout_of(&format!("{}-witness", self.stateful_set)).await {
            Err(error) if error.is_gone() => Ok(None),
            rollout => rollout,
        }
    }

    async fn rollout_of(stateful_set: &str) -> Result<Option<Rollout>, ApiError> {
        let StatefulSet { metadata, spec, status } = get(stateful_set).await?;
        let is_in_progress = spec.update_strategy.r#type == "RollingUpdate"
            && metadata.deletion_timestamp.is_none()
            && status.observed_generation == metadata.generation
            && status.updated_replicas < spec.replicas;
        Ok(is_in_progress.then_some(Rollout {
            revision: status.update_revision,
            replicas: spec.replicas,
            partition: spec.update_strategy.rolling_update.partition,
        }))
    }

    pub(super) async fn pod(&self, name: &str) -> Result<Option<PodState>, ApiError> {
        find(&format!("{}/{name}", self.pods)).await
    }

    /// Deletes a pod gracefully. Fails if it has changed since it was read.
    pub(super) async fn delete_pod(&self, name: &str, read: &PodState) -> Result<(), ApiError> {
        let Metadata { uid, resource_version, .. } = &read.metadata;
        let options = json!({"preconditions": {"uid": uid, "resourceVersion": resource_version}});
        let path = format!("{}/{name}", self.pods);
        request::<Value>(Method::DELETE, &path, Some(options)).await.map(drop)
    }

    /// Whether the claim exists and has a volume.
    pub(super) async fn is_bound(&self, claim: &str) -> Result<bool, ApiError> {
        let claim: Option<Value> = find(&format!("{}/{claim}", self.claims)).await?;
        Ok(claim.is_some_and(|it| it["spec"]["volumeName"].is_string()))
    }

    pub(super) async fn record(&self) -> Result<(Record, Version), ApiError> {
        let map: ConfigMap = get(&self.record).await?;
        Ok((parse_record(&map.data), Version(map.metadata.resource_version)))
    }

    pub(super) async fn register(
        &self,
        read: &Version,
        ordinal: u32,
        volume: &str,
    ) -> Result<(), ApiError> {
        self.set(read, &format!("{VOLUME_PREFIX}{ordinal}"), volume).await
    }

    pub(super) async fn seal(&self, read: &Version, founders: u32) -> Result<(), ApiError> {
        self.set(read, FOUNDERS, &founders.to_string()).await
    }

    /// The revision whose pod has started, but has not joined the running cluster.
    pub(super) async fn suspect_revision(&self) -> Result<Option<String>, ApiError> {
        Ok(get::<ConfigMap>(&self.record).await?.data.remove(SUSPECT_REVISION))
    }

    /// Needs no precondition, because each reconciler corrects a stale value in its next round.
    pub(super) async fn set_suspect_revision(
        &self,
        revision: Option<&str>,
    ) -> Result<(), ApiError> {
        let patch = json!({"data": {SUSPECT_REVISION: revision}});
        request::<ConfigMap>(Method::PATCH, &self.record, Some(patch)).await.map(drop)
    }

    /// Reads the lock on behalf of the pod `me`, which may acquire it repeatedly.
    pub(super) async fn stop_lock(&self, me: &str) -> Result<StopLock, ApiError> {
        let map: ConfigMap = get(&self.record).await?;
        if let Some((pod, uid)) = map.data.get(STOPPING).and_then(|it| it.split_once('/'))
            && pod != me
            && self.terminating_uid(pod).await?.as_deref() == Some(uid)
        {
            return Ok(StopLock::HeldBy(pod.to_owned()));
        }
        Ok(StopLock::Free(Version(map.metadata.resource_version)))
    }

    /// Does nothing if only the container restarts, because the lock would never be released.
    pub(super) async fn acquire_stop_lock(&self, read: &Version, me: &str) -> Result<(), ApiError> {
        let Some(uid) = self.terminating_uid(me).await? else { return Ok(()) };
        self.set(read, STOPPING, &format!("{me}/{uid}")).await
    }

    async fn terminating_uid(&self, pod: &str) -> Result<Option<String>, ApiError> {
        match get(&format!("{}/{pod}", self.pods)).await {
            Ok(PodState { metadata, .. }) => {
                Ok(metadata.deletion_timestamp.and(Some(metadata.uid)))
            }
            Err(error) if error.is_gone() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Fails if the record has changed since it was read.
    async fn set(&self, read: &Version, key: &str, value: &str) -> Result<(), ApiError> {
        let patch = json!({"metadata": {"resourceVersion": read.0}, "data": {key: value}});
        request::<ConfigMap>(Method::PATCH, &self.record, Some(patch)).await.map(drop)
    }
}

/// A malformed number of founders counts as 0, so that no pod bootstraps.
fn parse_record(data: &BTreeMap<String, String>) -> Record {
    let volumes = data
        .iter()
        .filter_map(|(key, id)| Some((key.strip_prefix(VOLUME_PREFIX)?.parse().ok()?, id.clone())));
    let founders = data.get(FOUNDERS).map(|count| count.parse().unwrap_or(0));
    Record { volumes: volumes.collect(), founders }
}

async fn get<T: DeserializeOwned>(path: &str) -> Result<T, ApiError> {
    request(Method::GET, path, None).await
}

/// Returns `None` if the object does not exist.
async fn find<T: DeserializeOwned>(path: &str) -> Result<Option<T>, ApiError> {
    match get(path).await {
        Err(error) if error.status == Some(StatusCode::NOT_FOUND) => Ok(None),
        found => found.map(Some),
    }
}

/// The body of a `PATCH` is a JSON merge patch.
async fn request<T: DeserializeOwned>(
    method: Method,
    path: &str,
    body: Option<Value>,
) -> Result<T, ApiError> {
    let verb = method.as_str().to_lowercase();
    let failed = |status, why: &str| ApiError {
        status,
        message: format!("cannot {verb} {path} at the Kubernetes API server: {why}"),
    };
    let response = time::timeout(TIMEOUT, exchange(method, path, body)).await;
    let response = response.map_err(|_| failed(None, "request timed out"))?;
    let (status, body) = response.map_err(|error| failed(None, &with_causes(&*error)))?;
    if !status.is_success() {
        return Err(failed(Some(status), &status.to_string()));
    }
    serde_json::from_slice(&body).map_err(|error| failed(None, &error.to_string()))
}

/// The credentials are read for each request, because the kubelet rotates them.
async fn exchange(
    method: Method,
    path: &str,
    body: Option<Value>,
) -> Result<(StatusCode, Bytes), Box<dyn Error + Send + Sync>> {
    let variable = |name| env::var(name).map_err(|_| format!("{name} is not set"));
    let host = variable("KUBERNETES_SERVICE_HOST")?;
    let port: u16 = variable("KUBERNETES_SERVICE_PORT")?.parse()?;
    let token = fs::read_to_string(Path::new(SERVICE_ACCOUNT).join("token"))
        .map_err(|error| format!("cannot read the service account token: {error}"))?;
    let mut options = TlsOptions::default();
    options.trusted_ca_file = Some(Path::new(SERVICE_ACCOUNT).join("ca.crt"));
    options.protocols = vec!["http/1.1".to_owned()];

    let stream = TcpStream::connect((&*host, port)).await?;
    let stream = Tls::new(options)?.connect(stream, &[host]).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // The task ends when `sender` and the response are dropped.
    tokio::spawn(connection);
    let content_type =
        if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(header::HOST, "kubernetes.default.svc")
        .header(header::USER_AGENT, "kontiki")
        .header(header::AUTHORIZATION, format!("Bearer {}", token.trim()))
        .header(header::CONTENT_TYPE, content_type)
        .body(Full::new(Bytes::from(body.map(|it| it.to_string()).unwrap_or_default())))?;
    let (head, body) = sender.send_request(request).await?.into_parts();
    Ok((head.status, Limited::new(body, RESPONSE_BYTES_MAX).collect().await?.to_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_stuck_only_while_the_kubelet_cannot_run_it() {
        let server = |phase: &str, containers: Value| {
            let status = json!({"phase": phase, "containerStatuses": containers});
            let pod = json!({"metadata": {"uid": "u", "resourceVersion": "1"}, "status": status});
            serde_json::from_value::<PodState>(pod).unwrap().server()
        };
        let state = |state: Value, started: bool| json!([{"name": "reconciler"}, {"name": "kontiki", "state": state, "started": started}]);
        let waiting = |reason: &str| state(json!({"waiting": {"reason": reason}}), false);
        for (phase, containers, expected) in [
            ("Pending", json!([]), Server::Stuck),
            ("Pending", waiting("ContainerCreating"), Server::Stuck),
            ("Running", waiting("CrashLoopBackOff"), Server::Stuck),
            ("Running", waiting("ContainerCreating"), Server::Starting),
            ("Running", state(json!({"terminated": {}}), false), Server::Starting),
            ("Running", state(json!({"running": {}}), false), Server::Starting),
            ("Running", state(json!({"running": {}}), true), Server::Started),
        ] {
            assert_eq!(server(phase, containers), expected);
        }
    }

    #[test]
    fn a_malformed_record_stays_sealed() {
        let data = [("founders", "three"), ("volume-1", "a"), ("volume-x", "b"), ("other", "c")];
        let record = parse_record(&data.map(|(key, value)| (key.into(), value.into())).into());
        assert_eq!(record, Record { volumes: [(1, "a".to_owned())].into(), founders: Some(0) });
        assert_eq!(parse_record(&BTreeMap::new()), Record::default());
    }
}
