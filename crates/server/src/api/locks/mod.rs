//! The services `Lock` and `Election`: etcd's recipes, carried out by the server.
//!
//! Whoever wants a lock or an office puts a key of his own below its name, bound to his lease, and waits
//! until those that were there before are gone. The keys are those of etcd's client libraries, so both
//! queue up with each other:
//!
//! ```text
//!   name/694d8b1e   created at 7, holds it
//!   name/32a1c0ff   created at 9, waits for the one above
//! ```

mod changes;

use std::sync::Arc;

use bytes::Bytes;
use kontiki_store::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, KeyValue, PutRequest, RangeRequest,
    Request, RequestOp, Response, ResponseOp, SortOrder, SortTarget, TxnRequest, TxnResponse,
};
use tonic::Status;

use crate::{
    api::{
        access::{self, Caller},
        kv, leases, to_wire,
    },
    net::grpc::{self, Received, Requests, ResponseSender},
    proto::{v3electionpb as election, v3lockpb as pb},
    state::service::Service,
    status::{Failure, Refusal},
};
use changes::{Change, Changes};

/// The lease of a lock that is asked for without one, in seconds, as in etcd. Nobody renews it.
const LEASE_TTL: i64 = 60;

/// A place in the queue below a name.
struct Place {
    key: Bytes,
    created: i64,
    lease: i64,
    /// The value, if the key was there already.
    found: Option<Bytes>,
}

/// Gives a place back if whoever waits for his turn goes away before.
struct Waiting {
    service: Arc<Service>,
    key: Option<Bytes>,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let Some(key) = self.key.take() else { return };
        let service = Arc::clone(&self.service);
        tokio::spawn(async move {
            if delete(&service, key).await.is_err() {
                tracing::debug!("a place in a queue ends with its lease");
            }
        });
    }
}

/// All keys below a name, as a key and its range end.
pub(crate) fn below(name: &[u8]) -> (Bytes, Bytes) {
    ([name, b"/"].concat().into(), [name, b"0"].concat().into())
}

async fn txn(service: &Arc<Service>, txn: TxnRequest) -> Result<TxnResponse, Failure> {
    match kv::write(service, Request::Txn(txn), 0).await? {
        Response::Txn(answer) => Ok(answer),
        other => unreachable!("a transaction was answered by {other:?}"),
    }
}

async fn delete(service: &Arc<Service>, key: Bytes) -> Result<i64, Failure> {
    let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
    match kv::write(service, Request::DeleteRange(delete), 0).await? {
        Response::DeleteRange(answer) => Ok(answer.revision),
        other => unreachable!("a deletion was answered by {other:?}"),
    }
}

/// Whether a key was created at this revision.
fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal,
        target: CompareTarget::Create(revision),
        key: key.clone(),
        range_end: Bytes::new(),
    }
}

fn put(key: &Bytes, value: &Bytes, lease: i64) -> RequestOp {
    let (key, value) = (key.clone(), value.clone());
    RequestOp::Put(PutRequest { key, value, lease, ..PutRequest::default() })
}

/// Takes a place below `name`, or finds the one that the lease has there.
async fn queue_up(
    service: &Arc<Service>,
    (name, lease, value): (&Bytes, i64, &Bytes),
) -> Result<Place, Failure> {
    let lease = match lease {
        0 => leases::make(service, (0, LEASE_TTL)).await?.id,
        lease => lease,
    };
    let key = Bytes::from([&name[..], format!("/{lease:x}").as_bytes()].concat());
    let range = RangeRequest { key: key.clone(), ..RangeRequest::default() };
    let wanted = TxnRequest {
        compare: vec![created_at(&key, 0)],
        success: vec![put(&key, value, lease)],
        failure: vec![RequestOp::Range(range)],
    };
    let answer = txn(service, wanted).await.map_err(|Failure(status)| {
        // etcd's recipes do not pass the code on.
        let is_lease = status.message() == Refusal::LeaseNotFound.message();
        Failure(if is_lease { Status::unknown(status.message()) } else { status })
    })?;
    let revision = answer.revision;
    let found = answer.responses.into_iter().find_map(|response| match response {
        ResponseOp::Range(mut range) => range.kvs.pop(),
        _ => None,
    });
    let created = found.as_ref().map_or(revision, |kv| kv.create_revision);
    Ok(Place { key, created, lease, found: found.map(|kv| kv.value) })
}

/// Reads the key below `name` that was created first or, before a revision, last.
async fn look(
    service: &Arc<Service>,
    name: &Bytes,
    before: Option<i64>,
) -> Result<Option<KeyValue>, Failure> {
    service.read_barrier().await?;
    let (key, range_end) = below(name);
    let range = RangeRequest {
        key,
        range_end,
        limit: 1,
        sort_order: if before.is_some() { SortOrder::Descend } else { SortOrder::Ascend },
        sort_target: SortTarget::Create,
        max_create_revision: before.map_or(0, |before| before - 1),
        ..RangeRequest::default()
    };
    let read = move |service: &Service, _: &dyn Fn() -> bool| {
        Ok(service.report_corruption(service.store.range(&range))?.kvs.pop())
    };
    service.run_blocking(read).await
}

/// Waits until nobody below `name` was there before this place.
async fn wait_for_turn(service: &Arc<Service>, name: &Bytes, place: &Place) -> Result<(), Failure> {
    let mut waiting = Waiting { service: Arc::clone(service), key: Some(place.key.clone()) };
    let mut changes = Changes::below(service, name).await?;
    while let Some(ahead) = look(service, name, Some(place.created)).await? {
        // Only the key right ahead matters: a release makes one waiter read the queue, not all.
        while let Change::Events(events) = changes.next().await?
            && events.iter().all(|event| event.kv.key != ahead.key)
        {}
    }
    waiting.key = None;
    // The lease may have ended meanwhile, and the place with it.
    let key = place.key.clone();
    let own = RangeRequest { key, ..RangeRequest::default() };
    let read =
        move |service: &Service, _: &dyn Fn() -> bool| Ok(service.store.range(&own)?.kvs.pop());
    match service.run_blocking(read).await? {
        Some(kv) if kv.create_revision == place.created => Ok(()),
        _ => Err(Status::unknown("mutex: session is expired").into()),
    }
}

/// `Lock.Lock`: answers when the lock is held.
pub(crate) async fn lock(
    service: &Arc<Service>,
    call: Received<pb::LockRequest>,
) -> Result<pb::LockResponse, Failure> {
    let pb::LockRequest { name, lease } = call.message;
    let place = queue_up(service, (&name, lease, &Bytes::new())).await?;
    wait_for_turn(service, &name, &place).await?;
    let header = Some(service.header(service.store.revision()));
    Ok(pb::LockResponse { header, key: place.key })
}

/// `Lock.Unlock`.
pub(crate) async fn unlock(
    service: &Arc<Service>,
    call: Received<pb::UnlockRequest>,
) -> Result<pb::UnlockResponse, Failure> {
    let revision = delete(service, call.message.key).await?;
    Ok(pb::UnlockResponse { header: Some(service.header(revision)) })
}

/// `Election.Campaign`: answers when the client has won.
pub(crate) async fn campaign(
    service: &Arc<Service>,
    call: Received<election::CampaignRequest>,
) -> Result<election::CampaignResponse, Failure> {
    let election::CampaignRequest { name, lease, value } = call.message;
    let place = queue_up(service, (&name, lease, &value)).await?;
    if place.found.as_ref().is_some_and(|found| *found != value) {
        proclaim_as(service, (&place.key, place.created, place.lease), &value).await?;
    }
    wait_for_turn(service, &name, &place).await?;
    let Place { key, created: rev, lease, .. } = place;
    let leader = Some(election::LeaderKey { name, key, rev, lease });
    let header = Some(service.header(service.store.revision()));
    Ok(election::CampaignResponse { header, leader })
}

async fn proclaim_as(
    service: &Arc<Service>,
    (key, created, lease): (&Bytes, i64, i64),
    value: &Bytes,
) -> Result<i64, Failure> {
    let wanted = TxnRequest {
        compare: vec![created_at(key, created)],
        success: vec![put(key, value, lease)],
        failure: Vec::new(),
    };
    let answer = txn(service, wanted).await?;
    if answer.succeeded {
        Ok(answer.revision)
    } else {
        Err(Status::unknown("election: not leader").into())
    }
}

fn named(leader: Option<election::LeaderKey>) -> Result<election::LeaderKey, Failure> {
    leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided").into())
}

/// `Election.Proclaim`.
pub(crate) async fn proclaim(
    service: &Arc<Service>,
    call: Received<election::ProclaimRequest>,
) -> Result<election::ProclaimResponse, Failure> {
    let election::ProclaimRequest { leader, value } = call.message;
    let election::LeaderKey { key, rev, lease, .. } = named(leader)?;
    let revision = proclaim_as(service, (&key, rev, lease), &value).await?;
    Ok(election::ProclaimResponse { header: Some(service.header(revision)) })
}

/// `Election.Leader`.
pub(crate) async fn leader(
    service: &Arc<Service>,
    call: Received<election::LeaderRequest>,
) -> Result<election::LeaderResponse, Failure> {
    let found = look(service, &call.message.name, None).await?;
    let kv = found.ok_or_else(|| Status::unknown("election: no leader"))?;
    Ok(led(service, kv))
}

fn led(service: &Service, kv: KeyValue) -> election::LeaderResponse {
    let header = Some(service.header(service.store.revision()));
    election::LeaderResponse { header, kv: Some(to_wire::key_value(kv)) }
}

/// `Election.Resign`.
pub(crate) async fn resign(
    service: &Arc<Service>,
    call: Received<election::ResignRequest>,
) -> Result<election::ResignResponse, Failure> {
    let election::LeaderKey { key, rev, .. } = named(call.message.leader)?;
    let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
    let wanted = TxnRequest {
        compare: vec![created_at(&key, rev)],
        success: vec![RequestOp::DeleteRange(delete)],
        failure: Vec::new(),
    };
    let revision = txn(service, wanted).await?.revision;
    Ok(election::ResignResponse { header: Some(service.header(revision)) })
}

/// `Election.Observe`: who leads, and whoever does next.
pub(crate) async fn observe(
    service: Arc<Service>,
    caller: Caller,
    mut requests: Requests<election::LeaderRequest>,
    answers: ResponseSender,
) {
    let end = tokio::select! {
        biased;
        () = service.shutdown.wait() => Refusal::Stopped.into(),
        () = answers.closed() => return,
        Err(failure) = tell_leaders(&service, &caller, &mut requests, &answers) => failure,
        else => return,
    };
    drop(answers.send(Err(end.0)).await);
}

async fn tell_leaders(
    service: &Arc<Service>,
    caller: &Caller,
    requests: &mut Requests<election::LeaderRequest>,
    answers: &ResponseSender,
) -> Result<(), Failure> {
    let Some(request) = requests.next().await? else { return Ok(()) };
    access::check(service, caller, &request).await?;
    let name = request.name;
    let mut changes = Changes::below(service, &name).await?;
    let mut observer = Observer { service, answers, told: 0 };
    loop {
        match look(service, &name, None).await? {
            Some(leader) => observer.follow(&leader, &mut changes).await?,
            None => drop(changes.next().await?),
        }
    }
}

/// The client of `Election.Observe`.
struct Observer<'a> {
    service: &'a Service,
    answers: &'a ResponseSender,
    /// The revision of the last value that it was sent.
    told: i64,
}

impl Observer<'_> {
    /// Sends a leader's value and each that it proclaims, until another may lead.
    async fn follow(&mut self, leader: &KeyValue, changes: &mut Changes) -> Result<(), Failure> {
        if leader.mod_revision != self.told {
            self.tell(leader).await?;
        }
        loop {
            match changes.next().await? {
                Change::Events(events) => {
                    for event in events {
                        if event.kv.key != leader.key || event.kv.mod_revision <= self.told {
                            continue;
                        }
                        if event.is_deletion() {
                            return Ok(());
                        }
                        self.tell(&event.kv).await?;
                    }
                }
                Change::Gap => return Ok(()),
                // Fails on a server that is cut off, so that the client asks another.
                Change::Quiet => self.service.read_barrier().await?,
            }
        }
    }

    async fn tell(&mut self, kv: &KeyValue) -> Result<(), Failure> {
        self.told = kv.mod_revision;
        let frame = grpc::encode_answer(&led(self.service, kv.clone()))?;
        // `observe` ends by itself when the client has gone.
        drop(self.answers.send(Ok(frame)).await);
        Ok(())
    }
}
