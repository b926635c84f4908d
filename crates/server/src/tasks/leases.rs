//! Proposes lease renewals, expirations and deadline reports.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use kontiki::{Role, SoftState, Status};
use kontiki_store::{LeaseCommand, LeaseExpiry, LeaseResponse, Outcome};

use crate::{
    config::features,
    state::{
        command,
        renewals::{Renewal, RenewalResult},
        service::Service,
    },
    status::Failure,
};

/// How long a batch of renewals may hold back the next one. A lost or stalled proposal must not
/// keep later renewals out of the log.
const BATCH_WAIT_MAX: Duration = Duration::from_millis(100);

/// Keeps the lease clock informed of whether the cluster makes progress.
///
/// A leader may be elected and never commit. It counts only once an applied entry or a read barrier
/// has confirmed it.
pub(super) async fn track_availability(service: Arc<Service>) {
    let timeout = service.settings.timing.election_timeout;
    let mut confirmed: Option<(SoftState, Duration)> = None;
    let mut applied = None;
    loop {
        if let Ok(status) = service.raft.status().await {
            let (state, now) = (status.soft_state, service.env.now());
            let has_applied = applied
                .replace(status.applied_index)
                .is_some_and(|before| before < status.applied_index);
            confirmed = confirmed.filter(|&(known, at)| {
                known == state && (notices_leader_loss(&status, timeout) || now < at + timeout)
            });
            let passes_barrier = || async {
                matches!(
                    service.env.timeout(timeout, service.raft.read_barrier()).await,
                    Some(Ok(_))
                )
            };
            if state.leader.is_some()
                && (has_applied || (confirmed.is_none() && passes_barrier().await))
            {
                confirmed = Some((state, now));
            }
            service.leases.sample(&status, confirmed.is_some());
        }
        service.env.sleep(LeaseExpiry::INTERVAL).await;
    }
}

/// A follower forgets a silent leader only by campaigning. One that cannot campaign, such as a
/// learner, keeps reporting that leader throughout an outage.
fn notices_leader_loss(status: &Status, election_timeout: Duration) -> bool {
    let is_stalled =
        status.oldest_write.is_some_and(|since| since + election_timeout <= status.now);
    let can_campaign = status.membership.voters().any(|id| id == status.identity.id)
        && status.damaged.is_none()
        && !is_stalled;
    can_campaign || status.soft_state.role == Role::Leader
}

/// Expires overdue leases while this member is the leader.
pub(super) async fn expire(service: Arc<Service>) {
    loop {
        let next_check = service.env.sleep(LeaseExpiry::INTERVAL);
        if let Some(command) = service.leases.expired(service.soft_state().role == Role::Leader) {
            match service.propose(command.encode()).await {
                Ok(_) => service.telemetry.meters.leases_expired(command.ids().count()),
                Err(Failure(status)) => {
                    tracing::debug!(error = status.message(), "cannot expire leases; retrying");
                }
            }
        }
        next_check.await;
    }
}

/// Answers requests for lease deadlines while this member is the leader.
pub(super) async fn report_deadlines(service: Arc<Service>) {
    loop {
        let reports = service.leases.next_reports().await;
        if service.soft_state().role != Role::Leader {
            continue;
        }
        for report in reports {
            let (raft, command) = (Arc::clone(&service.raft), command::lease_deadline(&report));
            // Without a report, the requester falls back to its own deadline.
            service.env.spawn(Box::pin(async move { drop(raft.propose(command.into()).await) }));
        }
    }
}

/// Proposes queued renewals. The next batch accumulates while one is in flight.
pub(super) async fn renew(service: Arc<Service>) {
    loop {
        let batch = service.renewals.next_batch().await;
        let mut renewing = Box::pin(renew_batch(Arc::clone(&service), batch));
        if service.env.timeout(BATCH_WAIT_MAX, &mut renewing).await.is_none() {
            service.env.spawn(renewing);
        }
    }
}

async fn renew_batch(service: Arc<Service>, batch: Vec<Renewal>) {
    let proposed_at = service.env.now();
    match propose_renewals(&service, &batch).await {
        Ok(Some(Outcome::Lease(LeaseResponse::Renewed { revision, ttls }))) => {
            let renewed = batch.iter().zip(&ttls).filter(|(_, ttl)| ttl.is_some());
            service.renewals.record(proposed_at, renewed.map(|(renewal, _)| renewal.id));
            for (renewal, ttl) in batch.into_iter().zip(ttls) {
                renewal.finish(RenewalResult::Renewed { ttl: ttl.unwrap_or(0), revision });
            }
        }
        Ok(Some(other)) => unreachable!("a renewal returned {other:?}"),
        // One failed guard rejects the whole command. Retry the renewals that are still authorized.
        Ok(None) => {
            let auth = service.auth.state();
            for renewal in batch {
                if auth.allows(&service.store, &renewal.guard) {
                    service.renewals.push(renewal);
                } else {
                    renewal.finish(RenewalResult::Stale);
                }
            }
        }
        Err(Failure(status)) => {
            for renewal in batch {
                renewal.finish(RenewalResult::Failed(status.clone()));
            }
        }
    }
}

async fn propose_renewals(
    service: &Service,
    batch: &[Renewal],
) -> Result<Option<Outcome>, Failure> {
    let ids: Vec<i64> = batch.iter().map(|renewal| renewal.id).collect();
    if !service.registry.has_level(features::LEASES) {
        // Report a lease as missing only on current state: its client would give it up.
        service.read_barrier().await?;
        if !service.auth.is_enabled() && ids.iter().all(|id| service.store.lease(*id).is_none()) {
            let (revision, ttls) = (service.store.revision(), vec![None; ids.len()]);
            return Ok(Some(Outcome::Lease(LeaseResponse::Renewed { revision, ttls })));
        }
        service.wait_for_level(features::LEASES).await?;
    }
    let guards: BTreeSet<_> = batch.iter().map(|renewal| &renewal.guard).collect();
    let guards: Vec<_> = guards.into_iter().cloned().collect();
    service.propose_guarded(&guards, &LeaseCommand::Renew { ids }.encode()).await
}
