//! Writes to the destination.
//!
//! A request that timed out may be applied later and overwrite newer data. An import therefore
//! writes a *fence* key, and guards each transaction with it. Rewriting the fence invalidates all
//! older requests. The fence also marks an interrupted import and excludes concurrent ones.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    rc::Rc,
};

use bytes::Bytes;
use kontiki_server::proto::{
    etcdserverpb::{
        self as pb, Compare,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{leases::Leases, side::Side};
use crate::{client::retry::is_transient, failure::Failure, output::visible};

/// A put or a deletion at the destination.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) key: Bytes,
    /// The value and the lease; `None` if it is deleted.
    pub(super) put: Option<(Bytes, i64)>,
    /// The source's create revision if this creates the key and its order matters, otherwise 0.
    pub(super) created: i64,
}

impl Change {
    /// The approximate encoded size.
    pub(super) fn size(&self) -> usize {
        self.key.len() + self.put.as_ref().map_or(0, |(value, _)| value.len()) + 32
    }

    fn request(&self) -> Request {
        let key = self.key.clone();
        match &self.put {
            Some((value, lease)) => Request::RequestPut(pb::PutRequest {
                key,
                value: value.clone(),
                lease: *lease,
                ..pb::PutRequest::default()
            }),
            None => Request::RequestDeleteRange(pb::DeleteRangeRequest {
                key,
                ..pb::DeleteRangeRequest::default()
            }),
        }
    }
}

struct Fence {
    key: Bytes,
    value: Bytes,
    revision: i64,
}

pub(crate) struct Writer {
    to: Rc<Side>,
    pub(super) leases: Option<Rc<Leases>>,
    fence: RefCell<Option<Fence>>,
    changes: Cell<u64>,
}

/// Why a transaction was not applied.
enum Refusal {
    /// The fence has been rewritten.
    Fenced(Option<KeyValue>),
    Status(Status),
}

impl Writer {
    pub(crate) fn new(to: Rc<Side>, leases: Option<Rc<Leases>>) -> Self {
        Self { to, leases, fence: RefCell::new(None), changes: Cell::new(0) }
    }

    /// The number of changes written.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.get()
    }

    /// Writes the fence, which invalidates all earlier requests.
    pub(crate) async fn put_fence(&self, key: Bytes, value: Bytes) -> Result<(), Failure> {
        self.fence.replace(Some(Fence { key, value, revision: 0 }));
        self.renew_fence().await
    }

    async fn renew_fence(&self) -> Result<(), Failure> {
        let put = match &*self.fence.borrow() {
            Some(Fence { key, value, .. }) => {
                let (key, value) = (key.clone(), value.clone());
                pb::PutRequest { key, value, ..pb::PutRequest::default() }
            }
            None => return Ok(()),
        };
        let done = self.to.ask(async |mut server| server.put(put.clone()).await).await;
        let done = done.map_err(|status| self.to.failure(&status))?;
        if let Some(fence) = &mut *self.fence.borrow_mut() {
            fence.revision = fence.revision.max(done.header.unwrap_or_default().revision);
        }
        Ok(())
    }

    /// Deletes the fence once the destination matches the source.
    pub(crate) async fn remove_fence(&self) -> Result<(), Failure> {
        let Some(Fence { key, .. }) = self.fence.take() else { return Ok(()) };
        let delete = pb::DeleteRangeRequest { key, ..pb::DeleteRangeRequest::default() };
        let done = self.to.ask(async |mut server| server.delete_range(delete.clone()).await).await;
        done.map(drop).map_err(|status| self.to.failure(&status))
    }

    /// Writes distinct keys, in one transaction if the destination's limits allow.
    pub(super) async fn apply(&self, changes: Vec<Change>) -> Result<(), Failure> {
        if let Some(leases) = &self.leases {
            leases.ensure(leases_of(&changes)).await?;
        }
        let mut parts = vec![changes];
        while let Some(mut part) = parts.pop() {
            if let Err(status) = self.apply_at_once(&part).await {
                if !is_too_large(&status) || part.len() < 2 {
                    return Err(failure(&self.to, &status, &part[0].key));
                }
                let rest = part.split_off(part.len() / 2);
                parts.extend([rest, part]);
            } else {
                self.changes.set(self.changes.get() + part.len() as u64);
            }
        }
        Ok(())
    }

    /// Retries until the write is known to be applied.
    async fn apply_at_once(&self, changes: &[Change]) -> Result<(), Status> {
        let mut is_fenced = true;
        let began = Instant::now();
        loop {
            let generation = self.to.server().1;
            let status = match self.transact(changes, is_fenced).await {
                Ok(()) => return Ok(()),
                Err(Refusal::Fenced(found)) => {
                    self.adopt(found)?;
                    continue;
                }
                Err(Refusal::Status(status)) => status,
            };
            if is_transient(&status) {
                self.to.reconnect(generation, began, status).await?;
                self.renew_fence().await.map_err(|failure| Status::aborted(failure.to_string()))?;
            } else if let Some(leases) = &self.leases
                && status.message().ends_with("requested lease not found")
            {
                let restored = leases.restore(leases_of(changes).collect()).await;
                restored.map_err(|failure| Status::aborted(failure.to_string()))?;
            } else if is_too_large(&status) && changes.len() == 1 && is_fenced {
                // It may fit without the transaction overhead.
                is_fenced = false;
            } else {
                return Err(status);
            }
        }
    }

    async fn transact(&self, changes: &[Change], is_fenced: bool) -> Result<(), Refusal> {
        let guard = self.fence.borrow().as_ref().map(guard).filter(|_| is_fenced);
        if guard.is_none()
            && let [change] = changes
        {
            return self.apply_one(change).await.map_err(Refusal::Status);
        }
        let to_op = |change: &Change| pb::RequestOp { request: Some(change.request()) };
        let mut txn = pb::TxnRequest {
            success: changes.iter().map(to_op).collect(),
            ..pb::TxnRequest::default()
        };
        if let Some((compare, read)) = guard {
            txn.compare.push(compare);
            txn.failure.push(read);
        }
        let done = self.to.once(async |mut server| server.txn(txn.clone()).await).await;
        let done = done.map_err(Refusal::Status)?;
        if done.succeeded {
            return Ok(());
        }
        let found = done.responses.into_iter().find_map(|one| match one.response {
            Some(Response::ResponseRange(range)) => range.kvs.into_iter().next(),
            _ => None,
        });
        Err(Refusal::Fenced(found))
    }

    async fn apply_one(&self, change: &Change) -> Result<(), Status> {
        let once = async |mut server: crate::client::Connection| match change.request() {
            Request::RequestPut(put) => server.put(put).await.map(drop),
            Request::RequestDeleteRange(delete) => server.delete_range(delete).await.map(drop),
            _ => Ok(()),
        };
        self.to.once(once).await
    }

    /// One of our own timed-out requests may have rewritten the fence.
    fn adopt(&self, found: Option<KeyValue>) -> Result<(), Status> {
        match (&mut *self.fence.borrow_mut(), found) {
            (Some(fence), Some(found)) if fence.value == found.value => {
                fence.revision = fence.revision.max(found.mod_revision);
                Ok(())
            }
            (fence, _) => {
                let key = fence.as_ref().map(|fence| fence.key.clone()).unwrap_or_default();
                Err(Status::new(
                    Code::Aborted,
                    format!(
                        "aborting because another import has started writing to the destination: \
                         the key {} was modified",
                        visible(&key)
                    ),
                ))
            }
        }
    }
}

/// Builds a transaction that requires an unchanged fence, and otherwise reads the fence.
fn guard(fence: &Fence) -> (Compare, pb::RequestOp) {
    let compare = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: fence.key.clone(),
        target_union: Some(TargetUnion::ModRevision(fence.revision)),
        ..Compare::default()
    };
    let read = pb::RangeRequest { key: fence.key.clone(), ..pb::RangeRequest::default() };
    (compare, pb::RequestOp { request: Some(Request::RequestRange(read)) })
}

fn leases_of(changes: &[Change]) -> impl Iterator<Item = i64> {
    let leases = changes.iter().filter_map(|change| change.put.as_ref().map(|(_, lease)| *lease));
    leases.filter(|lease| *lease != 0).collect::<BTreeSet<_>>().into_iter()
}

/// Describes the failure of a write that starts with `key`.
pub(super) fn failure(to: &Side, status: &Status, key: &[u8]) -> Failure {
    let failure = to.failure(status);
    if !is_too_large(status) {
        return failure;
    }
    Failure::new(format!(
        "{failure}; restart the destination servers with a --max-request-bytes large enough for the \
         key {}",
        visible(key)
    ))
}

pub(super) fn is_too_large(status: &Status) -> bool {
    let words = status.message();
    ["request is too large", "too many operations in txn request"]
        .iter()
        .any(|end| words.ends_with(end))
        || words.contains("message larger than max")
}
