//! Passes the requests of one connection to the router, and tracks them until their responses end.

use std::{
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use tonic::Status;

use crate::{
    api::{access::CommonName, http, routes},
    net::{
        budget::Share,
        connections::{Connection, OpenCall},
        grpc::{self, Body, Request, Response},
    },
    state::service::Service,
    telemetry::trace::{self, Trace},
};

/// The protocols that a listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocols {
    All,
    /// Plain HTTP has separate listeners.
    Grpc,
    /// Plain HTTP only.
    Http,
}

impl Protocols {
    /// Rejects a request that belongs to another listener.
    fn refuse(self, call: &Request) -> Option<Response> {
        match (self, routes::is_grpc(call)) {
            (Self::Grpc, false) => Some(http::elsewhere()),
            (Self::Http, true) => {
                let why = "this port serves only HTTP; send gRPC requests to --listen-client-urls";
                Some(grpc::refuse(&Status::unimplemented(why)))
            }
            _ => None,
        }
    }
}

/// Handles the requests of one connection.
pub(super) struct Handler {
    pub(super) service: Arc<Service>,
    pub(super) share: Arc<Share>,
    pub(super) client: Connection,
    pub(super) address: SocketAddr,
    pub(super) common_name: Option<CommonName>,
    pub(super) protocols: Protocols,
}

impl Handler {
    pub(super) fn handle(
        &self,
        mut request: Box<Request>,
    ) -> impl Future<Output = hyper::Response<TrackedBody>> {
        if let Some(name) = &self.common_name {
            request.extensions_mut().insert(name.clone());
        }
        let open = self.client.begin_call();
        trace::follow(self.address, async move {
            let response = if let Some(rejection) = self.protocols.refuse(&request) {
                rejection
            } else {
                routes::answer(&self.service, &self.share, request).await
            };
            let (share, trace) = (Arc::clone(&self.share), trace::take());
            response.map(|body| TrackedBody { body, share, trace, _open: open })
        })
    }
}

/// A response body that keeps its connection marked as busy.
pub(super) struct TrackedBody {
    body: Body,
    share: Arc<Share>,
    /// Ends when the body is dropped.
    trace: Option<Box<Trace>>,
    _open: OpenCall,
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        self.share.moved();
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let (Some(trace), Some(Ok(frame))) = (&mut self.trace, &frame) {
            trace.sending(frame);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
