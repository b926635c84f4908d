//! `KV.RangeStream`: a range in pieces, so that neither side ever has all of it in memory.
//!
//! All pieces are of one revision. The last message has no pairs, but what only the end knows: put
//! together they are the answer of `KV.Range`.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_store::{RangeRequest, ReadBounds, SortOrder, SortTarget, StoreError};

use crate::{
    api::{
        access::{self, Caller},
        from_wire, to_wire,
    },
    net::{
        budget::Share,
        grpc::{self, Requests, ResponseSender},
    },
    proto::etcdserverpb as pb,
    state::service::Service,
    status::{self, Failure},
};

/// About so much is put into one message.
const PAGE_BYTES: usize = 1 << 20;

/// `KV.RangeStream`, to its end.
pub(crate) async fn range_stream(
    service: Arc<Service>,
    caller: Caller,
    share: Arc<Share>,
    mut requests: Requests<pb::RangeRequest>,
    answers: ResponseSender,
) {
    let served = async {
        let request = requests.next().await?.unwrap_or_default();
        let permit = access::admit(&service, &caller, &request).await?;
        let share = match &permit.memory {
            Some(memory) => share.of_user(memory),
            None => Share::clone(&share),
        };
        serve(&service, &permit, &share, from_wire::range(request), &answers).await
    };
    if let Err(Failure(status)) = served.await {
        // Whoever has gone does not hear it.
        drop(answers.send(Err(status)).await);
    }
}

async fn serve(
    service: &Arc<Service>,
    permit: &access::Permit,
    share: &Share,
    mut request: RangeRequest,
    answers: &ResponseSender,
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
    request.sort_target = SortTarget::Key;

    let revision = service.store.revision();
    if request.revision <= 0 {
        request.revision = revision;
    }
    let only_counts = request.count_only;
    let (mut sent, mut is_cut) = (0, only_counts);
    while !is_cut {
        let page = next_page(service, share, request.clone()).await?;
        permit.recheck(service)?;
        if answers.send(Ok(page.frame)).await.is_err() {
            return Ok(()); // nobody listens any more
        }
        sent += page.pairs;
        let Some(last) = page.last.filter(|_| !request.range_end.is_empty()) else { break };
        request.key = [&last[..], &[0]].concat().into();
        if 0 < request.limit {
            request.limit -= page.pairs;
            is_cut = request.limit == 0;
        }
    }
    let left = if is_cut { count(service, share, request).await? } else { 0 };
    permit.recheck(service)?;
    let end = pb::RangeResponse {
        header: Some(service.header(revision)),
        kvs: Vec::new(),
        more: !only_counts && 0 < left,
        count: sent + left,
    };
    let end = pb::RangeStreamResponse { range_response: Some(end) };
    drop(answers.send(Ok(grpc::encode_answer(&end)?)).await);
    Ok(())
}

struct Page {
    frame: Bytes,
    pairs: i64,
    /// The last key, if others may follow.
    last: Option<Bytes>,
}

async fn next_page(
    service: &Arc<Service>,
    share: &Share,
    request: RangeRequest,
) -> Result<Page, Failure> {
    let request = Arc::new(request);
    let read = move |service: &Service, bounds: ReadBounds<'_>| {
        let page = service.store.range_page(&request, PAGE_BYTES, bounds)?;
        let last = page.kvs.last().filter(|_| page.more).map(|pair| pair.key.clone());
        let pairs = i64::try_from(page.kvs.len()).expect("memory holds fewer");
        let mut piece = to_wire::range(page, pb::ResponseHeader::default());
        (piece.header, piece.count, piece.more) = (None, 0, false);
        Ok((pb::RangeStreamResponse { range_response: Some(piece) }, (pairs, last)))
    };
    let (frame, (pairs, last)) = service.read_frame(share, read).await?;
    Ok(Page { frame, pairs, last })
}

/// How many keys there are from the next one on.
async fn count(
    service: &Arc<Service>,
    share: &Share,
    request: RangeRequest,
) -> Result<i64, Failure> {
    let request = Arc::new(RangeRequest { count_only: true, limit: 0, ..request });
    let read = move |service: &Service, bounds: ReadBounds<'_>| {
        let count = service.store.range_within(&request, bounds)?.count;
        Ok::<_, StoreError>((pb::RangeResponse::default(), count))
    };
    service.read_frame(share, read).await.map(|(_, count)| count)
}
