//! The service `Lease`, and the clock that ends leases.
//!
//! Renewals go through the log, all that wait in one command. So every server knows when each lease was
//! renewed last, whoever leads goes on where the former leader has left off, and a client may renew
//! through any of them.

use std::{
    collections::{BTreeMap, VecDeque},
    hash::{BuildHasher, RandomState},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use kontiki::{Clock as _, MonotonicClock, Role, Timestamp};
use kontiki_store::{LeaseCommand, LeaseExpiry, LeaseResponse, Outcome, RENEWAL_SLACK, Store};
use tokio::{
    sync::{Notify, oneshot},
    time::{self, Instant, MissedTickBehavior},
};
use tonic::Status;

use crate::{
    api::kv,
    config::features,
    net::grpc::{self, Answers, Received, Requests},
    proto::etcdserverpb as pb,
    state::{
        auth::{self, Caller},
        service::Service,
    },
    status::{Failure, Refusal},
};

/// The longest TTL, in seconds, as in etcd.
const TTL_MAX: i64 = 9_000_000_000;

/// How often it is asked whether all members know leases.
const LEVEL_INTERVAL: Duration = Duration::from_millis(10);

/// Leases that are renewed with one command.
const RENEWED_MAX: usize = 4_096;

/// Renewals of one stream that wait for their answers.
const WAITING_MAX: usize = 4_096;

/// When leases end, by the clock of this server.
#[derive(Debug)]
pub(crate) struct LeaseClock {
    clock: MonotonicClock,
    expiry: Mutex<LeaseExpiry>,
}

impl LeaseClock {
    pub(crate) fn new(store: &Store) -> Self {
        let clock = Self { clock: MonotonicClock::new(), expiry: Mutex::default() };
        clock.follow_all(store);
        clock
    }

    /// Commands have changed these leases.
    pub(crate) fn follow(&self, store: &Store, ids: Vec<i64>) {
        if !ids.is_empty() {
            self.with_expiry(|expiry, now| expiry.follow(now, store, ids));
        }
    }

    /// The store holds another state.
    pub(crate) fn follow_all(&self, store: &Store) {
        self.with_expiry(|expiry, now| expiry.follow_all(now, store));
    }

    fn remaining(&self, id: i64) -> Option<Duration> {
        self.with_expiry(|expiry, now| expiry.remaining(now, id))
    }

    fn with_expiry<T>(&self, act: impl FnOnce(&mut LeaseExpiry, Duration) -> T) -> T {
        let now = self.clock.now() - Timestamp(0);
        act(&mut self.expiry.lock().unwrap_or_else(PoisonError::into_inner), now)
    }
}

/// Ends leases for as long as this server runs, whenever it leads.
pub(crate) async fn expire(service: Arc<Service>) {
    let mut ticks = time::interval(LeaseExpiry::INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let is_leader = service.soft_state().role == Role::Leader;
        let election_timeout = service.limits.election_timeout;
        let look = |expiry: &mut LeaseExpiry, now| expiry.look(now, is_leader, election_timeout);
        let Some(command) = service.leases.with_expiry(look) else { continue };
        tracing::debug!(count = command.ids().count(), "leases have ended");
        match kv::propose(&service, command.encode()).await {
            Ok(_) => service.meters.leases_expired(command.ids().count()),
            Err(Failure(status)) => {
                let error = status.message();
                tracing::debug!(error, "leases cannot be ended now");
            }
        }
    }
}

/// How long a lease lives on, in seconds, and the revision when that was said. 0: there is none.
type Renewed = Result<(i64, i64), Status>;

/// Renewals that wait to go into one command.
#[derive(Debug)]
pub(crate) struct Renewals {
    waiting: Mutex<VecDeque<(i64, oneshot::Sender<Renewed>)>>,
    asked: Notify,
    /// When commands were proposed that have renewed leases, as far as it was lately.
    proposed: Mutex<BTreeMap<i64, Timestamp>>,
    clock: MonotonicClock,
}

impl Renewals {
    pub(crate) fn new() -> Self {
        Self {
            waiting: Mutex::default(),
            asked: Notify::new(),
            proposed: Mutex::default(),
            clock: MonotonicClock::new(),
        }
    }

    fn renew(&self, service: &Arc<Service>, id: i64) -> oneshot::Receiver<Renewed> {
        let (tell, renewed) = oneshot::channel();
        if self.proposed().get(&id).is_some_and(|&at| self.is_recent(at)) {
            let service = Arc::clone(service);
            tokio::spawn(async move { drop(tell.send(confirm(&service, id).await)) });
            return renewed;
        }
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner).push_back((id, tell));
        self.asked.notify_one();
        renewed
    }

    fn take(&self) -> Vec<(i64, oneshot::Sender<Renewed>)> {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        let count = waiting.len().min(RENEWED_MAX);
        waiting.drain(..count).collect()
    }

    /// Leases were renewed by a command that was proposed then.
    fn note(&self, at: Timestamp, ids: impl Iterator<Item = i64>) {
        let mut proposed = self.proposed();
        proposed.retain(|_, at| self.is_recent(*at));
        proposed.extend(ids.map(|id| (id, at)));
    }

    fn is_recent(&self, at: Timestamp) -> bool {
        self.clock.now() - at < RENEWAL_SLACK
    }

    fn proposed(&self) -> std::sync::MutexGuard<'_, BTreeMap<i64, Timestamp>> {
        self.proposed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Renews a lease that was renewed a moment ago: it need only be there still.
async fn confirm(service: &Service, id: i64) -> Renewed {
    service.read_barrier().await.map_err(|Failure(status)| status)?;
    let ttl = service.store.lease(id).map_or(0, |lease| lease.ttl);
    Ok((ttl, service.store.revision()))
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
    if service.roster.require(features::LEASES).is_err() {
        return Ok((Vec::new(), service.store.revision())); // there are none yet
    }
    match kv::propose(service, LeaseCommand::Renew { ids }.encode()).await? {
        Outcome::Lease(LeaseResponse::Renewed { revision, ttls }) => Ok((ttls, revision)),
        other => unreachable!("a renewal was answered by {other:?}"),
    }
}

/// Refuses what needs a feature level while there are members that do not know it. Right after a start
/// it takes a moment until all have said what they know.
pub(crate) async fn until_known(service: &Service, level: u64) -> Result<(), Failure> {
    let patience = Instant::now() + 2 * service.limits.election_timeout;
    loop {
        match service.roster.require(level) {
            Err(_) if Instant::now() < patience => time::sleep(LEVEL_INTERVAL).await,
            known => return known,
        }
    }
}

/// Does something to a lease. Returns the current revision.
async fn change(service: &Service, command: LeaseCommand) -> Result<i64, Failure> {
    until_known(service, features::LEASES).await?;
    match kv::propose(service, command.encode()).await? {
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
    let least = (service.limits.election_timeout * 3 / 2).as_millis().div_ceil(1_000);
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
    answers: Answers,
) {
    let mut is_stopping = service.health.is_stopping();
    let mut waiting: VecDeque<(i64, oneshot::Receiver<Renewed>)> = VecDeque::new();
    let mut has_requests = true;
    let end = loop {
        if !has_requests && waiting.is_empty() {
            return;
        }
        tokio::select! {
            biased;
            () = crate::api::watch::stopped(&mut is_stopping) => break Refusal::Stopped.into(),
            () = answers.closed() => return,
            request = requests.next(), if has_requests && waiting.len() < WAITING_MAX => match request {
                Ok(Some(request)) => {
                    if let Err(failure) = auth::check(&service, &caller, &request).await {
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
                    service.meters.lease_renewed();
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
