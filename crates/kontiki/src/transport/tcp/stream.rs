//! A peer connection, and its read and write halves.

use std::fmt;

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadHalf, WriteHalf},
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};
use tokio_util::either::Either;

/// A stream that is encrypted, or that the application has supplied.
pub(crate) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for S {}

impl fmt::Debug for dyn ByteStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ByteStream")
    }
}

/// A plain socket needs no dynamic dispatch, and its halves share no lock.
pub(crate) type Stream = Either<TcpStream, Box<dyn ByteStream>>;
pub(crate) type Reader = Either<OwnedReadHalf, ReadHalf<Box<dyn ByteStream>>>;
pub(crate) type Writer = Either<OwnedWriteHalf, WriteHalf<Box<dyn ByteStream>>>;

pub(crate) fn boxed(stream: impl ByteStream + 'static) -> Stream {
    Either::Right(Box::new(stream))
}

/// Splits a stream into independent halves.
pub(crate) fn split(stream: Stream) -> (Reader, Writer) {
    match stream {
        Either::Left(plain) => {
            let (reader, writer) = plain.into_split();
            (Either::Left(reader), Either::Left(writer))
        }
        Either::Right(other) => {
            let (reader, writer) = tokio::io::split(other);
            (Either::Right(reader), Either::Right(writer))
        }
    }
}
