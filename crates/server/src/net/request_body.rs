//! The body of a request over either HTTP version.

use std::{
    error::Error,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http_body::{Body, Frame};

/// A request body. Trailers are ignored.
#[derive(Debug)]
pub(crate) enum RequestBody {
    Http1(hyper::body::Incoming),
    Http2(h2::RecvStream),
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Box<dyn Error + Send + Sync>;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let stream = match self.get_mut() {
            Self::Http1(body) => return Pin::new(body).poll_frame(cx).map_err(Into::into),
            Self::Http2(stream) => stream,
        };
        Poll::Ready(match ready!(stream.poll_data(cx)) {
            Some(Ok(data)) => {
                // This fails only if the stream was reset, which releases its capacity too.
                drop(stream.flow_control().release_capacity(data.len()));
                Some(Ok(Frame::data(data)))
            }
            // NO_ERROR stops the request body without failing it (RFC 9113, 8.1).
            Some(Err(error)) if error.reason() != Some(h2::Reason::NO_ERROR) => {
                Some(Err(error.into()))
            }
            Some(Err(_)) | None => None,
        })
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Http1(body) => body.is_end_stream(),
            Self::Http2(stream) => stream.is_end_stream(),
        }
    }
}
