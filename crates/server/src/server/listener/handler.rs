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

use super::charges::{self, Piece, QUEUED_BYTES};
use crate::{
    api::{access::CommonName, http, routes},
    memory::clients::{Kept, Purpose, Share},
    net::{
        connections::{Connection, OpenCall},
        grpc::{self, Body, Request, Response},
    },
    state::service::Service,
    status::{Failure, Refusal},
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

/// Rejects a request for lack of memory, in its protocol.
fn too_many_requests(request: &Request) -> Response {
    let Failure(status) = Refusal::TooManyRequests.into();
    if routes::is_grpc(request) { grpc::refuse(&status) } else { http::gateway::refuse(&status) }
}

/// Handles the requests of one connection.
pub(super) struct Handler {
    pub(super) service: Arc<Service>,
    pub(super) share: Arc<Share>,
    pub(super) client: Connection,
    pub(super) address: SocketAddr,
    pub(super) common_name: Option<CommonName>,
    pub(super) has_tls: bool,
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
        if self.has_tls && !routes::is_grpc(&request) {
            request.extensions_mut().insert(http::host::OverTls);
        }
        let open = self.client.begin_call();
        let memory = charges::try_charge_request(&self.share, &request);
        trace::follow(self.address, async move {
            let response = if let Some(rejection) = self.protocols.refuse(&request) {
                rejection
            } else if memory.is_none() {
                too_many_requests(&request)
            } else {
                routes::answer(&self.service, &self.share, request).await
            };
            let (share, trace) = (Arc::clone(&self.share), trace::take());
            response.map(|body| TrackedBody {
                body,
                share,
                trace,
                memory,
                is_begun: false,
                _open: open,
            })
        })
    }
}

/// A response body that keeps its connection marked as busy.
pub(super) struct TrackedBody {
    body: Body,
    share: Arc<Share>,
    /// Ends when the body is dropped.
    trace: Option<Box<Trace>>,
    /// The charge for the request.
    memory: Option<Kept>,
    is_begun: bool,
    _open: OpenCall,
}

impl TrackedBody {
    /// The charge that the next piece needs while it waits to be written, which can outlast this body.
    fn charge_piece(&mut self, kind: PieceKind, bytes: usize) -> Option<Kept> {
        let is_first = !std::mem::replace(&mut self.is_begun, true);
        match kind {
            // The handler has ended, so a small response can have its memory.
            PieceKind::Message => self.memory.take(),
            PieceKind::Text => Some(self.share.charge_used(Purpose::Large, bytes)),
            // Later pieces wait in the body until the client accepts them.
            PieceKind::Frames if is_first => {
                Some(self.share.charge_used(Purpose::Large, QUEUED_BYTES))
            }
            PieceKind::Frames => None,
        }
    }
}

#[derive(Clone, Copy)]
enum PieceKind {
    /// Part of a unary response, which has its own charge if it is large.
    Message,
    /// Messages of a stream, which have their own charge if they are large.
    Frames,
    /// JSON or other text, which has no other charge.
    Text,
}

impl http_body::Body for TrackedBody {
    type Data = Piece;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Piece>, Self::Error>>> {
        self.share.moved();
        let kind = match self.body {
            Body::Message(_) => PieceKind::Message,
            Body::Plain(_) | Body::Stream(_) => PieceKind::Text,
            _ => PieceKind::Frames,
        };
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let (Some(trace), Some(Ok(frame))) = (&mut self.trace, &frame) {
            trace.sending(frame);
        }
        let piece = |data: Bytes| Piece { _memory: self.charge_piece(kind, data.len()), data };
        Poll::Ready(frame.map(|frame| Ok(frame?.map_data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
