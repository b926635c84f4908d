//! Loopback TCP ports that no concurrent test uses.
//!
//! Servers restart on the same port, so a port must stay reserved while nothing listens on it. A
//! process reserves a block of TCP ports by binding the *UDP* port at the start of the block. The
//! kernel releases the reservation when the process exits.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    ops::Range,
    sync::{Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use socket2::{Domain, Socket, Type};

/// Below the ephemeral range of outgoing connections and the default ports of `.ci/run`. Above
/// the peer ports that are recorded in the data of releases, which its members dial when they start.
const PORTS: Range<u16> = 13_000..23_000;
const BLOCK: u16 = 50;

struct Allocator {
    reservations: Vec<UdpSocket>,
    unused: Range<u16>,
}

impl Allocator {
    const fn new() -> Self {
        Self { reservations: Vec::new(), unused: 0..0 }
    }

    fn allocate(&mut self, count: usize) -> Vec<u16> {
        assert!(count <= BLOCK.into(), "at most {BLOCK} ports can be allocated at once");
        if self.unused.len() < count {
            let (start, socket) =
                PORTS.step_by(BLOCK.into()).find_map(reserve).expect("a block of ports is free");
            self.reservations.push(socket);
            self.unused = start..start + BLOCK;
        }
        self.unused.by_ref().take(count).collect()
    }
}

/// Reserves a block, unless it is reserved already or another program listens in it.
fn reserve(start: u16) -> Option<(u16, UdpSocket)> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, start)).ok()?;
    (start..start + BLOCK).all(is_free).then_some((start, socket))
}

fn is_free(port: u16) -> bool {
    probe(port).is_ok()
}

/// Binds like a listener, but does not listen. A child process shares this process's sockets while it
/// starts, and its copy of a listener would occupy the port. On Linux, a copy of this socket does not.
fn probe(port: u16) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    // On Windows, the option would allow a port that is in use.
    socket.set_reuse_address(cfg!(unix))?;
    socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into())?;
    Ok(socket)
}

/// Blocks until the port of a closed listener is free. A child process that another test is starting
/// keeps the listener open for a moment.
///
/// # Panics
///
/// If the port stays in use.
pub fn wait_until_free(port: u16) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while let Err(error) = probe(port) {
        assert!(Instant::now() < deadline, "cannot bind port {port}: {error}");
        thread::sleep(Duration::from_millis(1));
    }
}

/// Returns `count` consecutive ports, which stay reserved until this process exits.
///
/// # Panics
///
/// If `count` exceeds 50, or if no ports are left.
pub fn free_ports(count: usize) -> Vec<u16> {
    static ALLOCATOR: Mutex<Allocator> = Mutex::new(Allocator::new());
    ALLOCATOR.lock().unwrap_or_else(PoisonError::into_inner).allocate(count)
}

/// Returns a port that is followed by `count` reserved ones.
pub fn base_port(count: usize) -> u16 {
    free_ports(count)[0] - 1
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn a_probe_detects_a_listener_but_does_not_obstruct_one() {
        let port = free_ports(1)[0];
        let _inherited = probe(port).unwrap();
        let _listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        assert!(!is_free(port));
    }

    #[test]
    fn independent_allocators_never_share_a_port() {
        let mut allocators = [Allocator::new(), Allocator::new()];
        let mut seen = BTreeSet::new();
        for round in 0..10 {
            let ports = allocators[round % 2].allocate(20);
            assert_eq!(ports[19], ports[0] + 19);
            assert!(ports.into_iter().all(|port| seen.insert(port)));
        }
    }
}
