//! A mistake of the application costs one command, and a corrupt file costs none.

use std::{fs, io::Cursor, path::Path};

use kontiki::{
    ExecuteError, Index, Raft, ReadError,
    db::{Persistent, QueryError},
    testing::{Cluster, Release},
    with_causes,
};
use kontiki_sqlite::{Sqlite, rusqlite::Connection};

use crate::{
    app::{
        Machine, Sql, cluster, count, dump, first, insert, open, ran_in_child, release, single,
        soon, until, zero_root,
    },
    rules::register_panicking_callbacks,
};

async fn node(dir: &Path) -> Raft<Machine> {
    single(dir.join("log"), open(dir, 1)).start().await.unwrap()
}

async fn run(raft: &Raft<Machine>, sql: &str) -> Option<i64> {
    raft.execute(sql.to_owned()).await.unwrap()
}

async fn assert_aborts(raft: &Raft<Machine>, sql: &str, expected: &str) {
    let before = dump(raft).await;
    let result = raft.execute(sql.to_owned()).await;
    assert!(
        matches!(&result, Err(ExecuteError::Aborted(why)) if why.contains(expected)),
        "{sql}: {result:?}"
    );
    assert_eq!(dump(raft).await, before);
}

#[tokio::test]
async fn a_rebuild_that_would_lose_rows_is_aborted() {
    for (action, suffix) in [("CASCADE", ""), ("SET NULL", ""), ("CASCADE", "WITHOUT ROWID")] {
        let dir = tempfile::tempdir().unwrap();
        let raft = node(dir.path()).await;
        let create = |name: &str, parent: &str| {
            format!(
                "CREATE TABLE {name} (id INTEGER PRIMARY KEY, up REFERENCES {parent} ON DELETE {action}) {suffix}"
            )
        };
        let copy = |name: &str, parent: &str| {
            format!(
                "{} | INSERT INTO {name}2 SELECT * FROM {name}",
                create(&format!("{name}2"), parent)
            )
        };
        let swap = |name: &str| format!("DROP TABLE {name} | ALTER TABLE {name}2 RENAME TO {name}");
        run(&raft, &[create("p", "items"), create("c", "p"), create("tree", "tree")].join(" | "))
            .await;
        let rebuilds = [
            [copy("p", "items"), copy("c", "p"), swap("c"), swap("p")].join(" | "),
            [copy("p", "items"), swap("p"), copy("c", "p"), swap("c")].join(" | "),
            [copy("tree", "tree"), swap("tree")].join(" | "),
        ];
        // A new cluster runs the same migrations on empty tables.
        for sql in &rebuilds {
            run(&raft, sql).await;
        }
        run(&raft, "INSERT INTO p VALUES (1, NULL) | INSERT INTO c VALUES (1, 1), (2, 1), (3, 1)")
            .await;
        run(&raft, "INSERT INTO tree VALUES (1, NULL), (2, 1), (3, 2)").await;
        for sql in &rebuilds {
            assert_aborts(&raft, sql, "without_foreign_keys").await;
        }
        run(&raft, &[copy("p", "items"), copy("c", "p2"), swap("c"), swap("p")].join(" | ")).await;
        assert_eq!(run(&raft, "SELECT count(up) FROM c").await, Some(3));
        run(&raft, "DROP TABLE p | DROP TABLE c | DROP TABLE tree").await;
    }
}

#[tokio::test]
async fn a_cluster_serves_and_rolls_back_until_its_migration_succeeds() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = cluster(dir.path(), 1).await;
    run(&cluster.node(1), &insert("poison")).await;
    for (step, (id, version)) in [(1, 2), (2, 2), (3, 2), (1, 1), (1, 2)].into_iter().enumerate() {
        let raft = cluster.restart_as(id, &release(dir.path(), version)).await.unwrap();
        for row in 0..20 {
            run(&raft, &insert(&format!("{step}-{row}"))).await;
        }
        assert_eq!(raft.read(Persistent::cluster_version).await.unwrap(), 1);
    }
    run(&cluster.node(2), "DELETE FROM items WHERE name = 'poison'").await;
    assert_eq!(cluster.node(3).query("SELECT count(size) FROM items".into()).await.unwrap(), 100);
}

#[tokio::test]
async fn short_input_aborts_its_command() {
    let dir = tempfile::tempdir().unwrap();
    let sql = format!("{} | rust short input", insert("a"));
    assert_aborts(&node(dir.path()).await, &sql, "failed to fill whole buffer").await;
}

#[tokio::test]
async fn dropping_a_table_while_reading_it_aborts_its_command() {
    let dir = tempfile::tempdir().unwrap();
    let sql = format!("{} | rust drop in loop", insert("a"));
    assert_aborts(&node(dir.path()).await, &sql, "table is locked").await;
}

#[tokio::test]
async fn a_wrapped_disk_error_stops_the_node() {
    let dir = tempfile::tempdir().unwrap();
    let raft = node(dir.path()).await;
    let result = raft.execute("rust wrapped disk error".into()).await;
    assert!(matches!(result, Err(ExecuteError::Session(_))), "{result:?}");
    assert!(with_causes(&raft.stopped().await).contains("os error 5"));
}

#[tokio::test]
async fn the_report_of_a_panic_names_the_entry_and_the_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let raft = node(dir.path()).await;
    raft.execute("rust panic".into()).await.unwrap_err();
    let report = with_causes(&raft.stopped().await);
    assert!(
        report.contains("panicked at entry") && report.contains("planted; restart"),
        "{report}"
    );
}

/// SQLite selects any directory that its user may write to, and then cannot create a file in this one.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_large_update_needs_no_temporary_directory() {
    if ran_in_child("needs_no_temporary_directory", &[("SQLITE_TMPDIR", "/proc/self/fd")]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let raft = node(dir.path()).await;
    run(&raft, &fill(1_000, "printf('%.500c', 'x')")).await;
    run(&raft, "UPDATE items SET name = name || 'y'").await;
}

fn fill(rows: u32, text: &str) -> String {
    format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows})
         INSERT INTO items (name) SELECT {text} || i FROM n"
    )
}

#[tokio::test]
async fn a_node_that_joins_an_adopted_database_gets_its_rows() {
    let dir = tempfile::tempdir().unwrap();
    let files = dir.path().to_owned();
    let adopt = move |id| {
        let path = files.join(format!("{id}.db"));
        let sql = "CREATE TABLE items (id INTEGER PRIMARY KEY, name TEXT UNIQUE);
            INSERT INTO items VALUES (1, 'original')";
        if id <= 3 {
            Connection::open(&path).unwrap().execute_batch(sql).unwrap();
        }
        Machine::<2>::adopt(Sql, Sqlite::open(path).unwrap(), Index::ZERO, Vec::new()).unwrap()
    };
    let mut cluster = Cluster::configured(3, adopt, |builder| builder).await;
    run(&cluster.node(1), &insert("later")).await;
    let files = dir.path().to_owned();
    let id = cluster
        .add_node_as(&Release::configured(move |id| open::<2>(&files, id), |builder| builder))
        .await;
    assert_eq!(cluster.node(id).query(count()).await.unwrap(), 2);
    let id = cluster.add_node().await;
    assert_eq!(cluster.node(id).query(count()).await.unwrap(), 2, "it has adopted a missing file");
}

#[test]
fn a_deferred_key_is_not_adopted() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let sql = "CREATE TABLE t (id PRIMARY KEY, up REFERENCES t DEFERRABLE INITIALLY DEFERRED)";
    Connection::open(&path).unwrap().execute_batch(sql).unwrap();
    let error =
        Machine::<2>::adopt(Sql, Sqlite::open(path).unwrap(), Index::ZERO, Vec::new()).unwrap_err();
    assert!(error.to_string().contains("remove INITIALLY DEFERRED"), "{error}");
}

#[tokio::test]
async fn a_cascade_is_found_behind_a_trigger_and_after_its_key_is_gone() {
    for suffix in ["", "WITHOUT ROWID"] {
        let dir = tempfile::tempdir().unwrap();
        let raft = node(dir.path()).await;
        let schema = format!(
            "CREATE TABLE post (id INTEGER PRIMARY KEY, n) | INSERT INTO post VALUES (1, 1)
             | CREATE TABLE post_data (id PRIMARY KEY REFERENCES post ON DELETE CASCADE) {suffix}
             | CREATE TRIGGER counter AFTER DELETE ON post_data BEGIN UPDATE post SET n = n - 1; END
             | INSERT INTO post_data VALUES (1)"
        );
        run(&raft, &schema).await;
        let rebuild = "CREATE TABLE a AS SELECT * FROM post | DROP TABLE post
             | CREATE TABLE b AS SELECT * FROM post_data | DROP TABLE post_data
             | ALTER TABLE a RENAME TO post | ALTER TABLE b RENAME TO post_data";
        assert_aborts(&raft, rebuild, "the rows of post_data").await;
    }
}

#[tokio::test]
async fn foreign_keys_are_checked_and_enforced_after_a_rebuild_without_them() {
    let dir = tempfile::tempdir().unwrap();
    let raft = node(dir.path()).await;
    run(&raft, "CREATE TABLE c (item REFERENCES items ON DELETE CASCADE)").await;
    assert_aborts(
        &raft,
        "unchecked ALTER TABLE items RENAME TO old; DROP TABLE old",
        "missing table old",
    )
    .await;
    run(&raft, &format!("{} | INSERT INTO c VALUES (1)", insert("a"))).await;
    assert_aborts(&raft, "unchecked DELETE FROM items", "missing row of items").await;
    let rebuild = "unchecked CREATE TABLE copy (id INTEGER PRIMARY KEY); INSERT INTO copy SELECT id FROM items;
        DROP TABLE items; ALTER TABLE copy RENAME TO items";
    assert_eq!(run(&raft, &format!("{rebuild} | SELECT count(*) FROM c")).await, Some(1));
    assert_eq!(
        run(&raft, &format!("{rebuild} | DELETE FROM items | SELECT count(*) FROM c")).await,
        Some(0)
    );
}

#[tokio::test]
async fn a_command_sees_no_counters_of_earlier_ones() {
    let dir = tempfile::tempdir().unwrap();
    let raft = node(dir.path()).await;
    assert_eq!(run(&raft, &format!("{} | rust last rowid", insert("a"))).await, Some(1));
    let ignored = "INSERT OR IGNORE INTO items (name) VALUES ('a') | rust last rowid";
    assert_eq!(run(&raft, ignored).await, Some(0));
    assert_eq!(run(&raft, "rust changes").await, Some(0));
}

#[tokio::test]
async fn a_temporary_trigger_is_aborted() {
    let dir = tempfile::tempdir().unwrap();
    let sql = "CREATE TRIGGER temp.x AFTER INSERT ON items BEGIN DELETE FROM items; END";
    assert_aborts(&node(dir.path()).await, sql, "temporary objects").await;
}

#[tokio::test]
async fn only_a_deferred_key_is_taken_for_one() {
    let dir = tempfile::tempdir().unwrap();
    let raft = node(dir.path()).await;
    run(
        &raft,
        "CREATE TABLE a (i REFERENCES items DEFERRABLE INITIALLY IMMEDIATE, s DEFAULT 'deferred')",
    )
    .await;
    run(&raft, "CREATE TABLE b (i REFERENCES items NOT DEFERRABLE INITIALLY DEFERRED)").await;
    let deferred = "CREATE TABLE c (s DEFAULT 'it''s', i REFERENCES items Deferrable/* ' */initially deferred)";
    assert_aborts(&raft, deferred, "remove INITIALLY DEFERRED").await;
}

#[tokio::test]
async fn queries_inspect_the_database_but_do_not_change_it() {
    let dir = tempfile::tempdir().unwrap();
    let raft = node(dir.path()).await;
    for pragma in ["integrity_check", "index_list('items')", "page_count"] {
        assert_eq!(raft.query(format!("SELECT count(*) FROM pragma_{pragma}")).await.unwrap(), 1);
    }
    for sql in ["DELETE FROM items", "PRAGMA foreign_keys = off"] {
        assert!(matches!(raft.query(sql.into()).await, Err(QueryError::Aborted(_))), "{sql}");
    }
}

#[tokio::test]
async fn a_backup_has_no_deleted_text_and_keeps_the_rowids() {
    let dir = tempfile::tempdir().unwrap();
    let raft = node(dir.path()).await;
    run(
        &raft,
        &fill(300, "iif(i % 7, replace(printf('%.*c', i * 5, 'x'), 'x', 'secret'), 'kept')"),
    )
    .await;
    run(&raft, "CREATE TABLE keyless AS SELECT name FROM items").await;
    run(&raft, "DELETE FROM items | DELETE FROM keyless WHERE name LIKE 'secret%'").await;
    run(&raft, "INSERT INTO keyless VALUES (printf('%.4200c', 'y'))").await;
    let (backup, _) = raft.backup(Vec::new()).await.unwrap();
    assert!(!backup.windows(6).any(|bytes| bytes == b"secret"));
    let restored = single(dir.path().join("b"), open(dir.path(), 2)).restore(Cursor::new(backup));
    assert_eq!(dump(&restored.start().await.unwrap()).await, dump(&raft).await);
}

#[tokio::test]
async fn a_backup_with_another_page_size_is_restored() {
    let dir = tempfile::tempdir().unwrap();
    let database = Sqlite::open_with(dir.path().join("1.db"), |db| {
        db.execute_batch("PRAGMA page_size = 65536")
    });
    let machine = Persistent::new(Sql, database.unwrap()).unwrap();
    let raft = single(dir.path().join("a"), machine).start().await.unwrap();
    run(&raft, &insert("saved")).await;
    let (backup, _) = raft.backup(Vec::new()).await.unwrap();
    for rows in [2, 3] {
        let builder = single(dir.path().join("b"), open(dir.path(), 2));
        let copy = builder.restore(Cursor::new(backup.clone())).start().await.unwrap();
        assert_eq!(run(&copy, &insert(&rows.to_string())).await, Some(rows));
        copy.shutdown().await.unwrap();
    }
}

#[test]
fn a_refused_file_is_unchanged() {
    for mode in ["delete", "wal"] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("db");
        let sql = format!("PRAGMA journal_mode = {mode}; CREATE TABLE mine AS SELECT 7");
        Connection::open(&path).unwrap().execute_batch(&sql).unwrap();
        let before = fs::read(&path).unwrap();
        Persistent::new(Sql::<1>, Sqlite::open(&path).unwrap()).unwrap_err();
        assert!(fs::read(&path).unwrap() == before, "{mode}");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }
}

#[tokio::test]
async fn a_corrupt_node_without_peers_makes_no_backup_and_serves_its_other_tables() {
    let dir = tempfile::tempdir().unwrap();
    let raft = node(dir.path()).await;
    run(&raft, "CREATE TABLE other AS SELECT 1").await;
    raft.shutdown().await.unwrap();
    zero_root(&dir.path().join("1.db"), "other");
    let raft = node(dir.path()).await;
    let error = raft.backup(Vec::new()).await.map(drop).unwrap_err();
    assert!(with_causes(&error).contains("corrupt"), "{error:?}");
    assert_eq!(run(&raft, &insert("a")).await, Some(1));
    raft.execute("SELECT * FROM other".into()).await.unwrap_err();
    assert!(with_causes(&soon(raft.stopped()).await).contains("restore a backup"));
}

/// A command, a query and the startup each find the corruption in another table.
#[tokio::test]
async fn a_corrupt_node_fetches_a_copy() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = cluster(dir.path(), 2).await;
    run(&cluster.node(1), "CREATE TABLE other AS SELECT 7").await;
    for table in ["items", "other", "_kontiki", "sqlite_schema"] {
        dump(&cluster.node(3)).await;
        cluster.stop(3).await;
        zero_root(&dir.path().join("3.db"), table);
        cluster.restart(3).await;
        run(&cluster.node(1), &insert(table)).await;
        until(async || cluster.node(3).query("SELECT * FROM other".into()).await.is_ok()).await;
        assert_eq!(dump(&cluster.node(3)).await, dump(&cluster.node(1)).await, "{table}");
    }
}

#[tokio::test]
async fn a_panic_in_a_function_or_a_collation_fails_only_its_query() {
    let dir = tempfile::tempdir().unwrap();
    let database = Sqlite::open_with(dir.path().join("db"), register_panicking_callbacks).unwrap();
    let machine = Persistent::new(Sql, database).unwrap();
    let raft = single(dir.path().join("log"), machine).start().await.unwrap();
    for sql in ["SELECT 'bad' < 'a' COLLATE fragile", "SELECT fragile()"] {
        let result = raft.query(sql.into()).await;
        assert!(matches!(result, Err(QueryError::Read(ReadError::Panicked))), "{result:?}");
    }
    assert_eq!(raft.query("SELECT 'b' < 'a' COLLATE fragile".into()).await.unwrap(), 0);
    assert_eq!(run(&raft, &insert("a")).await, Some(1));
}

#[tokio::test]
async fn a_query_that_exhausts_memory_is_aborted() {
    // The limit holds for the whole process.
    if ran_in_child("a_query_that_exhausts_memory_is_aborted", &[]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let raft = node(dir.path()).await;
    first(&Connection::open_in_memory().unwrap(), "PRAGMA hard_heap_limit = 50000000").unwrap();
    let result = raft.query("SELECT length(randomblob(100000000))".into()).await;
    assert!(
        matches!(&result, Err(QueryError::Aborted(why)) if why.contains("memory")),
        "{result:?}"
    );
    assert_eq!(raft.query(count()).await.unwrap(), 0);
}
