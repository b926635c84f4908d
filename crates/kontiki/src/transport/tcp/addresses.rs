//! Resolves and dials a peer's addresses, from both the membership and its handshake.
//!
//! DNS lookups run in the background, and their results are cached for later attempts. Connection
//! attempts are staggered as in RFC 8305. The first that completes the handshake wins. With supplied
//! streams, the application's hook resolves each name instead.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use tokio::{
    net::lookup_host,
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};

use super::{Connector, Endpoint, stream::Stream};

/// By default, a resolver waits ten seconds before it tries the next name server.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay before the next address is tried concurrently.
const STAGGER: Duration = Duration::from_millis(250);
/// How many earlier addresses of a member stay candidates. An operator may need several attempts to
/// correct an address.
const FORMER_MAX: usize = 8;

/// The alternatives in a member's address, which is a comma-separated list.
pub(super) fn alternatives(address: &str) -> impl Iterator<Item = &str> {
    address.split(',')
}

/// The candidate addresses of one peer.
#[derive(Debug)]
pub(super) struct PeerAddresses {
    connector: Connector,
    known: watch::Sender<Known>,
}

#[derive(Debug, Default)]
struct Known {
    /// The membership address and the fallbacks: see [`PeerAddresses::new`].
    names: Vec<Name>,
    /// How many of the names are from the membership.
    recorded: usize,
    /// The address that the peer advertises, if different.
    advertised: Option<Name>,
    /// Where the peer was before its address was updated. It may run there until it restarts.
    former: Vec<Name>,
    /// The address of the last successful connection.
    last: Option<Endpoint>,
    /// Whether a connection to the membership address has ever succeeded.
    is_confirmed: bool,
    /// The address of the last refused handshake.
    refuser: Option<Endpoint>,
}

#[derive(Debug)]
struct Name {
    text: String,
    /// The result of the last successful lookup.
    resolved: Vec<Endpoint>,
    is_resolving: bool,
    error: Option<io::Error>,
}

impl Name {
    fn new(connector: &Connector, text: &str) -> Self {
        let resolved = if connector.has_streams() {
            vec![Endpoint::Name(text.into())]
        } else {
            text.parse().into_iter().map(Endpoint::Socket).collect()
        };
        Self { text: text.to_owned(), resolved, is_resolving: false, error: None }
    }
}

impl Known {
    /// The first address that has not been tried.
    fn next(&self, tried: &[Endpoint]) -> Option<Endpoint> {
        let (first, others) = self.names.split_at(1.min(self.names.len()));
        let names = first.iter().chain(&self.advertised).chain(others).chain(&self.former);
        let named = names.flat_map(|name| alternating(&name.resolved));
        self.last.clone().into_iter().chain(named).find(|at| !tried.contains(at))
    }

    /// A former name may no longer exist, so no attempt waits for its lookup.
    fn is_resolving(&self) -> bool {
        self.names.iter().chain(&self.advertised).any(|name| name.is_resolving)
    }

    fn all(&mut self) -> impl Iterator<Item = &mut Name> {
        self.names.iter_mut().chain(&mut self.advertised).chain(&mut self.former)
    }

    fn is_recorded(&self, at: &Endpoint) -> bool {
        self.names.iter().take(self.recorded).any(|name| name.resolved.contains(at))
    }

    fn is_former(&self, at: &Endpoint) -> bool {
        !self.is_recorded(at) && self.former.iter().any(|name| name.resolved.contains(at))
    }
}

/// Interleaves IPv4 and IPv6, so that a broken family does not delay the other.
fn alternating(resolved: &[Endpoint]) -> impl Iterator<Item = Endpoint> {
    let is_ipv6 = |at: &Endpoint| matches!(at, Endpoint::Socket(SocketAddr::V6(_)));
    let mut addresses: Vec<_> = resolved.to_vec();
    let starts_with_v6 = addresses.first().is_some_and(is_ipv6);
    let mut counts = [0, 0];
    addresses.sort_by_cached_key(|at| {
        let is_second = is_ipv6(at) != starts_with_v6;
        let count = &mut counts[usize::from(is_second)];
        *count += 1;
        (*count, is_second)
    });
    addresses.into_iter()
}

impl PeerAddresses {
    /// `address` comes from the membership. `others` are configured fallback addresses that belong
    /// to no known member.
    pub(super) fn new<'a>(
        connector: &Connector,
        address: &'a str,
        others: impl Iterator<Item = &'a str>,
    ) -> Arc<Self> {
        let names = std::iter::once(address).chain(others).flat_map(alternatives);
        let names = names.map(|text| Name::new(connector, text)).collect();
        let known = Known { names, recorded: alternatives(address).count(), ..Known::default() };
        Arc::new(Self { connector: connector.clone(), known: watch::Sender::new(known) })
    }

    /// The candidates of a node that has no fallback addresses.
    pub(super) fn of(connector: &Connector, address: &str) -> Arc<Self> {
        Self::new(connector, address, std::iter::empty())
    }

    pub(super) fn connector(&self) -> &Connector {
        &self.connector
    }

    fn name(&self, text: &str) -> Name {
        Name::new(&self.connector, text)
    }

    /// The addresses under which the peer is known.
    pub(super) fn texts(&self) -> Vec<String> {
        let known = self.known.borrow();
        known.names.iter().chain(&known.advertised).map(|name| name.text.clone()).collect()
    }

    /// The addresses that decide how the node at `at` is verified.
    pub(super) fn texts_at(&self, at: &Endpoint) -> Vec<String> {
        if !self.is_former(at) {
            return self.texts();
        }
        self.known.borrow().former.iter().map(|name| name.text.clone()).collect()
    }

    /// Keeps the addresses of `earlier` as candidates, until the peer is found at the recorded one.
    pub(super) fn inherit(&self, earlier: &Self) {
        let earlier = earlier.known.borrow();
        let recorded = earlier.names.iter().take(earlier.recorded);
        // The oldest are the most likely to have worked.
        let names = earlier.former.iter().chain(&earlier.advertised).chain(recorded);
        self.known.send_modify(|known| {
            for Name { text, resolved, .. } in names {
                if known.former.len() < FORMER_MAX
                    && known.former.iter().all(|name| name.text != *text)
                {
                    known.former.push(Name { resolved: resolved.clone(), ..self.name(text) });
                }
            }
        });
    }

    /// Stops dialing the former addresses for which `is_taken` holds.
    pub(super) fn forget_former(&self, is_taken: impl Fn(&str) -> bool) {
        self.known.send_if_modified(|known| {
            for name in known.former.extract_if(.., |name| is_taken(&name.text)) {
                known.last.take_if(|at| name.resolved.contains(at));
            }
            false
        });
    }

    /// Whether `at` is the address that the membership has.
    pub(super) fn is_recorded(&self, at: &Endpoint) -> bool {
        self.known.borrow().is_recorded(at)
    }

    /// Whether `at` is only an address that the membership used to have.
    pub(super) fn is_former(&self, at: &Endpoint) -> bool {
        self.known.borrow().is_former(at)
    }

    /// Replaces the peer's advertised address. Only its first alternative is used.
    pub(super) fn set_advertised(&self, address: &str) {
        let address = alternatives(address).next().unwrap_or_default();
        self.known.send_if_modified(|known| {
            if known.advertised.as_ref().is_some_and(|advertised| advertised.text == address) {
                return false;
            }
            let is_news = known.names.iter().all(|name| name.text != address);
            known.advertised = is_news.then(|| self.name(address));
            is_news
        });
    }

    /// Starts the connection attempts.
    pub(super) fn race(self: &Arc<Self>) -> Race {
        self.look_up();
        Race {
            addresses: Arc::clone(self),
            known: self.known.subscribe(),
            tried: Vec::new(),
            attempts: JoinSet::new(),
            next_at: Instant::now(),
            error: None,
            decisive: None,
        }
    }

    /// Records a successful connection to `at`.
    pub(super) fn found(&self, at: Endpoint) {
        self.known.send_if_modified(|known| {
            if known.is_recorded(&at) {
                known.is_confirmed = true;
                known.former.clear();
            }
            known.last = Some(at);
            false
        });
    }

    /// Whether the peer has been reached at its membership address.
    pub(super) fn is_confirmed(&self) -> bool {
        self.known.borrow().is_confirmed
    }

    /// Records that the node at `at` has refused a handshake, or has failed it.
    pub(super) fn refused(&self, at: &Endpoint) {
        self.known.send_if_modified(|known| {
            known.refuser = Some(at.clone());
            false
        });
    }

    /// The candidates of the node that last refused a handshake. The names serve its certificate check.
    pub(super) fn of_refuser(&self) -> Arc<Self> {
        let refuser = self.known.borrow().refuser.clone();
        let texts = refuser.as_ref().map_or_else(|| self.texts(), |at| self.texts_at(at));
        let names = texts.iter().map(|text| self.name(text)).collect();
        let known = Known { names, last: refuser, ..Known::default() };
        Arc::new(Self { connector: self.connector.clone(), known: watch::Sender::new(known) })
    }

    /// Adds a fallback address, also to the attempts in flight.
    pub(super) fn add_fallback(self: &Arc<Self>, address: &str) {
        let is_new = self.known.send_if_modified(|known| {
            let count = known.names.len();
            for text in alternatives(address) {
                if known.names.iter().all(|name| name.text != text) {
                    known.names.push(self.name(text));
                }
            }
            count < known.names.len()
        });
        if is_new {
            self.look_up();
        }
    }

    /// Starts a lookup for each name that has none in flight. Lookups cannot be cancelled, so they
    /// outlive the caller and serve the next attempt.
    fn look_up(self: &Arc<Self>) {
        if self.connector.has_streams() {
            return;
        }
        let mut due = Vec::new();
        self.known.send_if_modified(|known| {
            for name in known.all() {
                if !name.is_resolving && name.text.parse::<SocketAddr>().is_err() {
                    name.is_resolving = true;
                    due.push(name.text.clone());
                }
            }
            false
        });
        for text in due {
            let addresses = Arc::clone(self);
            tokio::spawn(async move {
                let found = timeout(LOOKUP_TIMEOUT, lookup_host(&text)).await;
                let found = found.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
                let found = found.map(|found| found.map(Endpoint::Socket).collect());
                addresses.known.send_modify(|known| {
                    let is_due = |name: &&mut Name| name.text == text && name.is_resolving;
                    let Some(name) = known.all().find(is_due) else {
                        return; // the peer's address has changed
                    };
                    name.is_resolving = false;
                    match found {
                        Ok(resolved) => (name.resolved, name.error) = (resolved, None),
                        Err(error) => name.error = Some(error),
                    }
                });
            });
        }
    }
}

/// Concurrent connection attempts to all candidate addresses. Yields connections as they are
/// established, so the caller can continue after a failed handshake.
#[derive(Debug)]
pub(super) struct Race {
    addresses: Arc<PeerAddresses>,
    known: watch::Receiver<Known>,
    tried: Vec<Endpoint>,
    attempts: JoinSet<(Endpoint, io::Result<Stream>)>,
    /// When to start the next attempt if none fails earlier.
    next_at: Instant,
    error: Option<io::Error>,
    /// The address whose refusal ends the race.
    decisive: Option<Endpoint>,
}

impl Race {
    pub(super) fn addresses(&self) -> &Arc<PeerAddresses> {
        &self.addresses
    }

    /// Ends the race as soon as the address of the last connection refuses this one. That suggests
    /// that the peer has exited, and a failover must not wait for addresses that never worked.
    pub(super) fn stop_at_last_address(&mut self) {
        self.decisive = self.known.borrow().last.clone();
    }

    pub(super) fn stops_at(&self, at: &Endpoint) -> bool {
        self.decisive.as_ref() == Some(at)
    }

    /// The next connection.
    ///
    /// # Errors
    ///
    /// Returns the last connect or lookup error once all addresses are exhausted.
    pub(super) async fn next(&mut self) -> io::Result<(Endpoint, Stream)> {
        loop {
            let (next, is_resolving) = {
                let known = self.known.borrow_and_update();
                (known.next(&self.tried), known.is_resolving())
            };
            if let Some(at) = &next
                && (self.attempts.is_empty() || self.next_at <= Instant::now())
            {
                self.tried.push(at.clone());
                self.next_at = Instant::now() + STAGGER;
                let at = at.clone();
                let connector = self.addresses.connector.clone();
                self.attempts.spawn(async move {
                    let connected = connector.dial(&at).await;
                    (at, connected)
                });
                continue;
            }
            if next.is_none() && self.attempts.is_empty() && !is_resolving {
                return Err(self.error.take().unwrap_or_else(|| self.lookup_error()));
            }
            tokio::select! {
                Some(attempt) = self.attempts.join_next() => match attempt {
                    Ok((at, Ok(stream))) => return Ok((at, stream)),
                    Ok((at, Err(error))) if self.stops_at(&at) && is_closed(&error) => {
                        return Err(error);
                    }
                    Ok((_, Err(error))) => self.error = Some(error),
                    Err(_) => {} // the panic was already printed
                },
                () = sleep_until(self.next_at), if next.is_some() => {}
                changed = self.known.changed() => if changed.is_err() {
                    return Err(io::ErrorKind::NotFound.into()); // unreachable: `self` owns the sender
                },
            }
        }
    }

    fn lookup_error(&self) -> io::Error {
        let known = self.addresses.known.borrow();
        let error = known.names.iter().find_map(|name| {
            let error = name.error.as_ref()?;
            Some(io::Error::new(error.kind(), format!("cannot resolve {}: {error}", name.text)))
        });
        error.unwrap_or_else(|| {
            io::Error::new(io::ErrorKind::NotFound, "DNS lookup returned no addresses")
        })
    }
}

/// Whether the error shows that the port is closed, or has just been closed.
fn is_closed(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset)
}

#[cfg(test)]
pub(super) mod tests {
    use socket2::{Domain, Socket, Type};
    use tokio::net::TcpListener;

    use super::{super::connector::CONNECT_TIMEOUT, *};

    /// An address that neither accepts nor rejects connections, as if a firewall dropped the
    /// packets.
    pub(in crate::transport::tcp) struct Silent {
        pub(in crate::transport::tcp) at: SocketAddr,
        _keep: (Socket, Vec<Socket>),
    }

    impl Silent {
        pub(in crate::transport::tcp) fn new() -> Self {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
            socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
            socket.listen(0).unwrap();
            let at = socket.local_addr().unwrap();
            let fill = |_| {
                let client = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
                client.set_nonblocking(true).unwrap();
                drop(client.connect(&at)); // in progress
                client
            };
            let clients = (0..4).map(fill).collect();
            Self { at: at.as_socket().unwrap(), _keep: (socket, clients) }
        }
    }

    async fn listener() -> (TcpListener, Endpoint) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = Endpoint::Socket(listener.local_addr().unwrap());
        (listener, at)
    }

    /// Returns a name with a DNS lookup in flight.
    fn sought(resolved: Vec<Endpoint>) -> Arc<PeerAddresses> {
        let connector = Connector::default();
        let name = Name { resolved, is_resolving: true, ..Name::new(&connector, "peer.test:1") };
        Arc::new(PeerAddresses {
            connector,
            known: watch::Sender::new(Known { names: vec![name], ..Known::default() }),
        })
    }

    fn answer(addresses: &PeerAddresses, resolved: Vec<Endpoint>) {
        addresses.known.send_modify(|known| {
            known.names[0].resolved = resolved;
            known.names[0].is_resolving = false;
        });
    }

    async fn next(race: &mut Race) -> io::Result<Endpoint> {
        timeout(Duration::from_secs(10), race.next()).await.unwrap().map(|(at, _)| at)
    }

    #[tokio::test]
    async fn an_unresponsive_address_does_not_block_the_next_one() {
        let ((_listener, good), silent) = (listener().await, Silent::new());
        let addresses = sought(vec![Endpoint::Socket(silent.at), good.clone()]);
        let began = Instant::now();
        assert_eq!(next(&mut addresses.race()).await.unwrap(), good);
        assert!(began.elapsed() < CONNECT_TIMEOUT);
        // Later attempts try this address first.
        addresses.found(good.clone());
        assert_eq!(addresses.known.borrow().next(&[]), Some(good));
    }

    #[tokio::test]
    async fn a_slow_dns_lookup_is_tolerated() {
        let (_listener, good) = listener().await;
        let addresses = sought(Vec::new());
        let mut race = addresses.race();
        let waits = timeout(Duration::from_millis(10), race.next()).await;
        assert!(waits.is_err(), "the lookup has not returned an address yet");
        drop(race);
        answer(&addresses, vec![good.clone()]);
        let mut race = addresses.race();
        assert_eq!(next(&mut race).await.unwrap(), good, "the resolved address is cached");
    }

    /// The peer has moved, and another machine now has its old address.
    #[tokio::test]
    async fn the_next_address_is_tried_after_reaching_the_wrong_peer() {
        let ((_other, stale), (_listener, good)) = (listener().await, listener().await);
        let addresses = sought(vec![good.clone()]);
        addresses.found(stale.clone());
        let mut race = addresses.race();
        assert_eq!(next(&mut race).await.unwrap(), stale);
        assert_eq!(next(&mut race).await.unwrap(), good);
        answer(&addresses, vec![good]);
        assert!(next(&mut race).await.is_err());
    }

    #[tokio::test]
    async fn a_lookup_error_includes_the_name() {
        let addresses = sought(Vec::new());
        addresses.known.send_modify(|known| {
            known.names[0].error = Some(io::Error::other("no such name"));
            known.names[0].is_resolving = false;
        });
        let race = Race { addresses: Arc::clone(&addresses), ..addresses.race() };
        assert_eq!(race.lookup_error().to_string(), "cannot resolve peer.test:1: no such name");
    }

    #[test]
    fn ipv4_and_ipv6_addresses_are_interleaved() {
        let at = |text: &str| Endpoint::Socket(text.parse().unwrap());
        let [a, b, c, d] = ["[::1]:1", "[::2]:1", "[::3]:1", "127.0.0.1:1"];
        assert_eq!(alternating(&[a, b, c, d].map(at)).collect::<Vec<_>>(), [a, d, b, c].map(at));
        assert_eq!(alternating(&[d, a, b].map(at)).collect::<Vec<_>>(), [d, a, b].map(at));
    }
}
