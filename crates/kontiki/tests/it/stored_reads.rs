//! Tests reads of uncached entries for a lagging follower, without threads.

use std::ops::RangeInclusive;

use kontiki::{
    Entry, EntryId, Index, LogError, LogFailure, LogReader, NodeId, Term,
    protocol::{Envelope, Message, Payload, Session},
    unstable::{StoredEvent, StoredRead},
};
use kontiki_raft::{AppendEntries, Body, Round, Unavailable};

/// A log that returns the same entries for every read, or fails every read.
#[derive(Debug)]
struct Answers(Option<Vec<u64>>);

impl LogReader for Answers {
    fn read(&self, _: RangeInclusive<Index>, _: usize) -> Result<Vec<Entry>, LogFailure> {
        let indexes = self.0.as_ref().ok_or("it was purged")?;
        let entry = |&index| Entry::new(EntryId::new(index, 1), Payload::Blank);
        Ok(indexes.iter().map(entry).collect())
    }
}

fn read_stored(answers: Option<Vec<u64>>) -> StoredEvent {
    read_stored_of(&Answers(answers))
}

fn read_stored_of(log: &dyn LogReader) -> StoredEvent {
    let append = AppendEntries {
        session: Session(1),
        round: Round(1),
        prev: EntryId::new(4, 1),
        commit: Index(9),
        held_by_all: Index(0),
        readmission: None,
        entries: Vec::new(),
    };
    let message = Message { term: Term(1), body: Body::AppendEntries(append) };
    let envelope = Envelope { to: NodeId(2), message };
    let range = Index(5)..=Index(9);
    StoredRead { envelope, range, bytes_max: 99, session: Session(1) }.run(log)
}

#[test]
fn stored_entries_are_added_to_the_message() {
    let StoredEvent::Send(envelope) = read_stored(Some(vec![5, 6, 7])) else {
        panic!("the read must succeed")
    };
    let Body::AppendEntries(append) = envelope.message.body else {
        panic!("expected AppendEntries")
    };
    assert_eq!(append.entries.len(), 3);
}

/// Pitfalls M13 and M14: no message is sent if the entries were purged in the meantime, or differ
/// from those requested.
#[test]
fn unreadable_entries_are_not_sent() {
    for answers in [None, Some(vec![]), Some(vec![6]), Some(vec![5, 7])] {
        let event = read_stored(answers.clone());
        let is_retry = matches!(event, StoredEvent::Unavailable { why: Unavailable::Retry, .. });
        assert!(is_retry, "{answers:?}: {event:?}");
    }
}

/// A log with a corrupt entry.
#[derive(Debug)]
struct Damaged;

impl LogReader for Damaged {
    fn read(&self, _: RangeInclusive<Index>, _: usize) -> Result<Vec<Entry>, LogFailure> {
        let (path, what) = ("wal".into(), "a flipped bit".into());
        Err(LogError::Damaged { path, offset: 7, index: None, what }.into())
    }
}

#[test]
fn a_corrupt_entry_is_not_retried() {
    let event = read_stored_of(&Damaged);
    let is_damaged = matches!(event, StoredEvent::Unavailable { why: Unavailable::Damaged, .. });
    assert!(is_damaged, "{event:?}");
}
