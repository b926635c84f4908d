//! The operator, who changes the membership and takes backups.

use std::time::Duration;

use kontiki::{Bytes, NodeId};
use kontiki_server::{
    proto::{etcdserverpb as pb, kontikipb},
    simulation::Status,
};

use crate::{
    scenario::What,
    server::{check::Intent, client::Client, coverage::Covered, founding::Backup},
};

/// Scenarios assume that a change is proposed within this time, or not at all.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// Carries out a membership step of a scenario.
pub(crate) async fn change_members(
    client: Client,
    via: NodeId,
    what: What,
    member: NodeId,
    arg: u64,
) {
    let url =
        client.model().membership.member(member).map(|member| format!("http://{}", member.address));
    let change = async {
        let members = client
            .call(via, Intent::Use, pb::MemberListRequest { linearizable: true })
            .await?
            .members;
        let id = members
            .iter()
            .find(|member| member.peer_ur_ls.first() == url.as_ref())
            .map_or(0, |member| member.id);
        let host = client.nonce();
        let networks = if host.is_multiple_of(4) { &["a", "b"][..] } else { &["a"] };
        let peer_ur_ls =
            networks.iter().map(|at| format!("http://host-{host:x}.{at}:2380")).collect();
        let intent = Intent::Administer;
        match what {
            What::AddLearner => client
                .call(via, intent, pb::MemberAddRequest { peer_ur_ls, is_learner: arg == 0 })
                .await
                .map(drop),
            What::Promote => {
                client.call(via, intent, pb::MemberPromoteRequest { id }).await.map(drop)
            }
            What::Remove => {
                client.call(via, intent, pb::MemberRemoveRequest { id }).await.map(drop)
            }
            What::Replace => client
                .call(via, intent, kontikipb::MemberReplaceRequest::new(id, peer_ur_ls))
                .await
                .map(drop),
            What::Update => {
                client.call(via, intent, pb::MemberUpdateRequest { id, peer_ur_ls }).await.map(drop)
            }
            _ => Ok(()), // etcd's API cannot demote a member
        }
    };
    client.timeout(CHANGE_TIMEOUT, change).await;
}

/// Adds a witness to a new cluster, which cannot be bootstrapped with one.
pub(crate) async fn add_witness(client: Client) {
    while client.is_active() && !client.model().membership.has_witness() {
        let mut request = kontikipb::WitnessAddRequest::default();
        "witness".clone_into(&mut request.name);
        request.peer_urls = vec!["http://witness:2380".to_owned()];
        drop(client.call(client.any_member(), Intent::Administer, request).await);
        client.pause(1_000).await;
    }
}

/// Takes a backup once the last changes to users and roles have been committed.
pub(crate) async fn back_up(client: &Client) -> Option<Backup> {
    client.sleep(Duration::from_millis(100)).await;
    // Without a quorum, a member backs up its local state. Make sure that this state is recent.
    let (member, committed) = (client.any_member(), client.model().committed());
    let barrier = pb::MemberListRequest { linearizable: true };
    let mut call = client.open(member, Intent::Use, &barrier).await.ok()?;
    client.timeout(Duration::from_secs(3), call.receive::<pb::MemberListResponse>()).await?.ok()?;
    let file = download(client, member).await.ok()?;
    let archive = client.cluster.bucket.as_ref().map(|it| it.intact_objects()).unwrap_or_default();
    Some(Backup { file, states: client.model().since(committed).to_vec(), archive })
}

pub(super) async fn download(client: &Client, member: NodeId) -> Result<Bytes, Status> {
    let mut call = client.open(member, Intent::Administer, &pb::SnapshotRequest {}).await?;
    let (mut file, mut remaining) = (Vec::new(), None);
    loop {
        let chunk = client.timeout(Duration::from_secs(3), call.receive()).await;
        let chunk: pb::SnapshotResponse =
            chunk.ok_or_else(|| Status::deadline_exceeded("timed out"))??;
        client.check(|model| model.check_backup(call.id));
        file.extend_from_slice(&chunk.blob);
        // The checksum follows the last chunk.
        if remaining.replace(chunk.remaining_bytes) == Some(0) {
            client.count(Covered::Backup);
            return Ok(file.into());
        }
    }
}
