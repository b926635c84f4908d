//! Runs the calls of one request concurrently, and streams their responses.

use std::convert::Infallible;

use axum::{
    body::{Body, Bytes},
    http::header,
    response::IntoResponse as _,
};
use futures_util::stream;
use http_body_util::BodyExt as _;
use tokio::{
    sync::OwnedSemaphorePermit,
    task::{JoinSet, yield_now},
};

use crate::{
    frames::{self, CALLS, CALLS_MAX, Frame},
    wire::{Refusal, Reply},
};

/// No further response is added to a larger piece of the body.
const PIECE_BYTES: usize = 64 << 10;

/// A response keeps the reservation of its call until the caller reads it.
type Finished = (Frame, Option<OwnedSemaphorePermit>);

/// Passes each message of `body` to `start`, unless any frame is invalid.
pub(crate) fn respond<F>(body: &[u8], start: impl Fn(&[u8]) -> F) -> Reply
where
    F: Future<Output = (Reply, Option<OwnedSemaphorePermit>)> + Send + 'static,
{
    // Without a task of its own, a call would stall while the caller is not reading, and could hold up
    // those of other callers. A disconnection drops the set, which interrupts its queries.
    let mut calls = JoinSet::new();
    for Frame { number, message } in split(body)? {
        let call = start(&message);
        calls.spawn(async move {
            let (reply, reserved) = call.await;
            let collected = reply.into_response().into_body().collect().await;
            (Frame { number, message: collected.unwrap_or_default().to_bytes() }, reserved)
        });
    }
    let body = Body::from_stream(stream::unfold(calls, next_piece));
    // The second header keeps nginx from buffering.
    let headers = [(header::CONTENT_TYPE.as_str(), CALLS), ("x-accel-buffering", "no")];
    Ok((headers, body).into_response())
}

fn split(mut body: &[u8]) -> Result<Vec<Frame>, Refusal> {
    let mut reader = frames::Reader::new(body.len());
    let mut calls = Vec::new();
    while let Some(call) = reader.next(&mut body).map_err(Refusal::invalid)? {
        if calls.len() == CALLS_MAX {
            return Err(Refusal::invalid(format!("it has more than {CALLS_MAX} calls")));
        }
        calls.push(call);
    }
    if reader.is_within_frame() {
        return Err(Refusal::invalid("its last call is incomplete"));
    }
    Ok(calls)
}

async fn next_piece(
    mut calls: JoinSet<Finished>,
) -> Option<(Result<Bytes, Infallible>, JoinSet<Finished>)> {
    let mut next = Some(calls.join_next().await?);
    // The commands of one batch finish together.
    yield_now().await;
    let mut piece = Vec::new();
    while let Some(finished) = next {
        // The client finds the response of a call that has panicked missing.
        if let Ok((Frame { number, message }, _reserved)) = finished {
            frames::write(&mut piece, number, &message);
        }
        next = if piece.len() < PIECE_BYTES { calls.try_join_next() } else { None };
    }
    Some((Ok(piece.into()), calls))
}
