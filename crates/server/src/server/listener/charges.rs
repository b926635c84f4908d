//! The memory that connections and requests are charged, apart from their large messages.
//!
//! The sizes are the measured growth of a release build's resident and kernel memory, rounded up.

use bytes::{Buf, Bytes};
use http::{HeaderName, HeaderValue};

use crate::{
    api::http::{gateway, page},
    memory::clients::{Kept, Purpose, Share},
    net::{grpc::Request, request_body::RequestBody},
    proto::StreamingRpc,
};

/// An idle connection takes 25 to 31 KiB, and a large frame enlarges its read buffer by 16 KiB.
pub(super) const CONNECTION_BYTES: usize = 48 << 10;

/// TLS adds 8 KiB, and more once it has received a large record.
pub(super) const TLS_BYTES: usize = 24 << 10;

/// A request takes 5 KiB, and can keep a read buffer of 8 KiB alive.
const REQUEST_BYTES: usize = 12 << 10;

/// A stream or a lock waiter takes 13 to 16 KiB, and can keep such a buffer alive too.
const STREAM_BYTES: usize = 24 << 10;

/// A stream whose response waits in the send queue of `h2`, without the response.
pub(super) const QUEUED_BYTES: usize = 4 << 10;

/// The memory of a header besides its text.
const HEADER_BYTES: usize = 96;

/// Charges a request until its response is sent. Returns `None` if it must be rejected.
pub(super) fn try_charge_request(share: &Share, request: &Request) -> Option<Kept> {
    let header_bytes = |(name, value): (&HeaderName, &HeaderValue)| {
        HEADER_BYTES + name.as_str().len() + value.len()
    };
    let headers: usize = request.headers().iter().map(header_bytes).sum();
    let target = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
    let body = if let RequestBody::Complete(body) = request.body() { body.len() } else { 0 };
    let purpose = purpose(request.uri().path());
    let state = if purpose == Purpose::Request { REQUEST_BYTES } else { STREAM_BYTES };
    share.try_charge(purpose, state + headers + target + body)
}

fn purpose(path: &str) -> Purpose {
    if path.starts_with("/etcdserverpb.KV/") {
        return Purpose::Request;
    }
    match StreamingRpc::from_path(path) {
        Some(StreamingRpc::Watch | StreamingRpc::Observe) => Purpose::Stream,
        // Leases must not expire, and backups must not fail, because of other clients' watchers.
        Some(_) => Purpose::Session,
        None if gateway::is_keepalive(path) => Purpose::Session,
        None if waits_indefinitely(path) => Purpose::Stream,
        None => Purpose::Request,
    }
}

fn waits_indefinitely(path: &str) -> bool {
    const RPCS: [&str; 3] =
        ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign", "/grpc.health.v1.Health/Watch"];
    RPCS.contains(&path) || gateway::waits_indefinitely(path) || page::is_stream(path)
}

/// A piece of a response, which stays charged until the connection has written it.
#[derive(Debug, Default)]
pub(super) struct Piece {
    pub(super) data: Bytes,
    pub(super) _memory: Option<Kept>,
}

impl Buf for Piece {
    fn remaining(&self) -> usize {
        self.data.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.data
    }

    fn advance(&mut self, count: usize) {
        self.data.advance(count);
    }
}
