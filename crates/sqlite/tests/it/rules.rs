//! The entries of earlier releases replay with their original results, up to the switch of the rules.

use std::panic;

use kontiki::{
    EntryId, Membership, NodeId, StateMachine as _,
    db::{Database as _, DatabaseError, Persistent, Rules},
};
use kontiki_sqlite::{
    Sqlite,
    rusqlite::{self, Connection, functions::FunctionFlags},
};

use crate::{
    app::{Machine, Sql, count, insert, open, ran_in_child},
    entries::{SWITCH, apply, apply_raw, switch_to},
};

const RAISE_TO_2: &[u8] = b"\xc1\x03\x02\0\0\0";

#[test]
fn the_second_rules_keep_their_results_after_a_trial_of_the_third() {
    let sequence = "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT) | INSERT INTO sqlite_sequence VALUES ('t', 5)";
    let cases = [
        ("SELECT floor(2)", "aborted: no such function: floor", "Some(2)"),
        ("SELECT last_insert_rowid()", "aborted: last_insert_rowid() is not", "Some(0)"),
        ("SELECT timediff(1) WHERE 0", "None", "aborted: wrong number of arguments"),
        (sequence, "aborted: sqlite_sequence cannot be set", "None"),
    ];
    for (sql, before, after) in cases {
        let dir = tempfile::tempdir().unwrap();
        let mut machine = open(dir.path(), 1);
        switch_to(&mut machine, Rules::SECOND);
        drop(machine);
        let mut database = Sqlite::open(dir.path().join("1.db")).unwrap();
        database.set_rules(Rules::THIRD);
        database.rehearse(|_| Ok(())).unwrap();
        let mut machine: Machine = Persistent::new(Sql, database).unwrap();
        for (rules, expected) in [(Rules::SECOND, before), (Rules::THIRD, after)] {
            switch_to(&mut machine, rules);
            let responses = apply(&mut machine, &[&insert(&rules.to_string()), sql]).unwrap();
            assert!(responses[1].starts_with(expected), "{sql}: {responses:?}");
        }
    }
}

#[test]
fn commands_keep_their_results_until_the_switch_and_the_new_ones_after_a_restart() {
    let rebuild = "CREATE TABLE t (id INTEGER PRIMARY KEY, up REFERENCES t ON DELETE CASCADE)
         | INSERT INTO t VALUES (1, NULL), (2, 1) | CREATE TABLE u (id INTEGER PRIMARY KEY, up REFERENCES t ON DELETE CASCADE)
         | INSERT INTO u SELECT * FROM t | DROP TABLE t | ALTER TABLE u RENAME TO t | SELECT count(*) FROM t";
    let default =
        "CREATE TABLE a (i REFERENCES items DEFERRABLE INITIALLY IMMEDIATE DEFAULT 'deferred')";
    let cases = [
        ("rust last rowid", "Some(1)", "Some(0)"),
        ("SELECT count(*) FROM sqlite_temp_schema", "Some(0)", "Some(1)"),
        (rebuild, "Some(1)", "aborted"),
        (default, "aborted", "None"),
    ];
    for (sql, before, after) in cases {
        let dir = tempfile::tempdir().unwrap();
        apply_raw(&mut open(dir.path(), 2), SWITCH).unwrap();
        for (id, expected) in [(1, before), (2, after)] {
            let responses = apply(&mut open(dir.path(), id), &[&insert("a"), sql]).unwrap();
            assert!(responses[1].starts_with(expected), "{sql}: {responses:?}");
        }
    }
}

#[test]
fn the_switch_removes_temporary_triggers() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = open(dir.path(), 1);
    let trigger = "CREATE TRIGGER temp.x AFTER INSERT ON items BEGIN DELETE FROM items; END";
    assert_eq!(apply(&mut machine, &[trigger, &insert("a"), &count()]).unwrap()[2], "Some(0)");
    apply_raw(&mut machine, SWITCH).unwrap();
    assert_eq!(apply(&mut machine, &["nonsense", &insert("a"), &count()]).unwrap()[2], "Some(1)");
}

#[test]
fn a_migration_that_was_logged_without_a_trial_has_no_result_until_it_succeeds() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = open(dir.path(), 1);
    apply(&mut machine, &[&insert("poison")]).unwrap();
    let error = DatabaseError::from(apply_raw(&mut machine, RAISE_TO_2).unwrap_err());
    assert!(matches!(error, DatabaseError::Migration { version: 2, .. }), "{error}");
    drop(machine);
    let mut machine = open(dir.path(), 1);
    assert_eq!(apply(&mut machine, &["DELETE FROM items RETURNING id"]).unwrap(), ["Some(1)"]);
    apply_raw(&mut machine, RAISE_TO_2).unwrap();
    assert_eq!(machine.cluster_version(), 2);
}

/// Kontiki 0.1.3 logged no founder's entry after `adopt`.
#[test]
fn a_log_that_starts_with_a_command_is_not_replayed_on_a_new_file() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = open(dir.path(), 2);
    machine.membership_changed(
        EntryId::ZERO,
        &Membership::of_voters([(NodeId(1), "a:1"), (NodeId(2), "b:1")]),
    );
    let error = DatabaseError::from(apply(&mut machine, &[&insert("a")]).unwrap_err());
    assert!(matches!(error, DatabaseError::NeedsCopy), "{error}");
}

#[test]
fn a_switch_that_another_entry_has_displaced_has_no_effect() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = open(dir.path(), 1);
    for (required_index, rules) in [(99_u64, Rules::FIRST), (100, Rules::SECOND)] {
        let entry = [&SWITCH[..SWITCH.len() - 8], &required_index.to_le_bytes()].concat();
        apply_raw(&mut machine, &entry).unwrap();
        assert_eq!(machine.status().rules, rules);
    }
}

pub(crate) fn register_panicking_callbacks(db: &Connection) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8;
    db.create_scalar_function("fragile", 0, flags, |_| -> rusqlite::Result<i64> {
        panic!("planted")
    })?;
    // That is how the panic of a worker thread arrives.
    db.create_scalar_function("resumed", 0, flags, |_| -> rusqlite::Result<i64> {
        panic::resume_unwind(Box::new("planted"))
    })?;
    db.create_collation("fragile", |one, other| {
        assert!(one != "bad", "planted");
        one.cmp(other)
    })
}

#[test]
fn a_panic_in_a_function_or_a_collation_is_one_of_its_command_under_the_fourth_rules() {
    let schema = "CREATE TABLE t (a UNIQUE COLLATE fragile) | INSERT INTO t VALUES ('a'), ('b')";
    let duplicates = "INSERT INTO t VALUES ('bad'), ('bad') | SELECT count(*) FROM t";
    for (sql, before) in [
        ("SELECT fragile()", "aborted: unwinding panic"),
        ("SELECT resumed()", "aborted: unwinding panic"),
        ("try SELECT fragile()", "None"),
        (duplicates, "Some(4)"),
    ] {
        for rules in [Rules::THIRD, Rules::FOURTH] {
            let dir = tempfile::tempdir().unwrap();
            let database = Sqlite::open_with(dir.path().join("db"), register_panicking_callbacks);
            let mut machine: Machine = Persistent::new(Sql, database.unwrap()).unwrap();
            switch_to(&mut machine, rules);
            assert_eq!(apply(&mut machine, &[schema, "rust caught panic"]).unwrap()[1], "Some(0)");
            match apply(&mut machine, &[sql]).map_err(DatabaseError::from) {
                Ok(responses) if rules == Rules::THIRD => assert_eq!(responses, [before]),
                Err(DatabaseError::Panicked { .. }) if rules == Rules::FOURTH => {
                    let rows = apply(&mut machine, &["SELECT count(*) FROM t"]).unwrap();
                    assert_eq!(rows, ["Some(2)"]);
                }
                result => panic!("{sql} under the rules {rules}: {result:?}"),
            }
        }
    }
}

#[test]
fn a_new_panic_hook_does_not_hide_the_panic_of_a_collation() {
    if ran_in_child("a_new_panic_hook_does_not_hide", &[]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let database = Sqlite::open_with(dir.path().join("db"), register_panicking_callbacks);
    let mut machine: Machine = Persistent::new(Sql, database.unwrap()).unwrap();
    switch_to(&mut machine, Rules::FOURTH);
    apply(&mut machine, &[&count()]).unwrap();
    panic::set_hook(Box::new(|_| {}));
    let error = apply(&mut machine, &["SELECT 'bad' < 'a' COLLATE fragile"]).unwrap_err();
    assert!(error.to_string().contains("planted"), "{error}");
}

#[test]
fn the_log_is_recycled_only_under_rules_that_the_previous_release_lacks() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = open(dir.path(), 1);
    for (rules, is_allowed) in [(Rules::THIRD, false), (Rules::FOURTH, true)] {
        switch_to(&mut machine, rules);
        assert_eq!(machine.allows_log_recycling(), is_allowed);
    }
}
