//! Clients that read and write keys, and try operations that they may not be allowed.

use kontiki::{Bytes, NodeId};
use kontiki_server::{
    proto::etcdserverpb::{self as pb, request_op::Request},
    simulation::Status,
};

use super::{PREFIXES, auth, operator, prefix_end};
use crate::server::{
    check::Intent,
    client::{Client, is_denial},
    coverage::Covered,
};

pub(crate) async fn read_and_write(client: Client) {
    while client.is_active() {
        let result = operate(&client, client.any_member()).await;
        let is_denied = result.is_err_and(|status| is_denial(&status));
        if client.percent(if is_denied { 50 } else { 15 }) {
            client.change_identity(10).await;
        }
        client.pause(400).await;
    }
}

/// Has no credentials, and sends a request to each member as soon as it accepts connections.
pub(crate) async fn scan_anonymously(client: Client) {
    client.drop_credentials();
    let mut known = Vec::new();
    while client.is_active() {
        let running = client.running_members();
        for &member in running.iter().filter(|member| !known.contains(*member)) {
            drop(operate(&client, member).await);
        }
        known = running;
        client.pause(32).await;
    }
}

pub(super) fn random_key(client: &Client) -> Bytes {
    format!("{}{}", client.pick(&PREFIXES[..2]), client.below(3)).into()
}

async fn operate(client: &Client, member: NodeId) -> Result<(), Status> {
    let key = random_key(client);
    match client.below(100) {
        0..35 => put(client, member, key, 0).await,
        35..40 => {
            let request = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
            client.call(member, Intent::Write(key), request).await.map(drop)
        }
        40..48 => {
            let read =
                Request::RequestRange(pb::RangeRequest { key: key.clone(), ..Default::default() });
            let write =
                Request::RequestPut(pb::PutRequest { key: key.clone(), ..Default::default() });
            let success = [read, write].map(|op| pb::RequestOp { request: Some(op) }).to_vec();
            client
                .call(
                    member,
                    Intent::ReadWrite(key),
                    pb::TxnRequest { success, ..Default::default() },
                )
                .await
                .map(drop)
        }
        // Otherwise only the operator compacts, so that history accumulates.
        48..51 if client.cluster.parameters.scarcity.is_none() => {
            let revision = (client.model().current().revision - client.pick(&[0, 3, 20])).max(1);
            client
                .call(
                    member,
                    Intent::Administer,
                    pb::CompactionRequest { revision, physical: false },
                )
                .await
                .map(drop)
        }
        51..54 => auth::send_edit(client, member, auth::random_edit(client)).await,
        54 => operator::download(client, member).await.map(drop),
        55 => defragment(client, member).await,
        _ => range(client, member, client.percent(50)).await,
    }
}

/// Has the member rewrite its segments, which must not change its state.
async fn defragment(client: &Client, member: NodeId) -> Result<(), Status> {
    let call = client.open(member, Intent::Administer, &pb::DefragmentRequest {}).await?;
    call.finish::<pb::DefragmentResponse>().await.map(drop)
}

pub(super) async fn put(
    client: &Client,
    member: NodeId,
    key: Bytes,
    lease: i64,
) -> Result<(), Status> {
    let request = pb::PutRequest {
        key: key.clone(),
        value: client.nonce().to_string().into(),
        lease,
        ..Default::default()
    };
    client.call(member, Intent::Write(key), request).await.map(drop)
}

pub(super) async fn range(
    client: &Client,
    member: NodeId,
    serializable: bool,
) -> Result<(), Status> {
    let prefix = client.pick(&PREFIXES);
    let (key, range_end) = if client.percent(50) {
        (prefix.into(), prefix_end(prefix))
    } else {
        (random_key(client), Bytes::new())
    };
    let request =
        pb::RangeRequest { key: key.clone(), range_end, serializable, ..Default::default() };
    let call = client.open(member, Intent::Read(key.clone()), &request).await?;
    let id = call.id;
    let response: pb::RangeResponse = call.finish().await?;
    client.check(|model| model.check_range(id, &key, serializable, &response.kvs));
    client.count(if serializable { Covered::SerializableRead } else { Covered::LinearizableRead });
    Ok(())
}
