//! Where a peer may be, and how it is reached there: the address of the membership, the one that
//! it has told itself, and what the name servers make of both.
//!
//! Names are looked up beside everything else, for as long as a slow name server takes, and what
//! they were found to mean is kept for the next attempt. The addresses are tried in the manner of
//! RFC 8305: each a little after the one before, and the first that answers as the peer wins.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use tokio::{
    net::{TcpStream, lookup_host},
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};

/// A resolver asks a silent name server for ten seconds, by default, and then the next one.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(20);
/// One address has so long to accept a connection: a lost packet is sent again after a second.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The next address is tried beside one that has not answered for so long.
const STAGGER: Duration = Duration::from_millis(250);

/// Where one peer may be.
#[derive(Debug)]
pub(super) struct Places {
    known: watch::Sender<Known>,
}

#[derive(Debug, Default)]
struct Known {
    /// What the membership says, and what else may be right: see [`Places::new`].
    names: Vec<Name>,
    /// What the peer says itself, if that is something else.
    told: Option<Name>,
    /// Where it was reached last.
    last: Option<SocketAddr>,
}

#[derive(Debug)]
struct Name {
    text: String,
    /// What it was found to mean when it could be looked up last.
    means: Vec<SocketAddr>,
    is_sought: bool,
    error: Option<io::Error>,
}

impl Name {
    fn new(text: &str) -> Self {
        let means = text.parse().into_iter().collect();
        Self { text: text.to_owned(), means, is_sought: false, error: None }
    }
}

impl Known {
    /// The first place that was not tried yet.
    fn next(&self, tried: &[SocketAddr]) -> Option<SocketAddr> {
        let (first, others) = self.names.split_at(1.min(self.names.len()));
        let names = first.iter().chain(&self.told).chain(others);
        let named = names.flat_map(|name| alternating(&name.means));
        self.last.into_iter().chain(named).find(|at| !tried.contains(at))
    }

    fn is_sought(&self) -> bool {
        self.names.iter().chain(&self.told).any(|name| name.is_sought)
    }

    fn all(&mut self) -> impl Iterator<Item = &mut Name> {
        self.names.iter_mut().chain(&mut self.told)
    }
}

/// The two families in turn, lest all addresses of one that does not work come first.
fn alternating(means: &[SocketAddr]) -> impl Iterator<Item = SocketAddr> {
    let mut places: Vec<_> = means.to_vec();
    let starts_with_v6 = places.first().is_some_and(SocketAddr::is_ipv6);
    let mut counts = [0, 0];
    places.sort_by_cached_key(|at| {
        let is_second = at.is_ipv6() != starts_with_v6;
        let count = &mut counts[usize::from(is_second)];
        *count += 1;
        (*count, is_second)
    });
    places.into_iter()
}

impl Places {
    /// A peer that is at `address`, or else at one of `others`: where this node was told that
    /// somebody is, and the membership knows nobody.
    pub(super) fn new<'a>(address: &'a str, others: impl Iterator<Item = &'a str>) -> Arc<Self> {
        let names = std::iter::once(address).chain(others).map(Name::new).collect();
        let known = Known { names, ..Known::default() };
        Arc::new(Self { known: watch::Sender::new(known) })
    }

    /// The names and addresses under which the peer is known, without their ports.
    #[cfg(feature = "tls")]
    pub(super) fn hosts(&self) -> Vec<String> {
        let known = self.known.borrow();
        let texts = known.names.iter().chain(&known.told).map(|name| name.text.as_str());
        texts.map(|text| text.rsplit_once(':').map_or(text, |(host, _)| host).to_owned()).collect()
    }

    /// The peer says that it is at `address`. What it said before does not count any more.
    pub(super) fn tell(&self, address: &str) {
        self.known.send_if_modified(|known| {
            if known.told.as_ref().is_some_and(|told| told.text == address) {
                return false;
            }
            let is_news = known.names.iter().all(|name| name.text != address);
            known.told = is_news.then(|| Name::new(address));
            is_news
        });
    }

    /// Begins to connect.
    pub(super) fn race(self: &Arc<Self>) -> Race {
        self.look_up();
        Race {
            places: Arc::clone(self),
            known: self.known.subscribe(),
            tried: Vec::new(),
            attempts: JoinSet::new(),
            next_at: Instant::now(),
            error: None,
        }
    }

    /// The peer was reached at `at`.
    pub(super) fn found(&self, at: SocketAddr) {
        self.known.send_if_modified(|known| {
            known.last = Some(at);
            false
        });
    }

    /// Looks up all names that are not being looked up. That outlives whoever has asked, and is for
    /// the next one then: nothing could stop the resolver's thread anyway.
    fn look_up(self: &Arc<Self>) {
        let mut due = Vec::new();
        self.known.send_if_modified(|known| {
            for name in known.all() {
                if !name.is_sought && name.text.parse::<SocketAddr>().is_err() {
                    name.is_sought = true;
                    due.push(name.text.clone());
                }
            }
            false
        });
        for text in due {
            let places = Arc::clone(self);
            tokio::spawn(async move {
                let found = timeout(LOOKUP_TIMEOUT, lookup_host(&text)).await;
                let found = found.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
                let found = found.map(Iterator::collect);
                places.known.send_modify(|known| {
                    let Some(name) = known.all().find(|name| name.text == text) else {
                        return; // the peer is elsewhere by now
                    };
                    name.is_sought = false;
                    match found {
                        Ok(means) => (name.means, name.error) = (means, None),
                        Err(error) => name.error = Some(error),
                    }
                });
            });
        }
    }
}

/// Connections to all places where a peer may be. The first that is accepted comes first; if its
/// other end is not the peer, the next one is asked for.
#[derive(Debug)]
pub(super) struct Race {
    places: Arc<Places>,
    known: watch::Receiver<Known>,
    tried: Vec<SocketAddr>,
    attempts: JoinSet<io::Result<(SocketAddr, TcpStream)>>,
    /// When the next place is tried though nothing has failed.
    next_at: Instant,
    error: Option<io::Error>,
}

impl Race {
    /// The next connection.
    ///
    /// # Errors
    ///
    /// When there is no place left: what happened at the last one, or why there is none.
    pub(super) async fn next(&mut self) -> io::Result<(SocketAddr, TcpStream)> {
        loop {
            let (next, is_sought) = {
                let known = self.known.borrow_and_update();
                (known.next(&self.tried), known.is_sought())
            };
            if let Some(at) = next
                && (self.attempts.is_empty() || self.next_at <= Instant::now())
            {
                self.tried.push(at);
                self.next_at = Instant::now() + STAGGER;
                self.attempts.spawn(connect(at));
                continue;
            }
            if next.is_none() && self.attempts.is_empty() && !is_sought {
                return Err(self.error.take().unwrap_or_else(|| self.why_nowhere()));
            }
            tokio::select! {
                Some(attempt) = self.attempts.join_next() => match attempt {
                    Ok(Ok(connected)) => return Ok(connected),
                    Ok(Err(error)) => self.error = Some(error),
                    Err(_) => {} // it panicked, and said so
                },
                () = sleep_until(self.next_at), if next.is_some() => {}
                changed = self.known.changed() => if changed.is_err() {
                    return Err(io::ErrorKind::NotFound.into()); // cannot be: `places` is ours
                },
            }
        }
    }

    fn why_nowhere(&self) -> io::Error {
        let known = self.places.known.borrow();
        let told = known.names.iter().find_map(|name| {
            let error = name.error.as_ref()?;
            Some(io::Error::new(error.kind(), format!("cannot look up {}: {error}", name.text)))
        });
        told.unwrap_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the name has no address"))
    }
}

async fn connect(at: SocketAddr) -> io::Result<(SocketAddr, TcpStream)> {
    match timeout(CONNECT_TIMEOUT, TcpStream::connect(at)).await {
        Ok(stream) => Ok((at, stream?)),
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}

#[cfg(test)]
mod tests {
    use socket2::{Domain, Socket, Type};
    use tokio::net::TcpListener;

    use super::*;

    /// A place that neither accepts nor refuses, as behind a firewall that drops packets.
    struct Silent {
        at: SocketAddr,
        _keep: (Socket, Vec<Socket>),
    }

    impl Silent {
        fn new() -> Self {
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

    async fn listener() -> (TcpListener, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        (listener, at)
    }

    /// A name whose look-up is under way.
    fn sought(means: Vec<SocketAddr>) -> Arc<Places> {
        let name = Name { means, is_sought: true, ..Name::new("peer.test:1") };
        Arc::new(Places {
            known: watch::Sender::new(Known { names: vec![name], ..Known::default() }),
        })
    }

    fn answer(places: &Places, means: Vec<SocketAddr>) {
        places.known.send_modify(|known| {
            known.names[0].means = means;
            known.names[0].is_sought = false;
        });
    }

    async fn next(race: &mut Race) -> io::Result<SocketAddr> {
        timeout(Duration::from_secs(10), race.next()).await.unwrap().map(|(at, _)| at)
    }

    #[tokio::test]
    async fn a_silent_address_does_not_keep_from_the_next_one() {
        let ((_listener, good), silent) = (listener().await, Silent::new());
        let places = sought(vec![silent.at, good]);
        let began = Instant::now();
        assert_eq!(next(&mut places.race()).await.unwrap(), good);
        assert!(began.elapsed() < CONNECT_TIMEOUT);
        // It is the first to be tried from now on.
        places.found(good);
        assert_eq!(places.known.borrow().next(&[]), Some(good));
    }

    #[tokio::test]
    async fn a_name_server_may_take_its_time() {
        let (_listener, good) = listener().await;
        let places = sought(Vec::new());
        let mut race = places.race();
        let waits = timeout(Duration::from_millis(10), race.next()).await;
        assert!(waits.is_err(), "there is no address yet");
        drop(race);
        answer(&places, vec![good]);
        let mut race = places.race();
        assert_eq!(next(&mut race).await.unwrap(), good, "what was found is kept");
    }

    /// The host has moved, and another one has its address now.
    #[tokio::test]
    async fn whoever_is_not_the_peer_is_followed_by_the_next_place() {
        let ((_other, stale), (_listener, good)) = (listener().await, listener().await);
        let places = sought(vec![good]);
        places.found(stale);
        let mut race = places.race();
        assert_eq!(next(&mut race).await.unwrap(), stale);
        assert_eq!(next(&mut race).await.unwrap(), good);
        answer(&places, vec![good]);
        assert!(next(&mut race).await.is_err());
    }

    #[tokio::test]
    async fn a_name_that_is_not_known_is_named() {
        let places = sought(Vec::new());
        places.known.send_modify(|known| {
            known.names[0].error = Some(io::Error::other("no such name"));
            known.names[0].is_sought = false;
        });
        let race = Race { places: Arc::clone(&places), ..places.race() };
        assert_eq!(race.why_nowhere().to_string(), "cannot look up peer.test:1: no such name");
    }

    #[test]
    fn both_families_come_early() {
        let at = |text: &str| text.parse().unwrap();
        let [a, b, c, d] = ["[::1]:1", "[::2]:1", "[::3]:1", "127.0.0.1:1"].map(at);
        assert_eq!(alternating(&[a, b, c, d]).collect::<Vec<_>>(), [a, d, b, c]);
        assert_eq!(alternating(&[d, a, b]).collect::<Vec<_>>(), [d, a, b]);
    }
}
