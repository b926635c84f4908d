//! Keeps commit index updates from delaying a leader's own callers.
//!
//! A separate update costs a message and a wakeup per follower and write. While the callers write back to
//! back, the next append carries the commit index instead. After an isolated write, the update follows
//! the response. A request from a follower ends its delay. Hosts have `CommitUpdates` instead,
//! which needs no timer per group.

use std::{collections::BTreeMap, time::Duration};

use kontiki_raft::{Body, Envelope, Message, NodeId, Timestamp};

/// The longest delay of an update.
const DELAY: Duration = Duration::from_millis(2);

/// Updates are delayed once this many in a row were followed by entries within [`DELAY`].
const STREAK_MIN: u32 = 64;

#[derive(Debug, Default)]
pub(super) struct CommitDelay {
    followers: BTreeMap<NodeId, Follower>,
    lone_write: LoneWrite,
}

/// The progress of a committed write that only one local caller waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LoneWrite {
    #[default]
    None,
    /// Updates wait for its response, but not beyond this time.
    Applying(Timestamp),
    /// It was answered in the current turn.
    Answered,
    /// Its caller has had time to run, so the updates are due since this time.
    Released(Timestamp),
}

#[derive(Debug, Default)]
struct Follower {
    streak: u32,
    /// The deadline of the last update, until entries follow it.
    due: Option<Timestamp>,
    delayed: Option<Envelope>,
}

impl Follower {
    fn is_busy(&self) -> bool {
        STREAK_MIN <= self.streak
    }

    /// Whether its update waits only for a response.
    fn is_held(&self) -> bool {
        self.delayed.is_some() && !self.is_busy()
    }
}

impl CommitDelay {
    /// Call this before the updates of a commit that only one local caller waits for.
    pub(super) fn on_lone_commit(&mut self, now: Timestamp) {
        self.lone_write = LoneWrite::Applying(now + DELAY);
    }

    /// Notes that a proposal has received its response.
    #[inline]
    pub(super) fn on_response(&mut self) {
        if matches!(self.lone_write, LoneWrite::Applying(_)) {
            self.lone_write = LoneWrite::Answered;
        }
    }

    /// Returns an outgoing message, unless it is delayed.
    pub(super) fn filter(&mut self, now: Timestamp, envelope: Envelope) -> Option<Envelope> {
        let Body::AppendEntries(append) = &envelope.message.body else { return Some(envelope) };
        let follower = self.followers.entry(envelope.to).or_default();
        follower.delayed = None; // every append carries the commit index
        if envelope.message.is_commit_update() {
            follower.due.get_or_insert(now + DELAY);
            let awaits_response = matches!(self.lone_write, LoneWrite::Applying(end) if now < end);
            if awaits_response || follower.is_busy() {
                follower.delayed = Some(envelope);
                return None;
            }
        } else if !append.entries.is_empty()
            && let Some(due) = follower.due.take()
        {
            follower.streak = if now < due { follower.streak.saturating_add(1) } else { 0 };
        }
        Some(envelope)
    }

    /// Notes an incoming message. The callers of a follower wait for its commit index.
    pub(super) fn on_message(&mut self, now: Timestamp, from: NodeId, message: &Message) {
        if !matches!(message.body, Body::AppendEntriesReply(_))
            && let Some(follower) = self.followers.get_mut(&from)
        {
            (follower.streak, follower.due) = (0, Some(now));
        }
    }

    /// Ends a turn, and sends the updates that are due.
    pub(super) fn flush(&mut self, now: Timestamp, mut send: impl FnMut(Envelope)) {
        self.followers.retain(|_, follower| {
            let is_expired = follower.due.is_some_and(|due| due <= now);
            if is_expired && let Some(update) = follower.delayed.take() {
                send(update);
            }
            !is_expired
        });
        let mut held = self.followers.values_mut().filter(|follower| follower.is_held());
        self.lone_write = match self.lone_write {
            LoneWrite::Answered => {
                held.next().map_or(LoneWrite::None, |_| LoneWrite::Released(now))
            }
            LoneWrite::Released(_) => {
                held.filter_map(|follower| follower.delayed.take()).for_each(send);
                LoneWrite::None
            }
            unchanged => unchanged,
        };
    }

    /// Whether updates wait only for the next turn.
    pub(super) fn has_released(&self) -> bool {
        matches!(self.lone_write, LoneWrite::Released(_))
    }

    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        if let LoneWrite::Released(at) = self.lone_write {
            return Some(at);
        }
        let waiting = self.followers.values().filter(|follower| follower.delayed.is_some());
        waiting.filter_map(|follower| follower.due).min()
    }
}

#[cfg(test)]
mod tests {
    use kontiki_raft::{AppendEntries, Entry, EntryId, Index, Payload, Round, Session, Term};

    use super::*;

    const PEER: NodeId = NodeId(2);

    /// The round of a commit index update.
    const UPDATE: Round = Round(0);

    fn append(round: Round, entries: Vec<Entry>) -> Envelope {
        let append = AppendEntries {
            session: Session(1),
            round,
            prev: EntryId::ZERO,
            entries,
            commit: Index(1),
            held_by_all: Index::ZERO,
            readmission: None,
        };
        Envelope { to: PEER, message: Message { term: Term(1), body: Body::AppendEntries(append) } }
    }

    /// Ends a turn, and returns the number of updates that it sends.
    fn flush(delay: &mut CommitDelay, now: Timestamp) -> usize {
        let mut sent = 0;
        delay.flush(now, |_| sent += 1);
        sent
    }

    /// Sends 100 entries with their updates. Returns the number of updates sent, and the time.
    fn write(delay: &mut CommitDelay, interval: Duration) -> (u32, Timestamp) {
        let (mut sent, mut now) = (0, Timestamp(0));
        for _ in 0..100 {
            now = now + interval;
            let entries = vec![Entry::new(EntryId::new(1, 1), Payload::Blank)];
            assert!(delay.filter(now, append(Round(1), entries)).is_some());
            sent += u32::from(delay.filter(now, append(UPDATE, Vec::new())).is_some());
            assert_eq!(flush(delay, now), 0);
        }
        (sent, now)
    }

    #[test]
    fn only_back_to_back_writes_delay_updates_and_the_last_one_is_sent() {
        assert_eq!(write(&mut CommitDelay::default(), DELAY).0, 100);
        let mut delay = CommitDelay::default();
        let (sent, now) = write(&mut delay, DELAY / 4);
        assert_eq!((sent, delay.next_deadline()), (STREAK_MIN, Some(now + DELAY)));
        assert_eq!(flush(&mut delay, now + DELAY), 1);
        assert_eq!(delay.next_deadline(), None);
    }

    #[test]
    fn the_update_of_a_lone_write_follows_its_response_by_one_turn() {
        let mut delay = CommitDelay::default();
        let now = Timestamp(1);
        delay.on_lone_commit(now);
        assert!(delay.filter(now, append(UPDATE, Vec::new())).is_none());
        assert_eq!(flush(&mut delay, now), 0);
        delay.on_response();
        assert_eq!((flush(&mut delay, now), delay.next_deadline()), (0, Some(now)));
        assert_eq!((flush(&mut delay, now), delay.next_deadline()), (1, None));
        assert!(delay.filter(now, append(UPDATE, Vec::new())).is_some());
    }

    #[test]
    fn a_slow_state_machine_does_not_hold_updates_back() {
        let mut delay = CommitDelay::default();
        let now = Timestamp(1);
        delay.on_lone_commit(now);
        assert!(delay.filter(now, append(UPDATE, Vec::new())).is_none());
        assert_eq!(delay.next_deadline(), Some(now + DELAY));
        assert_eq!(flush(&mut delay, now + DELAY), 1);
        assert!(delay.filter(now + DELAY, append(UPDATE, Vec::new())).is_some());
    }

    #[test]
    fn a_follower_with_a_request_does_not_wait() {
        let mut delay = CommitDelay::default();
        let (_, now) = write(&mut delay, DELAY / 4);
        delay.on_message(now, PEER, &Message { term: Term(1), body: Body::ReadIndex { batch: 1 } });
        assert_eq!(flush(&mut delay, now), 1);
        assert!(delay.filter(now, append(UPDATE, Vec::new())).is_some());
    }
}
