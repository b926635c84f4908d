//! What the leader knows about the log of one follower (§5.3).

use std::{collections::VecDeque, time::Duration};

use crate::{
    Index, NodeId, ProgressState, ProgressStatus, Readmission, Report, Round, Session, Timestamp,
    damage::Ailing, link::Link, snapshot::Sending,
};

/// What the leader knows about the log of one follower.
///
/// ```text
///    1 ─────── match_index ─────── next_index ─────── last_index
///    │   surely there   │   sent, not yet heard of  │   not sent  │
/// ```
///
/// Knowledge is one-sided: the follower may well hold more than `match_index`, never less. A
/// new leader knows nothing and starts from zero; the commit index does not fall back with it.
///
/// # Invariants
///
/// - `match_index < next_index <= last_index + 1`.
/// - `match_index` never falls while this leader leads, unless the log is damaged. A wiped disk
///   comes under another store id. One that was set back to an older copy does not, and refuses
///   what it had acknowledged.
/// - The bytes in flight are the sum of the window (pitfall D12).
#[derive(Clone, Debug)]
pub(crate) struct Progress {
    pub(crate) session: Session,
    match_index: Index,
    /// The newest round when `match_index` became known.
    matched_at: Round,
    /// It has refused what it had acknowledged, and does not say yet that it is damaged.
    has_lost: bool,
    next_index: Index,
    state: ProgressState,
    window: VecDeque<InFlight>,
    window_bytes: usize,
    /// The newest entry is sent again to find out whether those before it are lost, be there room or
    /// not: while all that is in the window is lost there will never be any.
    must_probe: bool,
    /// Nothing more is sent until this has come, or is taken for lost.
    awaits: Option<Awaited>,
    /// That message had no entries: any answer about the place will do.
    is_asking: bool,
    /// The newest round that the follower has answered.
    pub(crate) acked_round: Round,
    /// How fast the way to it is.
    link: Link,
    /// The commit index that it was told last, and the round when that was new.
    told_commit: (Index, Round),
    /// What the follower last said of itself.
    pub(crate) report: Report,
    /// Since when everything that it misses has been on its way to it.
    pub(crate) caught_up_since: Option<Timestamp>,
    /// It was removed: until then it is still sent to, so that it learns of it.
    pub(crate) leaves_at: Option<Timestamp>,
    /// It was removed, and asks for votes: it has not heard of it.
    pub(crate) is_unaware: bool,
    /// The snapshot on its way to it.
    pub(crate) sending: Sending,
    /// It says that its log is damaged.
    pub(crate) ailing: Option<Ailing>,
}

/// What a leader waits for before it sends more.
#[derive(Clone, Copy, Debug)]
enum Awaited {
    /// The answer to a message of this round and size decides how to go on.
    Answer(Round, usize),
    /// Nothing is on the way. The answer to a round some time after this one shows that it is
    /// worth while to send again.
    SignOfLife(Round),
}

/// Entries that the host reads are waited for as if they were so many bytes: a message full, and
/// the time that it takes to read them.
const STORED_BYTES: usize = 2 << 20;

#[derive(Clone, Copy, Debug)]
struct InFlight {
    last: Index,
    bytes: usize,
    round: Round,
}

impl Progress {
    /// A follower of whom nothing is known. `since` is when this leader began: until then a
    /// quorum followed it, for it was elected.
    pub(crate) fn new(session: Session, last_index: Index, since: Round) -> Self {
        Self {
            session,
            match_index: Index::ZERO,
            matched_at: since,
            has_lost: false,
            next_index: last_index.next(),
            state: ProgressState::Probe,
            window: VecDeque::new(),
            window_bytes: 0,
            must_probe: false,
            awaits: None,
            is_asking: false,
            acked_round: since,
            link: Link::default(),
            told_commit: (Index::ZERO, since),
            report: Report::default(),
            caught_up_since: None,
            leaves_at: None,
            is_unaware: false,
            sending: Sending::default(),
            ailing: None,
        }
    }

    pub(crate) fn match_index(&self) -> Index {
        self.match_index
    }

    /// What counts towards a quorum: nothing of one that may have forgotten what it promised.
    pub(crate) fn counted(&self) -> (Index, Round) {
        if !self.has_lost && self.ailing.is_none_or(Ailing::is_proven) {
            (self.match_index, self.acked_round)
        } else {
            (Index::ZERO, Round::default())
        }
    }

    /// What it has to be told about damage of its log.
    pub(crate) fn readmission(&self) -> Option<Readmission> {
        let lost = Readmission { life: Readmission::LOST, upto: self.match_index };
        self.ailing.and_then(Ailing::readmission).or(self.has_lost.then_some(lost))
    }

    /// Forgets what it was known to hold, and returns what was on its way to it.
    pub(crate) fn start_anew(&mut self, session: Session, last_index: Index) -> Sending {
        let sending = std::mem::take(&mut self.sending);
        let Self { acked_round, link, leaves_at, is_unaware, report, .. } = *self;
        let new = Self::new(session, last_index, acked_round);
        *self = Self { link, leaves_at, is_unaware, report, ..new };
        sending
    }

    /// Its log reaches up to here, durable or not, as it said last.
    pub(crate) fn arrived(&self) -> Index {
        self.link.arrived().max(self.match_index)
    }

    /// The commit index that it was told last.
    pub(crate) fn told_commit(&self) -> Index {
        self.told_commit.0
    }

    /// It is being told this commit index.
    pub(crate) fn tell_commit(&mut self, commit: Index, round: Round) {
        if self.told_commit.0 < commit {
            self.told_commit = (commit, round);
        }
    }

    /// Whether it holds the entry at `index` and has heard that it is committed.
    pub(crate) fn knows_committed(&self, index: Index) -> bool {
        let (told, since) = self.told_commit;
        index <= self.match_index && index <= told && since <= self.acked_round
    }

    pub(crate) fn next_index(&self) -> Index {
        self.next_index
    }

    pub(crate) fn state(&self) -> ProgressState {
        self.state
    }

    /// Whether anything is known that would keep it from leading.
    pub(crate) fn could_lead(&self) -> bool {
        let Report { is_full, damaged, needs_snapshot, .. } = self.report;
        !is_full && damaged.is_none() && needs_snapshot.is_none()
    }

    /// Whether everything that was sent has been answered.
    pub(crate) fn is_idle(&self) -> bool {
        self.window.is_empty() && self.awaits.is_none()
    }

    /// Whether another message with entries may be sent.
    pub(crate) fn has_room(&self, messages_max: usize, bytes_max: usize) -> bool {
        match self.state {
            ProgressState::Probe => self.awaits.is_none(),
            ProgressState::Replicate => {
                let is_open = self.window.len() < messages_max
                    && (self.window_bytes < bytes_max || self.window.is_empty());
                self.awaits.is_none() && (is_open || self.must_probe)
            }
            ProgressState::Snapshot => false,
        }
    }

    /// Entries up to `last` were sent.
    pub(crate) fn on_sent(&mut self, last: Index, bytes: usize, round: Round) {
        self.link.on_sent(Timestamp(round.get()));
        self.must_probe = false;
        if self.state == ProgressState::Replicate {
            self.next_index = last.next();
            self.window.push_back(InFlight { last, bytes, round });
            self.window_bytes += bytes;
        } else {
            self.awaits = Some(Awaited::Answer(round, bytes));
            self.is_asking = last < self.next_index;
        }
    }

    /// The host was asked to read entries from the log and send them. How many it will be is
    /// not known, so wait for the answer.
    pub(crate) fn on_stored_sent(&mut self, round: Round) {
        self.link.on_sent(Timestamp(round.get()));
        self.must_probe = false;
        self.awaits = Some(Awaited::Answer(round, STORED_BYTES));
    }

    /// Those entries could not be read.
    pub(crate) fn on_not_sent(&mut self, round: Round) {
        if self.awaits.is_some() {
            self.awaits = Some(Awaited::SignOfLife(round));
        }
    }

    /// Whether it was asked whether the logs agree at a place so long ago, and has not answered.
    pub(crate) fn is_overdue(&self, now: Timestamp, patience: Duration) -> bool {
        let asked = match self.awaits {
            Some(Awaited::Answer(round, _)) => Timestamp(round.get()),
            Some(Awaited::SignOfLife(_)) | None => return false,
        };
        self.state == ProgressState::Probe && asked + patience <= now
    }

    /// Whether it has to be asked where it stands though there are no entries to send: the log
    /// may be purged up to its very end (pitfall M12).
    pub(crate) fn must_ask(&self, last_index: Index) -> bool {
        self.state == ProgressState::Probe && self.match_index < last_index
    }

    /// Asks whether the logs agree at `index`.
    pub(crate) fn probe_after(&mut self, index: Index) {
        self.state = ProgressState::Probe;
        self.clear_window();
        self.next_index = index.max(self.match_index).next();
    }

    /// The follower needs what is purged.
    pub(crate) fn strand(&mut self) {
        self.state = ProgressState::Snapshot;
        self.clear_window();
    }

    /// An answer says that its log reaches up to `received`.
    pub(crate) fn note_carried(&mut self, now: Timestamp, received: Index) {
        let is_news = |last: Index| self.link.arrived() < last && last <= received;
        let was_awaited = self.awaits.is_some() && self.next_index <= received;
        if was_awaited || self.window.iter().any(|sent| is_news(sent.last)) {
            self.link.on_carried(now);
        }
    }

    /// Its log agrees up to `received`, durably up to `matched`. Neither is beyond the end of
    /// the leader's log, which starts after `log_start`. `newest` is the newest round given out.
    pub(crate) fn on_match(
        &mut self,
        (matched, received): (Index, Index),
        log_start: Index,
        newest: Round,
    ) {
        let received = received.max(matched);
        if self.match_index < matched {
            (self.match_index, self.matched_at) = (matched, newest);
        }
        while self.window.front().is_some_and(|sent| sent.last <= self.match_index) {
            if let Some(sent) = self.window.pop_front() {
                self.window_bytes -= sent.bytes;
            }
        }
        if self.next_index <= received {
            self.awaits = None; // what was awaited has arrived
        }
        // A heartbeat also matches, at what is known already. It proves nothing about the
        // place that is being probed.
        let is_found = self.next_index <= received.next();
        if is_found && self.is_asking {
            self.awaits = None;
            self.is_asking = false;
        }
        let is_within_reach = self.state != ProgressState::Snapshot || log_start <= received;
        if self.state != ProgressState::Replicate && is_found && is_within_reach {
            self.state = ProgressState::Replicate;
        }
        self.next_index = self.next_index.max(received.next());
    }

    /// It does not hold the entry at `refused`, and when it had got `round` its log agreed at `hint`
    /// at best. Whoever holds the entry at `match_index` refuses nothing up to there, and hints at no
    /// place before it. A refusal from before the match was known proves nothing: it may be late.
    ///
    /// ```text
    ///   leader    1 2 3 4 5      match_index 5, learned in round 7
    ///   follower  1 2            refuses 5 in round 8: it was set back to an older copy
    /// ```
    pub(crate) fn note_refusal(&mut self, refused: Index, hint: Index, round: Round) {
        let is_held = self.match_index < refused && self.match_index <= hint;
        self.has_lost |= !is_held && self.matched_at < round && self.match_index != Index::ZERO;
    }

    /// It does not hold the entry at `refused`; the logs may agree at `hint`, as seen from the
    /// leader's log. Says whether that is news.
    pub(crate) fn on_conflict(&mut self, refused: Index, hint: Index) -> bool {
        let is_stale = refused <= self.match_index
            || self.state == ProgressState::Snapshot // it has been understood
            || (self.awaits.is_some() && refused != self.next_index.prev()) // sent before that
            || (self.state == ProgressState::Probe && refused != self.next_index.prev());
        if is_stale {
            return false;
        }
        self.state = ProgressState::Probe;
        self.clear_window();
        self.next_index = hint.min(refused.prev()).max(self.match_index).next();
        true
    }

    /// An answer to `round` has come. A round is the moment when it was sent; an answer that is
    /// not the first to its round says nothing about how long one takes.
    pub(crate) fn on_answer(&mut self, now: Timestamp, round: Round) {
        if self.acked_round < round {
            self.acked_round = round;
            self.link.on_answer(now - Timestamp(round.get()));
        }
    }

    /// The follower had `received` so much when it got `round`. Sends again what is lost: it is
    /// missing although it was sent at least `wait_min` before that round.
    pub(crate) fn maybe_resend(
        &mut self,
        received: Index,
        round: Round,
        (wait_min, log_start): (Duration, Index),
    ) {
        let is_still_awaited =
            matches!(self.awaits, Some(Awaited::Answer(..))) && received < self.next_index;
        if !is_still_awaited {
            self.link.on_received(received, round); // else it only knows more, and got no entries
        }
        match self.awaits {
            Some(Awaited::Answer(sent, bytes))
                if self.link.is_lost((sent, bytes), round, wait_min) =>
            {
                self.awaits = None;
                self.link.on_lost(round);
                if self.state == ProgressState::Replicate && self.window.is_empty() {
                    self.state = ProgressState::Probe; // it may have been slow: no more than that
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
        // A follower that had received something may lose it in a crash, before it was durable.
        // Then its newest answer falls back, while nothing is on the way to it.
        let has_fallen_back = self.state == ProgressState::Replicate
            && self.is_idle()
            && round == self.acked_round
            && received.next() < self.next_index;
        if has_fallen_back || (is_missing_lost && self.awaits.is_none()) {
            let known = received.max(self.match_index);
            self.take_back_newest(known.max(log_start));
            if known < log_start && self.is_idle() {
                self.probe_after(log_start); // there may be no entry left that it could reject
            }
            self.link.on_lost(round);
        } else if self.is_idle() {
            self.link.on_idle();
        }
    }

    /// Sends the newest entry again, or all if they were one message: it is refused if those
    /// between it and `known` are lost.
    fn take_back_newest(&mut self, known: Index) {
        let newest = self.window.pop_back();
        let before = self.window.back().map_or(known, |sent| sent.last);
        self.next_index = before.next();
        let Some(newest) = newest else { return };
        self.must_probe = true;
        if self.window.is_empty() || newest.last <= before.next() {
            self.window_bytes -= newest.bytes;
        } else {
            self.next_index = newest.last;
            self.window.push_back(InFlight { last: newest.last.prev(), ..newest });
        }
    }

    /// What is on its way may be lost. Starts again from what is known, once the follower is
    /// heard of: a peer that cannot be reached is not sent to in a loop. Not to know a match is
    /// no proof that the follower has nothing: it is not asked for what is purged.
    pub(crate) fn on_unreachable(&mut self, round: Round, log_start: Index) {
        if self.state == ProgressState::Snapshot {
            return; // the end of the transfer will be told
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
        self.must_probe = false;
        self.awaits = None;
        self.is_asking = false;
        self.link.on_given_up();
    }

    pub(crate) fn assert_invariants(&self, id: NodeId, last_index: Index) {
        assert!(
            self.match_index < self.next_index,
            "{id}: next {} is after match {}",
            self.next_index,
            self.match_index,
        );
        assert!(
            self.next_index <= last_index.next(),
            "{id}: next {} is in the log or right after its end {last_index}",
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
            progress.on_answer(Timestamp(heartbeat.get()), heartbeat);
            progress.maybe_resend(held, heartbeat, (Duration::from_millis(75), last));
        }
        assert!(progress.must_ask(last), "{progress:?}");
    }
}
