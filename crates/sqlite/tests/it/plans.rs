//! The order in which a command visits rows depends neither on restarts nor on batch boundaries.

use std::path::Path;

use kontiki::db::Rules;
use kontiki_sim::{Dice, Draws, Stream};

use crate::{
    adapter::apply,
    app::{Machine, open},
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
