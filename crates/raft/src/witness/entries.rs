//! The messages that differ for a witness: stripped entries, resets and membership probes.

use std::{ops::RangeInclusive, sync::Arc};

use crate::{
    AppendEntries, Body, Entry, EntryId, Index, Payload, RequestVote, Term, VoteKind,
    consensus::node::Node,
};

/// Returns whether the entries of `append` are meant for this kind of node.
pub(crate) fn can_store(node: &Node, append: &AppendEntries) -> bool {
    let fits = |entry: &Entry| match entry.payload {
        Payload::Blank | Payload::Membership(_) => true,
        Payload::Command(_) | Payload::Session(_) => entry.payload.is_stripped() == node.is_witness,
    };
    append.entries.iter().all(fits) && (node.is_witness || append.witness_reset().is_none())
}

/// Returns one message's worth of `range` for a witness. This never reads the log, because all
/// terms and memberships are in memory.
pub(crate) fn stripped_entries(node: &Node, range: RangeInclusive<Index>) -> Vec<Entry> {
    let stripped = Entry::new(EntryId::ZERO, Payload::stripped());
    let mut memberships =
        node.memberships.iter().skip_while(|(at, _)| at.index < *range.start()).peekable();
    let mut entries = Vec::new();
    let mut bytes = 0;
    let indexes = (range.start().get()..=range.end().get()).map(Index);
    for id in indexes.map_while(|index| node.log.id_at(index)) {
        let entry = match memberships.next_if(|(at, _)| at.index == id.index) {
            Some((_, membership)) => Entry::new(id, Payload::Membership(Arc::clone(membership))),
            None => Entry { id, ..stripped.clone() },
        };
        bytes += entry.byte_len();
        if node.config.append_bytes_max < bytes && !entries.is_empty() {
            break;
        }
        entries.push(entry);
    }
    entries
}

/// Returns `prev` and the entry of a [reset](AppendEntries::witness_reset) to the commit index.
pub(crate) fn reset_to_commit(node: &Node) -> Option<(EntryId, Entry)> {
    let id = node.log.id_at(node.commit_index())?;
    if id.index.prev() == Index::ZERO {
        return Some((EntryId::ZERO, Entry::new(id, Payload::stripped()))); // an ordinary append
    }
    let (_, membership) = node.memberships.at(id.index)?;
    let prev = EntryId { index: id.index.prev(), term: Term::ZERO };
    Some((prev, Entry::new(id, Payload::Membership(membership))))
}

/// Sends a pre-vote for term 0, which no node grants. Like a data node's campaign, it makes the
/// leader report a removal that this witness has missed.
pub(crate) fn probe_membership(node: &mut Node) {
    let request =
        RequestVote { kind: VoteKind::PreVote, for_term: Term::ZERO, last: node.log.last() };
    if node.is_electable() {
        for voter in node.other_voters() {
            node.send(voter, Body::RequestVote(request));
        }
    }
}
