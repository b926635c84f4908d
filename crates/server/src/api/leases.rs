//! The `Lease` service.
//!
//! A member that the cluster cannot commit without, or that waits for an election or a slow link,
//! ends its keepalive streams only at the request timeout. The renewal may still take effect.

use std::{collections::VecDeque, pin::pin, sync::Arc, time::Duration};

use kontiki::{Index, Role};
use kontiki_store::{LeaseCommand, LeaseResponse, Outcome};
use tokio::sync::oneshot;

use crate::{
    api::access::{self, Admitted, Caller, Permit},
    memory::clients::{Charge, Purpose, Share},
    net::grpc::{self, Requests, ResponseSender},
    proto::etcdserverpb as pb,
    state::{
        leases::{
            LeaseDeadline,
            renewals::{Renewal, RenewalResult},
        },
        machine::command,
        service::Service,
    },
    status::{self, Failure, Refusal},
};

/// The longest TTL, in seconds, as in etcd.
const TTL_MAX: i64 = 9_000_000_000;

/// The maximum number of in-flight renewals per stream.
const WAITING_MAX: usize = 4_096;

/// This many renewals in flight are part of the charge for the stream.
const WAITING_INCLUDED: usize = 16;

/// The memory of a renewal in flight.
const RENEWAL_BYTES: usize = 512;

/// The memory of a lease or a key while it is listed and encoded, without the key's name.
const LISTED_BYTES: usize = 56;

/// A smaller listing is part of the charge for the request.
const LISTING_INCLUDED_BYTES: usize = 4 << 10;

/// A stalled member ends a keepalive stream after this fraction of the lease's TTL. Clients renew
/// after a third of it, which leaves them time to try other members.
const STALL_TTL_DIVISOR: u32 = 5;

/// Replicates a lease command and returns the current revision.
async fn change(service: &Service, permit: &Permit, command: LeaseCommand) -> Result<i64, Failure> {
    match permit.propose(service, &command.encode()).await? {
        Outcome::Lease(LeaseResponse::Done { revision }) => Ok(revision),
        other => unreachable!("unexpected response to a lease command: {other:?}"),
    }
}

/// Grants a lease of at least `ttl` seconds. If `id` is 0, a random ID is chosen.
pub(crate) async fn create(
    service: &Service,
    permit: &Permit,
    id: i64,
    ttl: i64,
) -> Result<pb::LeaseGrantResponse, Failure> {
    if TTL_MAX < ttl {
        return Err(Refusal::LeaseTtlTooLarge.into());
    }
    // The TTL must be long enough for the client to renew after a leader change.
    let least = (service.settings.timing.election_timeout * 3 / 2).as_millis().div_ceil(1_000);
    let ttl = ttl.max(i64::try_from(least).unwrap_or(TTL_MAX)).max(1);
    loop {
        let chosen = if id == 0 { random_id(service) } else { id };
        match change(service, permit, LeaseCommand::Grant { id: chosen, ttl }).await {
            Err(Failure(status))
                if id == 0 && status.message() == Refusal::LeaseExists.message() => {}
            Err(failure) => return Err(failure),
            Ok(revision) => {
                permit.note_lease(chosen);
                let header = Some(service.header(revision));
                let error = String::new();
                return Ok(pb::LeaseGrantResponse { header, id: chosen, ttl, error });
            }
        }
    }
}

fn random_id(service: &Service) -> i64 {
    (i64::from_le_bytes(service.env.random()) & i64::MAX).max(1)
}

/// `Lease.LeaseGrant`.
pub(crate) async fn grant(
    service: &Service,
    call: Admitted<pb::LeaseGrantRequest>,
) -> Result<pb::LeaseGrantResponse, Failure> {
    create(service, &call.permit, call.message.id, call.message.ttl).await
}

/// `Lease.LeaseRevoke`.
pub(crate) async fn revoke(
    service: &Service,
    call: Admitted<pb::LeaseRevokeRequest>,
) -> Result<pb::LeaseRevokeResponse, Failure> {
    let revision =
        change(service, &call.permit, LeaseCommand::Revoke { id: call.message.id }).await?;
    Ok(pb::LeaseRevokeResponse { header: Some(service.header(revision)) })
}

/// `Lease.LeaseTimeToLive`.
pub(crate) async fn time_to_live(
    service: &Service,
    call: Admitted<pb::LeaseTimeToLiveRequest>,
) -> Result<pb::LeaseTimeToLiveResponse, Failure> {
    let pb::LeaseTimeToLiveRequest { id, keys } = call.message;
    confirm_deadline(service, id).await;
    let (count, name_bytes) = if keys { service.store.lease_key_sizes(id) } else { (0, 0) };
    let _charge = charge_listing(&call.share, count * LISTED_BYTES + name_bytes).await?;
    let header = Some(service.header(service.store.revision()));
    let Some(lease) = service.store.lease(id) else {
        let ttl = -1;
        return Ok(pb::LeaseTimeToLiveResponse { header, id, ttl, ..Default::default() });
    };
    let remaining = service.leases.remaining(id).map_or(u64::MAX, |remaining| remaining.as_secs());
    let keys = if keys { service.store.lease_keys(id) } else { Vec::new() };
    call.permit.note_listed(&keys);
    Ok(pb::LeaseTimeToLiveResponse {
        header,
        id,
        ttl: i64::try_from(remaining).unwrap_or(lease.ttl),
        granted_ttl: lease.ttl,
        keys,
    })
}

/// Waits until a listing fits. Its response is encoded and charged before another request can run.
async fn charge_listing(share: &Share, bytes: usize) -> Result<Option<Charge>, Refusal> {
    if bytes <= LISTING_INCLUDED_BYTES { Ok(None) } else { share.take(bytes).await.map(Some) }
}

/// Asks the leader for a lease's deadline if this member's may be too late. Call it after a read
/// barrier.
async fn confirm_deadline(service: &Service, id: i64) {
    service.leases.on_caught_up(Index(service.store.applied().0));
    if service.leases.is_accurate(id) || service.soft_state().role == Role::Leader {
        return;
    }
    let ask = async {
        let request = command::lease_deadline(&LeaseDeadline::request(id));
        if service.raft.propose(request.into()).await.is_ok() {
            service.leases.wait_until_accurate(id).await;
        }
    };
    service.env.timeout(service.settings.timing.election_timeout, ask).await;
}

/// `Lease.LeaseLeases`.
pub(crate) async fn leases(
    service: &Service,
    call: Admitted<pb::LeaseLeasesRequest>,
) -> Result<pb::LeaseLeasesResponse, Failure> {
    let _charge = charge_listing(&call.share, service.store.lease_count() * LISTED_BYTES).await?;
    let header = Some(service.header(service.store.revision()));
    let mut leases: Vec<_> =
        service.store.leases().iter().map(|lease| pb::LeaseStatus { id: lease.id }).collect();
    leases.sort_by_key(|lease| lease.id);
    Ok(pb::LeaseLeasesResponse { header, leases })
}

/// `Lease.LeaseKeepAlive`: sends one response for each request, in order.
pub(crate) async fn keep_alive(
    service: Arc<Service>,
    caller: Caller,
    requests: Requests<pb::LeaseKeepAliveRequest>,
    responses: ResponseSender,
) {
    if let Err(Failure(status)) = serve_renewals(&service, &caller, requests, &responses).await {
        drop(responses.send(Err(status)).await);
    }
}

async fn serve_renewals(
    service: &Arc<Service>,
    caller: &Caller,
    mut requests: Requests<pb::LeaseKeepAliveRequest>,
    responses: &ResponseSender,
) -> Result<(), Failure> {
    let mut shutdown = pin!(service.shutdown.wait());
    let mut waiting = VecDeque::new();
    let mut has_requests = true;
    let mut memory = requests.share().charge_used(Purpose::Large, 0);
    while has_requests || !waiting.is_empty() {
        if waiting.is_empty() {
            waiting.shrink_to(WAITING_INCLUDED);
        }
        // Without memory, the stream continues with fewer renewals in flight.
        let bytes = (waiting.len() + 1).saturating_sub(WAITING_INCLUDED) * RENEWAL_BYTES;
        let has_room = waiting.len() < WAITING_MAX && memory.try_resize(bytes);
        tokio::select! {
            biased;
            () = &mut shutdown => return Err(Refusal::Stopped.into()),
            () = responses.closed() => break,
            request = requests.next(), if has_requests && has_room => {
                match request? {
                    Some(request) => waiting.push_back(renew(service, caller, request.id).await?),
                    None => has_requests = false,
                }
            }
            Some((id, result)) = next_result(service, &mut waiting) => match result {
                RenewalResult::Renewed { ttl, revision } => {
                    if 0 < ttl {
                        service.telemetry.meters.lease_renewed();
                    }
                    let header = Some(service.header(revision));
                    let response = pb::LeaseKeepAliveResponse { header, id, ttl };
                    drop(responses.send(Ok(grpc::encode_response(&response)?)).await);
                }
                RenewalResult::Stale => waiting.push_front(renew(service, caller, id).await?),
                RenewalResult::Failed(status) => return Err(status.into()),
            },
        }
    }
    Ok(())
}

/// A renewal in flight.
struct Waiting {
    id: i64,
    arrived_at: Duration,
    result: oneshot::Receiver<RenewalResult>,
}

/// Authorizes and starts a renewal.
async fn renew(service: &Arc<Service>, caller: &Caller, id: i64) -> Result<Waiting, Failure> {
    let arrived_at = service.env.now();
    let request = pb::LeaseKeepAliveRequest { id };
    let guard = tokio::select! {
        biased;
        permit = access::admit(service, caller, &request) => permit?.guard(service)?,
        () = stalled(service, id, arrived_at) => return Err(status::cannot_renew().into()),
    };
    let (reply, result) = oneshot::channel();
    let renewal = Renewal { id, guard, reply };
    if service.renewals.is_recent(id, service.env.now()) {
        service.env.spawn(Box::pin(confirm_renewal(Arc::clone(service), renewal)));
    } else {
        service.renewals.push(renewal);
    }
    Ok(Waiting { id, arrived_at, result })
}

/// Completes when the client of a waiting renewal should move to another member.
async fn stalled(service: &Service, id: i64, arrived_at: Duration) {
    let timeout = || {
        let ttl = service.store.lease(id).map_or(0, |lease| lease.ttl.unsigned_abs());
        let least = 2 * service.settings.timing.election_timeout;
        least.max(Duration::from_secs(ttl) / STALL_TTL_DIVISOR)
    };
    service.renewals.stalled(&service.env, arrived_at, timeout).await;
}

/// Completes a renewal that the previous one covers: the lease only has to exist.
async fn confirm_renewal(service: Arc<Service>, renewal: Renewal) {
    let result = match service.read_barrier().await {
        Err(Failure(status)) => RenewalResult::Failed(status),
        Ok(()) if !service.auth.state().allows(&service.store, &renewal.guard) => {
            RenewalResult::Stale
        }
        Ok(()) => RenewalResult::Renewed {
            ttl: service.store.lease(renewal.id).map_or(0, |lease| lease.ttl),
            revision: service.store.revision(),
        },
    };
    renewal.finish(result);
}

/// Waits for the oldest renewal and removes it. Cancel safe.
async fn next_result(
    service: &Service,
    waiting: &mut VecDeque<Waiting>,
) -> Option<(i64, RenewalResult)> {
    let stopped = |_| RenewalResult::Failed(Failure::from(Refusal::Stopped).0);
    let Waiting { id, arrived_at, result } = waiting.front_mut()?;
    let result = tokio::select! {
        biased;
        result = result => result.unwrap_or_else(stopped),
        () = stalled(service, *id, *arrived_at) => RenewalResult::Failed(status::cannot_renew()),
    };
    Some((waiting.pop_front()?.id, result))
}
