//! The background tasks of a server.

pub(crate) mod archive;
mod auto_compaction;
pub(crate) mod certificates;
mod leases;
mod membership;
mod memory;
mod pins;
mod repair;
mod resume;
mod root_user;
mod scrub;
pub(crate) mod space;
mod warnings;

use std::{
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use kontiki::ReadError;
use tokio::{task::JoinSet, time};

use crate::{
    ServerOptions,
    environment::BoxFuture,
    state::{alarms::CHECK_INTERVAL as ALARM_CHECK_INTERVAL, readiness, service::Service},
    storage::data_dir::PublishedIdentity,
};
use warnings::{Moment, Transition, WarningTracker};

/// The backoff before retrying a failed operation.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The interval between checks for warning conditions.
const WARNING_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Starts all background tasks.
pub(crate) fn start(
    service: &Arc<Service>,
    options: &ServerOptions,
    published: (PathBuf, PublishedIdentity),
) -> JoinSet<()> {
    let mut tasks: JoinSet<()> = essential(service, Some(published)).into_iter().collect();
    tasks.spawn(count_leaders(Arc::clone(service)));
    tasks.spawn(warn(Arc::clone(service)));
    tasks.spawn(pins::run(Arc::clone(service)));
    tasks.spawn(scrub::run(Arc::clone(service)));
    tasks.spawn(space::run(Arc::clone(service)));
    if options.memory_limit_bytes.is_none() && service.memory.is_limited() {
        tasks.spawn(memory::follow_limit(Arc::clone(service)));
    }
    if let Some(policy) = options.auto_compaction {
        tasks.spawn(auto_compaction::run(Arc::clone(service), policy));
    }
    tasks
}

/// The tasks that request handlers depend on. They also run under the simulator.
pub(crate) fn essential(
    service: &Arc<Service>,
    published: Option<(PathBuf, PublishedIdentity)>,
) -> Vec<BoxFuture<'static, ()>> {
    let mut tasks: Vec<BoxFuture<'static, ()>> = vec![
        Box::pin(become_ready(Arc::clone(service))),
        Box::pin(follow_alarms(Arc::clone(service))),
        Box::pin(repair::run(Arc::clone(service))),
        Box::pin(membership::announce(Arc::clone(service))),
        Box::pin(membership::publish(Arc::clone(service), published)),
        Box::pin(leases::renew(Arc::clone(service))),
        Box::pin(leases::track_availability(Arc::clone(service))),
        Box::pin(leases::track_lag(Arc::clone(service))),
        Box::pin(leases::expire(Arc::clone(service))),
        Box::pin(leases::report_deadlines(Arc::clone(service))),
        Box::pin(Arc::clone(&service.wakeups).dispatch(Arc::clone(&service.env))),
    ];
    if service.memory.is_limited() {
        tasks.push(Box::pin(memory::run(Arc::clone(service))));
    }
    tasks
}

/// Updates this member's alarms and announces changes.
async fn follow_alarms(service: Arc<Service>) {
    let mut disarmed = None;
    let mut was_at_quota = false;
    loop {
        service.env.sleep(ALARM_CHECK_INTERVAL).await;
        let Ok(status) = service.raft.status().await else { continue };
        if service.signals.is_disarmed.swap(false, Ordering::Relaxed) {
            disarmed = status.conflict;
        }
        // Raft learns later than a rejected write that the quota or the memory limit is reached.
        let is_full = status.is_storage_full || service.is_over_quota() || service.memory.is_full();
        let is_news = service.registry.change_own_alarms(|alarms| {
            let muted_checks = service.signals.muted_checks.load(Ordering::Relaxed);
            service.signals.muted_checks.store(muted_checks.saturating_sub(1), Ordering::Relaxed);
            alarms.no_space = is_full && muted_checks == 0;
            alarms.conflict = disarmed < status.conflict; // a later conflict raises it again
        });
        if is_news {
            let alarms = service.registry.own_alarms();
            let names = Vec::from_iter(alarms.kinds().map(|kind| kind.as_str_name())).join(",");
            let cause = alarms.no_space.then(|| service.space_shortage());
            if names.is_empty() {
                tracing::info!("local alarms cleared");
            } else {
                tracing::info!(alarms = names, cause, "local alarms changed");
            }
        }
        // The announcement also has the cause, which can change while the alarm stays.
        let is_at_quota = service.is_at_quota();
        if std::mem::replace(&mut was_at_quota, is_at_quota) != is_at_quota || is_news {
            service.signals.announce.notify_one();
        }
    }
}

/// Logs when a condition that needs operator attention starts or ends.
async fn warn(service: Arc<Service>) {
    let mut tracker = WarningTracker::new(service.settings.timing.election_timeout);
    let mut ticks = time::interval(WARNING_CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        let Ok(status) = service.raft.status().await else { continue };
        let transitions =
            tracker.observe(&Moment::from(&status), |peer| service.registry.name_of(peer));
        transitions.iter().for_each(Transition::log);
    }
}

/// How often a member that has caught up checks for the sync of its log before it serves anyway.
const LOG_SYNC_CHECKS: usize = 10;

/// Marks the member ready once it has caught up and, if it joins as a voter, was promoted.
async fn become_ready(service: Arc<Service>) {
    let had_state = service.readiness.has_state();
    loop {
        match has_caught_up(&service).await {
            Ok(true) if had_state || is_secured(&service).await => break,
            Err(ReadError::Stopped(_)) => return,
            Ok(_) | Err(_) => service.env.sleep(RETRY_INTERVAL).await,
        }
    }
    if service.readiness.has_failed() {
        return;
    }
    let (caught_up, _) = service.store.applied();
    let mut is_durable = had_state || persist_readiness(&service, caught_up).await;
    if service.registry.change_own_alarms(|alarms| alarms.corrupt = false) {
        tracing::info!("the store is repaired; clearing the CORRUPT alarm");
        service.signals.announce.notify_one();
    }
    service.readiness.set_ready();
    if 1 < service.registry.members().len() {
        // Bitnami's start script waits for this text as proof that the member was not removed.
        tracing::info!("established TCP streaming connection with remote peer");
    }
    tracing::info!("ready to serve client requests");
    while !is_durable {
        service.env.sleep(ALARM_CHECK_INTERVAL).await;
        is_durable = persist_readiness(&service, caught_up).await;
    }
}

/// Applies the root password of a new cluster, if there is one. Returns whether that is done.
async fn is_secured(service: &Service) -> bool {
    let Some(password) = &service.settings.root_password else { return true };
    let Err(failure) = root_user::create(service, password).await else { return true };
    let error = failure.0.message();
    tracing::warn!(error, "cannot enable authentication in the new cluster yet; retrying");
    service.env.sleep(service.settings.timing.election_timeout).await;
    false
}

async fn has_caught_up(service: &Service) -> Result<bool, ReadError> {
    service.raft.read_barrier().await?;
    let status = service.raft.status().await?;
    // A blocked member passes barriers by skipping entries.
    Ok(!service.readiness.is_out_of_memory()
        && !readiness::awaits_promotion(&status.membership, service.registry.me().node))
}

/// Records that the store has caught up, and returns whether that has succeeded.
async fn persist_readiness(service: &Service, caught_up: u64) -> bool {
    for _ in 0..LOG_SYNC_CHECKS {
        let (readiness, store) = (Arc::clone(&service.readiness), Arc::clone(&service.store));
        let result = service.env.run_blocking(move || readiness.persist(&store, caught_up)).await;
        let Some(Err(error)) = result else { return true };
        tracing::debug!(%error, "cannot record that the store has caught up; retrying");
        if error.kind() != std::io::ErrorKind::WouldBlock {
            break;
        }
        service.env.sleep(RETRY_INTERVAL).await;
    }
    false
}

/// Records, logs and counts leader changes.
async fn count_leaders(service: Arc<Service>) {
    let mut soft_state = service.raft.watch();
    let mut last = None;
    loop {
        let leader = soft_state.borrow_and_update().leader;
        if let Some(leader) = leader.filter(|_| leader != last) {
            service.telemetry.meters.leader_seen();
            tracing::info!(leader = service.registry.name_of(leader), "leader changed");
        }
        service.note_leader(leader.is_some());
        last = leader;
        if soft_state.changed().await.is_err() {
            return;
        }
    }
}
