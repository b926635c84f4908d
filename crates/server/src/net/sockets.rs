//! Listening sockets and advertised addresses.

use std::{
    collections::BTreeSet,
    io,
    net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr},
    time::Duration,
};

use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::{TcpListener, TcpStream, lookup_host};

use crate::{
    config::{UNIX_PREFIX, Url},
    net::{connections::raise_file_limit, unix::UnixSocket},
};

/// Large enough for all clients to reconnect after a restart. `net.core.somaxconn` may lower it.
const BACKLOG: i32 = 4096;

/// The idle time before the first TCP keepalive probe.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(60);

/// The interval between further probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// A listening socket for clients.
#[derive(Debug)]
pub(crate) enum Listener {
    Tcp(TcpListener),
    Unix(UnixSocket),
}

impl Listener {
    /// Accepts a connection. Clients of a Unix socket are reported as `127.0.0.1:0`.
    pub(crate) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match self {
            Self::Tcp(listener) => listener.accept().await.inspect(|(stream, _)| prepare(stream)),
            Self::Unix(socket) => Ok((socket.accept().await?, (Ipv4Addr::LOCALHOST, 0).into())),
        }
    }

    /// The bound address, unless this is a Unix socket.
    pub(crate) fn local_addr(&self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(listener) => listener.local_addr().ok(),
            Self::Unix(_) => None,
        }
    }
}

/// Closing the socket is not enough while a child process that is starting shares its descriptor.
impl Drop for Listener {
    fn drop(&mut self) {
        if let Self::Tcp(listener) = self {
            // On Linux, this stops all copies from listening. Other systems may return an error.
            drop(SockRef::from(&*listener).shutdown(Shutdown::Both));
        }
    }
}

/// Raises the limit on open files and binds all `addresses` (`host:port` or `unix://path`). A name
/// binds each of its addresses. As in etcd, `0.0.0.0` includes IPv6, and other addresses with its
/// port are skipped.
///
/// # Errors
///
/// The address that could not be bound, and the cause.
pub(crate) async fn listen(addresses: &[String]) -> Result<Vec<Listener>, (String, io::Error)> {
    raise_file_limit();
    let (mut wanted, mut listeners) = (Vec::new(), Vec::new());
    for address in addresses {
        if let Some(path) = address.strip_prefix(UNIX_PREFIX) {
            let socket =
                UnixSocket::bind(path.as_ref()).map_err(|error| (address.clone(), error))?;
            listeners.push(Listener::Unix(socket));
            continue;
        }
        let found = lookup_host(address).await.map_err(|error| (address.clone(), error))?;
        let mut found: Vec<SocketAddr> = found.collect();
        found.sort(); // IPv4 first
        found.dedup();
        wanted.push((is_wildcard(&found), address, found));
    }
    wanted.sort_by_key(|(is_wildcard, ..)| !is_wildcard);
    let mut covered = BTreeSet::new();
    for (is_wildcard, address, found) in wanted {
        let port = found.first().map_or(0, SocketAddr::port);
        if covered.contains(&port) {
            continue;
        }
        let bound = if is_wildcard {
            covered.insert(port);
            bind_wildcard(port).map(|socket| vec![socket])
        } else {
            bind_each(&found)
        };
        listeners.extend(
            bound.map_err(|error| (address.clone(), error))?.into_iter().map(Listener::Tcp),
        );
    }
    Ok(listeners)
}

/// Converts a wildcard peer address to dual-stack if IPv6 is available.
pub(crate) fn everywhere(address: &str) -> String {
    match address.strip_prefix("0.0.0.0:") {
        Some(port) if bind((Ipv6Addr::UNSPECIFIED, 0).into()).is_ok() => format!("[::]:{port}"),
        _ => address.to_owned(),
    }
}

fn is_wildcard(found: &[SocketAddr]) -> bool {
    found.iter().any(|at| at.ip().is_unspecified())
}

/// Binds a dual-stack wildcard socket, falling back to IPv4.
fn bind_wildcard(port: u16) -> io::Result<TcpListener> {
    match bind((Ipv6Addr::UNSPECIFIED, port).into()) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            bind((Ipv4Addr::UNSPECIFIED, port).into())
        }
        bound => bound,
    }
}

/// Binds each address. An unavailable IPv6 address is skipped if another was bound, because hosts
/// files often list `::1` on machines without IPv6.
fn bind_each(found: &[SocketAddr]) -> io::Result<Vec<TcpListener>> {
    let mut listeners = Vec::new();
    for at in found {
        match bind(*at) {
            Ok(listener) => listeners.push(listener),
            Err(error)
                if at.is_ipv6()
                    && !listeners.is_empty()
                    && error.kind() != io::ErrorKind::AddrInUse =>
            {
                tracing::info!(address = %at, %error, "skipping unavailable IPv6 address");
            }
            Err(error) => return Err(error),
        }
        if at.port() == 0 {
            break; // each address would get a different port
        }
    }
    Ok(listeners)
}

fn bind(at: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(at), Type::STREAM, Some(Protocol::TCP))?;
    if at.is_ipv6() {
        socket.set_only_v6(!at.ip().is_unspecified())?;
    }
    socket.set_reuse_address(true)?; // ignore connections in TIME_WAIT
    socket.set_nonblocking(true)?;
    socket.bind(&at.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Disables Nagle's algorithm, and enables TCP keepalive to detect dead hosts.
fn prepare(stream: &TcpStream) {
    let keepalive =
        TcpKeepalive::new().with_time(KEEPALIVE_AFTER).with_interval(KEEPALIVE_INTERVAL);
    let prepared =
        stream.set_nodelay(true).and_then(|()| SockRef::from(stream).set_tcp_keepalive(&keepalive));
    if let Err(error) = prepared {
        tracing::debug!(%error, "cannot configure client socket");
    }
}

/// Returns the address to advertise, replacing a wildcard with `host`.
pub(crate) fn reachable(at: SocketAddr, host: &str) -> String {
    if at.ip().is_unspecified() { format!("{host}:{}", at.port()) } else { at.to_string() }
}

/// Like [`reachable`], for a URL. Many guides tell operators to advertise `0.0.0.0`.
pub(crate) fn reachable_url(url: &str, host: &str) -> String {
    let parsed = Url::parse(url);
    let scheme = parsed.scheme().unwrap_or("http");
    match parsed.authority().parse::<SocketAddr>() {
        Ok(at) if at.ip().is_unspecified() => format!("{scheme}://{}", reachable(at, host)),
        _ => url.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream as Client;

    use super::*;

    fn addresses(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    fn free_port() -> u16 {
        kontiki_test_support::free_ports(1)[0]
    }

    #[test]
    fn a_wildcard_url_is_not_advertised() {
        for (url, sent_to) in [
            ("http://0.0.0.0:2379", "http://10.0.0.1:2379"),
            ("http://[::]:2379/", "http://10.0.0.1:2379"),
            ("https://0.0.0.0:2379", "https://10.0.0.1:2379"),
            ("http://10.0.0.9:2379", "http://10.0.0.9:2379"),
            ("http://n1:2379", "http://n1:2379"),
        ] {
            assert_eq!(reachable_url(url, "10.0.0.1"), sent_to);
        }
    }

    #[tokio::test]
    async fn a_host_name_binds_all_its_resolved_addresses() {
        let port = free_port();
        let _listeners = listen(&addresses(&[&format!("localhost:{port}")])).await.unwrap();
        for at in lookup_host(("localhost", port)).await.unwrap() {
            assert!(Client::connect(at).is_ok() || at.is_ipv6(), "{at}");
        }
        assert!(Client::connect(("127.0.0.1", port)).is_ok());
    }

    #[tokio::test]
    async fn a_wildcard_listener_covers_other_listed_addresses() {
        let port = free_port();
        let named =
            [format!("127.0.0.1:{port}"), format!("0.0.0.0:{port}"), format!("[::]:{port}")];
        let listeners = listen(&named).await.unwrap();
        assert_eq!(listeners.len(), 1);
        assert!(Client::connect(("127.0.0.1", port)).is_ok());
        if std::net::TcpListener::bind("[::1]:0").is_ok() {
            assert!(Client::connect((Ipv6Addr::LOCALHOST, port)).is_ok());
        }
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_port_is_released_while_its_descriptor_is_shared() {
        let named = [format!("127.0.0.1:{}", free_port())];
        let listeners = listen(&named).await.unwrap();
        let Listener::Tcp(socket) = &listeners[0] else { panic!("{listeners:?}") };
        let _inherited = SockRef::from(socket).try_clone().unwrap();
        drop(listeners);
        listen(&named).await.unwrap();
    }

    #[tokio::test]
    async fn a_port_in_use_is_an_error() {
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = taken.local_addr().unwrap().to_string();
        let (named, error) = listen(&addresses(&[&address])).await.unwrap_err();
        assert_eq!((named, error.kind()), (address, io::ErrorKind::AddrInUse));
    }

    #[test]
    fn a_wildcard_address_is_replaced_with_the_host_name() {
        assert_eq!(reachable("0.0.0.0:2379".parse().unwrap(), "host"), "host:2379");
        assert_eq!(reachable("[::]:2379".parse().unwrap(), "[::1]"), "[::1]:2379");
        assert_eq!(reachable("10.0.0.1:2379".parse().unwrap(), "host"), "10.0.0.1:2379");
    }
}
