//! A listening socket whose port is free as soon as it is dropped.

use std::{
    io,
    net::{Shutdown, SocketAddr},
    task::{Context, Poll},
};

use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream};

/// The listener of a node or a host.
#[derive(Debug)]
pub(crate) struct Listener {
    socket: TcpListener,
    /// Whether the application has bound the socket. It or a service manager may keep using it.
    is_supplied: bool,
}

impl Listener {
    pub(crate) async fn bind(address: &str) -> io::Result<Self> {
        Ok(Self { socket: TcpListener::bind(address).await?, is_supplied: false })
    }

    /// Takes a socket from the application.
    pub(crate) fn adopt(socket: std::net::TcpListener) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        Ok(Self { socket: TcpListener::from_std(socket)?, is_supplied: true })
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    pub(crate) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        self.socket.accept().await
    }

    pub(crate) fn poll_accept(
        &self,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<(TcpStream, SocketAddr)>> {
        self.socket.poll_accept(cx)
    }
}

/// Closing the socket is not enough while a child process that is starting shares its descriptor.
impl Drop for Listener {
    fn drop(&mut self) {
        if !self.is_supplied {
            // On Linux, this stops all copies from listening. Other systems may return an error.
            drop(SockRef::from(&self.socket).shutdown(Shutdown::Both));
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
        let _inherited = SockRef::from(&listener.socket).try_clone().unwrap();
        drop(listener);
        Listener::bind(&address).await.unwrap();
    }
}
