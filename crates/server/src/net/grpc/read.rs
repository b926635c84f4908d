//! Reads request messages from a body, within the memory budget and the body timeout.

use std::{
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use tokio::time::{self, Instant};
use tonic::Status;

use super::{
    CHARGED_BYTES_MIN, HEADER_LEN, Request, announced, check_length, cut_short, unpack::Payload,
};
use crate::{
    memory::clients::{Admission, Share},
    net::request_body::Source,
    status::Failure,
};

/// The maximum pause within a request message.
const BODY_TIMEOUT: Duration = Duration::from_secs(20);

/// A message that exceeds the stream window and takes this long to arrive has a distant sender.
const DISTANT_TIME: Duration = Duration::from_millis(20);

/// Reads the message that begins with `data`, and leaves the bytes that follow it there.
///
/// # Errors
///
/// If it exceeds `bytes_max`, stalls, ends early, or finds no memory.
pub(super) async fn read_message(
    body: &mut impl Source,
    data: &mut Bytes,
    bytes_max: usize,
    share: &Share,
) -> Result<Payload, Failure> {
    let length = loop {
        if let Some(length) = announced(data) {
            break length;
        }
        let more = next_data(body).await?.ok_or_else(cut_short)?;
        *data = if data.is_empty() { more } else { [&data[..], &more[..]].concat().into() };
    };
    check_length(length, bytes_max)?;
    let is_compressed = data[0] != 0;
    data.advance(HEADER_LEN);
    let admission =
        if CHARGED_BYTES_MIN < length { Some(admit(body, length, share).await?) } else { None };
    // The copy also keeps a small message from retaining a large buffer.
    let mut message = BytesMut::with_capacity(length);
    let began = ((body.window_bytes() as usize) < length).then(Instant::now);
    let mut count_if_alone = share.received_count();
    loop {
        message.put(data.split_to(data.len().min(length - message.len())));
        if admission.is_some() {
            share.on_received();
            count_if_alone = count_if_alone.wrapping_add(1);
        }
        if data.is_empty() {
            *data = Bytes::new(); // frees the buffer
        }
        if message.len() == length {
            // Concurrent messages fill the link anyway, and more of them can wait if the window
            // stays narrow.
            if began.is_some_and(|began| DISTANT_TIME <= began.elapsed())
                && share.received_count() == count_if_alone
            {
                body.widen(share.window_bytes_max());
            }
            let charge = admission.map(Admission::into_charge);
            return Ok(Payload { bytes: message.freeze(), is_compressed, charge });
        }
        *data = next_data(body).await?.ok_or_else(cut_short)?;
    }
}

/// Reads a body that is not gRPC. A large one is charged `bytes_max` while it arrives.
///
/// # Errors
///
/// If it exceeds `bytes_max`, stalls, or finds no memory.
pub(crate) async fn read_all(
    call: Request,
    bytes_max: usize,
    share: &Share,
) -> Result<Bytes, Failure> {
    let (mut body, mut read, mut admission) = (call.into_body(), BytesMut::new(), None);
    while let Some(data) = next_data(&mut body).await? {
        let length = read.len() + data.len();
        if bytes_max < length {
            let text = format!("request body exceeds {bytes_max} bytes");
            return Err(Status::resource_exhausted(text).into());
        }
        if CHARGED_BYTES_MIN < length {
            if admission.is_none() {
                admission = Some(admit(&mut body, bytes_max, share).await?);
            }
            share.on_received();
        }
        read.put(data);
    }
    Ok(read.freeze())
}

/// Waits for the memory to receive `length` bytes. Until then, the client can send one stream window.
async fn admit(body: &mut impl Source, length: usize, share: &Share) -> Result<Admission, Failure> {
    if let Some(admission) = share.try_admit(length) {
        return Ok(admission);
    }
    let unread_max = length.saturating_add(HEADER_LEN).min(body.window_bytes() as usize);
    let _unread = share.reserve(unread_max)?;
    body.park(unread_max);
    let admission = share.admit(length).await;
    body.park(0);
    Ok(admission?)
}

/// The next bytes of the body, or `None` at its end. Fails after [`BODY_TIMEOUT`].
pub(super) async fn next_data(body: &mut impl Source) -> Result<Option<Bytes>, Status> {
    // The data is usually ready, so avoid creating a timer.
    if let Poll::Ready(data) = poll_fn(|cx| Poll::Ready(poll_data(body, cx))).await {
        return data;
    }
    let data = Box::pin(time::timeout(BODY_TIMEOUT, poll_fn(|cx| poll_data(body, cx)))).await;
    data.unwrap_or_else(|_| Err(Status::cancelled("timed out reading the request body")))
}

/// Like [`next_data`], without a timeout.
pub(super) fn poll_data(
    body: &mut impl Source,
    cx: &mut Context<'_>,
) -> Poll<Result<Option<Bytes>, Status>> {
    Pin::new(body).poll_frame(cx).map(|frame| match frame.transpose() {
        Ok(frame) => Ok(frame.and_then(|frame| frame.into_data().ok())),
        Err(error) => Err(Status::cancelled(error.to_string())),
    })
}
