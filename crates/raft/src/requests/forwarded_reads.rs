//! A follower's side of linearizable reads. `read` has the leader's.
//!
//! A follower batches its reads, requests a read index from the leader under a batch ID that is
//! never reused (pitfalls R2, R5), and serves the reads from its own state machine.
//!
//! The first request for a batch is a [`ReadRequest`] if possible, which can save the leader's round.
//! A retry is an ordinary message.
//!
//! The leader may answer the first request with an index that this node has yet to commit locally.
//! The batch stays open until then, so that it is retried or rejected like an unanswered one.

use std::collections::BTreeMap;

use super::overlap::Overlap;
use crate::{
    Body, Config, Extension, ExtensionItem, Index, NodeId, ReadId, ReadMode, ReadOutcome,
    ReadRequest, Rejection, Timestamp, consensus::node::Node,
};

/// Local reads for which a follower needs a read index from the leader.
#[derive(Clone, Debug)]
pub(crate) struct ForwardedReads {
    /// Starts at a random value in each incarnation, so that batch IDs are not reused.
    next_batch: u64,
    collecting: Vec<ReadId>,
    /// The strictest mode of the reads in `collecting`.
    mode: ReadMode,
    open: BTreeMap<u64, Batch>,
    overlap: Overlap,
}

#[derive(Clone, Debug)]
struct Batch {
    ids: Vec<ReadId>,
    /// The time of the first request.
    since: Timestamp,
    retry_at: Timestamp,
    /// The index from a [`ReadAt`](ExtensionItem::ReadAt).
    announced: Option<Index>,
}

/// The number of batches in flight up to which another starts at once. Beyond it, new reads
/// accumulate for a moment, which makes batches grow under load.
const IMMEDIATE_BATCHES_MAX: usize = 2;

impl ForwardedReads {
    pub(crate) fn new(first_batch: u64) -> Self {
        Self {
            next_batch: first_batch / 2,
            collecting: Vec::new(),
            mode: ReadMode::default(),
            open: BTreeMap::new(),
            overlap: Overlap::default(),
        }
    }

    /// Returns when the collected reads may be sent, if they have to wait for a certain time.
    pub(crate) fn next_batch_at(&self) -> Option<Timestamp> {
        let is_waiting = !self.collecting.is_empty() && IMMEDIATE_BATCHES_MAX <= self.open.len();
        self.overlap.next_at(self.open.len()).filter(|_| is_waiting)
    }

    fn is_batch_due(&self, now: Timestamp) -> bool {
        !self.collecting.is_empty()
            && (self.open.len() < IMMEDIATE_BATCHES_MAX
                || self.next_batch_at().is_some_and(|at| at <= now))
    }

    /// Turns the collected reads into a batch, and returns its ID.
    fn open_batch(&mut self, now: Timestamp, retry_at: Timestamp) -> u64 {
        let batch = self.next_batch;
        self.next_batch += 1;
        let ids = std::mem::take(&mut self.collecting);
        self.open.insert(batch, Batch { ids, since: now, retry_at, announced: None });
        self.overlap.on_started(now);
        batch
    }

    /// Schedules an immediate retry of all batches.
    pub(crate) fn retry(&mut self, now: Timestamp) {
        self.open.values_mut().for_each(|batch| batch.retry_at = now);
    }

    /// Adds a read to the next batch, unless too many are pending.
    pub(crate) fn try_collect_read(
        &mut self,
        node: &Node,
        id: ReadId,
        mode: ReadMode,
    ) -> Result<(), Rejection> {
        if node.config.pending_reads_max <= self.collecting.len() {
            return Err(Rejection::Busy);
        }

        if self.collecting.is_empty() || mode == ReadMode::ReadIndex {
            self.mode = mode;
        }
        self.collecting.push(id);
        Ok(())
    }

    /// Requests a read index for the collected reads, if that is due. This node's log matches the
    /// leader's up to `received`.
    pub(crate) fn flush(
        &mut self,
        node: &mut Node,
        leader: NodeId,
        received: Index,
        has_extensions: bool,
    ) {
        if !self.is_batch_due(node.now) {
            return;
        }
        let batch = self.open_batch(node.now, node.now + node.config.heartbeat_interval * 2);
        // A corrupt node may have lost its vote for a later leader, so its term proves nothing.
        if node.corruption.is_none() && has_extensions {
            let request = ReadRequest { batch, received, mode: self.mode };
            let offer = node.options.allows_follower_commit.then_some(ExtensionItem::CanCommit);
            let items = [ExtensionItem::Read(request)].into_iter().chain(offer).collect();
            let extension = Extension::new(node.term(), items);
            node.outbox.extensions.push((leader, extension));
        } else {
            node.send(leader, Body::ReadIndex { batch });
        }
    }

    pub(crate) fn on_read_index_reply(
        &mut self,
        node: &mut Node,
        batch: u64,
        result: &Result<Index, Rejection>,
    ) {
        let Some(batch) = self.open.remove(&batch) else { return };
        self.overlap.on_completed(node.now - batch.since);
        node.outbox.reads.extend(batch.ids.into_iter().map(|id| match result {
            &Ok(index) => ReadOutcome::Ready { id, index },
            Err(why) => ReadOutcome::Rejected { id, why: why.clone() },
        }));
    }

    /// Records a read index that may not be committed.
    pub(crate) fn on_read_at(&mut self, batch: u64, index: Index) {
        if let Some(batch) = self.open.get_mut(&batch) {
            batch.announced = Some(index);
        }
    }

    /// Completes the batches whose announced index is committed.
    pub(crate) fn complete_committed(&mut self, node: &mut Node) {
        let commit = node.commit_index();
        let committed = |(&number, batch): (&u64, &Batch)| {
            batch.announced.filter(|&index| index <= commit).map(|index| (number, index))
        };
        while let Some((batch, index)) = self.open.iter().find_map(committed) {
            self.on_read_index_reply(node, batch, &Ok(index));
        }
    }

    pub(crate) fn abandon(&mut self, node: &mut Node) {
        let open = std::mem::take(&mut self.open).into_values().flat_map(|batch| batch.ids);
        let ids: Vec<ReadId> =
            std::mem::take(&mut self.collecting).into_iter().chain(open).collect();
        node.outbox.reads.extend(
            ids.into_iter()
                .map(|id| ReadOutcome::Rejected { id, why: Rejection::NotLeader { leader: None } }),
        );
    }

    /// Resends unanswered read index requests, and rejects expired batches. Resending is safe,
    /// because reads have no side effects and every read in a batch arrived before the first
    /// request, so any reply is valid for all of them. This requires that no read joins a batch
    /// after it is sent (pitfall R2).
    pub(crate) fn expire(&mut self, node: &mut Node, leader: Option<NodeId>) {
        let now = node.now;
        let retry = node.config.heartbeat_interval * 2;
        let mut retries = Vec::new();
        let mut expired = Vec::new();
        for (&number, batch) in &mut self.open {
            if batch.since + node.config.election_timeout <= now {
                expired.push(number);
            } else if batch.retry_at <= now {
                batch.retry_at = now + retry;
                retries.push(number);
            }
        }
        for number in expired {
            let batch = self.open.remove(&number);
            let ids = batch.into_iter().flat_map(|batch| batch.ids);
            let why = Rejection::NoQuorum;
            node.outbox.reads.extend(ids.map(|id| ReadOutcome::Rejected { id, why: why.clone() }));
        }
        if let Some(leader) = leader {
            for batch in retries {
                node.send(leader, Body::ReadIndex { batch });
            }
        }
    }

    pub(crate) fn deadline(&self, config: &Config) -> Option<Timestamp> {
        let due = |batch: &Batch| batch.retry_at.min(batch.since + config.election_timeout);
        self.open.values().map(due).min()
    }
}
