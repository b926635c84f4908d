//! The body of a streaming response: one line of JSON per message.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::StatusCode;
use http_body::Frame;
use prost_reflect::MessageDescriptor;
use serde_json::json;
use tonic::Status;

use super::{
    http_status,
    json::{Json, translate},
};
use crate::net::grpc::{self, Body, ResponseReceiver};

/// Some clients expect complete lines in each HTTP chunk. Only larger messages than this are translated
/// incrementally, because they would block the network thread.
const UNCHUNKED_BYTES_MAX: usize = 4 << 20;

pub(super) struct Lines {
    /// `None` after an error.
    responses: Option<ResponseReceiver>,
    /// The first response, if it was received ahead of the body.
    first: Option<Result<Bytes, Status>>,
    /// Whether an error after the first message also aborts the HTTP response.
    pub(super) aborts_on_error: bool,
    /// The error that aborts the response, once its line has been sent.
    abort: Option<Status>,
    kind: MessageDescriptor,
    /// Received gRPC frames that are not translated yet.
    frames: Bytes,
    /// A large message whose line is incomplete.
    partial: Option<Json>,
    must_yield: bool,
}

impl Lines {
    pub(super) fn new(responses: ResponseReceiver, kind: MessageDescriptor) -> Self {
        Self {
            responses: Some(responses),
            first: None,
            aborts_on_error: false,
            abort: None,
            kind,
            frames: Bytes::new(),
            partial: None,
            must_yield: false,
        }
    }

    /// Waits for the first response. As in etcd, it determines the HTTP status.
    pub(super) async fn wait_for_status(&mut self) -> StatusCode {
        if let Some(responses) = &mut self.responses {
            self.first = responses.recv().await;
        }
        let Some(Err(status)) = &self.first else { return StatusCode::OK };
        self.aborts_on_error = false;
        http_status(status.code())
    }

    pub(super) fn into_body(self) -> Body {
        Body::Stream(tonic::body::Body::new(self))
    }

    /// Translates the pending small messages, or a piece of a large one.
    fn translate(&mut self) -> Result<String, Status> {
        let mut text = String::new();
        while self.partial.is_none()
            && let Some(frame) = grpc::split_frame(&mut self.frames)
        {
            let message = frame.slice(grpc::HEADER_LEN..);
            text += "{\"result\":";
            if message.len() <= UNCHUNKED_BYTES_MAX {
                text += &format!("{}}}\n", translate(self.kind.clone(), message)?);
            } else {
                self.partial = Some(Json::of(self.kind.clone(), message));
            }
        }
        if self.frames.is_empty() {
            self.frames = Bytes::new(); // releases the memory charge
        }
        if let Some(json) = &mut self.partial {
            self.must_yield = json.add_piece(&mut text)?;
            if !self.must_yield {
                text += "}\n";
                self.partial = None;
            }
        }
        Ok(text)
    }
}

impl http_body::Body for Lines {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        if std::mem::take(&mut this.must_yield) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let Some(responses) = &mut this.responses else {
            return Poll::Ready(this.abort.take().map(Err));
        };
        let mut received = Ok(());
        if let Some(response) = this.first.take() {
            received = response.map(|frames| this.frames = frames);
        } else if this.partial.is_none() && this.frames.is_empty() {
            let Some(response) = ready!(responses.poll_recv(cx)) else { return Poll::Ready(None) };
            received = response.map(|frames| this.frames = frames);
        }
        let text = received.and_then(|()| this.translate()).unwrap_or_else(|status| {
            this.responses = None;
            let line = error_line(&status);
            // Yielding lets the connection send the line before it is aborted.
            this.must_yield = this.aborts_on_error;
            this.abort = this.aborts_on_error.then_some(status);
            line
        });
        Poll::Ready(Some(Ok(Frame::data(text.into()))))
    }
}

fn error_line(status: &Status) -> String {
    let http = http_status(status.code());
    let (code, message) = (i32::from(status.code()), json!(status.message()));
    let (http_code, http_status) = (http.as_u16(), json!(http.canonical_reason()));
    // Newer clients read `code`; clients of etcd 3.5 read `grpc_code`.
    let current = format!(r#""code":{code},"message":{message},"details":[]"#);
    let legacy =
        format!(r#""grpc_code":{code},"http_code":{http_code},"http_status":{http_status}"#);
    format!("{{\"error\":{{{current},{legacy}}}}}\n")
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use http_body::Body as _;
    use serde_json::Value;

    use super::*;
    use crate::{
        api::http::gateway::method_at,
        proto::{etcdserverpb as pb, mvccpb},
    };

    #[tokio::test]
    async fn an_error_sets_the_status_or_aborts_a_backup_that_has_begun() {
        let message = Ok(grpc::encode_response(&pb::SnapshotResponse::default()).unwrap());
        let error = Err(Status::unavailable("stopped"));
        for (responses, status, frames) in [
            (vec![error.clone()], 503, &["error"][..]),
            (vec![message.clone(), error], 200, &["result", "error", "abort"]),
            (vec![message], 200, &["result"]),
            (vec![], 200, &[]),
        ] {
            let (sender, receiver) = tokio::sync::mpsc::channel(2);
            responses.into_iter().for_each(|response| sender.try_send(response).unwrap());
            drop(sender);
            let mut body =
                Lines::new(receiver, method_at("/maintenance/snapshot").unwrap().output());
            body.aborts_on_error = true;
            assert_eq!(body.wait_for_status().await, status);
            let mut kinds = Vec::new();
            while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
                kinds.push(match frame.map(|frame| frame.into_data().unwrap()) {
                    Ok(line) if line.starts_with(b"{\"error\"") => "error",
                    Ok(_) => "result",
                    Err(_) => "abort",
                });
            }
            assert_eq!(kinds, frames);
        }
    }

    #[tokio::test]
    async fn a_large_message_is_one_line_in_many_chunks() {
        let kv = Some(mvccpb::KeyValue { value: vec![7; 50_000].into(), ..Default::default() });
        let frames = [1, 100, 2].map(|count| {
            let events = vec![mvccpb::Event { kv: kv.clone(), ..Default::default() }; count];
            grpc::encode_response(&pb::WatchResponse { events, ..Default::default() }).unwrap()
        });
        let (sender, receiver) = grpc::answers();
        sender.try_send(Ok(frames.concat().into())).unwrap();
        drop(sender);
        let mut body = Lines::new(receiver, method_at("/watch").unwrap().output());
        let mut text = String::new();
        while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            let chunk = frame.unwrap().into_data().unwrap();
            assert!(chunk.len() < 200_000);
            text += str::from_utf8(&chunk).unwrap();
        }
        let lines = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        assert!(
            lines.map(|line| line["result"]["events"].as_array().unwrap().len()).eq([1, 100, 2])
        );
    }
}
