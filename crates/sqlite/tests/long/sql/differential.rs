//! Runs generated schemas, statements and migrations through `Db` and on plain SQLite.

use kontiki_sim::{Dice, Draws, Stream};
use kontiki_sqlite::{
    Db,
    rusqlite::Connection,
    sql::{Batch, Error},
};

use crate::{
    app::{first, until},
    simulation::{
        differential::{TABLES, create, migrate_plain, migration, statement, transaction},
        node::WITHOUT_KEYS,
        seeds,
    },
    site::{Site, contents, dump, stop},
};

#[tokio::test]
async fn a_db_has_the_rows_of_plain_sqlite_or_aborts() {
    for seed in seeds(2).take(30) {
        println!("KONTIKI_SEED={seed}");
        run(&mut Draws::new(Dice::new(seed), Stream::Client, 0)).await;
    }
}

async fn run(rng: &mut Draws) {
    let schema: Vec<_> = (0..TABLES).map(|table| create(rng, table, "t")).collect();
    let mut migrations = vec![schema.join(";") + "; CREATE VIRTUAL TABLE words USING fts5(text)"];
    let site = Site::new(3);
    let plain = Connection::open(site.path("plain")).unwrap();
    plain.execute_batch(&migrations[0]).unwrap();
    let mut nodes = site.start(|node| node.migrations(&migrations)).await;
    for _ in 0..3 {
        for db in nodes.iter().cycle().take(15) {
            compare_batch(db, &plain, rng).await;
        }
        // One node continues without the statements that the others have cached.
        nodes[2].clone().shutdown().await.unwrap();
        nodes[2] = site.node(2).migrations(&migrations).start().await.unwrap();
        for db in nodes.iter().cycle().take(15) {
            compare_batch(db, &plain, rng).await;
        }
        let sql = with_single_quotes(&migration(rng));
        migrations.push(sql.replace(WITHOUT_KEYS, "PRAGMA foreign_keys=OFF;"));
        // A script can repeat a name of an earlier one.
        let is_duplicate = |error: rusqlite::Error| {
            ["already exists", "duplicate column"]
                .iter()
                .any(|part| error.to_string().contains(part))
        };
        if plain.prepare(&sql).is_err_and(is_duplicate) {
            nodes[2].clone().shutdown().await.unwrap();
            let started = site.node(2).migrations(&migrations).start().await;
            assert!(matches!(started, Err(Error::Migration { .. })), "{sql}: {started:?}");
            migrations.pop();
            nodes[2] = site.node(2).migrations(&migrations).start().await.unwrap();
            continue;
        }
        stop(nodes).await;
        nodes = site.start(|node| node.migrations(&migrations)).await;
        let status = || nodes[0].raft().database_status();
        let failure = || status().migration_failure.filter(|failure| failure.node.is_some());
        let has_migrated = || status().version as usize == migrations.len();
        until(async || has_migrated() || failure().is_some()).await;
        if !migrate_plain(&plain, &sql, has_migrated(), failure().as_ref()) {
            migrations.pop();
            stop(nodes).await;
            nodes = site.start(|node| node.migrations(&migrations)).await;
        }
        assert_eq!(contents(&nodes).await, dump(&site.path("plain")));
    }
}

/// Unlike plain SQLite, a `Db` takes no text in double quotes for a string.
fn with_single_quotes(sql: &str) -> String {
    sql.replace("\"quoted\"", "'quoted'")
}

async fn compare_batch(db: &Db, plain: &Connection, rng: &mut Draws) {
    let statements: Vec<_> =
        (0..=rng.below(2)).map(|_| with_single_quotes(&statement(rng))).collect();
    let mut batch = Batch::new();
    for sql in &statements {
        batch.push(sql, ());
    }
    let found = db
        .batch(batch)
        .await
        .map(|outputs| outputs.last().unwrap().optional::<Option<i64>>().unwrap().flatten());
    let value = |sql| match first(plain, sql) {
        Err(rusqlite::Error::InvalidColumnType(..)) => Ok(None), // NULL
        result => result,
    };
    let expected = transaction(plain, || statements.iter().try_fold(None, |_, sql| value(sql)));
    assert_eq!(
        found.map_err(|error| error.to_string()),
        expected.map_err(|error| error.to_string()),
        "{statements:?}"
    );
}
