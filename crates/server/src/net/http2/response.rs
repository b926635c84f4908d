//! Runs one request and sends its response with flow control.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    task::{Poll, ready},
};

use bytes::Buf;
use h2::{Reason, SendStream, server::SendResponse};
use http::{Method, header::CONTENT_LENGTH};
use http_body::Body;

use super::Rounds;
use crate::net::grpc::Request;

/// Drops the handler if the client cancels. Returns `None` if the response was not fully queued.
pub(super) async fn send<F, B>(
    handle: &impl Fn(Box<Request>) -> F,
    request: Box<Request>,
    mut responder: SendResponse<B::Data>,
    rounds: &Rounds,
) -> Option<()>
where
    F: Future<Output = http::Response<B>>,
    B: Body<Data: Buf + Default> + Unpin,
{
    let (mut stream, body) = {
        let is_head = request.method() == Method::HEAD;
        let mut handler = pin!(handle(request));
        let response = poll_fn(|cx| {
            ready!(rounds.poll_proceed(cx));
            match handler.as_mut().poll(cx) {
                Poll::Ready(response) => Poll::Ready(Some(response)),
                Poll::Pending => responder.poll_reset(cx).map(|_| None),
            }
        });
        let (mut head, body) = response.await?.into_parts();
        let is_empty = is_head || body.is_end_stream();
        if let Some(length) = body.size_hint().exact().filter(|length| 0 < *length) {
            head.headers.insert(CONTENT_LENGTH, length.into());
        }
        let stream =
            responder.send_response(http::Response::from_parts(head, ()), is_empty).ok()?;
        if is_empty {
            return Some(());
        }
        (stream, body)
    };
    send_body(&mut stream, body, rounds).await
}

async fn send_body<D: Buf + Default>(
    stream: &mut SendStream<D>,
    mut body: impl Body<Data = D> + Unpin,
    rounds: &Rounds,
) -> Option<()> {
    let mut is_first = true;
    loop {
        let next = poll_fn(|cx| match Pin::new(&mut body).poll_frame(cx) {
            Poll::Ready(frame) => Poll::Ready(Some(frame)),
            Poll::Pending => stream.poll_reset(cx).map(|_| None),
        });
        let data = match next.await? {
            None => return stream.send_data(D::default(), true).ok(),
            Some(Err(_)) => {
                stream.send_reset(Reason::INTERNAL_ERROR);
                return None;
            }
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => data,
                Err(frame) => return stream.send_trailers(frame.into_trailers().ok()?).ok(),
            },
        };
        // Most responses have one piece, which takes the same memory here as in the send queue.
        if !std::mem::take(&mut is_first) {
            poll_fn(|cx| rounds.poll_proceed(cx)).await;
            wait_for_capacity(stream).await?;
        }
        let is_last = body.is_end_stream();
        stream.send_data(data, is_last).ok()?;
        if is_last {
            return Some(());
        }
    }
}

/// Waits until the client can accept more than is queued. Returns `None` if it cancels.
async fn wait_for_capacity(stream: &mut SendStream<impl Buf>) -> Option<()> {
    stream.reserve_capacity(1);
    while stream.capacity() == 0 {
        poll_fn(|cx| stream.poll_capacity(cx)).await?.ok()?;
    }
    Some(())
}
