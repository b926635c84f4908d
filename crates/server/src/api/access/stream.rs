//! Admits the requests of one stream in order, with one read barrier for many of them.
//!
//! A barrier covers only the requests that had arrived before it began. Those are therefore read
//! from the stream first.

use std::collections::VecDeque;

use futures_util::FutureExt as _;
use prost::Message;

use super::{Caller, Guarded, Permit, authorize};
use crate::{net::grpc::Requests, state::service::Service, status::Failure};

/// Reading ahead stops once the requests take this much memory.
const AHEAD_BYTES_MAX: usize = 256 << 10;

/// One byte of a packed list, such as a watch's filters, decodes to four.
const DECODED_RATIO_MAX: usize = 4;

/// The requests of a stream.
pub(crate) struct StreamRequests<M> {
    requests: Requests<M>,
    /// The results that were read ahead, oldest first.
    ahead: VecDeque<Result<Option<M>, Failure>>,
    /// Whether a barrier has passed that began after the current request and `ahead` had arrived.
    has_barrier: bool,
}

impl<M: Message + Default> StreamRequests<M> {
    pub(crate) fn new(requests: Requests<M>) -> Self {
        Self { requests, ahead: VecDeque::new(), has_barrier: false }
    }

    /// See [`Requests::next`]. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<M>, Failure> {
        if let Some(next) = self.ahead.pop_front() {
            return next;
        }
        self.ahead.shrink_to_fit(); // a stream may now be idle for a long time
        self.has_barrier = false;
        self.requests.next().await
    }

    /// Like [`admit`](super::admit), for the request that [`next`](Self::next) has returned last.
    /// The permit is [provisional](Permit::is_provisional) only if it `may_be_provisional`.
    pub(crate) async fn admit(
        &mut self,
        service: &Service,
        caller: &Caller,
        message: &impl Guarded,
        may_be_provisional: bool,
    ) -> Result<Permit, Failure> {
        let mut permit = Permit::new(service, caller, message);
        permit.has_barrier = self.has_barrier;
        if may_be_provisional && permit.admit_provisionally(service) {
            permit.record(None);
            return Ok(permit);
        }
        let expects_barrier = service.auth.is_enabled() || !service.readiness.is_ready();
        if expects_barrier && !self.has_barrier && self.ahead.is_empty() {
            self.read_ahead();
        }
        let result = authorize(service, &mut permit).await;
        self.has_barrier = permit.has_barrier;
        permit.record(result.as_ref().err());
        result.map(|()| permit)
    }

    fn read_ahead(&mut self) {
        let mut bytes = 0;
        while bytes < AHEAD_BYTES_MAX {
            let Some(next) = self.requests.next().now_or_never() else { return };
            let length = next.as_ref().ok().and_then(Option::as_ref).map(M::encoded_len);
            self.ahead.push_back(next);
            let Some(length) = length else { return }; // the stream has ended
            bytes += size_of::<Result<Option<M>, Failure>>() + length * DECODED_RATIO_MAX;
        }
    }
}
