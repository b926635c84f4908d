//! The `KV` service: ranges, puts, deletions, transactions and compaction.
//!
//! Stateless validation runs in the same order as in etcd. The receiving member proposes a write
//! and responds once it has applied it. Reads are served from the local store without a log entry;
//! a linearizable read has already passed its read barrier during admission. A response that does
//! not fit into memory is [streamed](super::streamed).

use std::{convert::identity, sync::Arc, time::Duration};

use bytes::Bytes;
use kontiki_store::{
    CompactRequest, Outcome, RangeResponse, ReadBounds, Request, Response, SortTarget, Store,
    StoreError, Unread,
};
use tonic::{Code, Status};

use crate::{
    api::{
        access::{Admitted, Permit, audit},
        from_wire,
        range_frame::RangeFrame,
        streamed::{self, Outline, Recipient},
        to_wire,
    },
    net::grpc::{self, Delivery, IntoFrame as _},
    proto::etcdserverpb::{self as pb, response_op},
    state::{
        lanes::{Lane, NO_CONNECTION},
        service::{ReadFailure, Service},
    },
    status::{Failure, Refusal, response_lost},
};

/// The interval between checks for a finished compaction.
const COMPACTION_INTERVAL: Duration = Duration::from_millis(50);

/// Larger requests are compressed on another thread. This much takes about 100 µs.
const INLINE_COMPRESSION_BYTES: usize = 64 << 10;

const RANGE: &str = "/etcdserverpb.KV/Range";
const PUT: &str = "/etcdserverpb.KV/Put";
const DELETE_RANGE: &str = "/etcdserverpb.KV/DeleteRange";
const TXN: &str = "/etcdserverpb.KV/Txn";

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
    // Sorting needs all pairs at once.
    let delivery =
        if request.sort_target == SortTarget::Key { call.delivery } else { Delivery::Whole };
    let request = Arc::new(request);
    let pinned = Arc::clone(&request);
    let read = move |service: &Service, bounds: ReadBounds<'_>| {
        let mut frame = RangeFrame::within(bounds);
        let RangeResponse { revision, more, count, .. } =
            service.store.range_into(&request, usize::MAX, bounds, &mut frame)?;
        frame.set_totals(service.header(revision), more, count);
        Ok(frame.into_frame())
    };
    let pin = move |service: &Service| {
        let empty = to_wire::range(RangeResponse::default(), service.header(0));
        let parts = vec![(0, service.store.pin_range(&pinned)?)];
        Ok(Outline { response: response_op::Response::ResponseRange(empty), parts })
    };
    let recipient = Recipient { share: call.share, delivery, path: RANGE };
    Box::pin(serve_read(service, recipient, read, pin)).await
}

/// `KV.Put`.
pub(crate) async fn put(
    service: &Arc<Service>,
    call: Admitted<pb::PutRequest>,
) -> Result<grpc::Response, Failure> {
    let request = Request::Put(from_wire::put(call.message));
    let outcome = replicate(service, Some(&call.permit), request, call.bytes).await?;
    drop(call.charge);
    reply(service, Recipient { share: call.share, delivery: call.delivery, path: PUT }, outcome)
        .await
}

/// `KV.DeleteRange`.
pub(crate) async fn delete_range(
    service: &Arc<Service>,
    call: Admitted<pb::DeleteRangeRequest>,
) -> Result<grpc::Response, Failure> {
    let request = Request::DeleteRange(from_wire::delete_range(call.message));
    let outcome = replicate(service, Some(&call.permit), request, call.bytes).await?;
    drop(call.charge);
    let recipient = Recipient { share: call.share, delivery: call.delivery, path: DELETE_RANGE };
    reply(service, recipient, outcome).await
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
        let pinned = Arc::clone(&request);
        let read = move |service: &Service, bounds: ReadBounds<'_>| {
            Ok(frame_of(service, Response::Txn(service.store.txn_read_within(&request, bounds)?)))
        };
        let pin = move |service: &Service| {
            Ok(outline_of(service, &service.store.txn_read_deferred(&pinned)?))
        };
        let recipient = Recipient { share: call.share, delivery: call.delivery, path: TXN };
        return Box::pin(serve_read(service, recipient, read, pin)).await;
    }
    let outcome = replicate(service, Some(&call.permit), Request::Txn(request), call.bytes).await?;
    drop(call.charge);
    reply(service, Recipient { share: call.share, delivery: call.delivery, path: TXN }, outcome)
        .await
}

/// Responds with the result of `read`. If that is too large, streams the same response from `pin`.
async fn serve_read(
    service: &Arc<Service>,
    recipient: Recipient,
    read: impl Fn(&Service, ReadBounds<'_>) -> Result<Result<Bytes, Status>, StoreError>
    + Clone
    + Send
    + 'static,
    pin: impl FnOnce(&Service) -> Result<Outline, StoreError> + Send + 'static,
) -> Result<grpc::Response, Failure> {
    let share = &recipient.share;
    match service.read_charged(share, service.plan_read(share, recipient.delivery), read).await {
        Ok((frame, charge)) => return Ok(grpc::message(share.hold(frame?, charge))),
        Err(ReadFailure::TooLarge { bytes })
            if recipient.delivery == Delivery::Pieces && bytes <= grpc::RESPONSE_BYTES_MAX => {}
        Err(failure) => return Err(failure.into()),
    }
    let pin =
        move |service: &Service, _: &dyn Fn() -> bool| Ok(service.report_corruption(pin(service))?);
    let outline = service.run_on(Lane::Bulk, share.connection_id(), pin).await?;
    Box::pin(streamed::respond(service, recipient, outline, identity)).await
}

/// Responds to a write that was applied.
async fn reply(
    service: &Arc<Service>,
    recipient: Recipient,
    outcome: Outcome,
) -> Result<grpc::Response, Failure> {
    match outcome {
        Outcome::Response(response) => {
            Ok(grpc::message_within(frame_of(service, response)?, &recipient.share))
        }
        // Read the results off the apply thread, to avoid delaying other writes.
        Outcome::Unread(unread) => {
            Box::pin(reply_deferred(service, recipient, unread)).await.map_err(after_write)
        }
        other => unreachable!("unexpected response to a request: {other:?}"),
    }
}

async fn reply_deferred(
    service: &Arc<Service>,
    recipient: Recipient,
    unread: Unread,
) -> Result<grpc::Response, Failure> {
    let share = &recipient.share;
    let whole = unread.clone();
    let read =
        move |service: &Service, bounds: ReadBounds<'_>| Ok(frame_of(service, whole.read(bounds)?));
    match service.read_charged(share, service.plan_read(share, recipient.delivery), read).await {
        Ok((frame, charge)) => return Ok(grpc::message(share.hold(frame?, charge))),
        // The client cannot simply try again, and pieces need less memory.
        Err(ReadFailure::TooLarge { .. } | ReadFailure::NoMemory)
            if recipient.delivery == Delivery::Pieces => {}
        Err(failure) => return Err(failure.into()),
    }
    let outline = outline_of(service, &unread);
    drop(unread); // its pin has no deadline
    streamed::respond(service, recipient, outline, after_write).await
}

/// A lack of memory or time for the response must not make the client send the write again.
fn after_write(Failure(status): Failure) -> Failure {
    match status.code() {
        Code::ResourceExhausted => response_lost(),
        Code::DeadlineExceeded => Refusal::TimedOut.into(),
        _ => Failure(status),
    }
}

/// Converts the response to a put, a deletion or a transaction.
fn wire_response(service: &Service, response: Response) -> response_op::Response {
    use response_op::Response::{ResponseDeleteRange, ResponsePut, ResponseTxn};
    match response {
        Response::Put(answer) => {
            let header = service.header(answer.revision);
            ResponsePut(to_wire::put(answer, header))
        }
        Response::DeleteRange(answer) => {
            let header = service.header(answer.revision);
            ResponseDeleteRange(to_wire::delete_range(answer, header))
        }
        Response::Txn(answer) => {
            let header = service.header(answer.revision);
            ResponseTxn(to_wire::txn(answer, header))
        }
        Response::Compact(_) => unreachable!("a compaction has its own handler"),
    }
}

fn frame_of(service: &Service, response: Response) -> Result<Bytes, Status> {
    match wire_response(service, response) {
        response_op::Response::ResponseRange(answer) => answer.into_frame(),
        response_op::Response::ResponsePut(answer) => answer.into_frame(),
        response_op::Response::ResponseDeleteRange(answer) => answer.into_frame(),
        response_op::Response::ResponseTxn(answer) => answer.into_frame(),
    }
}

fn outline_of(service: &Service, unread: &Unread) -> Outline {
    Outline { response: wire_response(service, unread.response().clone()), parts: unread.parts() }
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

/// Like [`replicate`], and reads the response, which must be small.
pub(crate) async fn write(
    service: &Arc<Service>,
    permit: Option<&Permit>,
    request: Request,
    bytes: usize,
) -> Result<Response, Failure> {
    match replicate(service, permit, request, bytes).await? {
        Outcome::Response(response) => Ok(response),
        Outcome::Unread(unread) => {
            let read = service.run_read(move |_, bounds| unread.read(bounds));
            Box::pin(read).await.map_err(after_write)
        }
        other => unreachable!("unexpected response to a request: {other:?}"),
    }
}

/// Validates and replicates a request, and waits until this member has applied it. Only the
/// server's own writes have no `permit`.
async fn replicate(
    service: &Arc<Service>,
    permit: Option<&Permit>,
    request: Request,
    bytes: usize,
) -> Result<Outcome, Failure> {
    kontiki_store::validate(&request, service.settings.limits.txn_ops_max)?;
    let audited = service.settings.audit_log.is_some().then(|| Box::new(request.clone()));
    let needs_space = request.needs_space();
    let may_compress = Request::COMPRESSED_BYTES_MIN <= bytes && service.settings.compresses_values;
    let command = if may_compress && INLINE_COMPRESSION_BYTES < bytes {
        Box::pin(service.run_blocking(move |_, _| Ok(encode(&request, true)))).await?
    } else {
        encode(&request, may_compress)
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
        Some(permit) => {
            audited.iter().for_each(|request| permit.note_proposal(request));
            permit.propose(service, &command).await?
        }
        None => service.propose(command).await?,
    };
    if let Some(request) = audited {
        audit::note_write(service, permit, &request, &outcome);
    }
    Ok(outcome)
}

fn encode(request: &Request, may_compress: bool) -> Vec<u8> {
    if may_compress && let Some(command) = request.encode_compressed() {
        return command;
    }
    if matches!(request, Request::Txn(_)) { request.encode_bounded() } else { request.encode() }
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
        let put =
            PutRequest { key: "k".into(), value: vec![1; 50_000].into(), ..Default::default() };
        let put = || Box::pin(write(&server.service, None, Request::Put(put.clone()), 50_000));
        tokio::try_join!(put(), put(), put()).unwrap();
    }
}
