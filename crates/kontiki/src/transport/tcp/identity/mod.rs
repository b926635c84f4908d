//! The I/O of probes, claims and requests to join. [`lifecycle`](crate::node_logic::lifecycle) makes
//! the decisions.

mod messages;
mod starting;

use std::{
    sync::{Arc, MutexGuard, PoisonError},
    time::Duration,
};

use kontiki_raft::{Membership, NodeId, StoreId, Timestamp};

pub(crate) use self::messages::Inquiry;
use self::messages::{decode_report, encode_grant, encode_report};
use super::{
    Shared,
    addresses::PeerAddresses,
    discover::exchange,
    handshake::{HandshakeError, Refusal},
};
use crate::{
    Fence,
    node_logic::lifecycle::{
        admission::Reaction,
        dispute::{Rejection, Responses, Verdict},
        enroll::{Enrollment, Grant, JoinRequest},
        fence::{Claim, Contact, Place},
        history::{Comparison, History},
        lineage::{Conflict, Lineage},
        record::Record,
        report::{Details, Invitation, Report, State},
    },
    with_causes,
};

/// Time limit for a probe or a claim.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a member with seeds checks that the membership has its address.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

async fn probe(addresses: &Arc<PeerAddresses>) -> Result<Report, HandshakeError> {
    let response = exchange(addresses, &Inquiry::Probe.encode(), PROBE_TIMEOUT).await?;
    Ok(decode_report(response)?)
}

impl Shared {
    /// Returns the encoded response to `inquiry`.
    pub(super) async fn on_inquiry(&self, inquiry: Inquiry) -> Vec<u8> {
        match inquiry {
            Inquiry::Probe => encode_report(&self.report()),
            Inquiry::Claim(claim) => {
                self.on_claim(&claim);
                Vec::new()
            }
            Inquiry::Join(request) => encode_grant(&self.enroll(&request).await),
        }
    }

    fn report(&self) -> Report {
        let invitation = self.token_to_join.map(|token| Invitation {
            token,
            initial: Arc::clone(&self.initial),
            current: self.membership(),
        });
        Report {
            store: self.local.store,
            incarnation: self.incarnation,
            address: self.own_address(),
            state: State::Member { cluster: self.local.cluster, invitation },
            details: Some(Details {
                id: self.local.id,
                active: self.guard.summary().active,
                origin: self.origin.clone(),
            }),
        }
    }

    fn membership(&self) -> Arc<Membership> {
        Arc::clone(&self.table().membership)
    }

    /// Runs a decision about this member.
    fn consult<T>(&self, decision: impl FnOnce(&Record, Place<'_>) -> T) -> T {
        let membership = self.membership();
        let advertised = self.advertised.as_deref();
        decision(
            &self.guard.record(),
            Place {
                id: self.local.id,
                membership: &membership,
                initial: &self.initial,
                advertised,
            },
        )
    }

    async fn enroll(&self, request: &JoinRequest) -> Result<Grant, String> {
        request
            .check(self.local.cluster, self.token_to_join)
            .map_err(|denial| denial.to_string())?;
        let base = self.membership();
        let report = probe(&PeerAddresses::of(&self.connector, &request.address)).await;
        let enrollment =
            request.plan(base, report.as_ref().ok()).map_err(|denial| denial.to_string())?;
        let membership =
            self.inbox.enroll(enrollment.clone()).await.map_err(|error| error.to_string())?;
        let grant = enrollment.grant(membership);
        tracing::debug!(
            id = %grant.id, address = &*request.address, "added a node that asked to join",
        );
        Ok(grant)
    }

    /// Keeps the address of a member with seeds up to date in the membership.
    pub(super) async fn keep_address_recorded(self: Arc<Self>) {
        let mut last_error = String::new();
        loop {
            let update = Enrollment::of_move(self.membership(), self.local.id, &self.own_address());
            if let Some(update) = update
                && let Err(error) = self.inbox.enroll(update).await
                && error.to_string() != last_error
            {
                last_error = error.to_string();
                tracing::warn!(%error, "cannot record this node's new address; retrying");
            }
            tokio::time::sleep(ADDRESS_CHECK_INTERVAL).await;
        }
    }

    fn on_claim(&self, claim: &Claim) {
        match self.consult(|record, place| record.on_claim(place, claim)) {
            Some(cause) => self.fence(cause),
            // The rejected connection that precedes every claim has been logged.
            None => tracing::debug!(?claim, "ignoring a claim"),
        }
    }

    /// Stops the node. Closing the transport makes the fence durable.
    fn fence(&self, cause: Fence) {
        self.inbox.fenced(self.guard.update(|record| *record.fence.get_or_insert(cause)));
    }

    /// Adds what an admitted peer knows about the lineage.
    pub(super) fn learn(&self, lineage: Lineage) -> Result<(), Conflict> {
        self.guard.update(|record| record.lineage.merge(lineage))
    }

    /// Like [`learn`](Self::learn), and raises the alarm if `peer` has another lineage.
    pub(super) fn on_lineage(&self, peer: NodeId, lineage: Lineage) -> Result<(), Conflict> {
        self.learn(lineage).inspect_err(|_| self.inbox.disputed(peer))
    }

    /// Compares the history of an admitted peer. Returns whether its messages may be delivered.
    pub(super) fn on_history(&self, peer: NodeId, theirs: &History) -> bool {
        let own = self.guard.summary().history;
        let comparison = self.consult(|_, place| own.compare(place, peer, theirs));
        match comparison {
            Comparison::Compatible => {}
            Comparison::Stale(cause) => self.fence(cause),
            Comparison::Conflict => self.inbox.disputed(peer),
        }
        comparison == Comparison::Compatible
    }

    /// Notes that `peer` has accepted this node's handshake.
    pub(super) fn on_accepted(&self, peer: NodeId) {
        self.consult(|_, place| self.responses().on_accepted(place, peer));
    }

    fn responses(&self) -> MutexGuard<'_, Responses> {
        // Each update is a single call.
        self.responses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a candidate to the `addresses` of a peer, if `refusal` suggests where it has moved.
    pub(super) fn redirect(&self, addresses: &Arc<PeerAddresses>, refusal: &Refusal) {
        let next = self.consult(|_, place| refusal.next_address(place).map(str::to_owned));
        if let Some(next) = next {
            addresses.add_fallback(&next);
        }
    }

    /// Sends a claim if the node that has just refused a handshake is not `peer`.
    pub(super) async fn claim(&self, peer: NodeId, addresses: &PeerAddresses, refusal: &Refusal) {
        let contact = Contact {
            first_seen: self.local.known_stores.known(peer),
            is_address_confirmed: addresses.is_confirmed(),
        };
        let claim = self.consult(|record, place| record.claim(place, peer, refusal, contact));
        let Some(claim) = claim else { return };
        let request = Inquiry::Claim(claim).encode();
        let refuser = addresses.of_refuser();
        if let Err(error) = exchange(&refuser, &request, PROBE_TIMEOUT).await {
            let error = with_causes(&error);
            tracing::debug!(%peer, error, "cannot deliver a claim");
        }
    }

    /// Acts on a rejection that concerns this node's own identity.
    pub(super) fn on_rejected(self: &Arc<Self>, peer: NodeId, refusal: &Refusal) {
        match self.consult(|_, place| refusal.reaction(place, peer)) {
            Reaction::Retry => {}
            Reaction::ProbeOwnAddress => self.spawn(Arc::clone(self).check_own_address()),
            Reaction::Weigh { known } => self.spawn(Arc::clone(self).weigh(peer, known)),
        }
    }

    async fn weigh(self: Arc<Self>, peer: NodeId, known: StoreId) {
        // A non-member may have disconnected.
        let addresses = self.table().addresses(peer);
        let report = match addresses {
            Some(addresses) => probe(&addresses.of_refuser()).await.ok(),
            None => None,
        };
        let recorded = self.membership().member(peer).and_then(|member| member.store);
        let expected = recorded.or_else(|| self.local.known_stores.known(peer));
        let rejection = Rejection { peer, known, ours: self.local.store, expected, report };
        let now = Timestamp(0) + self.started_at.elapsed();
        let summary = self.guard.summary();
        let verdict = self.consult(|record, place| {
            self.responses().weigh(now, record, place, &summary, &rejection)
        });
        match verdict {
            Verdict::Dispute => self.inbox.disputed(peer),
            Verdict::Stop(fault) => self.inbox.stop(fault),
            Verdict::Fence(cause) => self.fence(cause),
        }
    }

    async fn check_own_address(self: Arc<Self>) {
        let recorded =
            self.consult(|_, place| Some(PeerAddresses::of(&self.connector, place.recorded()?)));
        let Some(recorded) = recorded else { return };
        let Ok(report) = probe(&recorded).await else { return };
        let fence = self.guard.record().on_own_address(self.local.id, self.incarnation, &report);
        if let Some(cause) = fence {
            self.fence(cause);
        }
    }
}

/// Whether `payload` can be decoded as the response to an inquiry.
#[cfg(feature = "testing")]
pub(super) fn is_response(payload: &crate::Bytes) -> bool {
    let reader = || crate::codec::Reader(payload.clone());
    decode_report(reader()).is_ok() | messages::decode_grant(reader()).is_ok()
}
