//! A TCP proxy that adds the delay and the bandwidth limit of a long link to each connection.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
        mpsc::{self, Receiver, SyncSender},
    },
    thread,
    time::{Duration, Instant},
};

const CHUNK_BYTES: usize = 64 << 10;

/// Bounds the memory for a receiver that has stopped reading.
const CHUNKS_IN_FLIGHT_MAX: usize = 8192;

/// A sender blocks once its data must wait this long for the link, as with a full socket buffer.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(30);

/// The properties of a connection. The default is that of loopback.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Link {
    /// The delay of both directions together.
    pub round_trip: Duration,
    /// The limit for each direction.
    pub megabits_per_second: Option<f64>,
}

/// Accepts connections until it is dropped. Open connections last until their ends close them.
#[derive(Debug)]
pub struct Proxy {
    address: SocketAddr,
    is_stopped: Arc<AtomicBool>,
}

impl Proxy {
    /// Forwards the connections of `listener` to `target`.
    pub fn start(listener: TcpListener, target: SocketAddr, link: Link) -> io::Result<Self> {
        let proxy = Self { address: listener.local_addr()?, is_stopped: Arc::default() };
        let is_stopped = proxy.is_stopped.clone();
        thread::spawn(move || {
            for client in listener.incoming().take_while(|_| !is_stopped.load(SeqCst)).flatten() {
                // An error closes the connection, which is how the client learns of it.
                thread::spawn(move || relay(&client, target, link).ok());
            }
        });
        Ok(proxy)
    }

    /// Returns the address to connect to.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.is_stopped.store(true, SeqCst);
        TcpStream::connect(self.address).ok(); // wakes the thread that waits in `accept`
    }
}

fn relay(client: &TcpStream, target: SocketAddr, link: Link) -> io::Result<()> {
    let server = &TcpStream::connect(target)?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    thread::sleep(link.round_trip); // the TCP handshake
    thread::scope(|scope| {
        for (source, destination) in [(client, server), (server, client)] {
            let (sender, receiver) = mpsc::sync_channel(CHUNKS_IN_FLIGHT_MAX);
            scope.spawn(move || transmit(source, link, &sender));
            scope.spawn(move || deliver(receiver, destination));
        }
    });
    Ok(())
}

/// Data on its way. An empty chunk is the end of the stream.
struct Chunk {
    data: Vec<u8>,
    arrival: Instant,
}

/// One direction of a link, which carries one chunk after the other.
struct Wire {
    link: Link,
    busy_until: Instant,
}

impl Wire {
    /// Returns when the last of `bytes` arrives, if the sender provides them at `now`.
    fn schedule(&mut self, bytes: usize, now: Instant) -> Instant {
        #[expect(clippy::cast_precision_loss, reason = "a chunk has at most 64 KiB")]
        let bits = 8.0 * bytes as f64;
        let seconds = self.link.megabits_per_second.map_or(0.0, |rate| bits / (rate * 1e6));
        self.busy_until = self.busy_until.max(now) + Duration::from_secs_f64(seconds);
        self.busy_until + self.link.round_trip / 2
    }
}

fn transmit(mut source: &TcpStream, link: Link, chunks: &SyncSender<Chunk>) {
    let mut wire = Wire { link, busy_until: Instant::now() };
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let length = source.read(&mut buffer).unwrap_or(0); // a reset also ends the stream
        let arrival = wire.schedule(length, Instant::now());
        let is_open = chunks.send(Chunk { data: buffer[..length].to_vec(), arrival }).is_ok();
        if length == 0 || !is_open {
            return;
        }
        let queue_delay = wire.busy_until.saturating_duration_since(Instant::now());
        thread::sleep(queue_delay.saturating_sub(QUEUE_DELAY_MAX));
    }
}

fn deliver(chunks: Receiver<Chunk>, mut destination: &TcpStream) {
    for chunk in chunks {
        thread::sleep(chunk.arrival.saturating_duration_since(Instant::now()));
        if destination.write_all(&chunk.data).is_err() {
            return;
        }
    }
    destination.shutdown(Shutdown::Write).ok(); // fails only if the connection is already lost
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn listen() -> TcpListener {
        TcpListener::bind("127.0.0.1:0").unwrap()
    }

    #[test]
    fn chunks_queue_for_the_bandwidth_but_share_the_delay() {
        let start = Instant::now();
        let link = Link { round_trip: 50 * MS, megabits_per_second: Some(8.0) };
        let mut wire = Wire { link, busy_until: start };
        assert_eq!(wire.schedule(1000, start), start + 26 * MS);
        assert_eq!(wire.schedule(2000, start), start + 28 * MS);
        // An idle link saves no bandwidth for later.
        assert_eq!(wire.schedule(1000, start + 100 * MS), start + 126 * MS);
    }

    #[test]
    fn data_and_the_end_of_the_stream_pass_in_both_directions() {
        let server = listen();
        let proxy = Proxy::start(listen(), server.local_addr().unwrap(), Link::default()).unwrap();
        let mut client = TcpStream::connect(proxy.address()).unwrap();
        let mut accepted = server.accept().unwrap().0;
        let text = "0123456789".repeat(CHUNK_BYTES / 4);
        client.write_all(text.as_bytes()).unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(io::read_to_string(&accepted).unwrap(), text);
        accepted.write_all(b"response").unwrap();
        drop(accepted);
        assert_eq!(io::read_to_string(client).unwrap(), "response");
    }
}
