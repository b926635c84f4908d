//! Peer links that can be partitioned in one direction, with a proxy in front of each peer port.
//!
//! A server sends only on connections that it has opened, so a connection is a directed link. The
//! sender is identified by looking up the process that owns the other end. A partitioned link
//! delivers nothing, like a router that drops packets. Once it is healed, data that TCP has
//! buffered arrives late.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{Read as _, Write as _},
    net::SocketAddr,
    rc::Rc,
    time::Duration,
};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, tcp::OwnedReadHalf, tcp::OwnedWriteHalf},
    sync::Notify,
    task::JoinHandle,
    time::Instant,
};

/// The links of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Links(Rc<State>);

#[derive(Debug, Default)]
struct State {
    /// The partitioned links, as sender and receiver.
    cut: RefCell<BTreeSet<(usize, usize)>>,
    /// The process of each server, while it runs.
    processes: RefCell<Vec<Option<u32>>>,
    changed: Notify,
    /// The bandwidth of each link in bytes per second, or 0 for no limit.
    rate: Cell<u64>,
    /// The bytes that each link has carried, and when it can carry more.
    carried: RefCell<BTreeMap<(usize, usize), (u64, Instant)>>,
    proxies: RefCell<Vec<JoinHandle<()>>>,
}

impl Links {
    /// Starts a proxy on `port` for the server `to`, which listens on `behind`.
    pub(super) async fn add(&self, to: usize, port: u16, behind: u16) {
        let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
        let links = self.clone();
        let proxy = tokio::task::spawn_local(async move {
            while let Ok((incoming, peer)) = listener.accept().await {
                let links = links.clone();
                drop(tokio::task::spawn_local(async move {
                    links.connect(incoming, peer, to, behind).await;
                }));
            }
        });
        self.0.proxies.borrow_mut().push(proxy);
    }

    /// Records the process ID of a server.
    pub(super) fn set_process(&self, index: usize, process: Option<u32>) {
        let mut processes = self.0.processes.borrow_mut();
        if processes.len() <= index {
            processes.resize(index + 1, None);
        }
        processes[index] = process;
    }

    /// Partitions the link from `from` to `to`.
    pub fn cut(&self, from: usize, to: usize) {
        self.0.cut.borrow_mut().insert((from, to));
        self.0.changed.notify_waiters();
    }

    /// Heals all links.
    pub fn heal(&self) {
        self.0.cut.borrow_mut().clear();
        self.0.changed.notify_waiters();
    }

    /// Limits every link to the given number of bytes per second.
    pub fn slow_down(&self, rate: u64) {
        self.0.rate.set(rate);
    }

    /// The number of bytes sent from `from` to `to`.
    pub fn carried(&self, from: usize, to: usize) -> u64 {
        self.0.carried.borrow().get(&(from, to)).map_or(0, |(bytes, _)| *bytes)
    }

    /// Waits for as long as the link needs to carry the given number of bytes.
    async fn carry(&self, link: (usize, usize), count: usize) {
        let (count, now) = (count as u64, Instant::now());
        let free_at = {
            let mut carried = self.0.carried.borrow_mut();
            let (bytes, free_at) = carried.entry(link).or_insert((0, now));
            *bytes += count;
            let nanos = (count * 1_000_000_000).checked_div(self.0.rate.get()).unwrap_or(0);
            *free_at = now.max(*free_at) + Duration::from_nanos(nanos);
            *free_at
        };
        if now < free_at {
            tokio::time::sleep_until(free_at).await;
        }
    }

    async fn connect(&self, incoming: TcpStream, peer: SocketAddr, to: usize, behind: u16) {
        // A dialer that has already disconnected cannot be identified. Drop its connection, because
        // it would bypass partitions.
        let Some(from) = self.dialer(peer, incoming.local_addr().unwrap()) else { return };
        let Ok(outgoing) = TcpStream::connect(("127.0.0.1", behind)).await else { return };
        let Ok(()) = incoming.set_nodelay(true).and(outgoing.set_nodelay(true)) else { return };
        let ((back, forth), (answers, requests)) = (incoming.into_split(), outgoing.into_split());
        tokio::select! {
            () = self.pass((from, to), back, requests) => {}
            () = self.pass((to, from), answers, forth) => {}
        }
    }

    /// Forwards bytes while the link is not partitioned.
    async fn pass(&self, link: (usize, usize), mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
        let mut bytes = vec![0; 64 << 10];
        while let Ok(count @ 1..) = from.read(&mut bytes).await {
            loop {
                let changed = self.0.changed.notified();
                if !self.0.cut.borrow().contains(&link) {
                    break;
                }
                changed.await;
            }
            self.carry(link, count).await;
            if to.write_all(&bytes[..count]).await.is_err() {
                return;
            }
        }
    }

    /// The server whose process has connected from `peer` to `proxy`.
    fn dialer(&self, peer: SocketAddr, proxy: SocketAddr) -> Option<usize> {
        let socket = format!("socket:[{}]", inode(peer, proxy)?);
        let processes = self.0.processes.borrow();
        processes.iter().position(|process| process.is_some_and(|id| holds(id, &socket)))
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.proxies.take().iter().for_each(JoinHandle::abort);
    }
}

/// The inode number of a connected socket. Connections to different destinations can have the same
/// local address, also in different processes.
///
/// This blocks all links, so it asks `sock_diag(7)` for the one socket. Reading `/proc/net/tcp` can
/// outlast a peer's connection timeout on a machine with many sockets.
#[expect(clippy::host_endian_bytes, reason = "netlink uses the host's byte order")]
fn inode(local: SocketAddr, remote: SocketAddr) -> Option<u32> {
    const AF_NETLINK: i32 = 16;
    const NETLINK_SOCK_DIAG: i32 = 4;
    const INODE_OFFSET: usize = 84;

    let protocol = Protocol::from(NETLINK_SOCK_DIAG);
    let mut kernel = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(protocol)).unwrap();
    let request = diagnostic_request(local, remote)?;
    kernel.write_all(&request).unwrap();
    let mut response = [0; 1024];
    let length = kernel.read(&mut response).unwrap();
    // If no such socket exists, the response is an error, which has another message type.
    let is_found = response[4..6] == request[4..6];
    let inode = response[..length].get(INODE_OFFSET..)?.first_chunk().filter(|_| is_found)?;
    Some(u32::from_ne_bytes(*inode))
}

/// An `nlmsghdr` and an `inet_diag_req_v2` that select one TCP socket.
#[expect(clippy::host_endian_bytes, reason = "netlink uses the host's byte order")]
fn diagnostic_request(local: SocketAddr, remote: SocketAddr) -> Option<[u8; 72]> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const NLM_F_REQUEST: u16 = 1;
    const AF_INET: u8 = 2;
    const IPPROTO_TCP: u8 = 6;

    let (SocketAddr::V4(local), SocketAddr::V4(remote)) = (local, remote) else { return None };
    let mut request = [0; 72];
    request[..4].copy_from_slice(&72u32.to_ne_bytes());
    request[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request[6..8].copy_from_slice(&NLM_F_REQUEST.to_ne_bytes());
    request[16..18].copy_from_slice(&[AF_INET, IPPROTO_TCP]);
    request[20..24].fill(0xff); // any state
    request[24..26].copy_from_slice(&local.port().to_be_bytes());
    request[26..28].copy_from_slice(&remote.port().to_be_bytes());
    request[28..32].copy_from_slice(&local.ip().octets());
    request[44..48].copy_from_slice(&remote.ip().octets());
    request[64..].fill(0xff); // no cookie
    Some(request)
}

fn holds(process: u32, socket: &str) -> bool {
    let Ok(files) = fs::read_dir(format!("/proc/{process}/fd")) else { return false };
    files
        .flatten()
        .any(|file| fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == socket))
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;

    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn connections_with_the_same_local_address_are_told_apart() {
        let mut local: SocketAddr = "127.0.0.1:0".parse().unwrap();
        let mut connections = Vec::new();
        for _ in 0..2 {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let socket = TcpSocket::new_v4().unwrap();
            socket.set_reuseaddr(true).unwrap();
            socket.bind(local).unwrap();
            local = socket.local_addr().unwrap();
            let stream = socket.connect(listener.local_addr().unwrap()).await.unwrap();
            connections.push((stream, listener));
        }
        for (stream, listener) in &connections {
            let found = inode(local, listener.local_addr().unwrap()).unwrap();
            let socket = fs::read_link(format!("/proc/self/fd/{}", stream.as_raw_fd())).unwrap();
            assert_eq!(socket.as_os_str(), format!("socket:[{found}]").as_str());
        }
    }
}
