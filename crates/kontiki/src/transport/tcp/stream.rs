//! A connection between two nodes, plain or protected, and its two directions.

use std::{fmt, io, sync::Arc};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadHalf, WriteHalf},
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};
use tokio_util::either::Either;

use super::places::Places;

/// A connection that something else than TCP sees to.
pub(super) trait Protected: AsyncRead + AsyncWrite + fmt::Debug + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + fmt::Debug + Send + Unpin> Protected for S {}

pub(super) type Stream = Either<TcpStream, Box<dyn Protected>>;
pub(super) type Reader = Either<OwnedReadHalf, ReadHalf<Box<dyn Protected>>>;
pub(super) type Writer = Either<OwnedWriteHalf, WriteHalf<Box<dyn Protected>>>;

/// Both directions, to be used by themselves.
pub(super) fn split(stream: Stream) -> (Reader, Writer) {
    match stream {
        Either::Left(plain) => {
            let (reader, writer) = plain.into_split();
            (Either::Left(reader), Either::Left(writer))
        }
        Either::Right(protected) => {
            let (reader, writer) = tokio::io::split(protected);
            (Either::Right(reader), Either::Right(writer))
        }
    }
}

/// How connections are protected, if at all.
#[derive(Clone, Debug, Default)]
pub(crate) struct Protection {
    #[cfg(feature = "tls")]
    pub(crate) tls: Option<kontiki_tls::Tls>,
}

#[cfg(feature = "tls")]
fn protected(stream: kontiki_tls::Stream) -> Stream {
    match stream {
        Either::Left(plain) => Either::Left(plain),
        Either::Right(protected) => Either::Right(protected),
    }
}

#[cfg_attr(not(feature = "tls"), expect(clippy::unused_async, reason = "as with TLS"))]
impl Protection {
    /// Greets whoever has connected, before anything is said.
    pub(super) async fn accept(&self, stream: TcpStream) -> io::Result<Stream> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            return tls.accept(stream).await.map(protected);
        }
        Ok(Either::Left(stream))
    }

    /// Greets a node that has been reached at one of its places.
    #[cfg_attr(not(feature = "tls"), expect(unused_variables, reason = "as with TLS"))]
    pub(super) async fn connect(
        &self,
        stream: TcpStream,
        places: &Arc<Places>,
    ) -> io::Result<Stream> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            let mut hosts = places.hosts();
            hosts.push(stream.peer_addr()?.ip().to_string());
            return tls.connect(stream, &hosts).await.map(protected);
        }
        Ok(Either::Left(stream))
    }
}
