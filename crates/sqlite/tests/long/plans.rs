//! The order in which a command visits rows depends neither on restarts nor on batch boundaries.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::UNIX_EPOCH,
};

use kontiki::{
    Context, EntryId,
    db::{Database as _, Interrupt, Persistent, Rules, Step},
};
use kontiki_sim::{Dice, Draws, Stream};
use kontiki_sqlite::Sqlite;
use rusqlite::{functions::FunctionFlags, types::Value};

use crate::{
    app::{Machine, Sql, count, insert, open},
    entries::{apply, switch_to},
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

/// Runs each script as one `step` of a transaction. Returns the first error, or the rows of `probe`.
fn run_steps(database: &mut Sqlite, step: Step, scripts: &[String], probe: &str) -> String {
    database.set_rules(Rules::LATEST);
    let context = Context::new(EntryId::ZERO, 1).with_time_and_seed(UNIX_EPOCH, [0; 32]);
    let mut outcome = String::new();
    let written = database.write(|tx| {
        for (at, sql) in scripts.iter().enumerate() {
            database.begin_step(tx, step, &Interrupt::default())?;
            database.set_context(&context);
            if let Err(error) = database.check(tx, tx.execute_batch(sql).err()) {
                outcome = format!("{at}: {error}");
                return Ok(None);
            }
        }
        outcome = format!("{:?}", tx.query_one(probe, [], |row| row.get::<_, Value>(0)).unwrap());
        Ok(None)
    });
    written.map(|()| outcome).unwrap()
}

/// The schema is checked and read again after each command, but not after each migration.
#[test]
fn migrations_that_only_add_definitions_have_the_results_of_commands() {
    let first = format!(
        "CREATE TABLE log (a); CREATE TABLE t (a, b, c); {};
         CREATE TABLE days (k PRIMARY KEY, d CHECK (date(d))) WITHOUT ROWID",
        FILL[0]
    );
    let harmless = [
        "CREATE TABLE n# (id INTEGER PRIMARY KEY, a UNIQUE, up REFERENCES n0); INSERT INTO n# (a) VALUES (1)",
        "CREATE TABLE n# (id INTEGER PRIMARY KEY AUTOINCREMENT); INSERT INTO n# DEFAULT VALUES",
        "CREATE TABLE p# (id PRIMARY KEY); INSERT INTO p# VALUES (1)",
        "CREATE INDEX a# ON t (a, c)",
        "CREATE INDEX b# ON t (b, c DESC)",
        "CREATE TRIGGER r# AFTER INSERT ON days BEGIN INSERT INTO log VALUES ('r#'); END",
        "CREATE VIEW v# AS SELECT * FROM t",
        "INSERT INTO log SELECT c FROM t WHERE a = 1 AND b = 1 LIMIT 1",
        "INSERT INTO days VALUES (#, date('now'))",
    ];
    // Each is a series of steps.
    let last = [
        "ANALYZE | CREATE INDEX late ON t (b) | ANALYZE; INSERT INTO log SELECT tbl || ifnull(idx, '') FROM sqlite_stat1",
        "ALTER TABLE t ADD d | CREATE TABLE u (a) | INSERT INTO log SELECT c FROM t WHERE a = 1 AND b = 1 LIMIT 1",
        "CREATE TABLE u (a REFERENCES t DEFERRABLE INITIALLY DEFERRED)",
        "CREATE TABLE u (a REFERENCES _Kontiki)",
        "CREATE VIEW Pragma_Table_List AS SELECT 1",
        "CREATE TABLE u (a CHECK (a < CURRENT_TIME))",
        "CREATE TABLE u (k PRIMARY KEY, d) WITHOUT ROWID | CREATE INDEX i ON u (date(d)) | INSERT INTO u VALUES (1, 'now')",
        "INSERT INTO days VALUES (-1, 'now')",
        "CREATE TABLE u (k PRIMARY KEY) | CREATE TABLE w (k PRIMARY KEY REFERENCES u ON DELETE CASCADE) WITHOUT ROWID;
         INSERT INTO u VALUES (1); INSERT INTO w VALUES (1) | DROP TABLE u",
    ];
    let dir = tempfile::tempdir().unwrap();
    let mut database = Sqlite::open(dir.path().join("db")).unwrap();
    for (seed, last) in (0..27).zip(last.iter().cycle()) {
        let mut rng = Draws::new(Dice::new(seed), Stream::Client, 0);
        let mut scripts =
            vec![first.clone(), "CREATE TABLE n0 (id INTEGER PRIMARY KEY)".to_owned()];
        scripts.extend((1..25).map(|at| rng.pick(&harmless).replace('#', &at.to_string())));
        scripts.extend(last.split(" | ").map(str::to_owned));
        let probe = "SELECT group_concat(a) FROM log";
        let expected = run_steps(&mut database, Step::Command, &scripts, probe);
        assert_eq!(run_steps(&mut database, Step::Migration, &scripts, probe), expected);
        let is_last = expected.starts_with(&format!("{}:", scripts.len() - 1));
        assert!(is_last || expected.starts_with("Text"), "{expected}");
    }
}

#[test]
fn migrations_that_only_add_definitions_do_not_check_the_earlier_ones() {
    let dir = tempfile::tempdir().unwrap();
    let checked = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&checked);
    // The search for deferred keys calls this for each table.
    let database = Sqlite::open_with(dir.path().join("db"), move |db| {
        let counter = Arc::clone(&counter);
        db.create_scalar_function("like", 2, FunctionFlags::SQLITE_UTF8, move |_| {
            counter.fetch_add(1, Relaxed);
            Ok(false)
        })
    });
    let scripts: Vec<_> = (0..50).map(|at| format!("CREATE TABLE t{at} (a UNIQUE)")).collect();
    assert_eq!(run_steps(&mut database.unwrap(), Step::Migration, &scripts, "SELECT NULL"), "Null");
    assert!((1..50).contains(&checked.load(Relaxed)), "{checked:?}");
}
