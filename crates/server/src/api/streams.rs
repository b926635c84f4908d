//! The conditions that end any streaming RPC.

use std::pin::Pin;

use crate::{
    net::grpc::ResponseSender,
    state::{machine::restrictions::Restrictions, service::Service},
    status::{self, Failure, Refusal},
};

/// A stream that requires a leader ends after this many election timeouts without one, as in etcd.
const LEADERLESS_TIMEOUTS: u32 = 3;

/// Runs `handler` until it ends, the client cancels, the store fails, or a required leader is lost.
/// A watch also ends when an import starts, which resets revisions and may split them. The handler
/// of a stream that is already canceled never starts.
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
        () = service.readiness.wait_until_failed() => Err(service.readiness.failure()),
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

#[cfg(test)]
mod tests {
    use std::{future::pending, pin::pin};

    use futures_util::FutureExt as _;

    use super::*;
    use crate::{
        Server, ServerConfig,
        net::grpc,
        proto::kontikipb::{ImportAction, ImportRequest},
        state::{auth::Guard, machine::command},
    };

    /// A lagging member applies the start and the end of an import in one batch.
    #[tokio::test]
    async fn a_watch_ends_even_if_it_never_saw_the_import_in_progress() {
        let dir = tempfile::tempdir().unwrap();
        let config = ServerConfig {
            data_dir: dir.path().to_owned(),
            listen_client_urls: vec!["http://127.0.0.1:0".into()],
            listen_peer_urls: vec!["http://127.0.0.1:0".into()],
            ..ServerConfig::default()
        };
        let server = Server::start(config).await.unwrap();
        assert!(server.ready().await);
        let service = &server.service;
        for _ in 0..2 {
            let ((responses, _client), handler) = (grpc::answers(), pin!(pending()));
            let mut watch = pin!(supervise(service, false, true, &responses, handler));
            assert!(watch.as_mut().now_or_never().is_none());
            for action in [ImportAction::Begin, ImportAction::Finish] {
                let (action, version) =
                    (action.into(), service.restrictions.borrow().import.version);
                let request = ImportRequest { action, version, importer: 1, ..Default::default() };
                service.try_propose(command::import(Guard::default(), &request)).await.unwrap();
            }
            let ended = watch.now_or_never().expect("the watch has ended");
            assert_eq!(ended.unwrap_err().0.message(), status::importing().message());
        }
    }
}
