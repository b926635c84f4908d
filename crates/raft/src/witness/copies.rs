//! Requiring two copies of each command in a cluster with a witness.
//!
//! The leader withholds such a command from the witness until two data nodes have persisted it, so
//! it cannot commit with one copy. As in `redundancy`, this is equivalent to network delay.
//!
//! That rule alone would deadlock. A command that is in flight when the other data node fails blocks
//! all later entries, including the replacement of that node. A new leader must also commit the
//! entries that it has *inherited* from earlier terms, because they may have been acknowledged.
//! Therefore:
//!
//! 1. A leader that is blocked by a failed data node campaigns for the next term. The blocked entries
//!    become inherited.
//! 2. Inherited entries commit with the no-op entry. No member acknowledges one until it knows of a
//!    second copy.
//! 3. The leader accepts further commands only once a second data voter has the no-op entry. If
//!    that node had stalled, it must first persist a no-op entry quickly, or step 1 would repeat.
//!
//! Reads can observe an inherited entry that has a single copy.

use std::{collections::VecDeque, time::Duration};

use crate::{
    Bytes, CopyReport, Entry, Index, NodeId, Payload, ProgressState, Proposal, RaftCore, Rejection,
    Timestamp, VoteKind, consensus::core::Next, consensus::node::Node,
    consensus::replicate::Leading, flow::progress::Progress,
};

/// A data node that has not replied for this many election timeouts has failed.
const SILENT_TIMEOUTS: u32 = 2;

/// So has one that replies, but has neither received nor persisted a blocked entry for this many
/// election timeouts, and for at least [`STALL_TIME_MIN`].
const STALL_TIMEOUTS: u32 = 5;
const STALL_TIME_MIN: Duration = Duration::from_secs(5);

/// That time is extended by this many deliveries, which retransmissions can take up on a slow link.
const STALL_DELIVERIES: u32 = 3;

/// It also allows for one message at 1 Mbit/s, because nothing shows progress within a message.
const BYTES_PER_MILLI_MIN: usize = 125;

/// The leader's state for the commands that need two copies.
#[derive(Clone, Debug, Default)]
pub(crate) struct Copies {
    /// The indexes of those that may still lack a second copy, in ascending order.
    pending: VecDeque<Index>,
    /// How far the first of them has progressed, and since when.
    blocked: Option<(Blocked, Timestamp)>,
    /// Whether the members were told that the inherited entries have their copies.
    is_inheritance_confirmed: bool,
    /// After a stall, the no-op entry that a data voter must persist quickly, and when it was appended.
    trial: Option<(Index, Timestamp)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Blocked {
    index: Index,
    /// The last entry up to `index` that another data voter has received.
    arrived: Index,
}

/// Why a leader has left its term to unblock the log.
#[derive(Clone, Debug)]
pub(crate) struct Unblocking {
    /// The data voters that had failed.
    voters: Vec<NodeId>,
    /// Whether they still replied, but made no progress.
    has_stalled: bool,
}

impl RaftCore {
    /// Makes this node, as the leader, commit a command only once two data nodes have persisted it,
    /// except those for which `is_exempt` returns `true`. While no second data node is available, it
    /// rejects such commands with [`NoQuorum`](crate::Rejection::NoQuorum).
    ///
    /// Commands that were in flight at a failure can still commit with one copy, in a later term. See
    /// [`has_required_copies`](Self::has_required_copies).
    pub fn require_two_copies(&mut self, is_exempt: fn(&Bytes) -> bool) {
        self.node.single_copy_filter = Some(is_exempt);
    }

    /// Returns `false` if two copies are [required](Self::require_two_copies), and the committed
    /// entry at `index` is not known to have them. The driver must then withhold the response until
    /// this returns `true`, or report an unknown outcome.
    ///
    /// Call this on every member, after the poll that has emitted the entry. Pass the entry if it is
    /// in memory, because its command may be exempt.
    #[must_use]
    pub fn has_required_copies(&self, index: Index, entry: Option<&Entry>) -> bool {
        let node = &self.node;
        // The leader of this term has enforced the requirement for its own entries.
        if node.log.term_at(index) == Some(node.term) || index <= node.copies_confirmed {
            return true;
        }
        let membership = node.memberships.current();
        let is_required = membership.has_witness()
            && (node.single_copy_filter.is_some() || node.reports.does_any_peer_require_copies());
        let is_held_twice = index <= node.held_by_all && 1 < membership.data_voters().count();
        let is_exempt = node.single_copy_filter.zip(entry).is_some_and(|(is_exempt, entry)| {
            matches!(&entry.payload, Payload::Command(command) if is_exempt(command))
        });
        !is_required || is_held_twice || is_exempt
    }
}

impl Node {
    fn stall_time(&self) -> Duration {
        (self.config.election_timeout * STALL_TIMEOUTS).max(STALL_TIME_MIN)
    }

    /// Records that the committed entries up to `upto` have the required copies.
    pub(crate) fn confirm_copies(&mut self, upto: Index) {
        self.copies_confirmed = self.copies_confirmed.max(upto);
    }

    /// Returns whether `proposal` must be withheld from a witness until it has two copies.
    pub(crate) fn needs_two_copies(&self, proposal: &Proposal) -> bool {
        self.single_copy_filter.is_some_and(|is_exempt| {
            self.memberships.current().has_witness()
                && (proposal.is_session || !is_exempt(&proposal.command))
        })
    }
}

impl Leading {
    /// Checks that a command that needs two copies could get them.
    pub(crate) fn check_second_copy(&self, node: &Node) -> Result<(), Rejection> {
        if !node.can_commit_single_copy() {
            return Ok(());
        }
        let ready = self.data_voters(node).filter(|(_, progress)| {
            self.is_alive(node, progress)
                && self.noop_index <= progress.match_index()
                && self.copies.trial.is_none()
        });
        match ready.max_by_key(|(_, progress)| progress.acked_round) {
            // A short pause delays commands. Appending them could make their outcome unknown.
            Some((_, progress)) if self.is_silent(node, progress) => Err(Rejection::NotReady),
            Some(_) => Ok(()),
            None if self.withholding.is_degraded => Err(Rejection::NoQuorum),
            None => Err(Rejection::NotReady),
        }
    }

    /// Records that the entry at `index` needs two copies.
    pub(crate) fn require_copies(&mut self, index: Index) {
        self.copies.pending.push_back(index);
    }

    /// Returns the first uncommitted entry that a witness must not receive yet.
    pub(crate) fn first_blocked(&mut self, node: &Node) -> Option<Index> {
        self.copies.pending.front()?;
        let mut held: Vec<Index> = self.data_voters(node).map(|(_, it)| it.counted().0).collect();
        held.push(node.writes.durable_index());
        held.sort_unstable();
        let held_twice = held.iter().rev().nth(1).copied().unwrap_or_default();
        let pending = &mut self.copies.pending;
        pending.drain(..pending.partition_point(|&it| it <= held_twice.max(node.commit_index)));
        pending.front().copied()
    }

    /// Carries what this node knew about the data voters into the term that has unblocked the log.
    pub(crate) fn resume_after_unblocking(&mut self, node: &Node, unblocking: Unblocking) {
        unblocking.voters.into_iter().for_each(|id| self.presume_down(id));
        self.copies.trial = unblocking.has_stalled.then_some((self.noop_index, node.now));
    }

    /// Ends the trial if a data voter has persisted its entry in time, and otherwise repeats it.
    fn settle_trial(&mut self, node: &mut Node) {
        let Some((index, since)) = self.copies.trial else { return };
        if !self.data_voters(node).any(|(_, it)| index <= it.counted().0) {
            return;
        }
        if node.now < since + node.stall_time() / 2 {
            self.copies.trial = None;
        } else if self.transfer.is_none() {
            self.copies.trial = Some((self.append(node, Payload::Blank).index, node.now));
        }
    }

    /// Returns how long the next message to a voter that has the entries up to `arrived` may take.
    fn transfer_time(&self, node: &Node, arrived: Index) -> Duration {
        let next = self.uncommitted.partition_point(|entry| entry.index <= arrived);
        let entry_bytes = self.uncommitted.get(next).map_or(0, |entry| entry.bytes);
        let bytes = self.uncommitted_bytes.min(entry_bytes.max(node.config.append_bytes_max));
        Duration::from_millis(u64::try_from(bytes / BYTES_PER_MILLI_MIN).unwrap_or(u64::MAX))
    }

    /// Campaigns for the next term if a failed data node blocks the log.
    pub(crate) fn maybe_unblock(&mut self, node: &mut Node) -> Next {
        self.settle_trial(node);
        let Some(index) = self.first_blocked(node) else {
            self.copies.blocked = None;
            return Next::Same;
        };
        let arrived = self.data_voters(node).map(|(_, it)| it.arrived()).max().unwrap_or_default();
        let blocked = Blocked { index, arrived: arrived.min(index) };
        let unchanged = self.copies.blocked.filter(|(known, _)| *known == blocked);
        let since = unchanged.map_or(node.now, |(_, since)| since);
        self.copies.blocked = Some((blocked, since));

        let mut stall_time = node.stall_time();
        // Once the entry has arrived, only the disk matters, and a slow one inflates the estimate.
        if arrived < index {
            let delivery_time = self.data_voters(node).map(|(_, it)| it.delivery_time()).max();
            stall_time += self.transfer_time(node, arrived)
                + delivery_time.unwrap_or_default() * STALL_DELIVERIES;
        }
        let has_stalled = since + stall_time <= node.now;
        let has_failed =
            has_stalled || !self.data_voters(node).any(|(_, it)| self.is_alive(node, it));
        if !has_failed || !node.can_commit_single_copy() || node.writes.durable_index() < index {
            return Next::Same;
        }
        // Without the witness's vote, this node would give up a leadership that still serves reads.
        let can_win = node.memberships.current().has_quorum(|id| match self.progress.get(&id) {
            Some(it) => it.is_witness() && it.is_counted() && !self.is_silent(node, it),
            None => id == node.config.id,
        });
        if !can_win || self.transfer.is_some() || !node.can_campaign() {
            return Next::Same;
        }
        let voters = self.data_voters(node).map(|(id, _)| id).collect();
        node.unblocking = Some(Unblocking { voters, has_stalled });
        Next::Candidate(VoteKind::Transfer, node.term.next())
    }

    /// Updates the index up to which committed entries have the required copies.
    pub(crate) fn update_confirmed_copies(&mut self, node: &mut Node) {
        if !node.memberships.current().has_witness() {
            return;
        }
        let is_required = node.single_copy_filter.is_some();
        node.confirm_copies(if is_required {
            self.two_copies_upto(node)
        } else {
            node.commit_index
        });
        // Members may be withholding responses until they learn of this.
        if is_required
            && self.noop_index <= node.copies_confirmed
            && !std::mem::replace(&mut self.copies.is_inheritance_confirmed, true)
        {
            node.reports.note_change();
        }
    }

    pub(crate) fn copy_report(&self, node: &Node) -> CopyReport {
        CopyReport { confirmed: node.copies_confirmed, behind: self.behind_witness(node) }
    }

    /// Returns whether a follower can be expected to persist new entries soon.
    fn is_alive(&self, node: &Node, progress: &Progress) -> bool {
        let heard_at = progress.heard_at.max(self.withholding.resumed_at);
        node.now < heard_at + node.config.election_timeout * SILENT_TIMEOUTS
            && !progress.is_presumed_down
            && progress.is_counted()
            && progress.state() != ProgressState::Snapshot
    }

    /// Returns the followers that are data voters.
    pub(crate) fn data_voters(&self, node: &Node) -> impl Iterator<Item = (NodeId, &Progress)> {
        let membership = node.memberships.current();
        let followers = self.progress.iter().map(|(&id, progress)| (id, progress));
        followers.filter(|&(id, _)| membership.is_voter(id) && !membership.is_witness(id))
    }
}
