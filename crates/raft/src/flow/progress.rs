//! The leader's replication state for one follower (§5.3).

use std::{collections::VecDeque, time::Duration};

use super::{
    link::{self, Link},
    sending::Sending,
    stored::StoredWindow,
};
use crate::{
    Index, NodeId, ProgressState, ProgressStatus, Readmission, Report, Round, Session, Timestamp,
    repair::corruption::CorruptFollower,
};

/// The leader's view of one follower's log.
///
/// ```text
///    1 ─────── match_index ─────── next_index ─────── last_index
///    │   acknowledged   │        in flight        │   not sent  │
/// ```
///
/// `match_index` is a lower bound: the follower may have more entries. A new leader starts it at
/// zero, which does not lower the commit index.
///
/// # Invariants
///
/// - `match_index < next_index <= last_index + 1`.
/// - `match_index` never decreases within a term, unless the follower reports corruption. A wiped
///   disk is detected by its new store ID. A rolled-back disk keeps its store ID, and is detected
///   when it rejects entries that it had acknowledged.
/// - `window_bytes` is the total size of the messages in the window (pitfall D12).
#[derive(Clone, Debug)]
pub(crate) struct Progress {
    pub(crate) session: Session,
    /// Whether the follower is a witness. For a removed member, this is unknown until it replies.
    pub(crate) is_witness: Option<bool>,
    /// Whether the follower has probably failed since its last reply.
    pub(crate) is_presumed_down: bool,
    match_index: Index,
    /// The latest round when `match_index` last advanced.
    matched_at: Round,
    /// Whether the follower rejected entries that it had acknowledged, and has not reported
    /// corruption yet.
    has_lost: bool,
    next_index: Index,
    state: ProgressState,
    window: VecDeque<InFlight>,
    window_bytes: usize,
    stored_window: StoredWindow,
    /// A probe with stored entries is not in the window, but it measures the link.
    stored_probe: Option<InFlight>,
    /// Whether a tail loss probe is due. It is sent even if the window is full, because a window of
    /// lost messages would never drain.
    must_probe: bool,
    /// Pauses replication until this event occurs or times out.
    awaits: Option<Awaited>,
    /// Whether the awaited message had no entries, so that any reply that matches there completes
    /// it.
    is_empty_probe: bool,
    /// The latest round that the follower has acknowledged.
    pub(crate) acked_round: Round,
    /// When its latest reply arrived. On a congested link, that is long after the round.
    pub(crate) heard_at: Timestamp,
    pub(crate) replies: Replies,
    /// Round-trip and delivery time estimates.
    link: Link,
    /// The last commit index sent, and the first round that carried it.
    sent_commit: (Index, Round),
    /// The first and the last entry that the follower has forwarded, unless it can already answer them.
    forwarded: Option<(Index, Index)>,
    /// The follower's latest status report.
    pub(crate) report: Report,
    /// The time since which all entries that the follower lacks have been in flight.
    pub(crate) caught_up_since: Option<Timestamp>,
    /// For a removed member, the time until which replication continues so that it learns of its
    /// removal.
    pub(crate) leaves_at: Option<Timestamp>,
    /// Whether a removed member has requested votes, which shows that it missed its removal.
    pub(crate) is_unaware: bool,
    /// The state of the snapshot transfer to the follower.
    pub(crate) sending: Sending,
    /// While the follower catches up through a snapshot, it needs the entries after this index.
    pub(crate) catch_up_after: Option<Index>,
    /// Set while the follower reports a corrupt log.
    pub(crate) corrupt: Option<CorruptFollower>,
}

/// Whether a follower replies. Unlike a time, this does not age while the leader is quiescent or paused.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Replies {
    /// Whether it has replied to this leader at all. Until then, its report is a placeholder.
    pub(crate) has_any: bool,
    /// The number of heartbeat intervals that have ended since its last reply.
    pub(crate) missed: u32,
    /// Its match index when the last interval ended.
    pub(crate) matched: Index,
    /// The number of intervals in a row in which it lacked committed entries, and stored none.
    pub(crate) fruitless: u32,
}

/// The event that paused replication is waiting for.
#[derive(Clone, Copy, Debug)]
enum Awaited {
    /// The reply to the message with this round and size.
    Answer(Round, usize),
    /// A reply to a sufficiently later round, which shows that resending is worthwhile. Nothing is
    /// in flight.
    SignOfLife(Round),
}

/// The assumed size of entries that the driver reads from disk, for the loss timeout. It allows for
/// a full message plus the time to read it.
const STORED_BYTES: usize = 2 << 20;

/// The longest gap between the appends of a busy leader.
const BUSY_GAP: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, Debug)]
struct InFlight {
    last: Index,
    bytes: usize,
    round: Round,
    source: Source,
}

/// Where the entries of a message came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Cache,
    /// The driver read them from the log. `was_alone` means that nothing else was in flight.
    Log {
        was_alone: bool,
    },
}

impl Progress {
    /// Creates the progress of a follower whose log is unknown. A new leader passes its start time
    /// as `since`, because its election shows that a quorum supported it then.
    pub(crate) fn new(session: Session, last_index: Index, since: Round) -> Self {
        Self {
            session,
            is_witness: None,
            is_presumed_down: false,
            match_index: Index::ZERO,
            matched_at: since,
            has_lost: false,
            next_index: last_index.next(),
            state: ProgressState::Probe,
            window: VecDeque::new(),
            window_bytes: 0,
            stored_window: StoredWindow::default(),
            stored_probe: None,
            must_probe: false,
            awaits: None,
            is_empty_probe: false,
            acked_round: since,
            heard_at: Timestamp(since.get()),
            replies: Replies::default(),
            link: Link::default(),
            sent_commit: (Index::ZERO, since),
            forwarded: None,
            report: Report::default(),
            caught_up_since: None,
            leaves_at: None,
            is_unaware: false,
            sending: Sending::default(),
            catch_up_after: None,
            corrupt: None,
        }
    }

    pub(crate) fn match_index(&self) -> Index {
        self.match_index
    }

    /// Returns the match index that counts towards quorums.
    pub(crate) fn counted_index(&self) -> Index {
        if self.is_counted() { self.match_index } else { Index::ZERO }
    }

    /// Returns the acknowledged round that counts towards quorums.
    pub(crate) fn counted_round(&self) -> Round {
        if self.is_counted() { self.acked_round } else { Round::default() }
    }

    /// Returns whether the follower counts towards quorums. One that has lost data does not, until the
    /// leader has skipped terms.
    pub(crate) fn is_counted(&self) -> bool {
        !self.has_lost && self.corrupt.is_none_or(CorruptFollower::is_proven)
    }

    pub(crate) fn is_witness(&self) -> bool {
        self.is_witness == Some(true)
    }

    /// Returns whether a reply belongs to the current session and to the expected kind of node.
    pub(crate) fn accept_session(&mut self, echoed: Session) -> bool {
        let is_witness = self.is_witness.unwrap_or(echoed.is_from_witness());
        let is_current = echoed == self.session.echoed_by(is_witness);
        if is_current {
            self.is_witness = Some(is_witness);
            self.is_presumed_down = false;
            self.replies = Replies { has_any: true, missed: 0, ..self.replies };
        }
        is_current
    }

    /// Returns the readmission or loss notice to send to the follower, if any.
    pub(crate) fn readmission(&self) -> Option<Readmission> {
        let lost = Readmission { life: Readmission::LOST, upto: self.match_index };
        self.corrupt.and_then(CorruptFollower::readmission).or(self.has_lost.then_some(lost))
    }

    /// Resets the replication state, and returns the previous snapshot transfer state.
    pub(crate) fn reset_progress(&mut self, session: Session, last_index: Index) -> Sending {
        let sending = std::mem::take(&mut self.sending);
        let Self { acked_round, link, leaves_at, is_unaware, is_witness, report, replies, .. } =
            *self;
        let new = Self::new(session, last_index, acked_round);
        *self = Self { link, leaves_at, is_unaware, is_witness, report, replies, ..new };
        sending
    }

    /// Returns the last index that the follower reported as received, whether or not it is durable.
    pub(crate) fn arrived(&self) -> Index {
        self.link.arrived().max(self.match_index)
    }

    /// Returns the longest time that the delivery of a message with entries has taken recently.
    pub(crate) fn delivery_time(&self) -> Duration {
        self.link.delivery_time()
    }

    /// Returns a pessimistic estimate of how long the entries in flight take to arrive.
    pub(crate) fn backlog_time(&self, now: Timestamp) -> Duration {
        let waited = self.oldest_in_flight().map_or(Duration::ZERO, |sent| now - sent);
        link::transfer_time(self.window_bytes).max(self.delivery_time()).max(waited)
    }

    /// Returns the smoothed round-trip time, once the follower has replied.
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        self.link.round_trip()
    }

    /// Returns the last commit index sent.
    pub(crate) fn sent_commit(&self) -> Index {
        self.sent_commit.0
    }

    /// Records that `commit` is being sent in `round`.
    pub(crate) fn note_commit_sent(&mut self, commit: Index, round: Round) {
        if self.sent_commit.0 < commit {
            self.sent_commit = (commit, round);
            self.note_answerable(commit);
        }
    }

    /// Records that the follower was sent all that it needs to commit its callers' entries up to `index`.
    pub(crate) fn note_answerable(&mut self, index: Index) {
        let rest = self.forwarded.filter(|(_, last)| index < *last);
        self.forwarded = rest.map(|(first, last)| (first.max(index.next()), last));
    }

    /// Returns the last index up to `limit` for which a caller on the follower may be waiting.
    pub(crate) fn last_awaited(&self, limit: Index) -> Option<Index> {
        self.forwarded.filter(|(first, _)| *first <= limit).map(|(_, last)| last.min(limit))
    }

    /// Records that callers on the follower wait for the entries from `first` to `last`.
    pub(crate) fn note_forwarded(&mut self, first: Index, last: Index) {
        self.forwarded = Some((self.forwarded.map_or(first, |(earlier, _)| earlier), last));
    }

    /// Returns whether `commit` may be news to a caller on the follower.
    pub(crate) fn is_commit_awaited(&self, commit: Index) -> bool {
        self.last_awaited(commit).is_some()
    }

    /// Returns whether the follower has the entry at `index` and knows that it is committed.
    pub(crate) fn knows_committed(&self, index: Index) -> bool {
        let (reported, since) = self.sent_commit;
        index <= self.match_index && index <= reported && since <= self.acked_round
    }

    pub(crate) fn next_index(&self) -> Index {
        self.next_index
    }

    pub(crate) fn state(&self) -> ProgressState {
        self.state
    }

    /// Returns whether the follower's latest report shows an intact log and state machine.
    pub(crate) fn has_usable_data(&self) -> bool {
        let Report { damaged, needs_snapshot, .. } = self.report;
        damaged.is_none() && needs_snapshot.is_none() && !self.is_witness()
    }

    /// Returns when the oldest entries that await an acknowledgement were sent.
    pub(crate) fn oldest_in_flight(&self) -> Option<Timestamp> {
        self.window.front().map(|sent| Timestamp(sent.round.get()))
    }

    /// Returns whether all sent entries have been acknowledged.
    pub(crate) fn is_idle(&self) -> bool {
        self.window.is_empty() && self.awaits.is_none()
    }

    /// Returns whether a new commit index concerns entries in flight, and no append is likely to carry
    /// it soon.
    pub(crate) fn is_commit_overdue(&self, now: Timestamp) -> bool {
        let is_waiting = |newest: &InFlight| {
            self.sent_commit() < newest.last && Timestamp(newest.round.get()) + BUSY_GAP <= now
        };
        self.awaits.is_none() && self.window.back().is_some_and(is_waiting)
    }

    /// Whether another message with entries may be sent.
    pub(crate) fn can_send(&self, messages_max: usize, bytes_max: usize) -> bool {
        match self.state {
            ProgressState::Probe => self.awaits.is_none(),
            ProgressState::Replicate => {
                let is_open = !self.is_window_full(messages_max, bytes_max);
                self.awaits.is_none() && (is_open || self.must_probe)
            }
            ProgressState::Snapshot => false,
        }
    }

    pub(crate) fn is_window_full(&self, messages_max: usize, bytes_max: usize) -> bool {
        messages_max <= self.window.len()
            || (bytes_max <= self.window_bytes && !self.window.is_empty())
    }

    /// Entries up to `last` were sent.
    pub(crate) fn on_sent(&mut self, last: Index, bytes: usize, round: Round) {
        self.link.on_sent(Timestamp(round.get()));
        self.must_probe = false;
        if self.state == ProgressState::Replicate {
            self.next_index = last.next();
            self.window.push_back(InFlight { last, bytes, round, source: Source::Cache });
            self.window_bytes += bytes;
        } else {
            self.awaits = Some(Awaited::Answer(round, bytes));
            self.is_empty_probe = last < self.next_index;
        }
    }

    /// Records that the driver was asked to read entries from the log and send them. Their number
    /// is unknown, so replication pauses until the driver's report or the follower's reply.
    pub(crate) fn on_stored_sent(&mut self, round: Round) {
        self.link.on_sent(Timestamp(round.get()));
        self.must_probe = false;
        self.awaits = Some(Awaited::Answer(round, STORED_BYTES));
    }

    /// Records that the read requested in `round` has yielded entries up to `last`.
    pub(crate) fn on_stored_read(&mut self, last: Index, bytes: usize, round: Round) {
        // The read is obsolete after a conflict or a timeout, and a probe still needs its reply.
        let is_awaited = matches!(self.awaits, Some(Awaited::Answer(asked, _)) if asked == round);
        if is_awaited && self.state == ProgressState::Probe {
            self.stored_probe =
                Some(InFlight { last, bytes, round, source: Source::Log { was_alone: true } });
        }
        if is_awaited && self.state == ProgressState::Replicate && self.next_index <= last {
            let source = Source::Log { was_alone: self.next_index <= self.arrived().next() };
            self.awaits = None;
            self.next_index = last.next();
            self.window.push_back(InFlight { last, bytes, round, source });
            self.window_bytes += bytes;
        }
    }

    /// Returns whether the driver may read more entries, of which at most `bytes_max` may be in flight.
    pub(crate) fn can_read_stored(&mut self, bytes_max: usize) -> bool {
        self.stored_window.limit(bytes_max);
        let arrived = self.arrived();
        let stored =
            self.window.iter().filter(|sent| sent.source != Source::Cache && arrived < sent.last);
        self.must_probe || self.stored_window.admits(stored.map(|sent| sent.bytes).sum())
    }

    /// Adjusts the window of stored entries to the arrival of entries up to `received`.
    pub(crate) fn time_stored(&mut self, now: Timestamp, received: Index) {
        let arrived = self.arrived();
        let probe = self.stored_probe.take_if(|sent| sent.last <= received);
        for sent in probe.iter().chain(self.window.iter().take_while(|sent| sent.last <= received))
        {
            if let Source::Log { was_alone } = sent.source
                && arrived < sent.last
            {
                let took = now - Timestamp(sent.round.get());
                self.stored_window.on_arrived(sent.bytes, took, was_alone);
                if let Some(round_trip) = self.link.round_trip().filter(|_| was_alone) {
                    self.stored_window.fit_to_link(sent.bytes, took, round_trip);
                }
            }
        }
    }

    /// Records that the driver could not read the requested entries.
    pub(crate) fn on_not_sent(&mut self, round: Round) {
        if self.awaits.is_some() {
            self.awaits = Some(Awaited::SignOfLife(round));
        }
    }

    /// Returns whether a probe has been unanswered for at least the given time.
    pub(crate) fn is_overdue(&self, now: Timestamp, timeout: Duration) -> bool {
        let asked = match self.awaits {
            Some(Awaited::Answer(round, _)) => Timestamp(round.get()),
            Some(Awaited::SignOfLife(_)) | None => return false,
        };
        self.state == ProgressState::Probe && asked + timeout <= now
    }

    /// Returns whether a probe is needed even if there are no entries to send. The log may have
    /// been purged up to its last entry (pitfall M12).
    pub(crate) fn needs_probe(&self, last_index: Index) -> bool {
        self.state == ProgressState::Probe && self.match_index < last_index
    }

    /// Starts probing whether the logs match at `index`.
    pub(crate) fn probe_after(&mut self, index: Index) {
        self.state = ProgressState::Probe;
        self.clear_window();
        self.next_index = index.max(self.match_index).next();
    }

    /// Enters the snapshot state, because the follower needs purged entries.
    pub(crate) fn require_snapshot(&mut self) {
        self.state = ProgressState::Snapshot;
        self.clear_window();
    }

    /// Updates the delivery time estimate if `received` covers newly delivered entries.
    pub(crate) fn note_delivered(&mut self, now: Timestamp, received: Index) {
        let is_new = |last: Index| self.link.arrived() < last && last <= received;
        let was_awaited = self.awaits.is_some() && self.next_index <= received;
        if was_awaited || self.window.iter().any(|sent| is_new(sent.last)) {
            self.link.on_delivered(now);
        }
    }

    /// Handles a reply that matches up to `received`, and durably up to `matched`. Neither is
    /// beyond the end of the leader's log, which starts after `log_start`. `newest` is the latest
    /// round sent.
    pub(crate) fn on_match(
        &mut self,
        (matched, received): (Index, Index),
        log_start: Index,
        newest: Round,
    ) {
        let received = received.max(matched);
        if self.match_index < matched {
            self.match_index = matched;
            self.matched_at = newest;
        }
        while self.window.front().is_some_and(|sent| sent.last <= self.match_index) {
            if let Some(sent) = self.window.pop_front() {
                self.window_bytes -= sent.bytes;
            }
        }
        if self.next_index <= received {
            self.awaits = None; // the awaited entries have arrived
        }
        // A heartbeat reply also matches, at the known match index. That does not confirm the index
        // being probed.
        let is_found = self.next_index <= received.next();
        if is_found && self.is_empty_probe {
            self.awaits = None;
            self.is_empty_probe = false;
        }
        let is_within_reach = self.state != ProgressState::Snapshot || log_start <= received;
        if self.state != ProgressState::Replicate && is_found && is_within_reach {
            self.state = ProgressState::Replicate;
        }
        self.next_index = self.next_index.max(received.next());
    }

    /// Frees the slots of messages that have arrived up to `received` and wait for a slow disk, by
    /// merging them in pairs. Their bytes stay in the window until they are durable.
    pub(crate) fn merge_arrived(&mut self, received: Index, messages_max: usize) {
        let mut count = self.window.partition_point(|sent| sent.last <= received);
        while (messages_max / 4).max(1) < count {
            let unarrived = self.window.split_off(count);
            let merged = |pair: &[InFlight]| {
                let bytes = pair.iter().map(|sent| sent.bytes).sum();
                pair.last().map(|&later| InFlight { bytes, ..later })
            };
            self.window = self.window.make_contiguous().chunks(2).filter_map(merged).collect();
            count = self.window.len();
            self.window.extend(unarrived);
        }
    }

    /// Detects data loss from a rejection. In `round`, the follower lacked the entry at `rejected`,
    /// and its log matched at most up to `hint`. A follower that has the entry at `match_index`
    /// never rejects an index up to it, and never hints at an earlier one. A rejection from a round
    /// before the match was learned may be stale, and is ignored.
    ///
    /// ```text
    ///   leader    1 2 3 4 5      match_index 5, learned in round 7
    ///   follower  1 2            rejects 5 in round 8: it was rolled back to an older copy
    /// ```
    pub(crate) fn detect_data_loss(&mut self, rejected: Index, hint: Index, round: Round) {
        let is_held = self.match_index < rejected && self.match_index <= hint;
        self.has_lost |= !is_held && self.matched_at < round && self.match_index != Index::ZERO;
    }

    /// Handles a rejection at `rejected`. `hint` is the last index in the leader's log that may
    /// match. Returns `false` if the rejection is stale.
    pub(crate) fn on_conflict(&mut self, rejected: Index, hint: Index) -> bool {
        let is_stale = rejected <= self.match_index
            || self.state == ProgressState::Snapshot // already handled
            || (self.awaits.is_some() && rejected != self.next_index.prev()) // an earlier request
            || (self.state == ProgressState::Probe && rejected != self.next_index.prev());
        if is_stale {
            return false;
        }
        self.state = ProgressState::Probe;
        self.clear_window();
        self.next_index = hint.min(rejected.prev()).max(self.match_index).next();
        true
    }

    /// Records a reply to `round`. A round is its send time, so the first reply to each round
    /// yields a round-trip sample. Later replies to the same round do not.
    pub(crate) fn on_reply(&mut self, now: Timestamp, round: Round) {
        self.heard_at = self.heard_at.max(now);
        if self.acked_round < round {
            self.acked_round = round;
            self.link.on_reply(now - Timestamp(round.get()));
        }
    }

    /// Schedules the retransmission of lost entries, given that the follower had entries up to
    /// `received` in `round`. Entries count as lost only if they were sent at least `wait_min`
    /// before that round.
    pub(crate) fn maybe_resend(
        &mut self,
        received: Index,
        round: Round,
        (wait_min, log_start): (Duration, Index),
    ) {
        let is_still_awaited = matches!(self.awaits, Some(Awaited::Answer(..)))
            && received < self.next_index
            && self.window.is_empty();
        if !is_still_awaited {
            self.link.on_received(received, round); // otherwise no new entries were delivered
        }
        match self.awaits {
            Some(Awaited::Answer(sent, bytes))
                if self.link.is_lost((sent, bytes), round, wait_min) =>
            {
                self.awaits = None;
                self.link.on_lost(round);
                if self.state == ProgressState::Replicate && self.window.is_empty() {
                    self.state = ProgressState::Probe; // limit resends in case the link is slow
                }
            }
            Some(Awaited::SignOfLife(since))
                if Timestamp(since.get()) + wait_min <= Timestamp(round.get()) =>
            {
                self.awaits = None;
            }
            Some(_) | None => {}
        }
        let missing = self.window.iter().find(|sent| received < sent.last);
        let is_missing_lost = missing
            .is_some_and(|sent| self.link.is_lost((sent.round, sent.bytes), round, wait_min));
        // A follower can lose received entries in a crash, before they are durable. Its latest
        // reply then reports a lower index, although nothing is in flight.
        let has_fallen_back = self.state == ProgressState::Replicate
            && self.is_idle()
            && round == self.acked_round
            && received.next() < self.next_index;
        if has_fallen_back || (is_missing_lost && self.awaits.is_none()) {
            let known = received.max(self.match_index);
            self.rewind_for_probe(known.max(log_start));
            if known < log_start && self.is_idle() {
                self.probe_after(log_start); // there may be no entry left that it could reject
            }
            self.link.on_lost(round);
        } else if self.is_idle() {
            self.link.on_idle();
        }
    }

    /// Rewinds to resend the newest entry, or all entries if they were in one message. The follower
    /// rejects this probe if any entry between `known` and the probe was lost.
    fn rewind_for_probe(&mut self, known: Index) {
        let newest = self.window.pop_back();
        let before = self.window.back().map_or(known, |sent| sent.last);
        self.next_index = before.next();
        let Some(newest) = newest else { return };
        self.must_probe = true;
        self.stored_window = StoredWindow::default();
        if self.window.is_empty() || newest.last <= before.next() {
            self.window_bytes -= newest.bytes;
        } else {
            self.next_index = newest.last;
            self.window.push_back(InFlight { last: newest.last.prev(), ..newest });
        }
    }

    /// Handles a broken connection, which may have lost the messages in flight. Probing resumes
    /// only after the follower replies, to avoid a busy loop against an unreachable peer. It starts
    /// no earlier than `log_start`, because an unknown match index does not imply an empty log.
    pub(crate) fn on_unreachable(&mut self, round: Round, log_start: Index) {
        if self.state == ProgressState::Snapshot {
            return; // the driver reports the end of the transfer
        }
        self.probe_after(self.match_index.max(log_start));
        self.awaits = Some(Awaited::SignOfLife(round));
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        self.window.shrink_to_fit();
    }

    fn clear_window(&mut self) {
        self.window.clear();
        self.window_bytes = 0;
        self.stored_window = StoredWindow::default();
        self.stored_probe = None;
        self.must_probe = false;
        self.awaits = None;
        self.is_empty_probe = false;
        self.link.on_given_up();
    }

    pub(crate) fn assert_invariants(&self, id: NodeId, last_index: Index) {
        assert!(
            self.match_index < self.next_index,
            "{id}: next index {} must exceed match index {}",
            self.next_index,
            self.match_index,
        );
        assert!(
            self.next_index <= last_index.next(),
            "{id}: next index {} is more than one past the last index {last_index}",
            self.next_index,
        );
        assert!(
            !self.window.is_empty() || self.window_bytes == 0,
            "{id}: an empty window holds {} bytes",
            self.window_bytes,
        );
    }

    pub(crate) fn status(&self, id: NodeId) -> ProgressStatus {
        ProgressStatus {
            id,
            match_index: self.match_index,
            next_index: self.next_index,
            state: self.state,
            acked_at: Timestamp(self.acked_round.get()),
            round_trip: self.link.round_trip(),
            inflight_bytes: self.window_bytes,
            report: self.report,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_is_probed_if_its_lost_entries_were_purged_up_to_the_end_of_the_log() {
        let (held, last) = (Index(24), Index(29));
        let mut progress = Progress::new(Session(1), held, Round(1));
        progress.on_match((held, held), Index::ZERO, Round(2));
        progress.on_sent(last, 100, Round(3));
        for heartbeat in [10, 20].map(|seconds| Round(seconds * 1_000_000_000)) {
            progress.on_reply(Timestamp(heartbeat.get()), heartbeat);
            progress.maybe_resend(held, heartbeat, (Duration::from_millis(75), last));
        }
        assert!(progress.needs_probe(last), "{progress:?}");
    }
}
