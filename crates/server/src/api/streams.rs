//! The conditions that end any streaming RPC.

use std::pin::Pin;

use crate::{
    net::grpc::ResponseSender,
    state::{restrictions::Restrictions, service::Service},
    status::{self, Failure, Refusal},
};

/// A stream that requires a leader ends after this many election timeouts without one, as in etcd.
const LEADERLESS_TIMEOUTS: u32 = 3;

/// Runs `handler` until it ends, the client cancels, or a required leader is lost. A watch also
/// ends when an import starts, which resets revisions and may split them. The handler of a stream
/// that is already canceled never starts.
pub(crate) async fn supervise(
    service: &Service,
    needs_leader: bool,
    is_watch: bool,
    responses: &ResponseSender,
    handler: Pin<&mut impl Future<Output = ()>>,
) -> Result<(), Failure> {
    tokio::select! {
        biased;
        () = responses.closed() => Ok(()),
        () = leaderless(service), if needs_leader => Err(Refusal::NoLeader.into()),
        true = importing(service), if is_watch => Err(status::importing().into()),
        () = handler => Ok(()),
    }
}

/// Returns `true` once an import has begun, or `false` if the state machine has stopped. A lagging
/// member can apply a whole import at once.
async fn importing(service: &Service) -> bool {
    let earlier = service.restrictions.borrow().import.began_at;
    let has_begun = |now: &Restrictions| now.is_importing() || now.import.began_at != earlier;
    service.restrictions.clone().wait_for(has_begun).await.is_ok()
}

/// Completes when the member has had no leader for too long.
async fn leaderless(service: &Service) {
    let timeout = service.settings.timing.election_timeout * LEADERLESS_TIMEOUTS;
    let mut soft_state = service.watch_soft_state();
    loop {
        let lost = soft_state.wait_for(|state| state.leader.is_none()).await.is_ok();
        let found = async { drop(soft_state.wait_for(|state| state.leader.is_some()).await) };
        if !lost || service.env.timeout(timeout, found).await.is_none() {
            return;
        }
    }
}
