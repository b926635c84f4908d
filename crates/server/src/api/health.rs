//! The `grpc.health.v1.Health` service.
//!
//! The status is `SERVING` from startup until shutdown. As in etcd, quorum loss does not change it,
//! because supervisors restart unhealthy servers and a restart does not restore the quorum. Use
//! `/readyz` to check availability. Only the empty service name, meaning the whole server, is
//! supported.

use std::{collections::BTreeMap, pin::Pin};

use futures_util::{Stream, StreamExt as _, stream};
use prost::Message;
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tonic::{Response, Status};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus, health_server,
};
use tower_service::Service as _;

use crate::{
    api::deadline::{self, Deadline},
    environment::Env,
    net::grpc,
    state::service::Service,
};

/// The health service, for one request.
#[derive(Clone, Debug)]
pub(crate) struct Health {
    is_stopping: watch::Receiver<bool>,
    env: Env,
    deadline: Deadline,
}

/// The response to `List`, which was added to the protocol in 2025.
#[derive(Clone, PartialEq, Message)]
struct HealthListResponse {
    #[prost(btree_map = "string, message", tag = "1")]
    statuses: BTreeMap<String, HealthCheckResponse>,
}

impl Health {
    pub(crate) fn new(service: &Service, deadline: Deadline) -> Self {
        Self { is_stopping: service.shutdown.subscribe(), env: Env::clone(&service.env), deadline }
    }

    /// Dispatches a request to the service.
    pub(crate) async fn answer(&self, call: grpc::Request) -> grpc::Response {
        if call.uri().path().ends_with("/List") {
            let own = (String::new(), response(*self.is_stopping.borrow()));
            return grpc::reply(&HealthListResponse { statuses: BTreeMap::from([own]) });
        }
        let mut server = health_server::HealthServer::new(self.clone());
        match server.call(call).await {
            Ok(response) => response.map(grpc::Body::Stream),
            Err(never) => match never {},
        }
    }
}

fn response(is_stopping: bool) -> HealthCheckResponse {
    let status = if is_stopping { ServingStatus::NotServing } else { ServingStatus::Serving };
    HealthCheckResponse { status: status.into() }
}

#[tonic::async_trait]
impl health_server::Health for Health {
    async fn check(
        &self,
        request: tonic::Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        if !request.get_ref().service.is_empty() {
            return Err(Status::not_found("unknown service"));
        }
        Ok(Response::new(response(*self.is_stopping.borrow())))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    /// The protocol requires the stream to stay open for an unknown service, which may appear
    /// later.
    async fn watch(
        &self,
        request: tonic::Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let statuses = if request.get_ref().service.is_empty() {
            WatchStream::new(self.is_stopping.clone()).map(response).boxed()
        } else {
            stream::iter([HealthCheckResponse { status: ServingStatus::ServiceUnknown.into() }])
                .boxed()
        };
        let statuses =
            statuses.chain(stream::pending()).take_until(self.deadline.expired(&self.env));
        Ok(Response::new(statuses.map(Ok).chain(stream::iter([Err(deadline::exceeded())])).boxed()))
    }
}
