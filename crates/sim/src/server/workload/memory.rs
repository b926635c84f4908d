//! Clients that fill the memory, and the operator who frees it as `docs/operations/memory.md` says.

use std::time::Duration;

use kontiki::NodeId;
use kontiki_server::proto::etcdserverpb::{self as pb, request_op::Request};

use super::space;
use crate::server::{
    check::{BULK_PREFIX, Intent},
    client::Client,
    coverage::Covered,
    resources::to_usize,
};

/// The time for filling the memory, and for freeing it.
const TIMEOUT: Duration = Duration::from_secs(200);

/// The writes that each client still attempts once the quorum is full.
const EXCESS_WRITES: u64 = 6;

/// Creates keys until well after a member other than the smallest is full.
pub(crate) async fn fill_memory(client: Client) {
    let deadline = client.now() + TIMEOUT;
    let smallest = client.cluster.parameters.memory.map(|limits| limits.smallest);
    let mut excess = 0;
    while excess < EXCESS_WRITES {
        if deadline < client.now() {
            return client.fail("writes stopped although a quorum has memory".to_owned());
        }
        let intent = Intent::Write(BULK_PREFIX.into());
        if client.call(client.any_member(), intent, puts(&client)).await.is_err() {
            client.pause(500).await;
        }
        let members = client.cluster.members.borrow();
        let mut others = members.iter().filter(|(id, _)| Some(**id) != smallest);
        excess += u64::from(others.any(|(_, member)| member.server.machine.is_memory_full()));
    }
}

fn puts(client: &Client) -> pb::TxnRequest {
    let put = |_| {
        let key = format!("{BULK_PREFIX}{:016x}{:-<200}", client.nonce(), "").into();
        let value = vec![b'v'; to_usize(client.below(200))].into();
        let put = pb::PutRequest { key, value, ..Default::default() };
        pb::RequestOp { request: Some(Request::RequestPut(put)) }
    };
    pb::TxnRequest { success: (0..32).map(put).collect(), ..Default::default() }
}

fn deletion(prefix: &str) -> pb::DeleteRangeRequest {
    let range_end = format!("{prefix}~").into();
    pb::DeleteRangeRequest { key: prefix.to_owned().into(), range_end, prev_kv: false }
}

/// Tries to delete as many keys at once as the limit allows, which must not block a member.
pub(crate) async fn delete_most(client: Client, member: NodeId) {
    for end in ["~", "d", "b", "9", "7", "5"] {
        let range_end = format!("{BULK_PREFIX}{end}").into();
        let request = pb::DeleteRangeRequest { range_end, ..deletion(BULK_PREFIX) };
        // The member learns the result only once it has caught up, so all are sent in time.
        let call = client.call(member, Intent::Write(BULK_PREFIX.into()), request);
        client.timeout(Duration::from_millis(400), call).await;
    }
}

/// Deletes the keys, in smaller ranges if the server asks for that, and compacts.
pub(crate) async fn free_memory(client: Client) {
    let deadline = client.now() + TIMEOUT;
    let mut prefixes = vec![BULK_PREFIX.to_owned()];
    while client.now() < deadline {
        let member = client.any_member();
        let Some(prefix) = prefixes.pop() else {
            if space::compact(&client, member).await.is_ok() {
                return;
            }
            client.pause(500).await;
            continue;
        };
        match client.call(member, Intent::Write(BULK_PREFIX.into()), deletion(&prefix)).await {
            Ok(_) => {}
            Err(status) if status.message().contains("smaller ranges") => {
                client.count(Covered::RefusedDeletion);
                prefixes.extend((0..16).map(|digit| format!("{prefix}{digit:x}")));
            }
            Err(_) => {
                prefixes.push(prefix);
                client.pause(500).await;
            }
        }
    }
    client.fail(format!("full memory is not recoverable: {prefixes:?} remain"));
}
