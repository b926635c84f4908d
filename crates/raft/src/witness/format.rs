//! Witnesses: voters that store entry IDs and memberships, but no commands (thesis §11.7.2).
//!
//! A witness follows the ordinary rules for votes, acknowledgements, leader stickiness and corruption
//! repair. It never campaigns and applies nothing. A membership has at most one witness among its
//! voters, so every quorum includes a node with the commands. `redundancy` decides which entries a
//! witness may receive.
//!
//! Both sides check the other's kind. A data node ignores stripped entries, a witness ignores
//! commands and snapshots, and a leader ignores a reply that contradicts the membership.

use std::{ops::RangeInclusive, sync::Arc};

use bytes::Bytes;

use crate::{
    AppendEntries, Body, Change, Config, Entry, EntryId, Index, Member, Membership, NodeId,
    Payload, RaftCore, Recovered, RequestVote, RestoreError, SnapshotMeta, Term, Timestamp,
    VoteKind, consensus::node::Node,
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

impl RaftCore {
    /// Like [`restore`](Self::restore), for a member that was added as a witness. It emits no
    /// [`Apply`](crate::Apply), needs no snapshots, and rejects proposals and reads.
    ///
    /// # Errors
    ///
    /// See [`new`](Self::new).
    pub fn restore_witness(
        mut config: Config,
        recovered: Recovered,
        now: Timestamp,
    ) -> Result<Self, RestoreError> {
        let recovered = Recovered { applied: recovered.log_start.index, ..recovered };
        (config.log_keep_bytes, config.log_cache_bytes_max) = (0, 0);
        let mut core = Self::restore(config, recovered, true, now)?;
        core.node.is_witness = true;
        Ok(core)
    }

    /// Returns whether this node was started as a witness.
    #[must_use]
    pub fn is_witness(&self) -> bool {
        self.node.is_witness
    }
}

impl Node {
    /// Sends a pre-vote for term 0, which no node grants. Like a data node's campaign, it makes the
    /// leader report a removal that this witness has missed.
    pub(crate) fn probe_membership(&mut self) {
        let request =
            RequestVote { kind: VoteKind::PreVote, for_term: Term::ZERO, last: self.log.last() };
        if self.is_electable() {
            for voter in self.other_voters() {
                self.send(voter, Body::RequestVote(request));
            }
        }
    }

    /// Returns whether the entries of `append` are meant for this kind of node.
    pub(crate) fn can_store(&self, append: &AppendEntries) -> bool {
        let fits = |entry: &Entry| match entry.payload {
            Payload::Blank | Payload::Membership(_) => true,
            Payload::Command(_) | Payload::Session(_) => {
                entry.payload.is_stripped() == self.is_witness
            }
        };
        append.entries.iter().all(fits) && (self.is_witness || append.witness_reset().is_none())
    }

    /// Returns one message's worth of `range` for a witness. This never reads the log, because all
    /// terms and memberships are in memory.
    pub(crate) fn stripped_entries(&self, range: RangeInclusive<Index>) -> Vec<Entry> {
        let stripped = Entry::new(EntryId::ZERO, Payload::stripped());
        let mut memberships =
            self.memberships.iter().skip_while(|(at, _)| at.index < *range.start()).peekable();
        let (mut entries, mut bytes) = (Vec::new(), 0);
        let indexes = (range.start().get()..=range.end().get()).map(Index);
        for id in indexes.map_while(|index| self.log.id_at(index)) {
            let entry = match memberships.next_if(|(at, _)| at.index == id.index) {
                Some((_, it)) => Entry::new(id, Payload::Membership(Arc::clone(it))),
                None => Entry { id, ..stripped.clone() },
            };
            bytes += entry.byte_len();
            if self.config.append_bytes_max < bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry);
        }
        entries
    }

    /// Returns `prev` and the entry of a [reset](AppendEntries::witness_reset) to the commit index.
    pub(crate) fn reset_for_witness(&self) -> Option<(EntryId, Entry)> {
        let id = self.log.id_at(self.commit_index)?;
        if id.index.prev() == Index::ZERO {
            return Some((EntryId::ZERO, Entry::new(id, Payload::stripped()))); // an ordinary append
        }
        let (_, membership) = self.memberships.at(id.index)?;
        let prev = EntryId { index: id.index.prev(), term: Term::ZERO };
        Some((prev, Entry::new(id, Payload::Membership(membership))))
    }
}
