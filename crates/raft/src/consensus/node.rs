//! The state that all roles share (Figure 2), and the rule that it is durable before it is sent.

use std::{sync::Arc, time::Duration};

use super::{read_only::ReadOnly, timer::ElectionTimer};
use crate::{
    Body, Config, Entry, EntryId, Envelope, Extension, HardState, Index, LogWrite, Message, NodeId,
    Options, Outbound, Payload, ProposalOutcome, Purpose, ReadOutcome, Recovered, Rejection,
    Report, Reporting, RestoreError, SnapshotEffect, Term, Timestamp, WriteBatch, WriteTicket,
    health::disk::Disk,
    log::{apply::Applying, sizes::Sizes, view::LogView, writes::Writes},
    membership::{history::History, peer_stores::PeerStores},
    repair::corruption::{CorruptPeers, Corruption},
    rng::Rng,
};

/// The role-independent state of a node. A policy receives a shared reference as its view.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(super) term: Term,
    pub(super) voted_for: Option<NodeId>,
    /// The commit index. It never decreases, and a restart with an intact log restores it to at
    /// least the applied index.
    pub(super) commit_index: Index,
    /// The highest committed index known to be durable on every member.
    pub(super) held_by_all: Index,
    pub(crate) log: ReadOnly<LogView>,
    pub(crate) memberships: ReadOnly<History>,
    pub(crate) writes: Writes,
    pub(crate) applying: Applying,
    pub(crate) timer: ElectionTimer,
    pub(crate) outbox: Outbox,

    pub(crate) config: Config,
    pub(crate) options: Options,
    pub(crate) now: Timestamp,
    pub(crate) rng: Rng,

    pub(crate) disk: Disk,
    /// Set while the log is corrupt and not yet resynchronized.
    pub(crate) corruption: Option<Corruption>,
    pub(crate) corrupt_peers: CorruptPeers,
    pub(crate) peer_stores: PeerStores,
    /// Whether this node stores no commands. Its log may not contain the membership that says so.
    pub(crate) is_witness: bool,
    /// See [`RaftCore::throttle`](crate::RaftCore::throttle).
    pub(crate) is_throttled: bool,
}

/// The effects that have accumulated since the last poll.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outbox {
    /// Messages that are ready to send.
    pub(super) ready: Vec<Outbound>,
    /// Messages withheld until their term or vote is durable, each with the sequence number of the
    /// write that it depends on (thesis §3.8).
    pub(super) waiting: Vec<(u64, Envelope)>,
    pub(crate) extensions: Vec<(NodeId, Extension)>,
    pub(crate) proposals: Vec<ProposalOutcome>,
    pub(crate) reads: Vec<ReadOutcome>,
    pub(crate) snapshots: Vec<SnapshotEffect>,
}

impl Outbox {
    pub(crate) fn shrink_to_fit(&mut self) {
        self.ready.shrink_to_fit();
        self.extensions.shrink_to_fit();
        self.proposals.shrink_to_fit();
        self.reads.shrink_to_fit();
    }

    /// Sorts and deduplicates the withheld messages, for the model checker.
    pub(crate) fn normalize(&mut self) {
        self.waiting.sort_by_cached_key(|message| format!("{message:?}"));
        self.waiting.dedup();
    }
}

impl Node {
    /// Creates a node from a recovered state that has been validated.
    pub(super) fn restore(
        config: Config,
        recovered: Recovered,
        mut rng: Rng,
        now: Timestamp,
    ) -> Result<Self, RestoreError> {
        let timer = ElectionTimer::at_startup(&config, &recovered, now);
        let Recovered { hard_state, log_start, term_runs, last, applied, .. } = recovered;
        let memberships = History::new(recovered.memberships).ok_or(RestoreError::NoVoters)?;
        let ends = (log_start.index, last.index);
        let sizes = Sizes::new(config.log_bytes_max, &recovered.log_sizes, ends);
        // Applied and purged entries were committed, even if the persisted commit index is lower
        // (pitfall D8). In a corrupt log, this holds only before the corrupt range. Later entries
        // were appended since then, and may come from a deposed leader.
        let corrupt_from = recovered.damaged.as_ref().map(|damaged| damaged.start().prev());
        let certain = corrupt_from.unwrap_or(last.index).min(last.index);
        let commit_index = hard_state.commit.max(applied).min(certain).max(log_start.index);
        let corruption =
            recovered.damaged.map(|range| Corruption::new(range, rng.next_u64() ^ now.0, applied));
        Ok(Self {
            term: hard_state.term,
            voted_for: hard_state.voted_for,
            commit_index,
            held_by_all: log_start.index,
            log: ReadOnly::new(LogView::new(log_start, &term_runs, last, sizes)),
            memberships: ReadOnly::new(memberships),
            writes: Writes::new(last.index),
            applying: Applying::new(applied, log_start.index),
            timer,
            outbox: Outbox::default(),
            is_witness: config.is_witness,
            config,
            options: Options::default(),
            now,
            rng,
            disk: Disk::default(),
            corruption,
            corrupt_peers: CorruptPeers::default(),
            peer_stores: PeerStores::default(),
            is_throttled: false,
        })
    }

    /// Ends the repair of a corrupt log whose entries up to `applied` had been applied, and were
    /// therefore committed. The node records a vote for `leader`, so that it cannot vote for another
    /// candidate in this term. Requests from earlier terms are rejected anyway.
    ///
    /// Deviation: thesis §3.8 requires a server that has lost its state to rejoin under a new ID.
    pub(crate) fn complete_repair(&mut self, leader: NodeId, applied: Index) {
        self.commit_index = self.commit_index.max(applied);
        self.corruption = None;
        self.voted_for = self.voted_for.or(Some(leader));
        self.writes.note_hard_state();
        self.writes.note_repair();
    }

    /// Appends entries to the log. A membership takes effect immediately, whether or not it is
    /// committed (thesis §4.1).
    pub(super) fn append_entries(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first() else { return };
        self.writes.note_entries(first.id.index);
        for entry in &entries {
            if let Payload::Membership(membership) = &entry.payload {
                self.memberships.get_mut().push(entry.id, Arc::clone(membership));
            }
        }
        self.log.get_mut().append(entries);
    }

    /// Truncates the log at `from`, inclusive, and reverts any membership in the removed entries.
    pub(super) fn truncate_log(&mut self, from: Index) {
        self.log.get_mut().truncate(from);
        self.memberships.get_mut().truncate(from);
    }

    pub(super) fn on_purged(&mut self, upto: EntryId) {
        if upto.index <= self.log.start().index {
            return;
        }
        assert!(
            self.applying.is_purgeable(upto.index) && self.log.id_at(upto.index) == Some(upto),
            "cannot purge up to {upto}: entry is not in the log or not yet dispatched for apply",
        );
        self.log.get_mut().purge(upto);
        self.memberships.get_mut().purge(upto.index);
    }

    /// Drops entries from memory, but not from the log. See [`LogView::evict`].
    pub(crate) fn evict_entries(&mut self, bytes_max: usize, keep_after: Index) {
        self.log.get_mut().evict(bytes_max, keep_after);
    }

    pub(crate) fn shrink_log_cache(&mut self) {
        self.log.get_mut().shrink_to_fit();
    }

    /// Queues a message. It carries the current term, so it is withheld until the term and vote are
    /// durable (thesis §3.8).
    pub(crate) fn send(&mut self, to: NodeId, body: Body) {
        let envelope = Envelope { to, message: Message { term: self.term, body } };
        if self.writes.is_hard_state_durable() {
            self.outbox.ready.push(Outbound::Send(envelope));
        } else {
            self.outbox.waiting.push((self.writes.hard_state_sequence(), envelope));
        }
    }

    pub(super) fn release_waiting(&mut self) {
        let Outbox { waiting, ready, .. } = &mut self.outbox;
        waiting.retain(|(sequence, envelope)| {
            let is_durable = self.writes.has_durable_hard_state(*sequence);
            if is_durable {
                ready.push(Outbound::Send(envelope.clone()));
            }
            !is_durable
        });
    }

    /// Emits one write with all changes since the previous one: the new entries, together with the
    /// term and vote under which they were accepted (pitfall B5).
    pub(super) fn emit_write(&mut self) -> Option<LogWrite> {
        let last = self.log.last().index;
        let first = self.writes.unwritten_from();
        let is_idle = !self.writes.is_hard_state_pending() && !self.writes.is_reset_pending();
        if is_idle && last < first {
            return None;
        }
        let entries = self.log.cached(first..=last, usize::MAX);
        let expected = last.get() + 1 - first.get();
        assert!(
            u64::try_from(entries.len()) == Ok(expected),
            "unwritten entries {first} to {last} must be cached, found {}",
            entries.len(),
        );
        let hard_state =
            HardState { term: self.term, voted_for: self.voted_for, commit: self.commit_index };
        let (sequence, reset_to, is_repaired) = self.writes.emit(last, self.now);
        let batch = WriteBatch { hard_state: Some(hard_state), entries, reset_to, is_repaired };
        Some(LogWrite { batch, ticket: WriteTicket::new(self.config.id, sequence) })
    }
}

/// Queries.
impl Node {
    pub(crate) fn term(&self) -> Term {
        self.term
    }

    pub(crate) fn commit_index(&self) -> Index {
        self.commit_index
    }

    pub(crate) fn held_by_all(&self) -> Index {
        self.held_by_all
    }

    /// Returns the last index that is both committed and durable.
    pub(crate) fn settled_index(&self) -> Index {
        self.commit_index.min(self.writes.durable_index())
    }

    /// Returns whether to accept this message from `from`. Forwarded requests are accepted only
    /// from members. Other messages are accepted from any node: a new member must follow a leader
    /// and vote for a candidate that its log does not list yet, and a removed node may still be the
    /// leader (thesis §4.1, pitfall B18).
    pub(super) fn accepts_from(&self, from: NodeId, body: &Body) -> bool {
        match body.purpose() {
            Purpose::Lead | Purpose::Answer => true,
            Purpose::Propose | Purpose::Ask => self.memberships.current().member(from).is_some(),
        }
    }

    /// Returns all voters except this node.
    pub(crate) fn other_voters(&self) -> Vec<NodeId> {
        let id = self.config.id;
        let membership = self.memberships.current();
        let mut others: Vec<NodeId> = membership.replicas().into_iter().collect();
        others.retain(|&other| other != id && membership.is_voter(other));
        others
    }

    /// Returns whether this node may campaign: it is a voter, or the change that removes it is not
    /// known to be committed. If only this node's log contains that change, no other node can win
    /// an election (thesis §4.2.2).
    pub(crate) fn is_electable(&self) -> bool {
        let id = self.config.id;
        let at = self.memberships.current_at();
        let was_voter = self.memberships.previous().is_some_and(|former| former.is_voter(id));
        self.memberships.current().is_voter(id) || (self.commit_index < at.index && was_voter)
    }

    pub(crate) fn check_size(&self, bytes: usize) -> Result<(), Rejection> {
        let bytes_max = self.config.entry_bytes_max;
        if bytes_max < bytes { Err(Rejection::TooLarge { bytes_max }) } else { Ok(()) }
    }

    /// Returns the status that this node includes in replies to the leader.
    pub(super) fn report(&self) -> Report {
        Report {
            priority: self.config.priority,
            is_full: self.disk.is_full(),
            damaged: self.corruption.as_ref().map(Corruption::incarnation),
            needs_snapshot: self.needs_snapshot(),
        }
    }

    /// Returns the minimum snapshot index, if the state machine cannot continue without a snapshot.
    pub(crate) fn needs_snapshot(&self) -> Option<Index> {
        let first = || self.log.start().index.max(self.applying.snapshot_index_min());
        self.applying.is_awaiting_snapshot().then(first)
    }

    /// Returns whether this node could accept proposals as the leader.
    pub(crate) fn could_serve(&self) -> bool {
        !self.disk.is_full() && self.applying.is_usable()
    }

    /// Returns whether a write has been pending for longer than `storage_stall_timeout`.
    pub(crate) fn is_storage_stalled(&self) -> bool {
        self.stall_deadline().is_some_and(|deadline| deadline <= self.now)
    }

    /// Returns when the oldest write in flight counts as stalled.
    pub(super) fn stall_deadline(&self) -> Option<Timestamp> {
        let waiting_since = self.disk.waiting_since(self.writes.oldest()?)?;
        Some(waiting_since + self.config.storage_stall_timeout)
    }

    /// Returns whether an idle disk is probed. A lone member has no peer that could act on the result.
    pub(crate) fn probes_disk(&self) -> bool {
        self.options.reporting == Some(Reporting::Periodic)
            && 1 < self.memberships.current().members.len()
    }

    /// See [`HealthReport::sync_time`](crate::HealthReport::sync_time).
    pub(crate) fn own_sync_time(&self) -> Duration {
        self.disk.sync_time(self.writes.oldest(), self.now)
    }

    /// See [`RaftCore::is_disk_hung`](crate::RaftCore::is_disk_hung).
    pub(crate) fn is_disk_hung(&self) -> bool {
        self.config.storage_stall_timeout
            <= self.disk.time_without_progress(self.writes.oldest(), self.now)
    }
}
