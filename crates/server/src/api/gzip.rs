//! Compresses the responses to clients that compress their requests, as grpc-go does.
//!
//! `grpc-accept-encoding` does not enable it, because most clients send that header by default. A
//! message that is sent in pieces stays uncompressed, because its length is announced first.

use std::{io::Write as _, mem, sync::Arc};

use ::http::{HeaderMap, HeaderValue};
use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};

use crate::{
    memory::clients::Share,
    net::grpc::{self, Body, Framing, HEADER_LEN, Response, ResponseSender},
    state::{lanes::Lane, service::Service},
};

const GZIP: HeaderValue = HeaderValue::from_static("gzip");

/// Smaller messages are sent uncompressed, which gRPC allows for each message.
const MESSAGE_BYTES_MIN: usize = 1 << 10;

/// This much takes about a millisecond. More runs in the bulk lane, and can be canceled.
const STEP_BYTES: usize = 128 << 10;

pub(super) fn is_requested(headers: &HeaderMap) -> bool {
    headers.get(&grpc::headers::ENCODING) == Some(&GZIP)
}

/// Compresses the message of a unary response.
pub(super) async fn compress_response(
    service: &Arc<Service>,
    share: &Share,
    mut response: Response,
) -> Response {
    if let Body::Message(frame) = response.body_mut() {
        *frame = compress(service, share, mem::take(frame)).await;
        response.headers_mut().insert(&grpc::headers::ENCODING, GZIP);
    }
    response
}

/// Returns a sender that compresses the messages of a streaming `response`, and passes them to `out`.
pub(super) fn compress_stream(
    (service, share): (Arc<Service>, Arc<Share>),
    response: &mut Response,
    out: ResponseSender,
) -> ResponseSender {
    response.headers_mut().insert(&grpc::headers::ENCODING, GZIP);
    let (sender, mut frames) = grpc::answers();
    Arc::clone(&service.env).spawn(Box::pin(async move {
        let mut framing = Framing::default();
        let mut is_whole = |frames: &Bytes| {
            let begins_message = framing.is_between_messages();
            framing.advance(frames);
            begins_message && framing.is_between_messages()
        };
        let forward = async {
            while let Ok(permit) = out.reserve().await
                && let Some(next) = frames.recv().await
            {
                permit.send(match next {
                    Ok(frames) if is_whole(&frames) => Ok(compress(&service, &share, frames).await),
                    other => other,
                });
            }
        };
        tokio::select! {
            biased;
            () = out.closed() => {}
            () = forward => {}
        }
    }));
    sender
}

/// Returns `frames` unchanged if no memory is free for a copy. A response to a write must not fail.
async fn compress(service: &Arc<Service>, share: &Share, frames: Bytes) -> Bytes {
    let charge =
        (MESSAGE_BYTES_MIN <= frames.len()).then(|| share.try_take(frames.len())).flatten();
    let Some(charge) = charge else { return frames };
    let lane = if frames.len() <= STEP_BYTES { Lane::Quick } else { Lane::Bulk };
    let mut rest = frames.clone();
    let compressed = service.run_on(lane, share.connection_id(), move |_, is_wanted| {
        let mut out = Vec::new();
        while let Some(frame) = grpc::split_frame(&mut rest) {
            let start = out.len();
            if put_compressed(&frame[HEADER_LEN..], &mut out, is_wanted).is_none() {
                out.truncate(start);
                out.extend_from_slice(&frame);
            }
        }
        Ok((out, charge))
    });
    compressed.await.map_or(frames, |(out, charge)| share.hold(out.into(), charge))
}

/// Appends a compressed frame. Returns `None` if the original should be sent instead.
fn put_compressed(message: &[u8], out: &mut Vec<u8>, is_wanted: &dyn Fn() -> bool) -> Option<()> {
    if message.len() < MESSAGE_BYTES_MIN {
        return None;
    }
    out.extend_from_slice(&[1, 0, 0, 0, 0]);
    let start = out.len();
    let mut encoder = GzEncoder::new(&mut *out, Compression::fast());
    for step in message.chunks(STEP_BYTES) {
        encoder.write_all(step).ok().filter(|()| is_wanted())?;
    }
    let length = encoder.finish().ok()?.len() - start;
    out[start - size_of::<u32>()..start]
        .copy_from_slice(&u32::try_from(length).ok()?.to_be_bytes());
    (length < message.len()).then_some(())
}
