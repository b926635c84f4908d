//! Linearizable reads that bypass the log: ReadIndex and leases (thesis §6.4).
//!
//! The leader records its commit index when a read arrives, and then confirms that it was still the
//! leader *after* that. The confirmation is a quorum's acknowledgement of a later heartbeat round,
//! which all pending reads share. A round that was already in flight does not count (pitfall R3),
//! and no read is confirmed before the leader has committed an entry in its term (pitfall R1). A
//! lease read skips the round while the leader stickiness of a quorum rules out another leader. The
//! lease is shortened by the configured clock drift, and is suspended during a leadership transfer.
//!
//! A follower's [`ReadRequest`] shows that it was in the leader's term after its reads began. If the
//! two form a quorum, no later leader existed at that time, so the request needs no round.

use std::{collections::VecDeque, time::Duration};

use crate::{
    Body, Index, NodeId, RaftCore, ReadId, ReadMode, ReadOutcome, ReadRequest, Rejection, Round,
    Timestamp, consensus::core::State, consensus::node::Node, consensus::replicate::Leading,
    requests::overlap::Overlap,
};

/// Reads that are waiting for leadership confirmation on the leader.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reads {
    /// Sorted by `after`.
    waiting: VecDeque<Waiting>,
    /// The rounds for reads that await a quorum, oldest first.
    open: VecDeque<OpenRound>,
    overlap: Overlap,
}

#[derive(Clone, Copy, Debug)]
struct OpenRound {
    /// The latest round before it.
    before: Round,
    since: Timestamp,
}

#[derive(Clone, Copy, Debug)]
struct Waiting {
    /// The latest round when the read arrived. Only a later round confirms it.
    after: Round,
    index: Index,
    origin: Origin,
}

#[derive(Clone, Copy, Debug)]
enum Origin {
    Here(ReadId),
    There { from: NodeId, batch: u64 },
}

impl Reads {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        self.waiting.shrink_to_fit();
        self.open.shrink_to_fit();
    }

    /// Returns when to start a round, if a read has arrived since the last one started.
    pub(crate) fn next_round_at(&self) -> Option<Timestamp> {
        let newest = self.waiting.back()?;
        match self.open.back() {
            None => Some(Timestamp(0)),
            Some(round) if newest.after <= round.before => None,
            Some(_) => self.overlap.next_at(self.open.len()),
        }
    }

    /// Records the start of a heartbeat round. `newest` is the latest round before it.
    pub(crate) fn on_round(&mut self, now: Timestamp, newest: Round) {
        if self.next_round_at().is_some() {
            self.open.push_back(OpenRound { before: newest, since: now });
            self.overlap.on_started(now);
        }
    }

    /// Returns when the leader must wake up to start an overlapping round.
    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        self.next_round_at().filter(|_| !self.open.is_empty())
    }
}

impl RaftCore {
    pub(crate) fn on_read(&mut self, id: ReadId, mode: ReadMode) {
        let node = &mut self.node;
        let result = match &mut self.state {
            State::Leader(leading) => leading.on_read(node, id, mode),
            State::Follower(following) if node.is_witness => {
                Err(Rejection::NotLeader { leader: following.leader })
            }
            State::Follower(following) if following.reachable_leader().is_some() => {
                node.try_collect_read(id, mode)
            }
            State::Follower(_) | State::PreCandidate(_) | State::Candidate(_) | State::Stopped => {
                Err(Rejection::NotLeader { leader: None })
            }
        };
        if let Err(why) = result {
            node.read_outcomes.push(ReadOutcome::Rejected { id, why });
        }
    }
}

impl Leading {
    fn on_read(&mut self, node: &mut Node, id: ReadId, mode: ReadMode) -> Result<(), Rejection> {
        if mode == ReadMode::Lease && self.has_lease(node) {
            // The commit index covers every acknowledged write: this leader committed those of its
            // own term, and its no-op entry committed the earlier ones (pitfall R1).
            node.read_outcomes.push(ReadOutcome::Ready { id, index: node.commit_index });
            return Ok(());
        }
        self.enqueue_read(node, Origin::Here(id))
    }

    fn has_lease(&self, node: &Node) -> bool {
        self.lease_until(node).is_some_and(|until| node.now < until)
    }

    /// Returns the expiry of the leader's lease, before which no other leader can exist (thesis
    /// §6.4.1).
    ///
    /// Each member of the quorum observes leader stickiness for an election timeout, starting after
    /// the acknowledged round was sent (pitfall R7). The lease is shortened because their clocks
    /// may run fast and the leader's slow, each by the configured drift. A leadership transfer
    /// overrides stickiness, so there is no lease during one. After a failed transfer, the lease
    /// resumes only once an entry that the target lacked is committed (pitfall R8).
    pub(crate) fn lease_until(&self, node: &Node) -> Option<Timestamp> {
        const MILLION: u128 = 1_000_000;
        let drift = u128::from(node.config.clock_drift_ppm_max);
        let needed = self.noop_index.max(self.lease_blocked_until.unwrap_or_default());
        if drift == 0 || node.commit_index < needed || self.transfer.is_some() {
            return None;
        }
        let promised =
            node.config.election_timeout.as_nanos() * (MILLION - drift) / (MILLION + drift);
        let promised = Duration::from_nanos(u64::try_from(promised).unwrap_or(u64::MAX));
        Some(Timestamp(self.quorum_round(node).0) + promised)
    }

    /// Queues a read for leadership confirmation, unless too many are pending.
    fn enqueue_read(&mut self, node: &mut Node, origin: Origin) -> Result<(), Rejection> {
        if node.config.pending_reads_max <= self.reads.waiting.len() {
            return Err(Rejection::Busy);
        }
        // Until the no-op entry is committed, the commit index may not cover all writes that an
        // earlier leader acknowledged (pitfall R1).
        let index = node.commit_index.max(self.noop_index);
        self.reads.waiting.push_back(Waiting { after: self.round, index, origin });
        self.confirm_reads(node);
        Ok(())
    }

    /// Completes the reads for which a quorum has acknowledged a later round.
    pub(crate) fn confirm_reads(&mut self, node: &mut Node) {
        if node.commit_index < self.noop_index {
            return;
        }
        let confirmed = self.quorum_round(node);
        let reads = &mut self.reads;
        while let Some(round) = reads.open.pop_front_if(|round| round.before < confirmed) {
            reads.overlap.on_completed(node.now - round.since);
        }
        let mut answers = Vec::new();
        while reads.waiting.front().is_some_and(|read| read.after < confirmed) {
            if let Some(Waiting { index, origin, .. }) = reads.waiting.pop_front() {
                match origin {
                    Origin::Here(id) => node.read_outcomes.push(ReadOutcome::Ready { id, index }),
                    Origin::There { from, batch } => answers.push((from, batch, index)),
                }
            }
        }
        for (from, batch, index) in answers {
            node.send(from, Body::ReadIndexReply { batch, result: Ok(index) });
        }
    }

    /// Rejects the pending reads when the leader steps down, so that callers retry.
    pub(crate) fn reject_reads(self, node: &mut Node, leader: Option<NodeId>) {
        for read in self.reads.waiting {
            // Followers detect the leader change themselves.
            if let Origin::Here(id) = read.origin {
                let why = Rejection::NotLeader { leader };
                node.read_outcomes.push(ReadOutcome::Rejected { id, why });
            }
        }
    }

    /// Handles an intact follower's request for a read index, without a round if possible.
    ///
    /// The request may be old, so it confirms only its own batch.
    pub(crate) fn on_read_request(&mut self, node: &mut Node, from: NodeId, request: ReadRequest) {
        let batch = request.batch;
        let is_leased = request.mode == ReadMode::Lease && self.has_lease(node);
        if is_leased || self.is_confirmed_by(node, from, request.received) {
            node.send(from, Body::ReadIndexReply { batch, result: Ok(node.commit_index) });
        } else {
            self.on_read_index(node, from, batch);
        }
    }

    /// Returns whether a request from a follower with entries up to `received` replaces a round.
    fn is_confirmed_by(&self, node: &Node, from: NodeId, received: Index) -> bool {
        let Some(progress) = self.progress.get(&from) else { return false };
        // A follower that has lost entries may also have lost its vote for a later leader.
        let is_intact = progress.is_counted() && progress.match_index() <= received;
        let is_quorum =
            node.memberships.current().has_quorum(|id| id == from || id == node.config.id);
        is_intact && is_quorum && self.noop_index <= node.commit_index
    }

    /// Handles a follower's request for a read index.
    pub(crate) fn on_read_index(&mut self, node: &mut Node, from: NodeId, batch: u64) {
        if let Err(why) = self.enqueue_read(node, Origin::There { from, batch }) {
            node.send(from, Body::ReadIndexReply { batch, result: Err(why) });
        }
    }
}
