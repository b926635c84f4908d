//! The I/O of probes, claims and requests to join. [`lifecycle`](crate::node_logic::lifecycle) makes
//! the decisions.

mod messages;
mod starting;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use kontiki_raft::{Membership, NodeId};

pub(crate) use self::messages::Inquiry;
use self::messages::{decode_report, encode_grant, encode_report};
use super::{
    Shared,
    addresses::PeerAddresses,
    discover::exchange,
    handshake::{HandshakeError, LINEAGE_LEVEL, Refusal},
    stream::Encryption,
};
use crate::{
    Fence,
    node_logic::lifecycle::{
        admission::Reaction,
        enroll::{Enrollment, Grant, JoinRequest},
        fence::{Claim, Place},
        lineage::{Conflict, Lineage},
        record::Record,
        report::{Invitation, Report, State},
    },
    targets, with_causes,
};

/// Time limit for a probe or a claim.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a member with seeds checks that the membership has its address.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The settings of a member that lets nodes join.
#[derive(Clone, Debug)]
pub(crate) struct Seeded {
    /// The hash of the cluster token.
    pub(crate) token: u64,
    /// The membership with which the member started.
    pub(crate) initial: Arc<Membership>,
}

async fn probe(
    addresses: &Arc<PeerAddresses>,
    encryption: &Encryption,
) -> Result<Report, HandshakeError> {
    let response = exchange(addresses, encryption, &Inquiry::Probe.encode(), PROBE_TIMEOUT).await?;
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
        let invitation = self.seeded.clone().map(|Seeded { token, initial }| Invitation {
            token,
            initial,
            current: self.membership(),
        });
        Report {
            store: self.local.store,
            incarnation: self.incarnation,
            address: self.own_address(),
            state: State::Member { cluster: self.local.cluster, invitation },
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
            Place { id: self.local.id, membership: &membership, advertised },
        )
    }

    async fn enroll(&self, request: &JoinRequest) -> Result<Grant, String> {
        let token = self.seeded.as_ref().map(|seeded| seeded.token);
        request.check(self.local.cluster, token).map_err(|denial| denial.to_string())?;
        let base = self.membership();
        let report = probe(&PeerAddresses::of(&request.address), &self.encryption).await;
        let enrollment =
            request.plan(base, report.as_ref().ok()).map_err(|denial| denial.to_string())?;
        let membership =
            self.inbox.enroll(enrollment.clone()).await.map_err(|error| error.to_string())?;
        let grant = enrollment.grant(membership);
        tracing::info!(
            target: targets::TCP_ACCEPT,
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
                tracing::warn!(target: targets::TCP, %error, "cannot record this node's new address; retrying");
            }
            tokio::time::sleep(ADDRESS_CHECK_INTERVAL).await;
        }
    }

    fn on_claim(&self, claim: &Claim) {
        match self.consult(|record, place| record.on_claim(place, claim)) {
            Some(cause) => self.fence(cause),
            // The rejected connection that precedes every claim has been logged.
            None => tracing::debug!(target: targets::TCP_ACCEPT, ?claim, "ignoring a claim"),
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

    /// Notes the protocol level of an admitted peer.
    pub(super) fn on_level(&self, level: u64) {
        if level < LINEAGE_LEVEL {
            self.learn(Lineage::NONE).expect("a peer without a lineage has no other one");
        }
    }

    /// Acts on the failure of a handshake with the node that responded at `at` instead of `peer`.
    pub(super) async fn on_stranger(&self, peer: NodeId, at: SocketAddr, error: &HandshakeError) {
        let is_stranger =
            matches!(error, HandshakeError::Refused(refusal) if refusal.reveals_stranger(peer));
        let first_seen = self.local.known_stores.known(peer);
        let claim = self.consult(|record, place| record.claim(place, peer, first_seen));
        let Some(claim) = claim.filter(|_| is_stranger) else { return };
        // The name is for the certificate check. The claim goes to the node that has just responded.
        let addresses = PeerAddresses::of(&claim.address);
        addresses.found(at);
        let request = Inquiry::Claim(claim).encode();
        if let Err(error) = exchange(&addresses, &self.encryption, &request, PROBE_TIMEOUT).await {
            let error = with_causes(&error);
            tracing::debug!(target: targets::TCP_LANE, %peer, error, "cannot deliver a claim");
        }
    }

    /// Acts on a rejection that concerns this node's own identity.
    pub(super) fn on_rejected(self: &Arc<Self>, peer: NodeId, refusal: &Refusal) {
        match self.consult(|record, place| refusal.reaction(record, place, peer)) {
            Reaction::Retry => {}
            Reaction::ProbeOwnAddress => self.spawn(Arc::clone(self).check_own_address()),
            Reaction::Stop(fault) => self.inbox.refused(fault),
            Reaction::Fence(cause) => self.fence(cause),
        }
    }

    async fn check_own_address(self: Arc<Self>) {
        let recorded = self.consult(|_, place| place.recorded().map(PeerAddresses::of));
        let Some(recorded) = recorded else { return };
        let Ok(report) = probe(&recorded, &self.encryption).await else { return };
        let fence = self.guard.record().on_own_address(self.incarnation, &report);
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
