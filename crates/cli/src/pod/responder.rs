//! Connects to a pod, and verifies that the server which responds belongs to the release.
//!
//! Kubernetes reuses addresses and resolvers cache them, so a pod's name can lead to another
//! release. A server proves itself by the client URL that it advertises. If the member list requires
//! a login, other evidence must come first, or the password would go to an unknown server.

use std::{net::SocketAddr, time::Duration};

use kontiki_server::{has_member_at, proto::etcdserverpb as pb};
use tokio::{net::TcpStream, time};
use tonic::Status;

use super::{names::Names, plan::Slot};
use crate::{
    client::{Connection, TlsArgs, connect_over, describe},
    failure::Failure,
};

/// The time limit for a connection attempt or a request.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

/// The etcd IDs of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ids {
    pub(super) cluster: u64,
    pub(super) member: u64,
}

impl Ids {
    pub(super) fn of(header: Option<&pb::ResponseHeader>) -> Result<Self, Failure> {
        let header = header.ok_or_else(|| Failure::new("a response has no header"))?;
        Ok(Self { cluster: header.cluster_id, member: header.member_id })
    }
}

/// A verified connection to a data pod, which has not logged in.
#[derive(Debug)]
pub(super) struct Responder {
    pub(super) connection: Connection,
    /// The pod that was dialed.
    pub(super) slot: Slot,
    pub(super) ids: Ids,
    pub(super) requires_login: bool,
}

impl Responder {
    pub(super) async fn connect(names: &Names, slot: Slot, tls: &TlsArgs) -> Result<Self, Failure> {
        let (mut connection, address) = dial(names, slot, tls).await?;
        let status = connection.auth_status(pb::AuthStatusRequest {});
        let status = timed("read the authentication status", status).await?;
        if !status.enabled {
            let list = connection.member_list(pb::MemberListRequest { linearizable: false });
            check_advertised(names, slot, &timed("list the members", list).await?)?;
        } else if !names.uses_tls() {
            // With TLS, the server has already presented a certificate for the pod's name.
            check_peer_port(names, slot, address).await?;
        }
        let ids = Ids::of(status.header.as_ref())?;
        Ok(Self { connection, slot, ids, requires_login: status.enabled })
    }
}

/// Returns the IDs of the server at the witness's name, if it has a leader. A witness lists no
/// members, so the caller must compare them with those of a verified data pod.
pub(super) async fn witness_with_leader(names: &Names, tls: &TlsArgs) -> Option<Ids> {
    let (mut witness, _) = dial(names, Slot::Witness, tls).await.ok()?;
    let status = timed("read the status", witness.status(pb::StatusRequest {})).await.ok()?;
    Ids::of(status.header.as_ref()).ok().filter(|_| status.leader != 0)
}

/// Whether the pod accepts connections, but it and this pod reject each other's certificates.
pub(super) async fn fails_handshake(names: &Names, slot: Slot, tls: &TlsArgs) -> bool {
    if !names.uses_tls() {
        return false;
    }
    let socket = time::timeout(TIMEOUT, TcpStream::connect(names.client_address(slot))).await;
    let Ok(Ok(socket)) = socket else { return false };
    Box::pin(connect_over(socket, &names.client_url(slot), TIMEOUT, &tls.clone())).await.is_err()
}

/// The connection never reconnects, because the name may lead to another server by then.
async fn dial(
    names: &Names,
    slot: Slot,
    tls: &TlsArgs,
) -> Result<(Connection, SocketAddr), Failure> {
    let url = names.client_url(slot);
    let unreachable = |why: String| Failure::new(format!("cannot reach {url}: {why}"));
    let socket = time::timeout(TIMEOUT, TcpStream::connect(names.client_address(slot))).await;
    let socket = socket.map_err(|_| unreachable("connection timed out".to_owned()))?;
    let socket = socket.map_err(|error| unreachable(error.to_string()))?;
    let address = socket.peer_addr().map_err(|error| unreachable(error.to_string()))?;
    // The certificates are loaded into a copy of the options, so that renewals take effect.
    let connection = Box::pin(connect_over(socket, &url, TIMEOUT, &tls.clone())).await?;
    Ok((connection, address))
}

/// Checks that the server which has sent `list` advertises the pod's URL. A server lists its own
/// URLs from its flags, so this also detects one that runs on a copy of the pod's volume.
pub(super) fn check_advertised(
    names: &Names,
    slot: Slot,
    list: &pb::MemberListResponse,
) -> Result<(), Failure> {
    let url = names.client_url(slot);
    let responder = Ids::of(list.header.as_ref())?.member;
    let own = list.members.iter().find(|member| member.id == responder);
    let advertised = own.map_or(&[][..], |member| &member.client_ur_ls);
    if advertised.iter().any(|it| it.eq_ignore_ascii_case(&url)) {
        return Ok(());
    }
    Err(stale(&url, &format!("it advertises [{}]", advertised.join(", "))))
}

/// Checks that the cluster of the server at `client` has a member with the pod's peer address.
async fn check_peer_port(names: &Names, slot: Slot, mut client: SocketAddr) -> Result<(), Failure> {
    let url = names.client_url(slot);
    client.set_port(names.peer_port());
    match has_member_at(client, &names.peer_address(slot)).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(stale(&url, "its cluster has no such member")),
        Err(error) => Err(stale(&url, &error.to_string())),
    }
}

fn stale(url: &str, why: &str) -> Failure {
    Failure::new(format!("ignoring the server at {url}, whose DNS record may be stale: {why}"))
}

pub(super) async fn timed<T>(
    operation: &str,
    request: impl Future<Output = Result<T, Status>>,
) -> Result<T, Failure> {
    let why = match time::timeout(TIMEOUT, request).await {
        Ok(Ok(response)) => return Ok(response),
        Ok(Err(status)) => describe(&status),
        Err(_) => "request timed out".to_owned(),
    };
    Err(Failure::new(format!("cannot {operation}: {why}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_responders_own_entry_counts() {
        let names = Names::new("a-0", false, "http://a-0.p:2", "http://a-0.p:1").unwrap();
        let member = |id, url: &str| pb::Member {
            id,
            client_ur_ls: vec![url.to_owned()],
            ..pb::Member::default()
        };
        let is_verified = |member_id| {
            let header = Some(pb::ResponseHeader { member_id, ..pb::ResponseHeader::default() });
            let members = vec![member(1, "http://a-1.p:1"), member(2, "http://a-1.copy:1")];
            let list = pb::MemberListResponse { header, members };
            check_advertised(&names, Slot::Data(1), &list).is_ok()
        };
        assert_eq!([1, 2, 3].map(is_verified), [true, false, false]);
    }
}
