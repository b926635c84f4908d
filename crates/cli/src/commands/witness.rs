//! Requests about witnesses. A witness advertises no client URLs, so the data nodes report on it.

use kontiki_server::proto::{
    etcdserverpb::{Member, MemberAddResponse, StatusRequest},
    kontikipb::{RedundancyResponse, WitnessAddRequest},
};
use tonic::{Code, Status};

use crate::client::{ClientArgs, Connection};

pub(super) async fn add(
    server: &mut Connection,
    name: &str,
    urls: Vec<String>,
) -> Result<MemberAddResponse, Status> {
    let added = server.witness_add(WitnessAddRequest::new(name.to_owned(), urls)).await;
    added.map_err(|status| match status.code() {
        Code::Unimplemented => {
            Status::unimplemented("this server does not support witnesses; upgrade all members")
        }
        _ => status,
    })
}

/// Returns any member's view, which identifies the witnesses. It is empty if the server does not
/// support them.
pub(super) async fn local_view(members: &[Member], client: &ClientArgs) -> RedundancyResponse {
    if members.iter().any(|member| member.client_ur_ls.is_empty() && !member.name.is_empty())
        && let Ok(server) = client.connect().await
    {
        return query(server, client).await;
    }
    RedundancyResponse::default()
}

/// Like [`local_view`], but prefers the leader's view, which includes the health of the witnesses.
pub(super) async fn leader_view(members: &[Member], client: &ClientArgs) -> RedundancyResponse {
    let local = local_view(members, client).await;
    if !local.is_leader
        && !local.witnesses.is_empty()
        && let Some((leader, _)) = super::members::leader(members, client).await
    {
        return Some(query(leader, client).await).filter(|view| view.is_leader).unwrap_or(local);
    }
    local
}

async fn query(mut server: Connection, client: &ClientArgs) -> RedundancyResponse {
    client.read_with_timeout(server.redundancy(StatusRequest {})).await.unwrap_or_default()
}
