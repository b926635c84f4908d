//! Linearizable reads that bypass the log: ReadIndex (thesis §6.4).
//!
//! The leader records its commit index when a read arrives, and then confirms that it was still the
//! leader *after* that. The confirmation is a quorum's acknowledgement of a later heartbeat round,
//! which all pending reads share. A round that was already in flight does not count (pitfall R3),
//! and no read is confirmed before the leader has committed an entry in its term (pitfall R1).
//!
//! A follower's [`ReadRequest`](crate::ReadRequest) shows that it was in the leader's term after its reads began. If the
//! two form a quorum, no later leader existed at that time, so the request needs no round.
//!
//! A follower may have committed more than the leader (see `consensus::follower_commit`). A read covers
//! that too, and completes only once the leader has committed its index. The driver and the receiver of
//! a `ReadIndexReply` rely on that.

use std::collections::VecDeque;

use super::{
    narrow::{self, Narrowing},
    overlap::Overlap,
};
use crate::{
    Body, Index, NodeId, ReadId, ReadOutcome, Rejection, Round, Timestamp,
    consensus::{node::Node, replicate::Replication},
};

/// Reads that are waiting for leadership confirmation on the leader, or for a commit.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reads {
    /// Sorted by `after`.
    waiting: VecDeque<Waiting>,
    /// The confirmed reads whose index is not committed.
    uncommitted: Vec<Waiting>,
    /// The rounds for reads that await a quorum, oldest first.
    open: VecDeque<OpenRound>,
    overlap: Overlap,
    narrowing: Narrowing,
}

#[derive(Clone, Copy, Debug)]
struct OpenRound {
    /// The latest round before it.
    before: Round,
    since: Timestamp,
    /// Whether only a quorum was asked.
    is_narrow: bool,
}

#[derive(Clone, Copy, Debug)]
struct Waiting {
    /// The latest round when the read arrived. Only a later round confirms it.
    after: Round,
    index: Index,
    origin: Origin,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Origin {
    Here(ReadId),
    There { from: NodeId, batch: u64 },
}

impl Waiting {
    fn new(node: &Node, replication: &Replication, origin: Origin) -> Self {
        Self { after: replication.round, index: read_index(node, replication), origin }
    }
}

impl Origin {
    fn respond(self, node: &mut Node, index: Index) {
        match self {
            Self::Here(id) => node.outbox.reads.push(ReadOutcome::Ready { id, index }),
            Self::There { from, batch } => {
                node.send(from, Body::ReadIndexReply { batch, result: Ok(index) });
            }
        }
    }
}

impl Reads {
    /// Handles a follower's request for a read index.
    pub(crate) fn on_read_index(
        &mut self,
        node: &mut Node,
        replication: &Replication,
        from: NodeId,
        batch: u64,
    ) {
        if let Err(why) = self.enqueue_read(node, replication, Origin::There { from, batch }) {
            node.send(from, Body::ReadIndexReply { batch, result: Err(why) });
        }
    }

    /// Like [`on_read_index`](Self::on_read_index), for a request that needs no round.
    pub(super) fn on_confirmed_request(
        &mut self,
        node: &mut Node,
        replication: &mut Replication,
        from: NodeId,
        batch: u64,
    ) {
        if !replication.try_announce_read(node, from, batch, read_index(node, replication))
            && let Err(why) =
                self.accept_confirmed(node, replication, Origin::There { from, batch })
        {
            node.send(from, Body::ReadIndexReply { batch, result: Err(why) });
        }
    }

    /// Accepts a read that needs no round, unless it has to wait and too many are pending.
    pub(super) fn accept_confirmed(
        &mut self,
        node: &mut Node,
        replication: &Replication,
        origin: Origin,
    ) -> Result<(), Rejection> {
        let read = Waiting::new(node, replication, origin);
        if node.commit_index() < read.index {
            self.check_capacity(node)?;
        }
        self.on_confirmed(node, read);
        Ok(())
    }

    /// Queues a read for leadership confirmation, unless too many are pending.
    pub(super) fn enqueue_read(
        &mut self,
        node: &mut Node,
        replication: &Replication,
        origin: Origin,
    ) -> Result<(), Rejection> {
        self.check_capacity(node)?;
        self.waiting.push_back(Waiting::new(node, replication, origin));
        self.confirm_reads(node, replication);
        Ok(())
    }

    fn check_capacity(&self, node: &Node) -> Result<(), Rejection> {
        let count = self.waiting.len() + self.uncommitted.len();
        if node.config.pending_reads_max <= count { Err(Rejection::Busy) } else { Ok(()) }
    }

    /// Completes the reads for which a quorum has acknowledged a later round.
    pub(crate) fn confirm_reads(&mut self, node: &mut Node, replication: &Replication) {
        if node.commit_index() < replication.noop_index {
            return;
        }
        let confirmed = replication.quorum_round(node);

        while let Some(round) = self.open.pop_front_if(|round| round.before < confirmed) {
            self.overlap.on_completed(node.now - round.since);
        }
        while let Some(read) = self.waiting.pop_front_if(|read| read.after < confirmed) {
            self.on_confirmed(node, read);
        }
    }

    fn on_confirmed(&mut self, node: &mut Node, read: Waiting) {
        if read.index <= node.commit_index() {
            read.origin.respond(node, read.index);
        } else {
            self.uncommitted.push(read);
        }
    }

    /// Completes the confirmed reads for which the commit index covers all that followers had committed.
    pub(crate) fn complete_committed(&mut self, node: &mut Node, replication: &Replication) {
        let commit = node.commit_index();
        let is_covered = |read: &mut Waiting| {
            read.index <= commit || replication.announcements.highest_at(read.after) <= commit
        };
        for read in self.uncommitted.extract_if(.., is_covered) {
            read.origin.respond(node, read.index.min(commit));
        }
    }

    /// Rejects the pending reads when the leader steps down, so that callers retry.
    pub(crate) fn reject_reads(self, node: &mut Node, leader: Option<NodeId>) {
        for read in self.uncommitted.into_iter().chain(self.waiting) {
            // Followers detect the leader change themselves.
            if let Origin::Here(id) = read.origin {
                let why = Rejection::NotLeader { leader };
                node.outbox.reads.push(ReadOutcome::Rejected { id, why });
            }
        }
    }

    /// Returns when to start a round, if a read has arrived since the last one started, or if that
    /// one was narrow.
    pub(crate) fn next_round_at(&self) -> Option<Timestamp> {
        let newest = self.waiting.back()?;
        match self.open.back() {
            None => Some(Timestamp(0)),
            Some(round) if round.is_narrow => Some(round.since + narrow::TIMEOUT),
            Some(round) if newest.after <= round.before => None,
            Some(_) => self.overlap.next_at(self.open.len()),
        }
    }

    /// Records the start of a heartbeat round. `newest` is the latest round before it.
    pub(crate) fn on_round(&mut self, now: Timestamp, newest: Round) {
        if self.next_round_at().is_some() {
            if self.open.back().is_some_and(|round| round.is_narrow) {
                self.narrowing.on_repeated(newest);
            }
            self.open_round(OpenRound { before: newest, since: now, is_narrow: false });
        }
    }

    /// Records the start of a round with a quorum only, and returns its followers. Returns `None` if the
    /// round that is due must include all.
    pub(crate) fn try_start_narrow_round(
        &mut self,
        node: &Node,
        replication: &Replication,
    ) -> Option<Vec<NodeId>> {
        // An open round shows that a follower is late.
        if !self.open.is_empty() {
            return None;
        }
        let followers = self.narrowing.choose(node, replication)?;
        self.open_round(OpenRound { before: replication.round, since: node.now, is_narrow: true });
        Some(followers)
    }

    fn open_round(&mut self, round: OpenRound) {
        self.open.push_back(round);
        self.overlap.on_started(round.since);
    }

    /// Returns when the leader must wake up to start another round while one is open.
    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        self.next_round_at().filter(|_| !self.open.is_empty())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.uncommitted.is_empty()
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        self.waiting.shrink_to_fit();
        self.uncommitted.shrink_to_fit();
        self.open.shrink_to_fit();
    }
}

/// Returns an index that covers every write that any member may have acknowledged.
fn read_index(node: &Node, replication: &Replication) -> Index {
    // Until the no-op entry is committed, the commit index may not cover all writes that an earlier
    // leader acknowledged (pitfall R1).
    let committed = node.commit_index().max(replication.noop_index);
    committed.max(replication.announcements.highest())
}

/// Returns whether a request from a follower with entries up to `received` replaces a round.
pub(super) fn is_confirmed_by(
    node: &Node,
    replication: &Replication,
    from: NodeId,
    received: Index,
) -> bool {
    let Some(progress) = replication.progress.get(&from) else { return false };
    // A follower that has lost entries may also have lost its vote for a later leader.
    let is_intact = progress.is_counted() && progress.match_index() <= received;
    let is_quorum = node.memberships.current().has_quorum(|id| id == from || id == node.config.id);
    is_intact && is_quorum && replication.noop_index <= node.commit_index()
}
