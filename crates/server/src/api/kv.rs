//! The `KV` service: ranges, puts, deletions, transactions and compaction.
//!
//! Stateless validation runs in the same order as in etcd. The receiving member proposes a write
//! and responds once it has applied it. Reads are served from the local store without a log entry;
//! a linearizable read has already passed its read barrier during admission.

use std::{sync::Arc, time::Duration};

use kontiki_store::{
    CompactRequest, Outcome, RangeResponse, ReadBounds, Request, Response, Store, StoreError,
};

use crate::{
    api::{
        access::{Admitted, Permit, audit},
        from_wire,
        range_frame::RangeFrame,
        to_wire,
    },
    config::features,
    net::grpc,
    proto::etcdserverpb as pb,
    state::{
        lanes::{Lane, NO_CONNECTION},
        service::Service,
    },
    status::Failure,
};

/// The interval between checks for a finished compaction.
const COMPACTION_INTERVAL: Duration = Duration::from_millis(50);

/// Larger requests are compressed on another thread. This much takes about 100 µs.
const INLINE_COMPRESSION_BYTES: usize = 64 << 10;

/// `KV.Range`.
pub(crate) async fn range(
    service: &Arc<Service>,
    call: Admitted<pb::RangeRequest>,
) -> Result<grpc::Response, Failure> {
    let request = from_wire::range(call.message);
    request.validate()?;
    service.telemetry.meters.ranges(1);
    // Try inline first: a thread handoff costs about 50 µs, more than most reads.
    if let Some(answer) = service.store.try_get(&request) {
        let answer = service.report_corruption(answer)?;
        let header = service.header(answer.revision);
        let answer = to_wire::range(answer, header);
        if let Some(response) = grpc::try_reply(&answer, &call.share) {
            return Ok(response);
        }
    }
    drop(call.charge); // release memory before waiting for more
    let request = Arc::new(request);
    let read = move |service: &Service, bounds: ReadBounds<'_>| {
        let mut frame = RangeFrame::within(bounds);
        let RangeResponse { revision, more, count, .. } =
            service.store.range_into(&request, usize::MAX, bounds, &mut frame)?;
        frame.set_totals(service.header(revision), more, count);
        Ok(frame)
    };
    Box::pin(service.read(&call.share, read)).await
}

/// `KV.Put`.
pub(crate) async fn put(
    service: &Arc<Service>,
    call: Admitted<pb::PutRequest>,
) -> Result<grpc::Response, Failure> {
    let request = Request::Put(from_wire::put(call.message));
    match write(service, Some(&call.permit), request, call.bytes).await? {
        Response::Put(answer) => {
            let header = service.header(answer.revision);
            Ok(grpc::reply_within(&to_wire::put(answer, header), &call.share))
        }
        other => unreachable!("unexpected response to a put: {other:?}"),
    }
}

/// `KV.DeleteRange`.
pub(crate) async fn delete_range(
    service: &Arc<Service>,
    call: Admitted<pb::DeleteRangeRequest>,
) -> Result<pb::DeleteRangeResponse, Failure> {
    let request = Request::DeleteRange(from_wire::delete_range(call.message));
    match write(service, Some(&call.permit), request, call.bytes).await? {
        Response::DeleteRange(answer) => {
            let header = service.header(answer.revision);
            Ok(to_wire::delete_range(answer, header))
        }
        other => unreachable!("unexpected response to a delete: {other:?}"),
    }
}

/// `KV.Txn`.
pub(crate) async fn txn(
    service: &Arc<Service>,
    call: Admitted<pb::TxnRequest>,
) -> Result<grpc::Response, Failure> {
    let request = from_wire::txn(call.message);
    if request.is_read_only() {
        request.validate(service.settings.limits.txn_ops_max)?;
        service.telemetry.meters.ranges(request.success.len());
        drop(call.charge); // release memory before waiting for more
        let request = Arc::new(request);
        let read = move |service: &Service, bounds: ReadBounds<'_>| {
            let answer = service.store.txn_read_within(&request, bounds)?;
            let header = service.header(answer.revision);
            Ok(to_wire::txn(answer, header))
        };
        return Box::pin(service.read(&call.share, read)).await;
    }
    match write(service, Some(&call.permit), Request::Txn(request), call.bytes).await? {
        Response::Txn(answer) => {
            let header = service.header(answer.revision);
            Ok(grpc::reply_within(&to_wire::txn(answer, header), &call.share))
        }
        other => unreachable!("unexpected response to a transaction: {other:?}"),
    }
}

/// `KV.Compact`. With `physical`, waits without a server-side timeout until the space is reclaimed.
pub(crate) async fn compact(
    service: &Arc<Service>,
    call: Admitted<pb::CompactionRequest>,
) -> Result<pb::CompactionResponse, Failure> {
    let request = from_wire::compact(call.message);
    let (revision, is_physical) = (request.revision, request.physical);
    let Response::Compact(answer) =
        write(service, Some(&call.permit), Request::Compact(request), call.bytes).await?
    else {
        unreachable!("unexpected response to a compaction")
    };
    if is_physical {
        until_compacted(service, revision).await?;
    }
    Ok(pb::CompactionResponse { header: Some(service.header(answer.revision)) })
}

/// Waits until the space used by history before `revision` is reclaimed.
pub(crate) async fn until_compacted(service: &Arc<Service>, revision: i64) -> Result<(), Failure> {
    until_store(service, move |store| store.wait_compacted(revision, Duration::ZERO)).await
}

/// Waits for the store's background work. `condition` may block.
pub(crate) async fn until_store(
    service: &Arc<Service>,
    condition: impl Fn(&Store) -> bool + Copy + Send + 'static,
) -> Result<(), Failure> {
    let is_done = move |service: &Service, _: &dyn Fn() -> bool| {
        service.store.check().map_err(StoreError::from)?;
        Ok(condition(&service.store))
    };
    while !service.run_on(Lane::Bulk, NO_CONNECTION, is_done).await? {
        service.env.sleep(COMPACTION_INTERVAL).await;
    }
    Ok(())
}

/// Compacts to `revision` on the server's own behalf, without authorization.
pub(crate) async fn compact_to(service: &Arc<Service>, revision: i64) -> Result<(), Failure> {
    let request = CompactRequest { revision, physical: false };
    write(service, None, Request::Compact(request), 0).await.map(drop)
}

/// Validates and replicates a request, and waits until this member has applied it. Only the
/// server's own writes have no `permit`.
pub(crate) async fn write(
    service: &Arc<Service>,
    permit: Option<&Permit>,
    request: Request,
    bytes: usize,
) -> Result<Response, Failure> {
    kontiki_store::validate(&request, service.settings.limits.txn_ops_max)?;
    let audited = service.settings.audit_log.is_some().then(|| Box::new(request.clone()));
    let needs_space = request.needs_space();
    let may_compress = Request::COMPRESSED_BYTES_MIN <= bytes
        && service.settings.compresses_values
        && service.registry.has_level(features::COMPRESSION);
    let command = if may_compress && INLINE_COMPRESSION_BYTES < bytes {
        Box::pin(service.run_blocking(move |service, _| Ok(encode(service, &request, true))))
            .await?
    } else {
        encode(service, &request, may_compress)
    };
    // The quota counts compressed bytes.
    let counted = service.in_flight.count(bytes.min(command.len()));
    if let Some(quota) = service.settings.limits.quota_bytes
        && needs_space
        && quota <= service.store.quota_usage_bytes() + counted.before
    {
        drop(counted);
        return Err(Box::pin(service.reject_for_quota()).await);
    }
    let outcome = match permit {
        Some(permit) => permit.propose(service, &command).await?,
        None => service.propose(command).await?,
    };
    if let Some(request) = audited {
        audit::note_write(service, permit, &request, &outcome);
    }
    match outcome {
        Outcome::Response(response) => Ok(response),
        // Read the results off the apply thread, to avoid delaying other writes.
        Outcome::Unread(unread) => {
            Box::pin(service.run_read(move |_, bounds| unread.read(bounds))).await
        }
        other => unreachable!("unexpected response to a request: {other:?}"),
    }
}

/// Encodes a request in the latest form that all members support.
fn encode(service: &Service, request: &Request, may_compress: bool) -> Vec<u8> {
    if may_compress && let Some(command) = request.encode_compressed() {
        return command;
    }
    let is_bounded =
        matches!(request, Request::Txn(_)) && service.registry.has_level(features::BOUNDED_WRITES);
    if is_bounded { request.encode_bounded() } else { request.encode() }
}

#[cfg(test)]
mod tests {
    use kontiki_store::PutRequest;

    use super::*;
    use crate::{Server, ServerConfig, ServerOptions};

    #[tokio::test]
    async fn writes_in_flight_count_against_the_quota_with_their_compressed_size() {
        let dir = tempfile::tempdir().unwrap();
        let options = ServerOptions { quota_bytes: Some(100_000), ..ServerOptions::default() };
        let server =
            Server::start_with(ServerConfig::on_free_ports(dir.path()), options).await.unwrap();
        assert!(server.ready().await);
        server.service.wait_for_level(features::COMPRESSION).await.unwrap();
        let put =
            PutRequest { key: "k".into(), value: vec![1; 50_000].into(), ..Default::default() };
        let put = || Box::pin(write(&server.service, None, Request::Put(put.clone()), 50_000));
        tokio::try_join!(put(), put(), put()).unwrap();
    }
}
