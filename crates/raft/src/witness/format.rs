//! How witnesses and their entries are encoded in the existing members, payloads and messages.

use std::sync::Arc;

use bytes::Bytes;

use crate::{
    AppendEntries, Change, Entry, Index, Member, Membership, NodeId, Payload, SnapshotMeta, Term,
};

/// The prefix of a witness's [`Member::context`]. Every log and codec already preserves that field.
const MARKER: &[u8] = b"\0kontiki:witness\0";

/// The content of a stripped entry. It is not a valid session operation.
const STRIPPED: &[u8] = b"\xff\0strip";

impl Member {
    /// Returns whether this member is a witness, which votes but stores no commands. That never
    /// changes.
    #[doc(alias("arbiter", "tiebreaker"))]
    #[must_use]
    pub fn is_witness(&self) -> bool {
        self.context.starts_with(MARKER)
    }

    /// Returns the application's part of [`context`](Self::context), without the witness marker.
    #[must_use]
    pub fn metadata(&self) -> Bytes {
        without_marker(&self.context)
    }

    /// Returns the [`context`](Self::context) that makes a new member a witness with the given
    /// application metadata.
    #[must_use]
    pub fn witness_context(metadata: &[u8]) -> Bytes {
        [MARKER, metadata].concat().into()
    }

    /// Replaces the metadata. The member stays a witness or a data node.
    pub(crate) fn set_metadata(&mut self, context: &Bytes) {
        let metadata = without_marker(context);
        self.context = if self.is_witness() { Self::witness_context(&metadata) } else { metadata };
    }
}

fn without_marker(context: &Bytes) -> Bytes {
    let markers = context.chunks(MARKER.len()).take_while(|chunk| *chunk == MARKER).count();
    context.slice(markers * MARKER.len()..)
}

impl Change {
    /// Adds a witness, which becomes a voter once it has caught up. Every member must run version
    /// 0.1.2 or later.
    pub fn add_witness(address: impl Into<Arc<str>>) -> Self {
        let context = Member::witness_context(&[]);
        Self::AddLearner { address: address.into(), context, auto_promote: true }
    }

    /// Replaces `old`, which may be a witness or a data node, with a new witness.
    pub fn replace_with_witness(old: NodeId, address: impl Into<Arc<str>>) -> Self {
        Self::Replace { old, address: address.into(), context: Member::witness_context(&[]) }
    }
}

impl Membership {
    /// Returns whether `id` is a member and a witness.
    #[must_use]
    pub fn is_witness(&self, id: NodeId) -> bool {
        self.member(id).is_some_and(Member::is_witness)
    }

    /// Returns whether any member is a witness.
    #[must_use]
    pub fn has_witness(&self) -> bool {
        self.members.iter().any(Member::is_witness)
    }

    /// Returns the [`voters`](Self::voters) that store commands.
    pub fn data_voters(&self) -> impl Iterator<Item = NodeId> {
        self.voters().filter(|&id| !self.is_witness(id))
    }
}

impl Payload {
    /// Returns the payload that a witness stores in place of a command or a no-op.
    #[must_use]
    pub const fn stripped() -> Self {
        Self::Session(Bytes::from_static(STRIPPED))
    }

    /// Returns whether this is [`stripped`](Self::stripped).
    #[must_use]
    pub fn is_stripped(&self) -> bool {
        matches!(self, Self::Session(content) if content == STRIPPED)
    }
}

impl AppendEntries {
    /// Returns the position to which this request resets a witness that needs purged entries.
    ///
    /// Such a request replaces a snapshot. Its `prev` has term 0, which no entry has. Its only entry
    /// has the ID of a committed entry, and the membership that is in effect there.
    #[must_use]
    pub fn witness_reset(&self) -> Option<SnapshotMeta> {
        let is_reset = self.prev.term == Term::ZERO && self.prev.index != Index::ZERO;
        match &self.entries[..] {
            [Entry { id, payload: Payload::Membership(membership), .. }] if is_reset => {
                Some(SnapshotMeta { last: *id, membership: Arc::clone(membership) })
            }
            _ => None,
        }
    }
}
