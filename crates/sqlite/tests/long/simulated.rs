//! The user simulator on SQLite, with planted bugs.

use std::{io, path::Path};

use kontiki_sim::{Check, Draws, check_db};
use kontiki_sqlite::{Sqlite, rusqlite::Connection};

use crate::app::{Sql, first, insert};

fn open(dir: &Path) -> io::Result<Sqlite> {
    Sqlite::open(dir.join("db"))
}

fn command(rng: &mut Draws) -> String {
    match rng.below(4) {
        0 => "DELETE FROM items WHERE id = (SELECT min(id) FROM items)".to_owned(),
        _ => insert(&rng.below(12).to_string()),
    }
}

fn failure(check: Check<Connection, String>) -> String {
    let out = tempfile::tempdir().unwrap();
    check.seeds(0..10).out_dir(out.path()).try_run().unwrap_err().to_string()
}

#[test]
fn an_upgrade_with_a_migration_passes() {
    let summary = check_db(|| Sql::<2>, open)
        .commands(command)
        .invariant("bounded", |db| first(db, "SELECT count(*) FROM items").unwrap() <= Some(12))
        .upgrade_from(check_db(|| Sql::<1>, open).commands(command))
        .seeds(0..if std::env::var_os("KONTIKI_SLOW_TESTS").is_some() { 100 } else { 2 })
        .run();
    assert!(0 < summary.commands && 0 < summary.upgrades && summary.version == 2, "{summary:?}");
}

#[test]
fn a_select_that_depends_on_the_row_order_is_found() {
    let careless =
        |rng: &mut Draws| command(rng).replace("min(id) FROM items", "id FROM items LIMIT 1");
    let message = failure(check_db(|| Sql::<1>, open).commands(careless));
    assert!(message.contains("without ORDER BY") && message.contains("LIMIT 1"), "{message}");
}

#[test]
fn a_migration_at_startup_is_found() {
    let careless = |dir: &Path| {
        // This fails, and is ignored, unless the table exists and lacks the column.
        drop(Connection::open(dir.join("db")).unwrap().execute_batch("ALTER TABLE items ADD note"));
        open(dir)
    };
    let message = failure(check_db(|| Sql::<1>, careless).commands(command));
    assert!(message.contains("opening the database has changed it"), "{message}");
}
