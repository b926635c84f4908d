//! Discovery: a newly added node learns its cluster and node IDs from its peers.

use std::{sync::Arc, time::Duration};

use kontiki_raft::{Membership, NodeId};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    Connector,
    addresses::PeerAddresses,
    handshake::{self, HandshakeError, Introduction},
};
use crate::{
    codec::Reader,
    error::with_causes,
    node_logic::lifecycle::join::{Listing, Policy, Response, Step, Wait, decide, overlap},
    transport::DiscoverError,
};

/// The identity that a joining node learns from its peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Discovered {
    /// The cluster ID.
    pub cluster: u64,
    /// The assigned node ID.
    pub id: NodeId,
    /// The membership reported by the responding peer.
    pub membership: Arc<Membership>,
}

impl Discovered {
    /// Finds the newest member at `address` that has no store ID yet. Custom transports use this to
    /// respond to [`Transport::discover`].
    ///
    /// # Errors
    ///
    /// Fails if no member has the address, or if that member has already been started.
    ///
    /// [`Transport::discover`]: crate::transport::Transport::discover
    pub fn find(
        cluster: u64,
        membership: &Arc<Membership>,
        address: &str,
    ) -> Result<Self, DiscoverError> {
        let here =
            || membership.members.iter().rev().filter(|member| overlap(&member.address, address));
        // Prefer the newest member: an older one at the same address is being replaced.
        if let Some(member) = here().find(|member| member.store.is_none()) {
            return Ok(Self { cluster, id: member.id, membership: Arc::clone(membership) });
        }
        let address = address.to_owned();
        Err(match here().next() {
            Some(member) => DiscoverError::Bound { address, id: member.id },
            None => DiscoverError::NotAMember { address },
        })
    }

    /// Like [`discover`], for a node that may be registered under any of several addresses, such as
    /// its DNS name or its IP address. Also returns the address that matched. Connects in plaintext
    /// unless `tls` is given.
    ///
    /// # Errors
    ///
    /// See [`discover`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    #[cfg(feature = "tls")]
    pub async fn by_any(
        peers: &[String],
        own_addresses: &[String],
        patience: Duration,
        tls: Option<&kontiki_tls::Tls>,
    ) -> Result<(Self, String), DiscoverError> {
        discover_any(peers, own_addresses, patience, &Connector::with_tls(tls)).await
    }

    /// Asks `peers` once whether the node may start as `founder` among the initial `voters`.
    /// Returns `false` if their cluster awaits it as another member.
    #[cfg(feature = "tls")]
    #[doc(hidden)] // public for the server
    pub async fn may_bootstrap(
        peers: &[String],
        own_addresses: &[String],
        founder: NodeId,
        voters: &Membership,
        tls: Option<&kontiki_tls::Tls>,
    ) -> Result<bool, DiscoverError> {
        let connector = Connector::with_tls(tls);
        let round = Round::run(peers, &candidates(&connector, peers), own_addresses).await;
        let responses = round.responses(|id, found| Listing::awaited(found, id, founder, voters));
        match decide(Policy::Bootstrap, &responses) {
            Step::Bootstrap => Ok(true),
            step => round.conclude(step).map(|_| false),
        }
    }
}

/// Time limit for one round of concurrent requests.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay after an unsuccessful round.
const ROUND_BACKOFF: Duration = Duration::from_millis(250);

/// Asks `peers` for the identity of the member at `own_address`.
///
/// A new member may not be known to every peer yet, so this retries until the timeout `patience`
/// expires. It makes at least one attempt. If responses differ, the highest node ID wins.
///
/// # Errors
///
/// Fails when the timeout expires. Fails immediately if the peers belong to different clusters and
/// none recognizes the address.
///
/// # Cancel safety
///
/// This function is cancel safe.
pub async fn discover(
    peers: &[String],
    own_address: &str,
    patience: Duration,
) -> Result<Discovered, DiscoverError> {
    let own = [own_address.to_owned()];
    let found = discover_any(peers, &own, patience, &Connector::default()).await;
    found.map(|(discovered, _)| discovered)
}

pub(super) async fn discover_any(
    peers: &[String],
    own_addresses: &[String],
    patience: Duration,
    connector: &Connector,
) -> Result<(Discovered, String), DiscoverError> {
    let end = Instant::now() + patience;
    // Reused across rounds, because a DNS lookup may outlast a round.
    let addresses = candidates(connector, peers);
    let mut last_logged = String::new();
    loop {
        let round = Round::run(peers, &addresses, own_addresses).await;
        let responses =
            round.responses(|id, _| Listing::Awaited { id: id.get(), is_initial: false });
        let error = match round.conclude(decide(Policy::Join, &responses)) {
            Err(error @ DiscoverError::Clusters(..)) => return Err(error),
            Err(error) => error,
            Ok(discovered) => return Ok(discovered),
        };
        if end <= Instant::now() + ROUND_BACKOFF {
            return Err(error);
        }
        let text = with_causes(&error);
        if text != last_logged {
            tracing::info!(error = text, "cluster discovery failed; retrying",);
            last_logged = text;
        }
        sleep(ROUND_BACKOFF).await;
    }
}

fn candidates(connector: &Connector, peers: &[String]) -> Vec<Arc<PeerAddresses>> {
    peers.iter().map(|peer| PeerAddresses::of(connector, peer)).collect()
}

/// The results of asking all peers once.
struct Round<'a> {
    peers: &'a [String],
    own_addresses: &'a [String],
    /// Each response, and the own address that was asked for.
    introductions: Vec<(String, Introduction)>,
    last_error: String,
}

impl<'a> Round<'a> {
    /// Queries all peers concurrently.
    async fn run(
        peers: &'a [String],
        addresses: &[Arc<PeerAddresses>],
        own_addresses: &'a [String],
    ) -> Self {
        let mut questions = JoinSet::new();
        for (addresses, address) in
            addresses.iter().flat_map(|at| own_addresses.iter().map(move |own| (at, own)))
        {
            let addresses = Arc::clone(addresses);
            let address = address.clone();
            questions.spawn(async move {
                let request = handshake::who_am_i(&address);
                let asked = exchange(&addresses, &request, ROUND_TIMEOUT).await;
                (address, asked.and_then(|reader| Ok(Introduction::decode(reader)?)))
            });
        }
        let mut introductions = Vec::new();
        let mut last_error = "no peer addresses were specified".to_owned();
        while let Some(answer) = questions.join_next().await {
            match answer {
                Ok((address, Ok(introduction))) => introductions.push((address, introduction)),
                Ok((_, Err(error))) => last_error = with_causes(&error),
                Err(_) => {} // the panic was already printed
            }
        }
        Self { peers, own_addresses, introductions, last_error }
    }

    fn responses(&self, awaited: impl Fn(NodeId, &Membership) -> Listing) -> Vec<Response> {
        let response = |(_, introduction): &(String, Introduction)| Response {
            cluster: introduction.cluster(),
            // The node changes no cluster, and starts only in one to which an operator has added it.
            is_verified: true,
            member: match introduction {
                Introduction::Member { id, membership, .. } => awaited(*id, membership),
                Introduction::Bound { id, .. } => {
                    Listing::Taken { id: id.get(), is_learner: false }
                }
                Introduction::Unknown { .. } => Listing::Absent,
            },
        };
        self.introductions.iter().map(response).collect()
    }

    /// Returns the identity that `step` selects, or the reason to wait.
    fn conclude(mut self, step: Step) -> Result<(Discovered, String), DiscoverError> {
        Err(match step {
            Step::Start { response } => match self.introductions.swap_remove(response) {
                (address, Introduction::Member { cluster, id, membership }) => {
                    return Ok((Discovered { cluster, id, membership }, address));
                }
                other => unreachable!("no member is awaited in {other:?}"),
            },
            Step::Wait(Wait::NoCluster | Wait::Unverified) => {
                DiscoverError::Unreachable { peers: self.peers.join(", "), why: self.last_error }
            }
            Step::Wait(Wait::Clusters(one, other)) => DiscoverError::Clusters(one, other),
            Step::Wait(Wait::NotAMember) => {
                DiscoverError::NotAMember { address: self.own_addresses.join(" or ") }
            }
            Step::Wait(Wait::Taken { response, id }) => {
                let (address, _) = self.introductions.swap_remove(response);
                DiscoverError::Bound { address, id: NodeId(id) }
            }
            Step::Bootstrap
            | Step::Add { .. }
            | Step::Replace { .. }
            | Step::RemoveLearner { .. } => {
                unreachable!("a joining node cannot take the step {step:?}")
            }
        })
    }
}

/// Sends one handshake request on a new connection, and returns the response.
pub(super) async fn exchange(
    addresses: &Arc<PeerAddresses>,
    request: &[u8],
    time_limit: Duration,
) -> Result<Reader, HandshakeError> {
    let attempts = async {
        let mut race = addresses.race();
        let mut refused = None;
        loop {
            let (at, stream) = match race.next().await {
                Ok(connected) => connected,
                Err(error) => return Err(refused.unwrap_or(HandshakeError::Io(error))),
            };
            let asked = async {
                let mut stream =
                    addresses.connector().connect(stream, &at, &addresses.texts()).await?;
                handshake::ask(&mut stream, request).await
            };
            match asked.await {
                Ok(response) => {
                    addresses.found(at);
                    return Ok(response);
                }
                Err(error) => refused = Some(error),
            }
        }
    };
    let timed_out = |_| Err(std::io::Error::from(std::io::ErrorKind::TimedOut).into());
    timeout(time_limit, attempts).await.unwrap_or_else(timed_out)
}
