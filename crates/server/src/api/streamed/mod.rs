//! Sends a `KV` response that does not fit into memory, as one gRPC message in many pieces.
//!
//! The pairs are read twice from a pinned revision: to measure the message, and to send it. The next
//! page is read once the client has accepted the one before. After the first byte, a failure can only
//! truncate the message, which every client detects.

mod layout;

use std::{collections::BTreeMap, pin::pin, sync::Arc};

use bytes::Bytes;
use kontiki_store::{KeyValue, PinnedRange, ReadBounds, StoreError};
use prost::encoding::message;

use crate::{
    api::{deadline::Deadline, to_wire},
    memory::clients::{Charge, Share},
    net::grpc::{self, Delivery, ResponseSender},
    proto::etcdserverpb::response_op::Response,
    state::service::{ReadFailure, Service, piece_bytes},
    status::{Failure, interrupted, length_changed},
};
use layout::{KVS_FIELD, Layout, Measured, Section};

/// The client that a response is for.
pub(super) struct Recipient {
    pub(super) share: Arc<Share>,
    pub(super) delivery: Delivery,
    /// The path of the RPC, for its metrics.
    pub(super) path: &'static str,
}

/// A response without its large parts.
pub(super) struct Outline {
    pub(super) response: Response,
    /// The ranges that supply the missing pairs, by the flattened index of their operation.
    pub(super) parts: Vec<(usize, PinnedRange)>,
}

/// Measures a response, and starts the task that sends it. The task ends if the result is dropped.
///
/// `explain` converts a failure of that task, which the caller cannot see.
pub(super) async fn respond(
    service: &Arc<Service>,
    recipient: Recipient,
    outline: Outline,
    explain: fn(Failure) -> Failure,
) -> Result<grpc::Response, Failure> {
    let Recipient { share, path, .. } = recipient;
    let mut measured = BTreeMap::new();
    for (op, range) in outline.parts {
        measured.insert(op, measure(service, &share, range).await?);
    }
    let sections = Layout::new(outline.response, measured).into_frame()?;
    let (sender, response) = grpc::stream(service.telemetry.meters.methods.get(path));
    let deadline = Deadline::current();
    let service = Arc::clone(service);
    Arc::clone(&service.env).spawn(Box::pin(async move {
        let sent = {
            let send = pin!(send(&service, &share, sections, &sender));
            tokio::select! {
                biased;
                () = sender.closed() => return,
                sent = deadline.run(&service.env, send) => sent,
            }
        };
        if let Err(Failure(status)) = sent.map_err(explain) {
            drop(sender.send(Err(status)).await);
        }
    }));
    Ok(response)
}

async fn measure(
    service: &Arc<Service>,
    share: &Share,
    range: PinnedRange,
) -> Result<Measured, Failure> {
    let mut rest = range.clone();
    let mut len = 0;
    while !rest.is_finished() {
        let measure = |page: Vec<KeyValue>| -> usize {
            page.into_iter()
                .map(|it| message::encoded_len(KVS_FIELD, &to_wire::key_value(it)))
                .sum()
        };
        len += next_page(service, share, &mut rest, measure).await?.0;
    }
    let count = move |_: &Service, bounds: ReadBounds<'_>| rest.totals(bounds);
    let (totals, _) = service.read_piece(share, 0, count).await.map_err(failure_of)?;
    Ok(Measured { range, len, totals })
}

async fn send(
    service: &Arc<Service>,
    share: &Share,
    sections: Vec<Section>,
    sender: &ResponseSender,
) -> Result<(), Failure> {
    let reserve = async || sender.reserve().await.map_err(|_| interrupted());
    for section in sections {
        let (field, Measured { mut range, mut len, .. }) = match section {
            Section::Fields(bytes) => {
                reserve().await?.send(Ok(share.hold_required(bytes.into())));
                continue;
            }
            Section::Pairs { field, pairs } => (field, *pairs),
        };
        while 0 < len {
            let permit = reserve().await?;
            let (page, charge) =
                next_page(service, share, &mut range, move |page| encode(field, page)).await?;
            // Other bytes than were announced could be decoded as a wrong response.
            let left =
                len.checked_sub(page.len()).filter(|left| *left == 0 || !range.is_finished());
            len = left.ok_or_else(length_changed)?;
            permit.send(Ok(share.hold(page, charge)));
        }
    }
    Ok(())
}

/// Reads and converts the next page on another thread.
async fn next_page<T: Send + 'static>(
    service: &Arc<Service>,
    share: &Share,
    range: &mut PinnedRange,
    convert: impl Fn(Vec<KeyValue>) -> T + Clone + Send + 'static,
) -> Result<(T, Charge), Failure> {
    let page_bytes = piece_bytes(share);
    let start = range.clone();
    let read = move |_: &Service, bounds: ReadBounds<'_>| {
        let mut rest = start.clone();
        let page = rest.next_page(page_bytes, bounds)?;
        Ok((convert(page), rest))
    };
    let ((page, rest), charge) =
        service.read_piece(share, page_bytes, read).await.map_err(failure_of)?;
    *range = rest;
    Ok((page, charge))
}

fn encode(field: u32, page: Vec<KeyValue>) -> Bytes {
    let pairs: Vec<_> = page.into_iter().map(to_wire::key_value).collect();
    let mut bytes = Vec::with_capacity(message::encoded_len_repeated(field, &pairs));
    message::encode_repeated(field, &pairs, &mut bytes);
    bytes.into()
}

/// The revision was valid when it was pinned, so `Compacted` means that the pin has ended.
pub(super) fn failure_of(failure: ReadFailure) -> Failure {
    match failure {
        ReadFailure::Store(StoreError::Compacted) => interrupted(),
        other => other.into(),
    }
}

#[cfg(test)]
mod tests;
