//! Where incoming peer connections come from.

use std::{
    fmt,
    future::poll_fn,
    io,
    net::{IpAddr, Shutdown, SocketAddr},
    task::{Context, Poll},
};

use socket2::SockRef;
use tokio::net::{TcpListener, ToSocketAddrs};

use super::{connector::tune, stream::Stream, supplied::Backlog};

/// The listener of a node or a host. Its address is free as soon as it is dropped.
#[derive(Debug)]
pub(crate) enum Listener {
    Bound(TcpListener),
    /// The application has bound the socket. It or a service manager may keep using it.
    Adopted(TcpListener),
    Streams(Backlog),
}

/// An incoming connection before its handshake.
#[derive(Debug)]
pub(crate) struct Arrival {
    pub(crate) stream: Stream,
    pub(crate) origin: Origin,
}

/// The remote address of a connection. A supplied stream may have none.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin(pub(super) Option<SocketAddr>);

impl Origin {
    pub(crate) fn ip(self) -> Option<IpAddr> {
        self.0.map(|address| address.ip())
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(address) => address.fmt(f),
            None => f.write_str("unknown"),
        }
    }
}

impl Arrival {
    /// Sets the options of a socket.
    pub(crate) fn tune(&self) -> io::Result<()> {
        match &self.stream {
            Stream::Left(socket) => tune(socket),
            Stream::Right(_) => Ok(()),
        }
    }
}

impl Listener {
    pub(super) async fn bind(address: impl ToSocketAddrs) -> io::Result<Self> {
        TcpListener::bind(address).await.map(Self::Bound)
    }

    /// Takes a socket from the application.
    pub(super) fn adopt(socket: std::net::TcpListener) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        TcpListener::from_std(socket).map(Self::Adopted)
    }

    /// The bound address, or the one under which the node has attached to its streams.
    pub(crate) fn address(&self) -> io::Result<String> {
        match self {
            Self::Bound(socket) | Self::Adopted(socket) => Ok(socket.local_addr()?.to_string()),
            Self::Streams(backlog) => Ok(backlog.address.clone()),
        }
    }

    pub(crate) async fn accept(&self) -> io::Result<Arrival> {
        poll_fn(|cx| self.poll_accept(cx)).await
    }

    pub(crate) fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<Arrival>> {
        match self {
            Self::Bound(socket) | Self::Adopted(socket) => {
                socket.poll_accept(cx).map_ok(|(stream, from)| Arrival {
                    stream: Stream::Left(stream),
                    origin: Origin(Some(from)),
                })
            }
            Self::Streams(backlog) => backlog.poll_accept(cx).map(Ok),
        }
    }
}

/// Closing the socket is not enough while a child process that is starting shares its descriptor.
impl Drop for Listener {
    fn drop(&mut self) {
        if let Self::Bound(socket) = self {
            // On Linux, this stops all copies from listening. Other systems may return an error.
            drop(SockRef::from(&*socket).shutdown(Shutdown::Both));
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_port_is_released_while_the_descriptor_is_shared() {
        let address = format!("127.0.0.1:{}", kontiki_test_support::free_ports(1)[0]);
        let listener = Listener::bind(&address).await.unwrap();
        let Listener::Bound(socket) = &listener else { panic!("{listener:?}") };
        let _inherited = SockRef::from(socket).try_clone().unwrap();
        drop(listener);
        Listener::bind(&address).await.unwrap();
    }
}
