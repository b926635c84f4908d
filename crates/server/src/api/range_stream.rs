//! `KV.RangeStream`: a range in chunks, so that neither side holds all of it in memory.
//!
//! All chunks are read at one revision. Clients depend on etcd's message boundaries: the last chunk of
//! keys also has the header, `count` and `more`, and only an empty result has a message without keys.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_store::{RangeRequest, ReadBounds, SortOrder, SortTarget, StoreError};
use prost::{Message as _, encoding};
use tonic::Status;

use crate::{
    api::{
        access::{self, Caller, Permit},
        from_wire,
        range_frame::RangeFrame,
        to_wire,
    },
    memory::clients::Share,
    net::grpc::{self, Requests, ResponseSender},
    proto::{etcdserverpb as pb, mvccpb::KeyValue},
    state::{lanes::Lane, service::Service},
    status::{self, Failure},
};

/// The number of keys in the first chunk, as in etcd.
const FIRST_CHUNK_KEYS: usize = 10;

/// Bounds the memory for a chunk of very small keys.
const CHUNK_KEYS_MAX: usize = 100_000;

/// Deviation: etcd limits only the number of keys in a chunk. We also end it before it exceeds the
/// default receive limit of gRPC clients.
const CHUNK_BYTES_MAX: usize = (4 << 20) - 1024;

/// What the store counts against a page for each key, in addition to its bytes.
const ROW_BYTES: usize = 256;

/// The field number of `RangeResponse.kvs`.
const KVS_FIELD: u32 = 2;

/// Serves `KV.RangeStream`.
pub(crate) async fn range_stream(
    service: Arc<Service>,
    caller: Caller,
    share: Arc<Share>,
    mut requests: Requests<pb::RangeRequest>,
    responses: ResponseSender,
) {
    let served = async {
        let request = requests.next().await?.unwrap_or_default();
        let permit = access::admit(&service, &caller, &request).await?;
        let share = match &permit.memory {
            Some(memory) => share.of_user(memory),
            None => Share::clone(&share),
        };
        serve(&service, &permit, &share, from_wire::range(request), &responses).await
    };
    if let Err(Failure(status)) = served.await {
        drop(responses.send(Err(status)).await);
    }
}

async fn serve(
    service: &Arc<Service>,
    permit: &Permit,
    share: &Share,
    request: RangeRequest,
    responses: &ResponseSender,
) -> Result<(), Failure> {
    request.validate()?;
    if !matches!(
        (request.sort_order, request.sort_target),
        (SortOrder::None, _) | (SortOrder::Ascend, SortTarget::Key)
    ) {
        return Err(status::not_streamed("custom sort orders").into());
    }
    let RangeRequest { min_mod_revision, max_mod_revision, .. } = request;
    let RangeRequest { min_create_revision, max_create_revision, .. } = request;
    if [min_mod_revision, max_mod_revision, min_create_revision, max_create_revision] != [0; 4] {
        return Err(status::not_streamed("revision filters").into());
    }
    if request.sort_target != SortTarget::Key && !request.count_only {
        return serve_sorted(service, permit, share, request, responses).await;
    }

    // etcd does not split a range with a negative limit.
    let chunk_keys = if request.limit < 0 { CHUNK_KEYS_MAX } else { FIRST_CHUNK_KEYS };
    let mut next = Some(Cursor { request, revision: None, chunk_keys, page_bytes_max: 0, sent: 0 });
    while let Some(cursor) = next {
        // The other half is for the value that fills the page.
        let cursor = Cursor { page_bytes_max: service.buffered_bytes_max(share) / 2, ..cursor };
        let read = move |service: &Service, bounds: ReadBounds<'_>| cursor.read(service, bounds);
        let frame;
        (frame, next) = service.read_frame(share, read).await?;
        permit.recheck(service)?;
        if responses.send(Ok(frame)).await.is_err() {
            break;
        }
    }
    Ok(())
}

/// Serves a sort target other than the key, which implies ascending order.
///
/// Deviation: etcd sorts each chunk separately, and then repeats or skips keys. We read the whole
/// range, within the memory limit of `KV.Range`, and split the sorted result.
async fn serve_sorted(
    service: &Arc<Service>,
    permit: &Permit,
    share: &Share,
    request: RangeRequest,
    responses: &ResponseSender,
) -> Result<(), Failure> {
    let read = move |service: &Service, bounds: ReadBounds<'_>| {
        let response = service.store.range_within(&request, bounds)?;
        let header = service.header(response.revision);
        Ok((to_wire::range(response, header), ()))
    };
    let (frame, ()) = service.read_frame(share, read).await?;
    // The decoded keys are slices of the frame, so it stays charged until the last is sent.
    let decode = move |_: &Service, _: &dyn Fn() -> bool| {
        let response = pb::RangeResponse::decode(frame.slice(grpc::HEADER_LEN..));
        Ok(response.map_err(|error| Status::internal(error.to_string()))?)
    };
    let pb::RangeResponse { header, kvs, more, count } =
        service.run_on(Lane::Bulk, share.connection_id(), decode).await?;
    let mut rest = kvs.into_iter();
    loop {
        let keys = fitting(rest.as_slice());
        let mut chunk =
            pb::RangeResponse { kvs: rest.by_ref().take(keys).collect(), ..Default::default() };
        let is_last = rest.as_slice().is_empty();
        if is_last {
            chunk = pb::RangeResponse { header, more, count, ..chunk };
        }
        let frame =
            grpc::encode_response(&pb::RangeStreamResponse { range_response: Some(chunk) })?;
        permit.recheck(service)?;
        if responses.send(Ok(share.hold_required(frame))).await.is_err() || is_last {
            return Ok(());
        }
    }
}

/// The number of leading `pairs` that fit into a chunk. The first always does.
fn fitting(pairs: &[KeyValue]) -> usize {
    let mut bytes = 0;
    let fits = |(index, pair): &(usize, &KeyValue)| {
        bytes += encoding::message::encoded_len(KVS_FIELD, *pair);
        *index == 0 || bytes <= CHUNK_BYTES_MAX
    };
    pairs.iter().take(CHUNK_KEYS_MAX).enumerate().take_while(fits).count()
}

/// The position of a stream between two chunks.
#[derive(Clone)]
struct Cursor {
    /// The original request, with `key` advanced past the keys that were sent.
    request: RangeRequest,
    /// The store's revision at the first read. A revision that was chosen before that read could
    /// already be compacted.
    revision: Option<i64>,
    chunk_keys: usize,
    /// Makes chunks smaller than etcd's if memory is short.
    page_bytes_max: usize,
    sent: i64,
}

impl Cursor {
    /// Reads a chunk, and returns the position after it unless it is the last.
    fn read(
        &self,
        service: &Service,
        bounds: ReadBounds<'_>,
    ) -> Result<(RangeFrame, Option<Self>), StoreError> {
        let count = |request: RangeRequest| {
            let request = RangeRequest { count_only: true, limit: 0, ..request };
            service.store.range_within(&request, bounds)
        };
        if self.request.count_only {
            let counted = count(self.request.clone())?;
            let mut chunk = RangeFrame::within(bounds).chunk(0, 0);
            chunk.set_totals(service.header(counted.revision), false, counted.count);
            return Ok((chunk, None));
        }
        let (mut chunk, revision, rest) = self.read_keys(service, bounds)?;
        let sent = self.sent + i64::try_from(chunk.pairs).expect("a chunk is bounded");
        match rest {
            Some(request) if sent != self.request.limit => {
                let chunk_keys = next_chunk_keys(&chunk, service.settings.limits.request_bytes_max);
                Ok((
                    chunk,
                    Some(Self { request, revision: Some(revision), chunk_keys, sent, ..*self }),
                ))
            }
            rest => {
                let more = rest.is_some();
                let count = sent + rest.map(count).transpose()?.map_or(0, |rest| rest.count);
                chunk.set_totals(service.header(revision), more, count);
                Ok((chunk, None))
            }
        }
    }

    /// Returns the keys of a chunk, the revision for the header, and the rest of the range if it
    /// has any keys.
    fn read_keys(
        &self,
        service: &Service,
        bounds: ReadBounds<'_>,
    ) -> Result<(RangeFrame, i64, Option<RangeRequest>), StoreError> {
        let mut keys = self.chunk_keys;
        if 0 < self.request.limit {
            keys = keys.min(usize::try_from(self.request.limit - self.sent).unwrap_or(keys));
        }
        // One more key shows whether the range continues, without a second read.
        let limit = i64::try_from(keys + 1).expect("a chunk is bounded");
        let request = RangeRequest { limit, ..self.request.clone() };
        let page_bytes = (CHUNK_BYTES_MAX + self.chunk_keys * ROW_BYTES).min(self.page_bytes_max);
        let mut chunk = RangeFrame::within(bounds).chunk(keys, CHUNK_BYTES_MAX);
        let page = service.store.range_into(&request, page_bytes, bounds, &mut chunk)?;
        let revision = self.revision.unwrap_or(page.revision);

        let has_more = chunk.is_truncated;
        let may_have_more = (has_more || page.more) && !request.range_end.is_empty();
        if chunk.pairs == 0 || !may_have_more {
            return Ok((chunk, revision, None));
        }
        let key = Bytes::from([&chunk.last_key[..], &[0]].concat());
        let at = if request.revision <= 0 { revision } else { request.revision };
        let rest = RangeRequest { key, revision: at, ..self.request.clone() };
        // A page that ended at its size limit may also be the last one, so look ahead.
        let probe = RangeRequest { limit: 1, keys_only: true, ..rest.clone() };
        let has_more = has_more || !service.store.range_page(&probe, 1, bounds)?.kvs.is_empty();
        Ok((chunk, revision, has_more.then_some(rest)))
    }
}

/// etcd's rule: double or halve the number of keys until a chunk is within a factor of two of the target.
fn next_chunk_keys(previous: &RangeFrame, target_bytes: usize) -> usize {
    let keys = match previous.len() {
        bytes if bytes < target_bytes / 2 => previous.pairs * 2,
        bytes if target_bytes.saturating_mul(2) < bytes => previous.pairs / 2,
        _ => previous.pairs,
    };
    keys.clamp(1, CHUNK_KEYS_MAX)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use kontiki_store::{PutRequest, Request};

    use super::*;
    use crate::{Server, ServerConfig, api::kv, net::grpc::Call};

    #[tokio::test]
    async fn a_compaction_before_the_first_read_does_not_end_the_stream() {
        let dir = tempfile::tempdir().unwrap();
        let config = ServerConfig::on_free_ports(dir.path());
        let server = Server::start(config).await.unwrap();
        assert!(server.ready().await);
        let service = &server.service;
        let share = Arc::new(service.clients.share());
        let request =
            pb::RangeRequest { key: "a".into(), serializable: true, ..Default::default() };
        let call = Call::Messages(vec![request.encode_to_vec().into()]);
        let requests = Requests::new(call, service.settings.limits, Arc::clone(&share), None);
        let (sender, mut responses) = grpc::answers();

        // The first read waits for this memory.
        let memory = share.take(share.response_bytes_max()).await.unwrap();
        let caller = Caller::default();
        let mut stream = pin!(range_stream(Arc::clone(service), caller, share, requests, sender));
        assert!(stream.as_mut().now_or_never().is_none());
        let put = Request::Put(PutRequest { key: "a".into(), ..PutRequest::default() });
        kv::write(service, None, put, 0).await.unwrap();
        kv::compact_to(service, 2).await.unwrap();
        drop(memory);
        stream.await;

        let frame = responses.recv().await.unwrap().unwrap();
        let response = pb::RangeStreamResponse::decode(&frame[grpc::HEADER_LEN..]).unwrap();
        let response = response.range_response.unwrap();
        assert_eq!((response.count, response.header.unwrap().revision), (1, 2));
    }
}
