//! The requests to the Kubernetes API server: the StatefulSet's size, the bootstrap record, the
//! stop lock and the pods' labels.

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

use super::plan::Record;
use crate::failure::{Failure, with_causes};

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// The keys of the bootstrap record's ConfigMap.
const FOUNDERS: &str = "founders";
const VOLUME_PREFIX: &str = "volume-";
const STOPPING: &str = "stopping";

/// The objects of one StatefulSet.
#[derive(Debug)]
pub(super) struct Api {
    stateful_set: String,
    record: String,
    pods: String,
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

#[derive(Deserialize)]
struct Pod {
    metadata: Metadata,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    uid: String,
    resource_version: String,
    deletion_timestamp: Option<String>,
}

#[derive(Deserialize)]
struct StatefulSet {
    metadata: Metadata,
    spec: Spec,
}

#[derive(Deserialize)]
struct Spec {
    replicas: u32,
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
        }
    }

    /// The desired number of pods, which is 0 while the StatefulSet is being deleted.
    pub(super) async fn replicas(&self) -> Result<u32, ApiError> {
        let set: StatefulSet = request(&self.stateful_set, None).await?;
        Ok(if set.metadata.deletion_timestamp.is_some() { 0 } else { set.spec.replicas })
    }

    pub(super) async fn record(&self) -> Result<(Record, Version), ApiError> {
        let map: ConfigMap = request(&self.record, None).await?;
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

    /// Reads the lock on behalf of the pod `me`, which may acquire it repeatedly.
    pub(super) async fn stop_lock(&self, me: &str) -> Result<StopLock, ApiError> {
        let map: ConfigMap = request(&self.record, None).await?;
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
        match request(&format!("{}/{pod}", self.pods), None).await {
            Ok(Pod { metadata }) => Ok(metadata.deletion_timestamp.and(Some(metadata.uid))),
            Err(error) if error.is_gone() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Fails if the record has changed since it was read.
    async fn set(&self, read: &Version, key: &str, value: &str) -> Result<(), ApiError> {
        let patch = json!({"metadata": {"resourceVersion": read.0}, "data": {key: value}});
        request::<ConfigMap>(&self.record, Some(patch)).await.map(drop)
    }
}

/// Sets a label of a pod, if the pod exists.
pub(super) async fn label_pod(
    namespace: &str,
    pod: &str,
    key: &str,
    value: &str,
) -> Result<(), ApiError> {
    let patch = json!({"metadata": {"labels": {key: value}}});
    match request::<Pod>(&format!("/api/v1/namespaces/{namespace}/pods/{pod}"), Some(patch)).await {
        Err(error) if error.status != Some(StatusCode::NOT_FOUND) => Err(error),
        _ => Ok(()),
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

/// Gets an object, or applies a JSON merge patch to it.
async fn request<T: DeserializeOwned>(path: &str, patch: Option<Value>) -> Result<T, ApiError> {
    let verb = if patch.is_some() { "patch" } else { "get" };
    let failed = |status, why: &str| ApiError {
        status,
        message: format!("cannot {verb} {path} at the Kubernetes API server: {why}"),
    };
    let response = time::timeout(TIMEOUT, exchange(path, patch)).await;
    let response = response.map_err(|_| failed(None, "request timed out"))?;
    let (status, body) = response.map_err(|error| failed(None, &with_causes(&*error)))?;
    if !status.is_success() {
        return Err(failed(Some(status), &status.to_string()));
    }
    serde_json::from_slice(&body).map_err(|error| failed(None, &error.to_string()))
}

/// The credentials are read for each request, because the kubelet rotates them.
async fn exchange(
    path: &str,
    patch: Option<Value>,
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
    let request = Request::builder()
        .method(if patch.is_some() { Method::PATCH } else { Method::GET })
        .uri(path)
        .header(header::HOST, "kubernetes.default.svc")
        .header(header::USER_AGENT, "kontiki")
        .header(header::AUTHORIZATION, format!("Bearer {}", token.trim()))
        .header(header::CONTENT_TYPE, "application/merge-patch+json")
        .body(Full::new(Bytes::from(patch.map(|it| it.to_string()).unwrap_or_default())))?;
    let (head, body) = sender.send_request(request).await?.into_parts();
    Ok((head.status, Limited::new(body, RESPONSE_BYTES_MAX).collect().await?.to_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_malformed_record_stays_sealed() {
        let data = [("founders", "three"), ("volume-1", "a"), ("volume-x", "b"), ("other", "c")];
        let record = parse_record(&data.map(|(key, value)| (key.into(), value.into())).into());
        assert_eq!(record, Record { volumes: [(1, "a".to_owned())].into(), founders: Some(0) });
        assert_eq!(parse_record(&BTreeMap::new()), Record::default());
    }
}
