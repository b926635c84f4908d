//! Requiring two copies of each command in a cluster with a witness.
//!
//! The leader withholds such a command from the witness until two data nodes have persisted it, so
//! it cannot commit with one copy. As in `withholding`, this is equivalent to network delay.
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

use super::withholding::{Withholding, can_commit_single_copy};
use crate::{
    Index, NodeId, Proposal, Rejection, Timestamp,
    consensus::{node::Node, replicate::Replication},
};

/// A data node has failed if it replies, but has neither received nor persisted a blocked entry for this many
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
    pub(super) voters: Vec<NodeId>,
    /// Whether they still replied, but made no progress.
    pub(super) has_stalled: bool,
}

impl Copies {
    /// Checks that a command that needs two copies could get them.
    pub(crate) fn check_second_copy(
        &self,
        node: &Node,
        replication: &Replication,
        withholding: &Withholding,
    ) -> Result<(), Rejection> {
        if !can_commit_single_copy(node) {
            return Ok(());
        }
        let ready = replication.data_voters(node).filter(|(_, progress)| {
            withholding.may_supply_copy(node, progress)
                && replication.noop_index <= progress.match_index()
                && self.trial.is_none()
        });
        match ready.max_by_key(|(_, progress)| progress.acked_round) {
            // A short pause delays commands. Appending them could make their outcome unknown.
            Some((_, progress)) if withholding.is_silent(node, progress) => {
                Err(Rejection::NotReady)
            }
            Some(_) => Ok(()),
            None if withholding.is_degraded() => Err(Rejection::NoQuorum),
            None => Err(Rejection::NotReady),
        }
    }

    /// Records that the entry at `index` needs two copies.
    pub(crate) fn require_copies(&mut self, index: Index) {
        self.pending.push_back(index);
    }

    /// Returns the first uncommitted entry that a witness must not receive yet.
    pub(super) fn first_blocked(
        &mut self,
        node: &Node,
        replication: &Replication,
    ) -> Option<Index> {
        self.pending.front()?;
        let mut held: Vec<Index> =
            replication.data_voters(node).map(|(_, progress)| progress.counted_index()).collect();
        held.push(node.writes.durable_index());
        held.sort_unstable();
        let held_twice = held.iter().rev().nth(1).copied().unwrap_or_default();
        let pending = &mut self.pending;
        pending.drain(
            ..pending.partition_point(|&index| index <= held_twice.max(node.commit_index())),
        );
        pending.front().copied()
    }

    /// Requires a data voter to persist the no-op entry at `index` quickly.
    pub(super) fn begin_trial(&mut self, index: Index, now: Timestamp) {
        self.trial = Some((index, now));
    }

    /// Ends the trial if a data voter has persisted its entry in time. Returns `true` if that was too late.
    pub(super) fn must_repeat_trial(&mut self, node: &Node, replication: &Replication) -> bool {
        let Some((index, since)) = self.trial else { return false };
        if !replication.data_voters(node).any(|(_, progress)| index <= progress.counted_index()) {
            return false;
        }
        if node.now < since + stall_time(node) / 2 {
            self.trial = None;
        }
        self.trial.is_some()
    }

    /// Returns the reason to leave the term, if a failed data node blocks the log.
    pub(super) fn check_blockage(
        &mut self,
        node: &Node,
        replication: &Replication,
        withholding: &Withholding,
    ) -> Option<Unblocking> {
        let Some(index) = self.first_blocked(node, replication) else {
            self.blocked = None;
            return None;
        };
        let arrived = replication
            .data_voters(node)
            .map(|(_, progress)| progress.arrived())
            .max()
            .unwrap_or_default();
        let blocked = Blocked { index, arrived: arrived.min(index) };
        let unchanged = self.blocked.filter(|(known, _)| *known == blocked);
        let since = unchanged.map_or(node.now, |(_, since)| since);
        self.blocked = Some((blocked, since));

        let mut stall_time = stall_time(node);
        // Once the entry has arrived, only the disk matters, and a slow one inflates the estimate.
        if arrived < index {
            let delivery_time =
                replication.data_voters(node).map(|(_, progress)| progress.delivery_time()).max();
            stall_time += transfer_time(node, replication, arrived)
                + delivery_time.unwrap_or_default() * STALL_DELIVERIES;
        }
        let has_stalled = since + stall_time <= node.now;
        let has_failed = has_stalled
            || !replication
                .data_voters(node)
                .any(|(_, progress)| withholding.may_supply_copy(node, progress));
        if !has_failed || !can_commit_single_copy(node) || node.writes.durable_index() < index {
            return None;
        }
        // Without the witness's vote, this node would give up a leadership that still serves reads.
        let can_win =
            node.memberships.current().has_quorum(|id| match replication.progress.get(&id) {
                Some(progress) => {
                    progress.is_witness()
                        && progress.is_counted()
                        && !withholding.is_silent(node, progress)
                }
                None => id == node.config.id,
            });
        if !can_win || !node.can_campaign() {
            return None;
        }
        let voters = replication.data_voters(node).map(|(id, _)| id).collect();
        Some(Unblocking { voters, has_stalled })
    }

    /// Records that the inherited entries have their copies. Returns whether that is new.
    pub(super) fn confirm_inheritance(&mut self) -> bool {
        !std::mem::replace(&mut self.is_inheritance_confirmed, true)
    }
}

/// Returns whether `proposal` must be withheld from a witness until it has two copies.
pub(crate) fn needs_two_copies(node: &Node, proposal: &Proposal) -> bool {
    node.options.single_copy_filter.is_some_and(|is_exempt| {
        node.memberships.current().has_witness()
            && (proposal.is_session || !is_exempt(&proposal.command))
    })
}

fn stall_time(node: &Node) -> Duration {
    (node.config.election_timeout * STALL_TIMEOUTS).max(STALL_TIME_MIN)
}

/// Returns how long the next message to a voter that has the entries up to `arrived` may take.
fn transfer_time(node: &Node, replication: &Replication, arrived: Index) -> Duration {
    let next = replication.uncommitted.partition_point(|entry| entry.index <= arrived);
    let entry_bytes = replication.uncommitted.get(next).map_or(0, |entry| entry.bytes);
    let bytes = replication.uncommitted_bytes.min(entry_bytes.max(node.config.append_bytes_max));
    Duration::from_millis(u64::try_from(bytes / BYTES_PER_MILLI_MIN).unwrap_or(u64::MAX))
}
