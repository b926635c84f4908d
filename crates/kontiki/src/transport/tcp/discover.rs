//! Discovery: a newly added node learns its cluster and node IDs from its peers.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use kontiki_raft::{Membership, NodeId};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    addresses::{PeerAddresses, overlap},
    handshake::{self, HandshakeError, Introduction},
    stream::Encryption,
};
use crate::{DiscoverError, error::with_causes, targets};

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
    /// [`Transport::discover`]: crate::Transport::discover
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
    /// its DNS name or its IP address. Also returns the address that matched.
    ///
    /// # Errors
    ///
    /// See [`discover`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn by_any(
        peers: &[String],
        own_addresses: &[String],
        patience: Duration,
    ) -> Result<(Self, String), DiscoverError> {
        discover_any(peers, own_addresses, patience, &Encryption::default()).await
    }

    /// Like [`by_any`](Self::by_any), over TLS.
    ///
    /// # Errors
    ///
    /// See [`discover`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    #[cfg(feature = "tls")]
    pub async fn by_any_with_tls(
        peers: &[String],
        own_addresses: &[String],
        patience: Duration,
        tls: &kontiki_tls::Tls,
    ) -> Result<(Self, String), DiscoverError> {
        let encryption = Encryption { tls: Some(tls.clone()) };
        discover_any(peers, own_addresses, patience, &encryption).await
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
    let found = discover_any(peers, &own, patience, &Encryption::default()).await;
    found.map(|(discovered, _)| discovered)
}

pub(super) async fn discover_any(
    peers: &[String],
    own_addresses: &[String],
    patience: Duration,
    encryption: &Encryption,
) -> Result<(Discovered, String), DiscoverError> {
    let end = Instant::now() + patience;
    // Reused across rounds, because a DNS lookup may outlast a round.
    let addresses: Vec<_> =
        peers.iter().map(|peer| PeerAddresses::new(peer, std::iter::empty())).collect();
    let mut last_logged = String::new();
    loop {
        let error = match round(peers, &addresses, own_addresses, encryption).await {
            Err(error @ DiscoverError::Clusters(..)) => return Err(error),
            Err(error) => error,
            Ok(discovered) => return Ok(discovered),
        };
        if end <= Instant::now() + ROUND_BACKOFF {
            return Err(error);
        }
        let text = with_causes(&error);
        if text != last_logged {
            tracing::info!(
                target: targets::TCP_DISCOVER,
                error = text, "cluster discovery failed; retrying",
            );
            last_logged = text;
        }
        sleep(ROUND_BACKOFF).await;
    }
}

/// Queries all peers concurrently.
async fn round(
    peers: &[String],
    addresses: &[Arc<PeerAddresses>],
    own_addresses: &[String],
    encryption: &Encryption,
) -> Result<(Discovered, String), DiscoverError> {
    let mut questions = JoinSet::new();
    for (addresses, address) in
        addresses.iter().flat_map(|at| own_addresses.iter().map(move |a| (at, a)))
    {
        let (addresses, address) = (Arc::clone(addresses), address.clone());
        let encryption = encryption.clone();
        questions.spawn(async move {
            let asked = timeout(ROUND_TIMEOUT, ask(&addresses, &address, &encryption)).await;
            let timed_out = || Err(std::io::Error::from(std::io::ErrorKind::TimedOut).into());
            (address, asked.unwrap_or_else(|_| timed_out()))
        });
    }
    let mut answers = Vec::new();
    let mut why = "no peer addresses were specified".to_owned();
    while let Some(answer) = questions.join_next().await {
        match answer {
            Ok((address, Ok(introduction))) => answers.push((address, introduction)),
            Ok((_, Err(error))) => why = with_causes(&error),
            Err(_) => {} // the panic was already printed
        }
    }
    let unreachable = || DiscoverError::Unreachable { peers: peers.join(", "), why };
    conclude(answers, own_addresses).unwrap_or_else(|| Err(unreachable()))
}

/// Combines the responses of one round.
fn conclude(
    mut answers: Vec<(String, Introduction)>,
    own_addresses: &[String],
) -> Option<Result<(Discovered, String), DiscoverError>> {
    // A leftover node of an old cluster does not know the members added to the new one.
    let is_member =
        |(_, answer): &(String, Introduction)| matches!(answer, Introduction::Member { .. });
    if answers.iter().any(is_member) {
        let clusters: BTreeSet<u64> =
            answers.iter().filter(|answer| is_member(answer)).map(|(_, a)| a.cluster()).collect();
        answers.retain(|(_, answer)| clusters.contains(&answer.cluster()));
    }
    let first = answers.first()?.1.cluster();
    if let Some((_, other)) = answers.iter().find(|(_, answer)| answer.cluster() != first) {
        return Some(Err(DiscoverError::Clusters(first, other.cluster())));
    }
    let (mut found, mut bound): (Option<(Discovered, String)>, _) = (None, None);
    for (address, answer) in answers {
        match answer {
            Introduction::Member { cluster, id, membership } => {
                if found.as_ref().is_none_or(|(found, _)| found.id < id) {
                    found = Some((Discovered { cluster, id, membership }, address));
                }
            }
            Introduction::Bound { id, .. } => bound = bound.max(Some((id, address))),
            Introduction::Unknown { .. } => {}
        }
    }
    Some(match (found, bound) {
        // The response with the newer member at this address wins.
        (Some(found), bound) if bound.as_ref().is_none_or(|(id, _)| *id < found.0.id) => Ok(found),
        (_, Some((id, address))) => Err(DiscoverError::Bound { address, id }),
        _ => Err(DiscoverError::NotAMember { address: own_addresses.join(" or ") }),
    })
}

async fn ask(
    addresses: &Arc<PeerAddresses>,
    address: &str,
    encryption: &Encryption,
) -> Result<Introduction, HandshakeError> {
    let mut race = addresses.race();
    let mut refused = None;
    loop {
        let (at, stream) = match race.next().await {
            Ok(connected) => connected,
            Err(error) => return Err(refused.unwrap_or(HandshakeError::Io(error))),
        };
        let asked = async {
            let mut stream = encryption.connect(stream, &addresses.texts()).await?;
            handshake::ask(&mut stream, address).await
        };
        match asked.await {
            Ok(introduction) => {
                addresses.found(at);
                return Ok(introduction);
            }
            Err(error) => refused = Some(error),
        }
    }
}
