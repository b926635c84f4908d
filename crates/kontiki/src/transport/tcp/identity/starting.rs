//! What a node does on the network before it starts: it looks for its cluster, or for a copy of
//! itself. Meanwhile, it responds only to probes.

use std::{
    convert::Infallible, future::poll_fn, io::ErrorKind, sync::Arc, task::Poll, time::Duration,
};

use bytes::{Bytes, BytesMut};
use kontiki_log::IdentityRequest;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    Inquiry, PROBE_TIMEOUT,
    messages::{decode_grant, encode_report},
    probe,
};
use crate::{
    Fence,
    node_logic::lifecycle::{
        enroll::JoinRequest,
        fence::Place,
        report::{Details, Report, State},
        seeds::{Next, Probed, Search},
    },
    transport::tcp::{
        Arrival, ConfiguredTcp, Connector,
        addresses::PeerAddresses,
        discover::exchange,
        handshake::{self, HandshakeError, HandshakeRequest},
    },
    with_causes,
};

/// Delay after a round that has led nowhere.
const ROUND_BACKOFF: Duration = Duration::from_millis(200);

/// Time limit for a request to join, which includes a probe and a membership change.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

const NO_QUORUM: &str = "its cluster has not added this node in time, and may have no quorum; start \
    the members that have data, or see \"Permanent loss of quorum\" in docs/library/recovery.md";

/// Further connections wait in the listen queue.
const CONNECTIONS_MAX: usize = 64;

impl ConfiguredTcp {
    /// Runs `search` until the node has an identity. Also returns the [origin](Details::origin) of its
    /// cluster. Returns `None`, before it joins, if that is known to differ from `file`.
    pub(crate) async fn search(
        &self,
        mut search: Search,
        file: Option<Bytes>,
    ) -> Option<(IdentityRequest, Option<Bytes>)> {
        let report = watch::Sender::new(search.report());
        let seeds: Vec<String> = search.peers().cloned().collect();
        // Reused across rounds, because a DNS lookup may outlast a round.
        let peers: Vec<_> =
            seeds.iter().map(|seed| PeerAddresses::of(&self.hints.connector, seed)).collect();
        let rounds = async {
            let mut last_logged = String::new();
            loop {
                let results = self.probe_all(&peers).await;
                let next = search.on_round(&results);
                let origin = next.origin(&results);
                if file.is_some() && origin.is_some() && file != origin {
                    return None;
                }
                report.send_replace(search.report());
                let why = match next {
                    Next::Start(identity) => return Some((identity, origin)),
                    Next::Confirm => continue,
                    Next::Request { peer, request } => match self.join(&peers[peer], request).await
                    {
                        Ok(identity) => return Some((identity, origin)),
                        Err(why) => format!("cannot join through the seed {}: {why}", seeds[peer]),
                    },
                    Next::Wait(why) => why,
                };
                if why != last_logged {
                    tracing::info!(why, "this node has no data and is waiting for its cluster");
                    last_logged = why;
                }
                sleep(ROUND_BACKOFF).await;
            }
        };
        self.responding(report.subscribe(), rounds).await
    }

    /// Fences a member that is about to move, if its directory is in use at its recorded address.
    pub(crate) async fn check_move(&self, place: Place<'_>, incarnation: u64) -> Option<Fence> {
        let recorded = PeerAddresses::of(&self.hints.connector, place.moves_from()?);
        let guard = &self.hints.guard;
        let record = guard.record().clone();
        // The recorded address may be another name of this node.
        let own = watch::Sender::new(Report {
            store: record.store,
            incarnation,
            address: place.advertised.unwrap_or_default().into(),
            state: State::Member { cluster: record.cluster, invitation: None },
            details: Some(Details { id: place.id, active: None, origin: None }),
        });
        let report = self.responding(own.subscribe(), probe(&recorded)).await;
        let cause = record.on_own_address(place.id, incarnation, &report.ok()?)?;
        guard.update(|record| record.fence = Some(cause));
        guard.save().await;
        Some(cause)
    }

    /// Returns one of `peers` that knows a leader, and its cluster. A peer in another cluster than `cluster`
    /// counts only if it is a seed or a contact, because the addresses of former members may be reused.
    pub(crate) async fn find_active_member<'a>(
        &self,
        peers: Vec<&'a str>,
        cluster: u64,
    ) -> Option<(&'a str, u64)> {
        let resolve = |peer: &&str| PeerAddresses::of(&self.hints.connector, peer);
        let addresses: Vec<_> = peers.iter().map(resolve).collect();
        let results = self.probe_all(&addresses).await;
        peers.into_iter().zip(results).find_map(|(peer, result)| {
            let report = result.ok()?;
            let State::Member { cluster: theirs, .. } = report.state else { return None };
            let is_relevant = theirs == cluster || self.hints.others.iter().any(|it| it == peer);
            (is_relevant && report.details?.active.is_some()).then_some((peer, theirs))
        })
    }

    async fn probe_all(&self, peers: &[Arc<PeerAddresses>]) -> Vec<Probed> {
        let mut probes = JoinSet::new();
        for (position, peer) in peers.iter().cloned().enumerate() {
            probes.spawn(async move { (position, probe(&peer).await) });
        }
        let mut results = probes.join_all().await;
        results.sort_by_key(|(position, _)| *position);
        results.into_iter().map(|(_, result)| result.map_err(|error| with_causes(&error))).collect()
    }

    async fn join(
        &self,
        peer: &Arc<PeerAddresses>,
        request: JoinRequest,
    ) -> Result<IdentityRequest, String> {
        let encoded = Inquiry::Join(request.clone()).encode();
        let response = exchange(peer, &encoded, JOIN_TIMEOUT).await;
        let response = response.and_then(|reader| Ok(decode_grant(reader)?));
        let grant = response.map_err(|error| match error {
            // The seed has just responded to a probe, so it is waiting for a leader.
            HandshakeError::Io(error) if error.kind() == ErrorKind::TimedOut => {
                NO_QUORUM.to_owned()
            }
            error => with_causes(&error),
        })??;
        request.accept(&grant).ok_or_else(|| "the new member was removed again".to_owned())
    }

    /// Responds to probes with `report` until `work` completes.
    async fn responding<T>(
        &self,
        report: watch::Receiver<Report>,
        work: impl Future<Output = T>,
    ) -> T {
        tokio::select! {
            biased;
            result = work => result,
            never = self.accept_probes(report) => match never {},
        }
    }

    async fn accept_probes(&self, report: watch::Receiver<Report>) -> Infallible {
        let mut connections = JoinSet::new();
        loop {
            while connections.try_join_next().is_some() {} // reap finished tasks
            if CONNECTIONS_MAX <= connections.len() {
                connections.join_next().await;
            }
            let accepted = poll_fn(|cx| {
                let mut polls = self.socket.iter().chain(&self.others).map(|it| it.poll_accept(cx));
                polls.find(Poll::is_ready).unwrap_or(Poll::Pending)
            });
            match accepted.await {
                Ok(arrival) => {
                    let response = respond(arrival, self.hints.connector.clone(), report.clone());
                    connections.spawn(timeout(PROBE_TIMEOUT, response));
                }
                // Most likely out of file descriptors. Back off until some are released.
                Err(_) => sleep(ROUND_BACKOFF).await,
            }
        }
    }
}

/// Closes any connection other than a probe. Its sender retries.
async fn respond(
    arrival: Arrival,
    connector: Connector,
    report: watch::Receiver<Report>,
) -> Result<(), HandshakeError> {
    let mut stream = connector.accept(arrival.stream, arrival.origin.ip()).await?;
    let request = handshake::listen(&mut stream, &mut BytesMut::new()).await?;
    if request == HandshakeRequest::Inquiry(Inquiry::Probe) {
        let response = encode_report(&report.borrow());
        handshake::send(&mut stream, &response).await?;
    }
    Ok(())
}
