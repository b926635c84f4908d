//! Savepoints save repetitions, and change no result.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use kontiki::{
    StateMachine as _,
    db::{Database as _, Persistent, Rules},
};
use kontiki_sim::{Dice, Draws, Stream};
use kontiki_sqlite::Sqlite;
use rusqlite::{Connection, functions::FunctionFlags};

use crate::{
    app::{Machine, Sql},
    entries::{apply, switch_to},
};

const SCHEMA: &str = "CREATE TABLE parents (id INTEGER PRIMARY KEY AUTOINCREMENT, a UNIQUE, b)
    | CREATE INDEX bs ON parents (b DESC)
    | CREATE TABLE children (id PRIMARY KEY, up REFERENCES parents ON DELETE CASCADE) WITHOUT ROWID
    | CREATE TABLE log (what CHECK (what != 5))
    | CREATE TRIGGER logged AFTER INSERT ON parents BEGIN INSERT INTO log VALUES (NEW.a); END";

/// Returns a machine with the SQL function `counted()`, and the number of its calls.
fn started(dir: &Path, name: &str, rules: Rules) -> (Machine, Arc<AtomicU64>) {
    let calls = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&calls);
    let register = move |db: &Connection| {
        let calls = Arc::clone(&counter);
        db.create_scalar_function("counted", 0, FunctionFlags::default(), move |_| {
            calls.fetch_add(1, Relaxed);
            Ok(0)
        })
    };
    let database = Sqlite::open_with(dir.join(name), register).unwrap();
    let mut machine = Persistent::new(Sql, database).unwrap().with_manual_sync();
    switch_to(&mut machine, rules);
    (machine, calls)
}

#[test]
fn commands_are_repeated_only_before_the_first_abort_unless_a_savepoint_is_unsafe() {
    const ACCEPTED: &str = "INSERT INTO log VALUES (counted())";
    const ABORTED: &str = "INSERT INTO log VALUES (0) | INSERT INTO log VALUES (5)";
    let dir = tempfile::tempdir().unwrap();
    let cases = [
        (Rules::THIRD, "SELECT 1", ABORTED, 4),
        (Rules::SECOND, "SELECT 1", ABORTED, 6),
        (Rules::THIRD, "CREATE VIRTUAL TABLE words USING fts5(text)", ABORTED, 6),
        (Rules::THIRD, "SELECT 1", "INSERT OR ROLLBACK INTO log VALUES (5)", 6),
        (Rules::THIRD, "SELECT 1", "CREATE TABLE other (a) | nonsense", 6),
        (Rules::THIRD, "SELECT 1", "ANALYZE | nonsense", 6),
    ];
    for (case, (rules, setup, aborted, runs)) in cases.into_iter().enumerate() {
        let (mut machine, calls) = started(dir.path(), &case.to_string(), rules);
        apply(&mut machine, &[SCHEMA, setup]).unwrap();
        apply(&mut machine, &[ACCEPTED, aborted].repeat(3)).unwrap();
        assert_eq!(calls.load(Relaxed), runs, "{setup}; {aborted} under {rules}");
        assert_eq!(apply(&mut machine, &["SELECT count(*) FROM log"]).unwrap(), ["Some(3)"]);
    }
}

fn statement(rng: &mut Draws) -> String {
    let [id, value] = [rng.below(8), rng.below(12)];
    let conflict = rng.pick(&["ABORT", "ABORT", "IGNORE", "REPLACE", "FAIL", "FAIL", "ROLLBACK"]);
    match rng.below(60) {
        0..16 => format!("INSERT OR {conflict} INTO parents (a, b) VALUES ({value}, 1), ({id}, 2)"),
        16..26 => format!(
            "INSERT OR {conflict} INTO children SELECT {id}, max(id) + {value} / 9 FROM parents"
        ),
        26..32 => format!("try UPDATE OR {conflict} parents SET a = a + 1 WHERE b = {id} % 3"),
        32..40 => format!("DELETE FROM parents WHERE a >= {value}"),
        40..44 => "rust last rowid".to_owned(),
        44..47 => "rust changes".to_owned(),
        47..50 => "SELECT id FROM parents WHERE 0 < b AND 0 < a".to_owned(),
        50..52 => "INSERT INTO items (id) VALUES (9223372036854775807)".to_owned(),
        52 => "ANALYZE".to_owned(),
        53 => format!("CREATE TABLE t{id} (id INTEGER PRIMARY KEY AUTOINCREMENT)"),
        54 => format!("DROP TABLE t{id}"),
        55 => format!("unchecked DELETE FROM parents WHERE a = {value}"),
        56 => {
            "CREATE VIRTUAL TABLE words USING fts5(text) | INSERT INTO words VALUES (1)".to_owned()
        }
        _ => "DROP TABLE IF EXISTS words".to_owned(),
    }
}

#[test]
fn responses_and_contents_do_not_depend_on_batch_boundaries() {
    for seed in 0..10 {
        let mut rng = Draws::new(Dice::new(seed), Stream::Client, 0);
        let rules = [Rules::THIRD, Rules::LATEST][usize::from(seed % 2 == 0)];
        let mut commands = vec![SCHEMA.to_owned()];
        for _ in 0..150 {
            commands
                .push(Vec::from_iter((0..=rng.below(3)).map(|_| statement(&mut rng))).join(" | "));
        }
        let commands: Vec<_> = commands.iter().map(String::as_str).collect();
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let mut run = |name: &str, batch_max: u64| {
            let (mut machine, _) = started(dir.path(), name, rules);
            let mut responses = Vec::new();
            while responses.len() < commands.len() {
                let rest = &commands[responses.len()..];
                let count = rest.len().min(rng.within(1..=batch_max).try_into().unwrap());
                responses.extend(apply(&mut machine, &rest[..count]).unwrap());
                // The second batch after an abort has no savepoints.
                if batch_max == 1 {
                    apply(&mut machine, &["SELECT 1"]).unwrap();
                }
            }
            (responses, Sqlite::dump(&machine.view().unwrap()).unwrap())
        };
        let expected = run("alone", 1);
        assert_eq!(run("small", 5), expected, "seed {seed}");
        assert_eq!(run("large", 100), expected, "seed {seed}");
    }
}

#[test]
fn an_abort_within_a_savepoint_counts_in_the_hash_of_the_outcomes() {
    let dir = tempfile::tempdir().unwrap();
    let hashes = [Rules::SECOND, Rules::THIRD].map(|rules| {
        let (mut machine, _) = started(dir.path(), &rules.to_string(), rules);
        apply(&mut machine, &["SELECT 1", "nonsense", "SELECT 1", "nonsense"]).unwrap();
        machine.state_hash()
    });
    assert_eq!(hashes[0], hashes[1]);
}
