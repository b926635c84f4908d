//! Tests the session table: duplicates are applied once, and commands whose record was discarded
//! are rejected.

use kontiki::{
    Bytes, Index,
    session::{
        SessionCommand, SessionId, SessionLimits, SessionRefusal, SessionStep, SessionTable,
    },
};
use proptest::prelude::*;

fn command(session: SessionId, sequence: u64, lowest_unanswered: u64) -> Bytes {
    let command = Bytes::from(format!("{session} {sequence}"));
    SessionCommand::Command { session, sequence, lowest_unanswered, command }.encode()
}

/// Applies a session entry. The response to a new command is the command in uppercase.
fn step(table: &mut SessionTable, at: u64, content: &Bytes) -> SessionStep {
    let step = table.step(Index(at), content);
    if let SessionStep::Fresh { session, sequence, command } = &step {
        table.record(*session, *sequence, command.to_ascii_uppercase().into());
    }
    step
}

fn open(table: &mut SessionTable, at: u64) -> SessionId {
    match step(table, at, &SessionCommand::Open.encode()) {
        SessionStep::Opened(session) => session,
        other => panic!("the session was not opened: {other:?}"),
    }
}

#[test]
fn a_duplicate_command_returns_the_cached_response() {
    let mut table = SessionTable::new(SessionLimits::default());
    let session = open(&mut table, 7);
    assert_eq!(session, SessionId(7));
    assert!(matches!(step(&mut table, 8, &command(session, 1, 1)), SessionStep::Fresh { .. }));
    let again = step(&mut table, 9, &command(session, 1, 1));
    assert_eq!(again, SessionStep::Repeated(Bytes::from_static(b"S7 1")));
    // Sequence numbers may arrive out of order.
    assert!(matches!(step(&mut table, 10, &command(session, 3, 1)), SessionStep::Fresh { .. }));
    assert!(matches!(step(&mut table, 11, &command(session, 2, 1)), SessionStep::Fresh { .. }));
}

#[test]
fn an_acknowledged_command_is_evicted_and_not_applied_again() {
    let mut table = SessionTable::new(SessionLimits::default());
    let session = open(&mut table, 1);
    for sequence in 1..=5 {
        let step = step(&mut table, 1 + sequence, &command(session, sequence, 1));
        assert!(matches!(step, SessionStep::Fresh { .. }));
    }
    let before = table.answer_bytes();
    assert!(matches!(step(&mut table, 7, &command(session, 6, 5)), SessionStep::Fresh { .. }));
    assert!(table.answer_bytes() < before);
    let late = step(&mut table, 8, &command(session, 4, 1));
    assert_eq!(late, SessionStep::Refused(SessionRefusal::Answered));
    assert!(matches!(step(&mut table, 9, &command(session, 5, 1)), SessionStep::Repeated(_)));
}

#[test]
fn the_least_recently_used_session_expires() {
    let limits = SessionLimits { session_count_max: 2, ..SessionLimits::default() };
    let mut table = SessionTable::new(limits);
    let (first, second) = (open(&mut table, 1), open(&mut table, 2));
    assert!(matches!(step(&mut table, 3, &command(first, 1, 1)), SessionStep::Fresh { .. }));
    let third = open(&mut table, 4);
    let refused = SessionStep::Refused(SessionRefusal::Expired);
    assert_eq!(step(&mut table, 5, &command(second, 1, 1)), refused);
    assert!(matches!(step(&mut table, 6, &command(first, 1, 1)), SessionStep::Repeated(_)));
    assert!(matches!(step(&mut table, 7, &command(third, 1, 1)), SessionStep::Fresh { .. }));
}

#[test]
fn cached_responses_are_bounded_in_bytes() {
    let limits = SessionLimits { answer_bytes_max: 200, ..SessionLimits::default() };
    let mut table = SessionTable::new(limits);
    let (first, second) = (open(&mut table, 1), open(&mut table, 2));
    for (at, session) in [(3, first), (4, second)] {
        assert!(matches!(step(&mut table, at, &command(session, 1, 1)), SessionStep::Fresh { .. }));
    }
    assert!(matches!(table.step(Index(5), &command(second, 2, 1)), SessionStep::Fresh { .. }));
    table.record(second, 2, vec![0; 150].into());
    assert!(table.answer_bytes() <= 200);
    let refused = SessionStep::Refused(SessionRefusal::Expired);
    assert_eq!(table.step(Index(6), &command(first, 1, 1)), refused);
    // A response that exceeds the entire cache evicts its own session. It is delivered once, and
    // the command is not applied again.
    let third = open(&mut table, 7);
    assert!(matches!(table.step(Index(8), &command(third, 1, 1)), SessionStep::Fresh { .. }));
    table.record(third, 1, vec![0; 300].into());
    assert_eq!(table.step(Index(9), &command(third, 1, 1)), refused);
    assert_eq!((table.answer_bytes(), table.session_count()), (0, 0));
}

#[test]
fn a_closed_session_and_a_malformed_command_apply_nothing() {
    let mut table = SessionTable::new(SessionLimits::default());
    let session = open(&mut table, 1);
    let close = SessionCommand::Close { session }.encode();
    assert_eq!(step(&mut table, 2, &close), SessionStep::Closed);
    let refused = SessionStep::Refused(SessionRefusal::Expired);
    assert_eq!(step(&mut table, 3, &command(session, 1, 1)), refused);
    for bytes in [&b""[..], b"\x00", b"\x04", b"\x01x", b"\x02short", b"\x03short"] {
        let step = step(&mut table, 4, &Bytes::from_static(bytes));
        assert_eq!(step, SessionStep::Refused(SessionRefusal::Malformed), "{bytes:?}");
    }
}

/// Returns an entry that opens a session and sets the table's limits.
fn open_with(session_count_max: u64, answer_bytes_max: u64) -> Bytes {
    let limits = [session_count_max, answer_bytes_max].map(u64::to_le_bytes);
    [&[4], limits.as_flattened()].concat().into()
}

/// The limits are replicated state, so they override each node's configuration.
#[test]
fn the_latest_limits_in_the_log_apply() {
    let mut tables = [1, 100].map(|session_count_max| {
        SessionTable::new(SessionLimits { session_count_max, ..SessionLimits::default() })
    });
    for table in &mut tables {
        assert!(matches!(step(table, 1, &open_with(2, 1000)), SessionStep::Opened(_)));
        let second = open(table, 2);
        open(table, 3);
        assert_eq!(table.session_count(), 2);
        assert!(matches!(step(table, 4, &command(second, 1, 1)), SessionStep::Fresh { .. }));
        assert!(matches!(step(table, 5, &open_with(2, 10)), SessionStep::Opened(_)));
        assert_eq!((table.session_count(), table.answer_bytes()), (1, 0));
    }
    let [first, second] = tables;
    assert_eq!(first, second);
    assert_eq!(SessionTable::decode(&first.encode(), SessionLimits::default()), Some(first));
}

/// Generates log entries with few sessions and sequence numbers, so that they collide.
fn contents() -> impl Strategy<Value = Vec<Bytes>> {
    let numbers = (0..12u64, 0..6u64, 0..6u64);
    let content = (0..10u8, numbers).prop_map(|(kind, (id, sequence, lowest))| match kind {
        0 => SessionCommand::Open.encode(),
        1 => SessionCommand::Close { session: SessionId(id) }.encode(),
        2 => open_with(sequence, 50 * lowest),
        _ => command(SessionId(id), sequence, lowest),
    });
    prop::collection::vec(content, 0..60)
}

proptest! {
    /// A table that is restored from a snapshot at any point behaves like one that was not.
    #[test]
    fn the_table_round_trips_through_a_snapshot(contents in contents(), cut in 0..60usize) {
        let limits = SessionLimits { session_count_max: 3, answer_bytes_max: 300 };
        let mut table = SessionTable::new(limits);
        let mut restored = None;
        for (at, content) in (1..).zip(&contents) {
            let taken = step(&mut table, at, content);
            if let Some(restored) = &mut restored {
                prop_assert_eq!(step(restored, at, content), taken);
            }
            if at == u64::try_from(cut).unwrap() {
                restored = SessionTable::decode(&table.encode(), limits);
                prop_assert!(restored.is_some());
            }
        }
        if let Some(restored) = restored {
            prop_assert_eq!(restored, table);
        }
    }

    /// No command is applied twice during its session, for any entries in any order.
    #[test]
    fn nothing_is_applied_twice(contents in contents()) {
        let mut table = SessionTable::new(SessionLimits { session_count_max: 3, answer_bytes_max: 300 });
        let mut applied = std::collections::BTreeSet::new();
        for (at, content) in (1..).zip(&contents) {
            if let SessionStep::Fresh { session, sequence, .. } = step(&mut table, at, content) {
                prop_assert!(applied.insert((session, sequence)));
            }
        }
    }

    #[test]
    fn an_invalid_table_encoding_is_rejected(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        if let Some(table) = SessionTable::decode(&bytes, SessionLimits::default()) {
            prop_assert_eq!(SessionTable::decode(&table.encode(), SessionLimits::default()), Some(table));
        }
    }
}
