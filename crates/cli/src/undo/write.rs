//! Executes a plan in transactions that fail if a key has changed since it was compared.

use std::io;

use futures_util::future::try_join_all;
use kontiki_server::{
    proto::{
        etcdserverpb::{self as pb, compare, request_op::Request},
        mvccpb::KeyValue,
    },
    status::Refusal,
};

use super::{
    Undo,
    plan::{Action, Counts, is_done},
};
use crate::{
    failure::Failure,
    migration::copy::{BYTES_MAX, OPS_MAX, Spool},
    output::quoted,
};

/// Transactions run concurrently, but share one limit on their size, so that a slow link does not
/// make them time out.
const IN_FLIGHT_MAX: usize = 16;

impl Undo<'_> {
    /// Moves the keys that it has to skip to their new place in `counts`.
    pub(super) async fn write(
        &self,
        writes: &Spool<()>,
        counts: &mut Counts,
        stdout: &mut dyn io::Write,
    ) -> Result<(), Failure> {
        let total = writes.keys().count();
        if OPS_MAX < total {
            self.progress.print_line(&format!(
                "Writing {total} keys; if this is interrupted, rerun the command."
            ));
        }
        self.progress.begin("Restoring", i64::try_from(total).unwrap_or(i64::MAX));
        let (mut batch, mut bytes, mut oversized) = (Vec::new(), 0, Vec::new());
        for position in 0..total {
            let write = writes.read(position)?;
            bytes += 2 * write.key.len() + write.value.len();
            batch.push(write);
            if batch.len() < IN_FLIGHT_MAX * OPS_MAX && bytes < BYTES_MAX && position + 1 < total {
                continue;
            }
            let parts = batch.chunks(OPS_MAX).map(|part| self.write_batch(part));
            for (write, refusal) in try_join_all(parts).await?.into_iter().flatten() {
                let request = pb::RangeRequest { key: write.key.clone(), ..Default::default() };
                let current = self.cluster.range(request).await?.kvs.pop();
                let action = match refusal {
                    // An attempt whose response was lost has succeeded.
                    _ if is_done(write, current.as_ref()) => continue,
                    None => Action::SkipChanged,
                    Some(Refusal::LeaseNotFound) => Action::SkipExpired,
                    Some(_) => {
                        oversized.push(quoted(&write.key));
                        continue;
                    }
                };
                counts[Action::of(write) as usize] -= 1;
                counts[action as usize] += 1;
                self.print(action, write, current.as_ref(), stdout)?;
            }
            self.progress.add(batch.len() as u64);
            batch.clear();
            bytes = 0;
        }
        if oversized.is_empty() {
            return Ok(());
        }
        Err(Failure::new(format!(
            "raise --max-request-bytes on the servers for {}",
            oversized.join(", ")
        )))
    }

    /// Splits a batch until its parts succeed. Returns the writes that fail on their own, with the
    /// error unless the key has changed.
    async fn write_batch<'a>(
        &self,
        batch: &'a [KeyValue],
    ) -> Result<Vec<(&'a KeyValue, Option<Refusal>)>, Failure> {
        let (mut pending, mut failed) = (vec![batch], Vec::new());
        while let Some(part) = pending.pop() {
            let refusal = match self
                .cluster
                .ask(async |mut server| server.txn(transaction(part)).await)
                .await
            {
                Ok(response) if response.succeeded => continue,
                Ok(_) => None,
                Err(status) if status.message().contains("larger than") => {
                    Some(Refusal::RequestTooLarge)
                }
                Err(status) => {
                    let expected = [
                        Refusal::LeaseNotFound,
                        Refusal::RequestTooLarge,
                        Refusal::TooManyOperations,
                    ];
                    Some(
                        expected
                            .into_iter()
                            .find(|it| it.message() == status.message())
                            .ok_or_else(|| self.cluster.failure(&status))?,
                    )
                }
            };
            match part {
                [write] => failed.push((write, refusal)),
                _ => pending.extend(part.rchunks(part.len().div_ceil(2))),
            }
        }
        Ok(failed)
    }
}

fn transaction(writes: &[KeyValue]) -> pb::TxnRequest {
    let mut txn = pb::TxnRequest::default();
    for KeyValue { key, value, lease, mod_revision, version, .. } in writes.iter().cloned() {
        txn.compare.push(pb::Compare {
            key: key.clone(),
            target: compare::CompareTarget::Mod.into(),
            target_union: Some(compare::TargetUnion::ModRevision(mod_revision)),
            ..Default::default()
        });
        let request = match version {
            0 => Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }),
            _ => Request::RequestPut(pb::PutRequest { key, value, lease, ..Default::default() }),
        };
        txn.success.push(pb::RequestOp { request: Some(request) });
    }
    txn
}
