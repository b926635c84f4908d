//! The lineage, which distinguishes clusters that were bootstrapped from the same settings.
//!
//! Their cluster IDs are equal, because those are a hash of the settings. A lineage is a hash of
//! store IDs, which are random. Members exchange what they know about it, and it only ever grows.

use kontiki_raft::{Membership, StoreId};

use crate::codec::{DecodeError, Reader, put_option};

/// What a member knows about the origin of its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lineage {
    /// The lineage itself.
    pub id: Option<u64>,
    /// Some member has had no way to learn the ID, because it ran an older release or a custom
    /// transport. Client sessions are then tagged with the cluster ID, which all members know.
    pub is_partial: bool,
    /// The hash of the token with which a sole founder bootstrapped the cluster.
    pub token: Option<u64>,
}

/// The error returned when a peer has another lineage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the nodes belong to different clusters that were bootstrapped with the same settings (lineages \
     {ours:016x} and {theirs:016x}); stop the nodes of the cluster that is no longer in use"
)]
pub struct Conflict {
    ours: u64,
    theirs: u64,
}

/// The cluster in which a client session was opened, according to its tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "each needs another response")]
pub enum SessionOrigin {
    /// This cluster.
    Here,
    /// Another cluster, which may still be running and have the session.
    Elsewhere,
    /// The cluster that this one was restored or rebuilt from, or one that cannot be identified.
    Past,
}

/// The bits of a sequence number below its tag.
pub(crate) const COUNTER_BITS: u32 = 38;
pub(crate) const TAG_MARKER: u64 = 0b10 << 62;

/// Returns the high bits of the sequence numbers of a cluster's sessions.
fn tag(id: u64) -> u64 {
    let hash = id.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> (COUNTER_BITS + 2);
    TAG_MARKER | hash << COUNTER_BITS
}

impl Lineage {
    /// That of a cluster that has none. It was bootstrapped by an older release, or its cluster ID
    /// is random.
    pub const NONE: Self = Self { id: None, is_partial: true, token: None };

    /// What the response to a handshake reveals.
    #[must_use]
    pub fn of_welcome(id: Option<u64>) -> Self {
        Self { id, ..Self::default() }
    }

    /// Whether the node is waiting to derive its lineage or to learn it from a peer.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.id.is_none() && !self.is_partial
    }

    /// Adds what an admitted peer knows.
    ///
    /// # Errors
    ///
    /// Fails without a change if the peer has another lineage. Exchange no messages with it.
    pub fn merge(&mut self, peer: Self) -> Result<(), Conflict> {
        if let (Some(ours), Some(theirs)) = (self.id, peer.id)
            && ours != theirs
        {
            return Err(Conflict { ours, theirs });
        }
        self.id = self.id.or(peer.id);
        self.is_partial |= peer.is_partial;
        self.token = self.token.or(peer.token);
        Ok(())
    }

    /// Returns the tag of a new session, or `None` while the lineage is pending.
    #[must_use]
    pub fn session_tag(&self, cluster: u64) -> Option<u64> {
        if self.is_partial { Some(tag(cluster)) } else { self.id.map(tag) }
    }

    /// Returns where a session with the tag `found` was opened, or `None` while the lineage is
    /// pending.
    #[must_use]
    pub fn session_origin(&self, cluster: u64, found: u64) -> Option<SessionOrigin> {
        if self.is_pending() {
            return None;
        }
        let is_own = self.id.map(tag) == Some(found) || (self.is_partial && tag(cluster) == found);
        Some(match (is_own, self.is_partial) {
            (true, _) => SessionOrigin::Here,
            (false, true) => SessionOrigin::Past,
            (false, false) => SessionOrigin::Elsewhere,
        })
    }

    pub(crate) fn encode(&self, buf: &mut Vec<u8>) {
        put_option(buf, self.id);
        buf.push(u8::from(self.is_partial));
        put_option(buf, self.token);
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { id: reader.option()?, is_partial: reader.bool()?, token: reader.option()? })
    }
}

/// Returns the lineage that follows from the store IDs in `membership`, if it has any.
pub(super) fn of_stores(membership: &Membership) -> Option<u64> {
    let mut stores = membership.members.iter().filter_map(|member| member.store).peekable();
    stores.peek()?;
    Some(of_store_ids(stores))
}

/// Never 0, which stands for an unknown lineage in a handshake.
pub(super) fn of_store_ids(stores: impl Iterator<Item = StoreId>) -> u64 {
    hash(stores.flat_map(|store| store.get().to_le_bytes())).max(1)
}

/// FNV-1a. It guards against misconfiguration and keeps nothing secret.
pub fn hash(bytes: impl IntoIterator<Item = u8>) -> u64 {
    bytes.into_iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// Derives the cluster ID from the settings of a bootstrap.
#[must_use]
pub fn cluster_hash(genesis: &Membership, token: &str) -> u64 {
    let members = genesis.members.iter().flat_map(|member| {
        let id = member.id.get().to_le_bytes();
        id.into_iter().chain(member.address.bytes()).chain([u8::from(member.is_witness())])
    });
    hash(members.chain(token.bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: u64 = 5;

    fn known(id: u64) -> Lineage {
        Lineage::of_welcome(Some(id))
    }

    #[test]
    fn sessions_wait_for_the_lineage_and_are_tagged_with_it() {
        let mut lineage = Lineage::default();
        let own = known(1).session_tag(CLUSTER).unwrap();
        assert_eq!(lineage.session_tag(CLUSTER), None);
        assert_eq!(lineage.session_origin(CLUSTER, own), None);
        lineage.merge(known(1)).unwrap();
        assert_eq!(lineage.session_origin(CLUSTER, own), Some(SessionOrigin::Here));
        for earlier in [known(2), Lineage::NONE] {
            let tag = earlier.session_tag(CLUSTER).unwrap();
            assert_eq!(lineage.session_origin(CLUSTER, tag), Some(SessionOrigin::Elsewhere));
        }
    }

    #[test]
    fn a_cluster_with_an_older_member_accepts_both_tags() {
        let mut lineage = known(1);
        let before = lineage.session_tag(CLUSTER).unwrap();
        lineage.merge(Lineage::NONE).unwrap();
        let released = Lineage::NONE.session_tag(CLUSTER).unwrap();
        assert_eq!(lineage.session_tag(CLUSTER), Some(released));
        for own in [before, released] {
            assert_eq!(lineage.session_origin(CLUSTER, own), Some(SessionOrigin::Here));
        }
        assert_eq!(lineage.session_origin(CLUSTER, tag(2)), Some(SessionOrigin::Past));
    }

    #[test]
    fn a_peer_of_another_lineage_changes_nothing() {
        let mut lineage = known(1);
        lineage.merge(Lineage { is_partial: true, ..known(2) }).unwrap_err();
        assert_eq!(lineage, known(1));
    }
}
