//! Proposes lease renewals, expirations and deadline reports.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use kontiki::{Index, Role, Status, health::Problem};
use kontiki_store::{LeaseCommand, LeaseExpiry, LeaseResponse, Outcome};

use crate::{
    api::access::audit,
    state::{
        leases::renewals::{Renewal, RenewalResult},
        machine::command,
        service::Service,
    },
    status::Failure,
};

/// How long a batch of renewals may hold back the next one. A lost or stalled proposal must not
/// keep later renewals out of the log.
const BATCH_WAIT_MAX: Duration = Duration::from_millis(100);

/// Keeps the lease clock and the keepalive streams informed of whether renewals make progress.
pub(super) async fn track_availability(service: Arc<Service>) {
    loop {
        if let Ok(status) = service.raft.status().await {
            service.renewals.set_impaired(is_impaired(&status));
            service.leases.sample(&status);
            if status.soft_state.role == Role::Leader && service.leases.needs_tick() {
                // A tick is an empty renewal.
                let (raft, tick) =
                    (Arc::clone(&service.raft), LeaseCommand::Renew { ids: Vec::new() }.encode());
                service.env.spawn(Box::pin(async move { drop(raft.propose(tick.into()).await) }));
            }
        }
        service.env.sleep(LeaseExpiry::INTERVAL).await;
    }
}

/// Whether this member is slow for a local reason, and the other members can commit without it. If
/// the cause is an election or a slow link, another endpoint may be no better.
fn is_impaired(status: &Status) -> bool {
    let Some(health) = &status.health else { return false };
    let is_local = |it: &Problem| matches!(it, Problem::DiskStalled | Problem::StateBehind);
    let own = health.member(status.identity.id);
    own.is_some_and(|own| own.problems.iter().any(is_local) && own.is_safe_to_stop)
}

/// Tells the lease clock whether this follower keeps up with the leader.
pub(super) async fn track_lag(service: Arc<Service>) {
    loop {
        let barrier = async {
            service.raft.read_barrier().await.ok()?;
            Some(Index(service.store.applied().0))
        };
        service.leases.confirm_current(barrier).await;
        service.env.sleep(LeaseExpiry::INTERVAL).await;
    }
}

/// Expires overdue leases while this member is the leader.
pub(super) async fn expire(service: Arc<Service>) {
    // The leases of the last attempt, if it failed. Retries must not flood the audit log.
    let mut unresolved = BTreeSet::new();
    loop {
        let next_check = service.env.sleep(LeaseExpiry::INTERVAL);
        // A member whose store has failed sees no renewals.
        let is_active =
            service.soft_state().role == Role::Leader && !service.readiness.has_failed();
        if let Some(command) = service.leases.expired(is_active) {
            let result = expire_in_parts(&service, &command).await;
            let ids = command.ids().filter(|id| result.is_ok() || !unresolved.contains(id));
            audit::record_expiry(&service, ids, result.as_ref().ok());
            unresolved = command.ids().filter(|_| result.is_err()).collect();
            match result {
                Ok(_) => service.telemetry.meters.leases_expired(command.ids().count()),
                Err(Failure(status)) => {
                    tracing::debug!(error = status.message(), "cannot expire leases; retrying");
                }
            }
        }
        next_check.await;
    }
}

/// Proposes an expiry, and repeats it while it deletes keys but leaves a lease. Each attempt deletes
/// only as many keys as fit in memory.
async fn expire_in_parts(service: &Service, command: &LeaseCommand) -> Result<Outcome, Failure> {
    let LeaseCommand::Expire { leases } = command else { unreachable!("{command:?} is no expiry") };
    let remains = |&(id, renewed_at): &(i64, u64)| {
        service.store.lease(id).is_some_and(|lease| lease.renewed_at == renewed_at)
    };
    loop {
        let revision = service.store.revision();
        let outcome = service.propose(command.encode()).await?;
        // No lease with keys ends during an import, whose own writes advance the revision.
        let has_progressed =
            revision < service.store.revision() && !service.restrictions.borrow().is_importing();
        if !has_progressed || !leases.iter().any(remains) {
            return Ok(outcome);
        }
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

/// Proposes queued renewals. The next batch accumulates while one is in flight, or, between
/// distant members, for a part of that time.
pub(super) async fn renew(service: Arc<Service>) {
    loop {
        let batch = service.renewals.next_batch().await;
        let mut renewing = Box::pin(renew_batch(Arc::clone(&service), batch));
        let wait = service.renewals.spacing().unwrap_or(Duration::MAX).min(BATCH_WAIT_MAX);
        if service.env.timeout(wait, &mut renewing).await.is_none() {
            service.env.spawn(renewing);
        }
    }
}

async fn renew_batch(service: Arc<Service>, batch: Vec<Renewal>) {
    let proposed_at = service.env.now();
    service.renewals.on_proposed(proposed_at);
    let result = propose_renewals(&service, &batch).await;
    let now = service.env.now();
    service.renewals.on_completed(result.is_ok().then(|| now.saturating_sub(proposed_at)), now);
    match result {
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
    let guards: BTreeSet<_> = batch.iter().map(|renewal| &renewal.guard).collect();
    let guards: Vec<_> = guards.into_iter().cloned().collect();
    service.propose_guarded(&guards, &LeaseCommand::Renew { ids }.encode()).await
}
