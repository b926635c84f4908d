//! Adds the witness of `kontiki dev --witness` to the cluster that the data nodes bootstrap.

use kontiki_server::{proto::kontikipb::WitnessAddRequest, status::Refusal};
use tokio::time;

use super::{POLL_INTERVAL, cluster::ServerInfo, watch::query_status};

/// Retries until the witness is a member. Its process waits for that, and reports a timeout.
pub(super) async fn register(servers: Vec<ServerInfo>) {
    let Some(witness) = servers.iter().find(|info| info.is_witness) else { return };
    let request = WitnessAddRequest::new(witness.name.clone(), vec![witness.peer_url.clone()]);
    for server in servers.iter().cycle() {
        time::sleep(POLL_INTERVAL).await;
        let Some((mut client, _)) = query_status(&server.endpoint, None).await else { continue };
        if server.is_witness {
            return; // it responds only after it has joined
        }
        let error = client.witness_add(request.clone()).await.err();
        if error.is_none_or(|status| status.message() == Refusal::PeerUrlsExist.message()) {
            return;
        }
    }
}
