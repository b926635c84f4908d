//! Lets the next append carry the commit index while a leader's callers write back to back.
//!
//! A separate commit index update costs a message and a wakeup per follower and write. It is sent at
//! once after an isolated write, and to a follower that forwards requests. Hosts have
//! `CommitUpdates` instead, which needs no timer per group.

use std::{collections::BTreeMap, time::Duration};

use kontiki_raft::{Body, Envelope, Message, NodeId, Timestamp};

/// The longest delay of an update.
const DELAY: Duration = Duration::from_millis(2);

/// Updates are delayed once this many in a row were followed by entries within [`DELAY`].
const STREAK_MIN: u32 = 64;

#[derive(Debug, Default)]
pub(super) struct CommitDelay(BTreeMap<NodeId, Follower>);

#[derive(Debug, Default)]
struct Follower {
    streak: u32,
    /// The deadline of the last update, until entries follow it.
    due: Option<Timestamp>,
    delayed: Option<Envelope>,
}

impl CommitDelay {
    /// Returns an outgoing message, unless it is delayed.
    pub(super) fn filter(&mut self, now: Timestamp, envelope: Envelope) -> Option<Envelope> {
        let Body::AppendEntries(append) = &envelope.message.body else { return Some(envelope) };
        let follower = self.0.entry(envelope.to).or_default();
        follower.delayed = None; // every append carries the commit index
        if envelope.message.is_commit_update() {
            follower.due.get_or_insert(now + DELAY);
            if STREAK_MIN <= follower.streak {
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
            && let Some(follower) = self.0.get_mut(&from)
        {
            (follower.streak, follower.due) = (0, Some(now));
        }
    }

    /// Removes the updates that must be sent now.
    pub(super) fn take_due(&mut self, now: Timestamp) -> impl Iterator<Item = Envelope> {
        let expired = self.0.extract_if(.., move |_, it| it.due.is_some_and(|due| due <= now));
        expired.filter_map(|(_, follower)| follower.delayed)
    }

    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        self.0.values().filter(|it| it.delayed.is_some()).filter_map(|it| it.due).min()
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

    /// Sends 100 entries with their updates. Returns the number of updates sent, and the time.
    fn write(delay: &mut CommitDelay, interval: Duration) -> (u32, Timestamp) {
        let (mut sent, mut now) = (0, Timestamp(0));
        for _ in 0..100 {
            now = now + interval;
            let entries = vec![Entry::new(EntryId::new(1, 1), Payload::Blank)];
            assert!(delay.filter(now, append(Round(1), entries)).is_some());
            sent += u32::from(delay.filter(now, append(UPDATE, Vec::new())).is_some());
            assert_eq!(delay.take_due(now).count(), 0);
        }
        (sent, now)
    }

    #[test]
    fn only_back_to_back_writes_delay_updates_and_the_last_one_is_sent() {
        assert_eq!(write(&mut CommitDelay::default(), DELAY).0, 100);
        let mut delay = CommitDelay::default();
        let (sent, now) = write(&mut delay, DELAY / 4);
        assert_eq!((sent, delay.next_deadline()), (STREAK_MIN, Some(now + DELAY)));
        assert_eq!(delay.take_due(now + DELAY).count(), 1);
        assert_eq!(delay.next_deadline(), None);
    }

    #[test]
    fn a_follower_with_a_request_does_not_wait() {
        let mut delay = CommitDelay::default();
        let (_, now) = write(&mut delay, DELAY / 4);
        delay.on_message(now, PEER, &Message { term: Term(1), body: Body::ReadIndex { batch: 1 } });
        assert_eq!(delay.take_due(now).count(), 1);
        assert!(delay.filter(now, append(UPDATE, Vec::new())).is_some());
    }
}
