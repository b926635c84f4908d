//! Detection of a log that was rolled back to an older copy.
//!

//! The driver detects most corruption through checksums and reports it in [`damaged`](crate::Recovered::damaged). A
//! data directory that was rolled back to an older copy has also lost entries, but passes all local
//! checks. Only a leader that received the lost acknowledgements can detect this:
//!
//! 1. The follower rejects an append in a way that contradicts its match index, in a round later
//!    than the one in which the leader learned that index (`Progress::detect_data_loss`).
//! 2. The leader excludes the follower from quorums, and sends [`Readmission::LOST`] with the match
//!    index.
//! 3. The follower confirms the loss against its own log, marks itself corrupt, and is repaired as
//!    `readmission` describes. The driver persists the marker (see [`Effects::lost`](crate::Effects::lost)).
//!
//! A newly elected leader has no match indexes, so it cannot detect an earlier rollback. For the
//! detection of lost *messages*, see `flow::link`.

use super::corruption::Corruption;
use crate::{EntryId, Index, Readmission, consensus::node::Node};

/// Handles the readmission or loss notice in an append request that follows `prev`.
pub(crate) fn on_notice(node: &mut Node, notice: Readmission, prev: EntryId) {
    let term = node.term();
    match &mut node.corruption {
        Some(corruption) => corruption.note_readmission(term, notice),
        None if notice.life == Readmission::LOST => note_lost(node, notice.upto, prev),
        None => {}
    }
}

/// Handles the leader's notice that this node had acknowledged entries up to `upto`. If they
/// are missing, the log was rolled back and is marked corrupt. The older copy either ends
/// before `upto`, or contains different entries and fails the consistency check at `prev`.
fn note_lost(node: &mut Node, upto: Index, prev: EntryId) {
    let last = node.log.last().index;
    let committed = node.commit_index();
    let is_other = committed < prev.index && node.log.id_at(prev.index) != Some(prev);
    let first = if last < upto { last.next() } else { committed.next() };
    if (last < upto || is_other) && first <= upto {
        let random = node.rng.next_u64() ^ node.now.0;
        node.corruption = Some(Corruption::detected(first..=upto, random));
    }
}
