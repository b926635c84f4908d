//! Sends the operator's requests to one node.

use axum::{
    BoxError,
    body::Bytes,
    http::{Method, Response, StatusCode, Uri, header},
};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::{ComparisonReport, NodeReport, Target};
use crate::{
    Http,
    limits::STALL_TIMEOUT,
    wire::{
        BACKUP_PATH, COMPARE_PATH, EXPORT_PATH, FILE, Failure, LIVENESS_PATH, REPAIR_PATH,
        STATUS_PATH, VERSION_HEADER,
    },
};

const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// The client of one node's [`admin_router`](crate::admin_router). Created by
/// [`ClientBuilder::nodes`](crate::ClientBuilder::nodes).
///
/// It sends each request once. A request has no time limit, because most take as long as the data is large.
#[derive(Debug)]
pub struct NodeClient {
    http: Http,
    base: String,
}

/// The reason that a request of a [`NodeClient`] has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The node was not reached, or its response is incomplete.
    #[error("the connection failed")]
    Connection(#[source] BoxError),
    /// The node does not accept the token.
    #[error("{0}")]
    Unauthorized(String),
    /// The node has rejected the request, and a retry will not help.
    #[error("{0}")]
    Rejected(String),
    /// The node cannot serve the request now. Another node may.
    #[error("{0}")]
    Unavailable(String),
    /// A proxy or another route has responded, or a release that lacks this request.
    #[error(
        "the response ({0}) is not that of an `admin_router`; check the URL, any proxy, and that the \
         node's release supports this request"
    )]
    Foreign(StatusCode),
}

/// A file that a node has started to send.
#[derive(Debug)]
pub struct Download {
    body: Incoming,
    version: Option<u32>,
}

impl NodeClient {
    pub(crate) fn new(http: Http, base: &str) -> Self {
        Self { http, base: base.trim().trim_end_matches('/').to_owned() }
    }

    /// Returns the node's URL.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.base
    }

    /// Returns the node's position and its view of the cluster. It needs no quorum.
    ///
    /// # Errors
    ///
    /// Fails if the node is unreachable or has stopped.
    pub async fn status(&self) -> Result<NodeReport, RequestError> {
        message(self.send(Method::GET, STATUS_PATH, Vec::new()).await?).await
    }

    /// Waits for any response to a probe, which shows that the node's process is not frozen.
    ///
    /// # Errors
    ///
    /// Fails if the node is unreachable.
    pub async fn ping(&self) -> Result<(), RequestError> {
        self.send(Method::GET, LIVENESS_PATH, Vec::new()).await.map(drop)
    }

    /// Runs [`Raft::compare_databases`](kontiki::Raft::compare_databases).
    ///
    /// # Errors
    ///
    /// Fails if the application has no database, or the node reaches no quorum.
    pub async fn compare(&self) -> Result<ComparisonReport, RequestError> {
        message(self.send(Method::POST, COMPARE_PATH, Vec::new()).await?).await
    }

    /// Runs [`Raft::replace_database`](kontiki::Raft::replace_database) on the node that has sent `report`.
    ///
    /// # Errors
    ///
    /// Fails if the request reaches another node, or as that method does.
    pub async fn repair(&self, report: &NodeReport) -> Result<(), RequestError> {
        let target = Target { cluster: report.cluster.clone(), id: report.id };
        let body = serde_json::to_vec(&target).map_err(connection)?;
        message::<Target>(self.send(Method::POST, REPAIR_PATH, body).await?).await.map(drop)
    }

    /// Starts a [backup](kontiki::Raft::backup).
    ///
    /// # Errors
    ///
    /// Fails if the node reaches no quorum, lacks disk space, or is sending another file.
    pub async fn backup(&self) -> Result<Download, RequestError> {
        self.download(BACKUP_PATH).await
    }

    /// Starts an [export](kontiki::Raft::try_export_database), which is a plain SQLite file.
    ///
    /// # Errors
    ///
    /// Fails like [`backup`](Self::backup), and if the application has no such database.
    pub async fn export(&self) -> Result<Download, RequestError> {
        self.download(EXPORT_PATH).await
    }

    async fn download(&self, path: &str) -> Result<Download, RequestError> {
        let response = self.send(Method::POST, path, Vec::new()).await?;
        let headers = response.headers();
        let is_file = headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind == FILE);
        if response.status() != StatusCode::OK || !is_file {
            let status = response.status();
            return Err(failure(status, &read(response).await?));
        }
        let version = headers.get(VERSION_HEADER).and_then(|value| value.to_str().ok());
        let version = version.and_then(|text| text.parse().ok());
        Ok(Download { body: response.into_body(), version })
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Vec<u8>,
    ) -> Result<Response<Incoming>, RequestError> {
        let url: Uri = format!("{}{path}", self.base).parse().map_err(connection)?;
        self.http.send(method, url, body).await.map_err(connection)
    }
}

impl Download {
    /// Returns the schema version of an export.
    #[must_use]
    pub const fn version(&self) -> Option<u32> {
        self.version
    }

    /// Returns the next bytes, or `None` once the file is complete.
    ///
    /// # Errors
    ///
    /// Fails if the node aborts the transfer, or sends nothing for 60 seconds. Discard the file then.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, RequestError> {
        while let Some(frame) =
            timeout(STALL_TIMEOUT, self.body.frame()).await.map_err(connection)?
        {
            if let Ok(bytes) = frame.map_err(connection)?.into_data() {
                return Ok(Some(bytes));
            }
        }
        Ok(None)
    }
}

fn connection(error: impl Into<BoxError>) -> RequestError {
    RequestError::Connection(error.into())
}

async fn read(response: Response<Incoming>) -> Result<Bytes, RequestError> {
    let body = Limited::new(response.into_body(), MESSAGE_BYTES_MAX).collect().await;
    Ok(body.map_err(connection)?.to_bytes())
}

async fn message<T: DeserializeOwned>(response: Response<Incoming>) -> Result<T, RequestError> {
    let status = response.status();
    let body = read(response).await?;
    let decoded = serde_json::from_slice(&body).ok().filter(|_| status == StatusCode::OK);
    decoded.ok_or_else(|| failure(status, &body))
}

fn failure(status: StatusCode, body: &[u8]) -> RequestError {
    match serde_json::from_slice(body) {
        Ok(Failure::Rejected(reason)) if status == StatusCode::UNAUTHORIZED => {
            RequestError::Unauthorized(reason)
        }
        Ok(Failure::Rejected(reason)) => RequestError::Rejected(reason),
        Ok(Failure::Unavailable(reason)) => RequestError::Unavailable(reason),
        _ => RequestError::Foreign(status),
    }
}
