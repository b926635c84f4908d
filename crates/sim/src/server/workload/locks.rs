//! Clients that compete for a lock and an election, and retry on other members with one lease.

use kontiki::{Bytes, NodeId};
use kontiki_server::{
    proto::{v3electionpb as election, v3lockpb as lock},
    simulation::Status,
};

use super::leases;
use crate::server::{
    check::Intent,
    client::{Client, is_denial},
    coverage::Covered,
};

const LOCK: &str = "queue/lock";
const ELECTION: &str = "queue/election";

/// What a client needs in order to release.
#[derive(Clone)]
pub(super) enum Held {
    Lock(Bytes),
    Leadership(election::LeaderKey),
}

pub(crate) async fn contend(client: Client) {
    while client.is_active() {
        client.change_identity(50).await;
        if let Ok(lease) =
            leases::grant(&client, client.any_member(), client.pick(&[3, 6, 12])).await
        {
            leases::keep_alive_during(&client, lease, run_session(&client, lease)).await;
            if client.percent(85) {
                drop(leases::revoke(&client, client.any_member(), lease).await);
            }
        }
        client.pause(1_000).await;
    }
}

async fn run_session(client: &Client, lease: i64) {
    let name = client.pick(&[LOCK, ELECTION]);
    let mut is_retry = false;
    while client.percent(90) {
        match acquire(client, client.any_member(), name.into(), name == ELECTION, lease).await {
            Ok(held) => {
                client.check(|model| model.on_lock_granted(name, lease));
                client.count(if is_retry { Covered::GrantAfterRetry } else { Covered::Grant });
                is_retry = false;
                hold(client, &held).await;
                if client.percent(10) {
                    return;
                }
                client.cluster.model.borrow_mut().locks.on_release(lease);
                while let Err(status) = release(client, client.any_member(), held.clone()).await {
                    back_off(client, &status).await;
                }
            }
            Err(status) => {
                is_retry = true;
                back_off(client, &status).await;
            }
        }
    }
}

async fn back_off(client: &Client, status: &Status) {
    if is_denial(status) {
        client.change_identity(30).await;
    }
    client.pause(200).await;
}

pub(super) async fn acquire(
    client: &Client,
    member: NodeId,
    name: Bytes,
    is_election: bool,
    lease: i64,
) -> Result<Held, Status> {
    let intent = Intent::Acquire(name.clone());
    if is_election {
        let request =
            election::CampaignRequest { name, lease, value: client.nonce().to_string().into() };
        Ok(Held::Leadership(client.call(member, intent, request).await?.leader.unwrap_or_default()))
    } else {
        Ok(Held::Lock(client.call(member, intent, lock::LockRequest { name, lease }).await?.key))
    }
}

async fn hold(client: &Client, held: &Held) {
    if let Held::Leadership(leader) = held
        && client.percent(50)
    {
        let request = election::ProclaimRequest {
            leader: Some(leader.clone()),
            value: client.nonce().to_string().into(),
        };
        drop(
            client.call(client.any_member(), Intent::ReadWrite(leader.key.clone()), request).await,
        );
    }
    client.pause(3_000).await;
}

pub(super) async fn release(client: &Client, member: NodeId, held: Held) -> Result<(), Status> {
    match held {
        Held::Lock(key) => client
            .call(member, Intent::Write(key.clone()), lock::UnlockRequest { key })
            .await
            .map(drop),
        Held::Leadership(leader) => {
            let intent = Intent::ReadWrite(leader.key.clone());
            client
                .call(member, intent, election::ResignRequest { leader: Some(leader) })
                .await
                .map(drop)
        }
    }
}

pub(crate) async fn observe(client: Client) {
    while client.is_active() {
        client.change_identity(10).await;
        client.timeout(client.millis(2_000, 12_000), follow_leaders(&client)).await;
        client.pause(1_000).await;
    }
}

async fn follow_leaders(client: &Client) -> Result<(), Status> {
    let request = election::LeaderRequest { name: ELECTION.into() };
    let mut call =
        client.open(client.any_member(), Intent::Read(ELECTION.into()), &request).await?;
    loop {
        let election::LeaderResponse { kv, .. } = call.receive().await?;
        client.check(|model| {
            model.check_leader(call.id, ELECTION.as_bytes(), &kv.unwrap_or_default())
        });
        client.count(Covered::Observation);
    }
}
