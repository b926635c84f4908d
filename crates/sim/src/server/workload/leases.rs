//! Clients that renew leases for a while, and then revoke or abandon them.

use std::{collections::VecDeque, time::Duration};

use kontiki::{Index, NodeId};
use kontiki_server::{proto::etcdserverpb as pb, simulation::Status};
use kontiki_store::RENEWAL_SLACK;

use super::kv;
use crate::server::{
    check::{Intent, Principal},
    client::{Client, is_denial},
    cluster::Phase,
    coverage::Covered,
    executor::RpcId,
};

const TTLS: [i64; 5] = [2, 4, 8, 14, 20];

/// The longest TTL, the one TTL that elections can add, and a margin for slow clocks and a new
/// leader's grace period.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(46);

/// Longer than the time within which the server may merge or batch two renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(1_200);

pub(crate) async fn hold_leases(client: Client) {
    while client.is_active() {
        client.change_identity(60).await;
        if let Ok(lease) = grant(&client, client.any_member(), client.pick(&TTLS)).await {
            let work = async {
                drop(kv::put(&client, client.any_member(), kv::random_key(&client), lease).await);
                for _ in 0..client.below(10) {
                    client.pause(4_000).await;
                    drop(time_to_live(&client, client.any_member(), lease).await);
                }
            };
            keep_alive_during(&client, lease, work).await;
            if client.percent(30) {
                drop(revoke(&client, client.any_member(), lease).await);
            }
        }
        client.pause(1_000).await;
    }
}

pub(super) async fn grant(client: &Client, member: NodeId, ttl: i64) -> Result<i64, Status> {
    let sent_at = client.now();
    let id = client.call(member, Intent::Use, pb::LeaseGrantRequest { ttl, id: 0 }).await?.id;
    client.check(|model| model.leases.on_acknowledged(id, sent_at));
    Ok(id)
}

pub(super) async fn revoke(client: &Client, member: NodeId, id: i64) -> Result<(), Status> {
    client.call(member, Intent::Use, pb::LeaseRevokeRequest { id }).await.map(drop)
}

pub(super) async fn time_to_live(client: &Client, member: NodeId, id: i64) -> Result<(), Status> {
    let promised_until = client.model().leases.promised_until(id);
    let ttl =
        client.call(member, Intent::Use, pb::LeaseTimeToLiveRequest { id, keys: false }).await?.ttl;
    let promised = promised_until.saturating_sub(client.now() + RENEWAL_SLACK);
    // The TTL is rounded down, and a member with a slow clock may have adopted it from a fast one.
    let is_plausible =
        u64::try_from(ttl).is_ok_and(|ttl| promised * 9 / 10 <= Duration::from_secs(ttl + 1));
    if !is_plausible && client.model().current().leases.contains(&id) {
        client.fail(format!(
            "TTL too short: {member} reports {ttl} s for lease {id}; expected {promised:?}"
        ));
    }
    Ok(())
}

/// Renews a lease until `work` is done, the lease is lost or the workload ends.
pub(super) async fn keep_alive_during(client: &Client, lease: i64, work: impl Future<Output = ()>) {
    let renew = async {
        while client.is_active()
            && let Err(status) = renew_on(client, client.any_member(), lease).await
        {
            if is_denial(&status) {
                client.change_identity(30).await;
            }
            client.pause(2_000).await;
        }
    };
    tokio::select! {
        biased;
        () = renew => {}
        () = work => {}
    }
}

/// Renews on one stream. Like etcd's client, it does not wait for the previous response.
async fn renew_on(client: &Client, member: NodeId, id: i64) -> Result<(), Status> {
    let request = pb::LeaseKeepAliveRequest { id };
    let mut call = client.open(member, Intent::Use, &request).await?;
    let opened_at = client.now();
    let unanswered_max = client.pick(&[1, 3, 6]);
    let mut unanswered = VecDeque::new();
    while client.is_active() {
        let sent_at = client.now();
        unanswered.push_back((sent_at, client.model().committed()));
        let remaining = || (sent_at + RENEWAL_INTERVAL).saturating_sub(client.now());
        while let Some(response) = client.timeout(remaining(), call.receive()).await {
            let pb::LeaseKeepAliveResponse { ttl, .. } = response?;
            let (sent_at, committed) = unanswered.pop_front().expect("one response per renewal");
            check_renewal(client, call.id, id, ttl, sent_at, committed);
            if ttl == 0 {
                return Ok(());
            }
        }
        if !unanswered.is_empty() {
            check_proposed(client, call.id, opened_at, sent_at);
        }
        if unanswered_max <= unanswered.len() {
            return Err(Status::deadline_exceeded("timed out"));
        }
        call.send(&request);
    }
    Ok(())
}

fn check_renewal(
    client: &Client,
    rpc: RpcId,
    lease: i64,
    ttl: i64,
    sent_at: Duration,
    committed: Index,
) {
    client.check(|model| {
        model.check_authorized(rpc, committed)?;
        if 0 < ttl {
            model.coverage.count(Covered::Renewal);
            model.leases.on_acknowledged(lease, sent_at)
        } else if model.current().leases.contains(&lease) {
            Err(model.violation(rpc, "a live lease was reported as expired"))
        } else {
            Ok(())
        }
    });
}

/// A renewal that reaches a member on time must be proposed, even if earlier ones are stuck.
fn check_proposed(client: &Client, rpc: RpcId, opened_at: Duration, sent_at: Duration) {
    let (model, members) = (client.model(), client.cluster.members.borrow());
    let record = &model.rpcs[rpc];
    // Other users may have to wait for a read barrier to be authorized.
    if record.principal == Principal::Root
        && let Some(member) = members.get(&record.member)
        && member.responsive_since.is_some_and(|since| since <= opened_at)
        && member.background_proposal_at + RENEWAL_SLACK * 11 / 10 < sent_at
    {
        client.fail(model.violation(rpc, "a member delayed a lease renewal"));
    }
}

/// Writes to every member whenever the log is idle, so that a long gap in it proves an outage.
pub(crate) async fn detect_outages(client: Client) {
    const INTERVAL: Duration = Duration::from_millis(500);
    let request = pb::DeleteRangeRequest { key: "absent".into(), ..Default::default() };
    let mut in_flight = VecDeque::new();
    client.cluster.model.borrow_mut().leases.detects_outages = true;
    while client.cluster.phase.get() != Phase::Recovered {
        client.sleep(INTERVAL).await;
        if client.now() < client.model().leases.last_commit + INTERVAL {
            continue;
        }
        for member in client.running_members() {
            in_flight.push_front(
                client.open(member, Intent::Write(request.key.clone()), &request).await,
            );
        }
        in_flight.truncate(64);
    }
    client.cluster.model.borrow_mut().leases.detects_outages = false;
}

/// Checks that the leases that the workload has abandoned expire.
pub(crate) async fn await_expiry(client: Client) {
    let abandoned = client.model().current().leases.clone();
    let deadline = client.now() + EXPIRY_TIMEOUT;
    while !client.model().current().leases.is_disjoint(&abandoned) {
        if deadline < client.now() {
            return client
                .fail(format!("an abandoned lease did not expire within {EXPIRY_TIMEOUT:?}"));
        }
        client.sleep(Duration::from_millis(500)).await;
    }
}
