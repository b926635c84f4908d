//! The queue of a lock or an election.
//!
//! Each contender has a key under the name, attached to its lease. The key with the lowest create
//! revision holds the lock. The keys are those of etcd's client libraries, so both share a queue:
//!
//! ```text
//!   name/694d8b1e   created at 7, holds the lock
//!   name/32a1c0ff   created at 9, waits for the key above
//! ```
//!
//! A client that retries on another member reuses its key, while commands of the abandoned attempt
//! may still be in flight. Every attempt therefore rewrites the key, and every deletion is
//! conditional on the mod revision, which identifies the latest attempt.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use kontiki_store::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, KeyValue, PutRequest, RangeRequest,
    Request, RequestOp, Response, ResponseOp, SortOrder, SortTarget, TxnRequest, TxnResponse,
};
use tokio::sync::oneshot;
use tonic::{Code, Status};

use super::changes::{Change, Changes};
use crate::{
    api::{
        access::{Permit, queue_range},
        kv, leases,
    },
    state::service::Service,
    status::{self, Failure, Refusal},
};

/// The TTL in seconds of the lease for a request that has none, as in etcd. It is never renewed.
const LEASE_TTL: i64 = 60;

/// The backoff between attempts to remove an abandoned key.
const CLEANUP_BACKOFF: Duration = Duration::from_millis(500);

/// One attempt's position in a queue. Dropping it before it is granted removes the key.
struct Waiter {
    service: Arc<Service>,
    name: Bytes,
    /// The key as this attempt wrote it.
    entry: KeyValue,
    keeps_key: bool,
}

/// Joins the queue of `name` and returns the key once it is first. Without a `value`, an existing
/// key keeps its own.
pub(super) async fn acquire(
    service: &Arc<Service>,
    permit: &Arc<Permit>,
    name: &Bytes,
    lease: i64,
    value: Option<Bytes>,
) -> Result<KeyValue, Failure> {
    let lease = match lease {
        0 => leases::create(service, permit, 0, LEASE_TTL).await?.id,
        lease => lease,
    };
    let began = service.env.now();
    // In its own task, so that the key is also removed if the client cancels during the write.
    let (sender, enqueued) = oneshot::channel();
    let enqueue =
        enqueue(Arc::clone(service), Arc::clone(permit), name.clone(), lease, value.clone());
    service.env.spawn(Box::pin(async move {
        if let Err(Ok(mut abandoned)) = sender.send(enqueue.await) {
            // If the key existed, this write may have been overtaken by a retry that is still waiting.
            abandoned.keeps_key = abandoned.entry.create_revision != abandoned.entry.mod_revision;
        }
    }));
    let mut waiter = enqueued.await.map_err(|_| Refusal::Stopped)??;
    if let Some(value) = value {
        waiter.set_value(permit, value).await?;
    }
    // If this member has applied the write late, the lease may have expired in the meantime.
    if began + service.settings.timing.election_timeout / 2 < service.env.now() {
        service.read_barrier().await?;
    }
    waiter.wait_for_turn(permit).await?;
    waiter.keeps_key = true;
    Ok(waiter.entry.clone())
}

async fn enqueue(
    service: Arc<Service>,
    permit: Arc<Permit>,
    name: Bytes,
    lease: i64,
    value: Option<Bytes>,
) -> Result<Waiter, Failure> {
    let key = Bytes::from([&name[..], format!("/{lease:x}").as_bytes()].concat());
    let create = PutRequest {
        key: key.clone(),
        value: value.unwrap_or_default(),
        lease,
        ..PutRequest::default()
    };
    // This write may be delayed until after a retry has won and proclaimed another value.
    // `state::releases` recognizes a takeover by the form of this transaction.
    let take_over = PutRequest { value: Bytes::new(), ignore_value: true, ..create.clone() };
    let read = RequestOp::Range(with_value(&key));
    let request = TxnRequest {
        compare: vec![equals(&key, CompareTarget::Create(0))],
        success: vec![RequestOp::Put(create), read.clone()],
        failure: vec![RequestOp::Put(take_over), read],
    };
    let response = txn(&service, Some(&permit), request).await.map_err(|Failure(status)| {
        // etcd does not preserve the code of this error.
        let is_lease = status.message() == Refusal::LeaseNotFound.message();
        Failure(if is_lease { Status::unknown(status.message()) } else { status })
    })?;
    let entry = last_read(response).expect("the transaction has written the key");
    Ok(Waiter { service, name, entry, keeps_key: false })
}

/// The result of the range that ends a transaction.
fn last_read(mut response: TxnResponse) -> Option<KeyValue> {
    let Some(ResponseOp::Range(mut range)) = response.responses.pop() else {
        unreachable!("both branches end with a range")
    };
    range.kvs.pop()
}

fn session_expired() -> Failure {
    Status::unknown("mutex: session is expired").into()
}

impl Waiter {
    /// Replaces the value of a key that was taken over from an earlier attempt.
    async fn set_value(&mut self, permit: &Permit, value: Bytes) -> Result<(), Failure> {
        let mut current = self.entry.clone();
        while current.value != value {
            let KeyValue { key, mod_revision, lease, .. } = current;
            let read = RequestOp::Range(with_value(&key));
            let compare = vec![equals(&key, CompareTarget::Mod(mod_revision))];
            let put = PutRequest { key, value: value.clone(), lease, ..PutRequest::default() };
            let success = vec![RequestOp::Put(put), read.clone()];
            let request = TxnRequest { compare, success, failure: vec![read] };
            let response = txn(&self.service, Some(permit), request).await?;
            let is_written = response.succeeded;
            current = last_read(response)
                .filter(|current| current.create_revision == self.entry.create_revision)
                .ok_or_else(session_expired)?;
            if is_written {
                self.entry = current.clone();
            }
        }
        Ok(())
    }

    /// This member has applied the waiter's own write, after which predecessors can only disappear.
    /// Its local state therefore proves that the key is first, without a read barrier.
    async fn wait_for_turn(&self, permit: &Permit) -> Result<(), Failure> {
        let Self { service, name, entry, .. } = self;
        let mut changes = Changes::below(service, name).await?;
        while let Some(ahead) = find(service, name, Some(entry.create_revision)).await? {
            permit.recheck(service)?;
            // Watch only the predecessor, so that a release wakes one waiter rather than all.
            let is_event = loop {
                match changes.next().await? {
                    Change::Events(events) if events.iter().all(|it| it.kv.key != ahead.key) => {}
                    Change::Events(_) => break true,
                    Change::Gap | Change::Quiet => break false,
                }
            };
            // A partitioned member must fail, so that the client fails over. A lagging one must
            // not grant a lock whose lease has long expired.
            if !(is_event && service.readiness.is_ready() && service.leases.is_current()) {
                service.read_barrier().await?;
            }
        }
        // The lease may have expired in the meantime.
        match read(service, key_only(&entry.key)).await? {
            Some(own) if own.create_revision == entry.create_revision => permit.recheck(service),
            _ => Err(session_expired()),
        }
    }

    /// The transaction that removes the key, unless another attempt may have been granted it.
    fn cleanup(&self) -> TxnRequest {
        let KeyValue { create_revision, mod_revision, .. } = self.entry;
        let delete = delete_if_unchanged(&self.entry);
        // No attempt preceded the one that created the key, and any later one rewrites it.
        if create_revision == mod_revision {
            return delete;
        }
        // Otherwise the key is known not to hold the lock only while another key is ahead of it.
        let (key, range_end) = queue_range(&self.name);
        let is_first = Compare {
            result: CompareResult::Greater,
            target: CompareTarget::Create(create_revision - 1),
            key,
            range_end,
        };
        TxnRequest {
            compare: vec![is_first],
            success: Vec::new(),
            failure: vec![RequestOp::Txn(delete)],
        }
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if !self.keeps_key {
            self.service.env.spawn(Box::pin(clean_up(Arc::clone(&self.service), self.cleanup())));
        }
    }
}

/// Retries a cleanup through outages. If this member stops first, the key ends with its lease.
async fn clean_up(service: Arc<Service>, request: TxnRequest) {
    while let Err(Failure(status)) = txn(&service, None, request.clone()).await
        && matches!(status.code(), Code::Unavailable | Code::ResourceExhausted)
        && service.env.timeout(CLEANUP_BACKOFF, service.shutdown.wait()).await.is_none()
    {}
}

/// Deletes a key, if it was `created` at the given revision. Returns the current revision.
///
/// A proposal can outlive its request. It must not release a lock that was acquired again since.
pub(super) async fn release(
    service: &Arc<Service>,
    permit: &Permit,
    key: &Bytes,
    mut created: Option<i64>,
) -> Result<i64, Failure> {
    key_only(key).validate()?;
    let release = service.signals.releases.begin(key);
    // If the local key is stale, the barrier finds the current one. It starts now, because a later
    // barrier could find a key that was acquired after the client gave up on this request.
    let mut deletion = pin!(delete_local_version(service, permit, key, created));
    let mut lookup = pin!(async {
        service.read_barrier().await?;
        read(service, key_only(key)).await
    });
    let mut found = tokio::select! {
        biased;
        deleted = &mut deletion => match deleted? {
            Some(revision) => return Ok(revision),
            None => lookup.await?,
        },
        found = &mut lookup => match deletion.await? {
            Some(revision) => return Ok(revision),
            None => found?,
        },
    };
    let began = service.env.now();
    while let Some(entry) = found
        && *created.get_or_insert(entry.create_revision) == entry.create_revision
    {
        let response = txn(service, Some(permit), delete_if_unchanged(&entry)).await?;
        if response.succeeded {
            return Ok(response.revision);
        }
        found = read(service, key_only(key)).await?;
        // Only the client knows whether it has acquired the lock again.
        if found.as_ref().is_some_and(|current| current.create_revision == entry.create_revision)
            && (release.is_superseded()
                || began + service.settings.timing.request_timeout < service.env.now())
        {
            return Err(status::lock_key_rewritten().into());
        }
    }
    permit.recheck(service)?;
    Ok(service.store.revision())
}

/// Deletes a key if it is still as this member knows it. Returns the revision of the deletion.
async fn delete_local_version(
    service: &Arc<Service>,
    permit: &Permit,
    key: &Bytes,
    created: Option<i64>,
) -> Result<Option<i64>, Failure> {
    let is_wanted = |entry: &KeyValue| created.is_none_or(|it| it == entry.create_revision);
    let Some(entry) = read(service, key_only(key)).await?.filter(is_wanted) else {
        return Ok(None);
    };
    let response = txn(service, Some(permit), delete_if_unchanged(&entry)).await?;
    Ok(response.succeeded.then_some(response.revision))
}

/// Linearizably reads the first key of a queue.
pub(super) async fn first(
    service: &Arc<Service>,
    name: &Bytes,
) -> Result<Option<KeyValue>, Failure> {
    service.read_barrier().await?;
    find(service, name, None).await
}

/// Reads the first key of a queue from the local state, or the last one created `before` a revision.
async fn find(
    service: &Arc<Service>,
    name: &Bytes,
    before: Option<i64>,
) -> Result<Option<KeyValue>, Failure> {
    let (key, range_end) = queue_range(name);
    let range = RangeRequest {
        key,
        range_end,
        limit: 1,
        sort_order: if before.is_some() { SortOrder::Descend } else { SortOrder::Ascend },
        sort_target: SortTarget::Create,
        max_create_revision: before.map_or(0, |before| before - 1),
        ..RangeRequest::default()
    };
    read(service, range).await
}

async fn read(service: &Arc<Service>, range: RangeRequest) -> Result<Option<KeyValue>, Failure> {
    service
        .run_read(move |service, bounds| Ok(service.store.range_within(&range, bounds)?.kvs.pop()))
        .await
}

pub(super) async fn txn(
    service: &Arc<Service>,
    permit: Option<&Permit>,
    request: TxnRequest,
) -> Result<TxnResponse, Failure> {
    match kv::write(service, permit, Request::Txn(request), 0).await? {
        Response::Txn(response) => Ok(response),
        other => unreachable!("a transaction returned {other:?}"),
    }
}

pub(super) fn equals(key: &Bytes, target: CompareTarget) -> Compare {
    Compare { result: CompareResult::Equal, target, key: key.clone(), range_end: Bytes::new() }
}

fn with_value(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..RangeRequest::default() }
}

fn key_only(key: &Bytes) -> RangeRequest {
    RangeRequest { keys_only: true, ..with_value(key) }
}

fn delete_if_unchanged(entry: &KeyValue) -> TxnRequest {
    let delete = DeleteRangeRequest { key: entry.key.clone(), ..DeleteRangeRequest::default() };
    TxnRequest {
        compare: vec![equals(&entry.key, CompareTarget::Mod(entry.mod_revision))],
        success: vec![RequestOp::DeleteRange(delete)],
        failure: Vec::new(),
    }
}
