//! The order in which a command visits rows depends neither on restarts nor on batch boundaries.

use std::path::Path;

use kontiki::db::{Database as _, Interrupt, Persistent, Rules, Step};
use kontiki_sim::{Dice, Draws, Stream};
use kontiki_sqlite::Sqlite;

use crate::{
    adapter::apply,
    app::{Machine, Sql, count, insert, open},
    rules::switch_to,
};

/// The two indexes yield the rows in opposite orders.
const CREATE: &str =
    "CREATE TABLE t (a, b, c) | CREATE INDEX a# ON t (a, c) | CREATE INDEX b# ON t (b, c DESC)";
const FILL: [&str; 2] = [
    "WITH n(i) AS (SELECT 0 UNION SELECT i + 1 FROM n LIMIT 300) INSERT INTO t SELECT max(1, i / 2), 1, i FROM n",
    "WITH n(i) AS (SELECT 0 UNION SELECT i + 1 FROM n LIMIT 300) INSERT INTO t SELECT 1, max(1, i / 2), i FROM n",
];
const PROBES: [&str; 2] = [
    "SELECT c FROM t WHERE a = 1 AND b = 1",
    "SELECT 10 * one.n + other.n FROM one, other WHERE one.n != other.n",
];

fn command(rng: &mut Draws, number: usize) -> String {
    match rng.below(12) {
        0 | 1 => "ANALYZE".to_owned(),
        2 => format!("ALTER TABLE t RENAME TO old{number} | {CREATE} | {}", rng.pick(&FILL)),
        3 => format!("DELETE FROM t | {}", rng.pick(&FILL)),
        4 => format!("DELETE FROM {}", rng.pick(&["t", "one", "other"])),
        5 | 6 => format!("INSERT INTO {} VALUES (1), (2)", rng.pick(&["one", "other"])),
        7 => format!("ALTER TABLE one RENAME TO old{number} | CREATE TABLE one (n) | INSERT INTO one VALUES (1), (2)"),
        8 => "ANALYZE | nonsense".to_owned(),
        _ => (*rng.pick(&PROBES)).to_owned(),
    }
    .replace('#', &number.to_string())
}

fn started(dir: &Path, id: u64) -> Machine {
    let mut machine = open(dir, id).with_manual_sync();
    switch_to(&mut machine, Rules::LATEST);
    machine
}

#[test]
fn statistics_give_the_same_plans_in_one_batch_and_after_restarts() {
    for seed in 0..10 {
        let mut rng = Draws::new(Dice::new(seed), Stream::Client, 0);
        let schema =
            format!("{} | CREATE TABLE one (n) | CREATE TABLE other (n)", CREATE.replace('#', ""));
        let commands: Vec<_> =
            [schema].into_iter().chain((0..40).map(|number| command(&mut rng, number))).collect();
        let commands: Vec<_> = commands.iter().map(String::as_str).collect();
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();

        let batched = apply(&mut started(dir.path(), 1), &commands).unwrap();
        let mut running = started(dir.path(), 2);
        for (sql, expected) in commands.iter().zip(&batched) {
            let alone = apply(&mut running, &[sql]).unwrap().remove(0);
            let restarted = apply(&mut started(dir.path(), 3), &[sql]).unwrap().remove(0);
            assert_eq!([&alone, &restarted], [expected; 2], "seed {seed}: {sql}");
        }
    }
}

#[test]
fn a_full_text_index_can_be_dropped_in_the_batch_that_has_filled_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = started(dir.path(), 1);
    apply(
        &mut machine,
        &["CREATE VIRTUAL TABLE f USING fts4(t) | INSERT INTO f (f) VALUES ('automerge=2')"],
    )
    .unwrap();
    let fill = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 4000)
        INSERT INTO f SELECT hex(i * 7919) || 'abcdefghijklmnopqrstuvwxyz' FROM n";
    let responses =
        apply(&mut machine, &[fill, fill, fill, fill, "CREATE TABLE z (a)", "DROP TABLE f"]);
    assert_eq!(responses.unwrap(), ["None"; 6]);
}

const MERGING: &str =
    "CREATE VIRTUAL TABLE f USING fts4(t); INSERT INTO f (f) VALUES ('automerge=2')";
const FILL_INDEX: &str = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 4000)
    INSERT INTO f SELECT hex(i * 7919) || 'abcdefghijklmnopqrstuvwxyz' FROM n";
const RENAME_INDEX: &str = "ALTER TABLE f RENAME TO g";

#[test]
fn a_full_text_index_can_be_renamed_in_the_batch_that_has_filled_it() {
    for last in [RENAME_INDEX, "ALTER TABLE items ADD b | DROP TABLE f"] {
        let dir = tempfile::tempdir().unwrap();
        let mut machine = started(dir.path(), 1);
        apply(&mut machine, &[&MERGING.replace(';', " |")]).unwrap();
        assert_eq!(apply(&mut machine, &[FILL_INDEX, &insert("a"), last]).unwrap()[2], "None");
    }
}

#[test]
fn a_rehearsal_refuses_the_command_whose_commit_would_merge_a_missing_index() {
    let plain = "CREATE VIRTUAL TABLE f USING fts4(t)";
    let moved = format!("{MERGING}; ALTER TABLE f RENAME TO e");
    // The schema, the commands, and whether the last of them is refused.
    let cases: [(&str, &[&[&str]], bool); 9] = [
        (MERGING, &[&[FILL_INDEX, RENAME_INDEX]], true),
        (MERGING, &[&[FILL_INDEX, "CREATE TABLE a (b); ALTER TABLE a ADD c; DROP TABLE f"]], true),
        ("", &[&[MERGING, FILL_INDEX, RENAME_INDEX]], true),
        (&moved, &[&["ALTER TABLE e RENAME TO f", FILL_INDEX, RENAME_INDEX]], true),
        (MERGING, &[&[FILL_INDEX], &[RENAME_INDEX]], false),
        (MERGING, &[&["DROP TABLE f", MERGING, FILL_INDEX]], false),
        (MERGING, &[&["ALTER TABLE f RENAME TO e", plain, FILL_INDEX, RENAME_INDEX]], false),
        (plain, &[&[FILL_INDEX, RENAME_INDEX]], false),
        ("CREATE VIRTUAL TABLE f USING fts5(t)", &[&[FILL_INDEX, RENAME_INDEX]], false),
    ];
    for (schema, commands, is_refused) in cases {
        let dir = tempfile::tempdir().unwrap();
        let mut database = Sqlite::open(dir.path().join("db")).unwrap();
        database.set_rules(Rules::LATEST);
        let run = |tx: &rusqlite::Connection, sql: &str| {
            database.begin_step(tx, Step::Command, &Interrupt::default()).unwrap();
            database.check(tx, tx.execute_batch(sql).err())
        };
        let commit = |sql: &str| {
            database.write(|tx| {
                run(tx, sql).unwrap();
                Ok(Some(Vec::new()))
            })
        };
        commit(schema).unwrap();
        let commands: Vec<String> = commands.iter().map(|parts| parts.join(";")).collect();
        let mut result = Ok(());
        let rehearsed = database.rehearse(|tx| {
            result = commands.iter().try_for_each(|sql| run(tx, sql));
            Ok(())
        });
        rehearsed.unwrap();
        // A logged command is not refused. Its commit shows whether the rehearsal is right.
        assert_eq!(commands.iter().any(|sql| commit(sql).is_err()), is_refused, "{commands:?}");
        let reason = result.err().map(|error| error.to_string());
        assert_eq!(reason.map(|why| why.contains("automerge")), is_refused.then_some(true));
    }
}

#[test]
fn a_temporary_trigger_of_the_application_survives_a_change_of_the_schema() {
    let dir = tempfile::tempdir().unwrap();
    apply(&mut started(dir.path(), 1), &[&insert("a")]).unwrap();
    let trigger = "CREATE TEMP TRIGGER own BEFORE INSERT ON items BEGIN SELECT RAISE(IGNORE); END";
    let database = Sqlite::open_with(dir.path().join("1.db"), |db| db.execute_batch(trigger));
    let mut machine: Machine = Persistent::new(Sql, database.unwrap()).unwrap();
    assert_eq!(apply(&mut machine, &["ANALYZE", &insert("b"), &count()]).unwrap()[2], "Some(1)");
}

#[test]
fn a_watched_table_can_disappear_in_a_snapshot_or_under_earlier_rules() {
    let dir = tempfile::tempdir().unwrap();
    let mut snapshot = Vec::new();
    Sqlite::export(started(dir.path(), 1).view().unwrap(), &mut snapshot).unwrap();
    let run = |database: &Sqlite, sql: &str| {
        let work = |tx: &rusqlite::Connection| {
            tx.execute_batch(sql).unwrap();
            Ok(Some(Vec::new()))
        };
        database.write(work).unwrap();
    };
    for is_imported in [true, false] {
        let mut database = Sqlite::open(dir.path().join(is_imported.to_string())).unwrap();
        run(&database, "CREATE TABLE w (k PRIMARY KEY, d CHECK (date(d))) WITHOUT ROWID");
        database.set_rules(Rules::THIRD);
        run(&database, "SELECT 1");
        if is_imported {
            database.import(&mut &snapshot[..], Vec::new()).unwrap();
        } else {
            database.set_rules(Rules::SECOND);
            run(&database, "DROP TABLE w");
        }
        database.set_rules(Rules::THIRD);
        run(&database, "CREATE TABLE other (a)");
    }
}
