//! The service `Lease`, and the clock that ends leases.
//!
//! Renewals go through the log, all that wait in one command. So every server knows when each lease was
//! renewed last, whoever leads goes on where the former leader has left off, and a client may renew
//! through any of them.

use std::{
    collections::VecDeque,
    hash::{BuildHasher, RandomState},
    sync::Arc,
};

use kontiki::{Clock as _, Role};
use kontiki_store::{LeaseCommand, LeaseExpiry, LeaseResponse, Outcome};
use tokio::{
    sync::oneshot,
    time::{self, MissedTickBehavior},
};

use crate::{
    api::access::{self, Caller},
    config::features,
    net::grpc::{self, Received, Requests, ResponseSender},
    proto::etcdserverpb as pb,
    state::{leases::Renewed, service::Service},
    status::{Failure, Refusal},
};

/// The longest TTL, in seconds, as in etcd.
const TTL_MAX: i64 = 9_000_000_000;

/// Renewals of one stream that wait for their answers.
const WAITING_MAX: usize = 4_096;

/// Ends leases for as long as this server runs, whenever it leads.
pub(crate) async fn expire(service: Arc<Service>) {
    let mut ticks = time::interval(LeaseExpiry::INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let is_leader = service.soft_state().role == Role::Leader;
        let election_timeout = service.settings.timing.election_timeout;
        let look = |expiry: &mut LeaseExpiry, now| expiry.look(now, is_leader, election_timeout);
        let Some(command) = service.leases.with_expiry(look) else { continue };
        tracing::debug!(count = command.ids().count(), "leases have ended");
        match service.propose(command.encode()).await {
            Ok(_) => service.telemetry.meters.leases_expired(command.ids().count()),
            Err(Failure(status)) => {
                let error = status.message();
                tracing::debug!(error, "leases cannot be ended now");
            }
        }
    }
}

/// Renews leases for as long as this server runs: while one command is under way, the next gathers.
pub(crate) async fn renew(service: Arc<Service>) {
    loop {
        let waiting = service.renewals.take();
        if waiting.is_empty() {
            service.renewals.asked.notified().await;
            continue;
        }
        let ids: Vec<i64> = waiting.iter().map(|(id, _)| *id).collect();
        let proposed_at = service.renewals.clock.now();
        let renewed = renew_all(&service, ids.clone()).await;
        if renewed.is_ok() {
            service.renewals.note(proposed_at, ids.into_iter());
        }
        for (at, (_, tell)) in waiting.into_iter().enumerate() {
            // A client that has gone does not mind.
            drop(tell.send(match &renewed {
                Ok((ttls, revision)) => {
                    Ok((ttls.get(at).copied().flatten().unwrap_or(0), *revision))
                }
                Err(Failure(status)) => Err(status.clone()),
            }));
        }
    }
}

async fn renew_all(service: &Service, ids: Vec<i64>) -> Result<(Vec<Option<i64>>, i64), Failure> {
    if service.registry.require(features::LEASES).is_err() {
        return Ok((Vec::new(), service.store.revision())); // there are none yet
    }
    match service.propose(LeaseCommand::Renew { ids }.encode()).await? {
        Outcome::Lease(LeaseResponse::Renewed { revision, ttls }) => Ok((ttls, revision)),
        other => unreachable!("a renewal was answered by {other:?}"),
    }
}

/// Does something to a lease. Returns the current revision.
async fn change(service: &Service, command: LeaseCommand) -> Result<i64, Failure> {
    service.wait_for_level(features::LEASES).await?;
    match service.propose(command.encode()).await? {
        Outcome::Lease(LeaseResponse::Done { revision }) => Ok(revision),
        other => unreachable!("a change of a lease was answered by {other:?}"),
    }
}

/// A lease of at least this TTL, in seconds, with this id, or one that is chosen.
pub(crate) async fn make(
    service: &Service,
    (id, ttl): (i64, i64),
) -> Result<pb::LeaseGrantResponse, Failure> {
    if TTL_MAX < ttl {
        return Err(Refusal::LeaseTtlTooLarge.into());
    }
    // A client must be able to renew it after a change of the leader.
    let least = (service.settings.timing.election_timeout * 3 / 2).as_millis().div_ceil(1_000);
    let ttl = ttl.max(i64::try_from(least).unwrap_or(TTL_MAX)).max(1);
    loop {
        let chosen = if id == 0 { random_id() } else { id };
        match change(service, LeaseCommand::Grant { id: chosen, ttl }).await {
            Err(Failure(status))
                if id == 0 && status.message() == Refusal::LeaseExists.message() => {}
            Err(failure) => return Err(failure),
            Ok(revision) => {
                let header = Some(service.header(revision));
                let error = String::new();
                return Ok(pb::LeaseGrantResponse { header, id: chosen, ttl, error });
            }
        }
    }
}

fn random_id() -> i64 {
    let random = RandomState::new().hash_one(0) >> 1;
    i64::try_from(random).unwrap_or(1).max(1)
}

/// `Lease.LeaseGrant`.
pub(crate) async fn grant(
    service: &Service,
    call: Received<pb::LeaseGrantRequest>,
) -> Result<pb::LeaseGrantResponse, Failure> {
    make(service, (call.message.id, call.message.ttl)).await
}

/// `Lease.LeaseRevoke`.
pub(crate) async fn revoke(
    service: &Service,
    call: Received<pb::LeaseRevokeRequest>,
) -> Result<pb::LeaseRevokeResponse, Failure> {
    let revision = change(service, LeaseCommand::Revoke { id: call.message.id }).await?;
    Ok(pb::LeaseRevokeResponse { header: Some(service.header(revision)) })
}

/// `Lease.LeaseTimeToLive`.
pub(crate) async fn time_to_live(
    service: &Service,
    call: Received<pb::LeaseTimeToLiveRequest>,
) -> Result<pb::LeaseTimeToLiveResponse, Failure> {
    let pb::LeaseTimeToLiveRequest { id, keys } = call.message;
    service.read_barrier().await?;
    let header = Some(service.header(service.store.revision()));
    let Some(lease) = service.store.lease(id) else {
        let ttl = -1;
        return Ok(pb::LeaseTimeToLiveResponse { header, id, ttl, ..Default::default() });
    };
    let remaining = service.leases.remaining(id).unwrap_or_default().as_secs();
    Ok(pb::LeaseTimeToLiveResponse {
        header,
        id,
        ttl: i64::try_from(remaining).unwrap_or(lease.ttl),
        granted_ttl: lease.ttl,
        keys: if keys { service.store.lease_keys(id) } else { Vec::new() },
    })
}

/// `Lease.LeaseLeases`.
pub(crate) async fn leases(
    service: &Service,
    _: Received<pb::LeaseLeasesRequest>,
) -> Result<pb::LeaseLeasesResponse, Failure> {
    service.read_barrier().await?;
    let header = Some(service.header(service.store.revision()));
    let mut leases: Vec<_> =
        service.store.leases().iter().map(|lease| pb::LeaseStatus { id: lease.id }).collect();
    leases.sort_by_key(|lease| lease.id);
    Ok(pb::LeaseLeasesResponse { header, leases })
}

/// `Lease.LeaseKeepAlive`: one answer to each request, in their order.
pub(crate) async fn keep_alive(
    service: Arc<Service>,
    caller: Caller,
    mut requests: Requests<pb::LeaseKeepAliveRequest>,
    answers: ResponseSender,
) {
    let mut waiting: VecDeque<(i64, oneshot::Receiver<Renewed>)> = VecDeque::new();
    let mut has_requests = true;
    let end = loop {
        if !has_requests && waiting.is_empty() {
            return;
        }
        tokio::select! {
            biased;
            () = service.shutdown.wait() => break Refusal::Stopped.into(),
            () = answers.closed() => return,
            request = requests.next(), if has_requests && waiting.len() < WAITING_MAX => match request {
                Ok(Some(request)) => {
                    if let Err(failure) = access::check(&service, &caller, &request).await {
                        break failure;
                    }
                    waiting.push_back((request.id, service.renewals.renew(&service, request.id)));
                }
                Ok(None) => has_requests = false,
                Err(failure) => break failure,
            },
            renewed = first(&mut waiting), if !waiting.is_empty() => {
                let Some((id, _)) = waiting.pop_front() else { continue };
                let (ttl, revision) = match renewed {
                    Ok(Ok(renewed)) => renewed,
                    Ok(Err(status)) => break status.into(),
                    Err(_) => break Refusal::Stopped.into(),
                };
                if 0 < ttl {
                    service.telemetry.meters.lease_renewed();
                }
                let header = Some(service.header(revision));
                let answer = pb::LeaseKeepAliveResponse { header, id, ttl };
                let frame = match grpc::encode_answer(&answer) {
                    Ok(frame) => frame,
                    Err(status) => break status.into(),
                };
                if answers.send(Ok(frame)).await.is_err() {
                    return;
                }
            }
        }
    };
    drop(answers.send(Err(end.0)).await);
}

async fn first(
    waiting: &mut VecDeque<(i64, oneshot::Receiver<Renewed>)>,
) -> Result<Renewed, oneshot::error::RecvError> {
    match waiting.front_mut() {
        Some((_, renewed)) => renewed.await,
        None => std::future::pending().await,
    }
}
