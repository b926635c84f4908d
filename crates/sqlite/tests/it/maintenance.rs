//! Reports of failed migrations and of copies that differ, and their repair.

use std::{fs, path::Path, time::Duration};

use kontiki::{
    db::{Constraint, MaintenanceError, Rules},
    testing::{Cluster, Release},
};
use kontiki_sqlite::rusqlite::Connection;

use crate::{
    app::{
        Machine, cluster, count, dump, first, insert, open, release, single, soon, until, zero_root,
    },
    remote::client,
};

fn shell(dir: &Path, id: u64, sql: &str) {
    Connection::open(dir.join(format!("{id}.db"))).unwrap().execute_batch(sql).unwrap();
}

async fn until_reported(cluster: &Cluster<Machine>, expected: &[&str]) {
    for id in cluster.running() {
        let reported = || cluster.node(id).database_status().differences.into_iter();
        until(async || reported().map(|found| found.to_string()).eq(expected.iter().copied()))
            .await;
    }
}

#[tokio::test]
async fn an_outvoted_leader_repairs_itself_once_and_keeps_its_file() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = cluster(dir.path(), 2).await;
    let id = cluster.leader().await;
    let raft = cluster.node(id);
    raft.execute(insert("a")).await.unwrap();
    let before = dump(&raft).await;
    assert!(raft.compare_databases().await.unwrap().is_equal());

    shell(dir.path(), id, "UPDATE items SET name = 'lost'; ANALYZE");
    soon(raft.compare_databases()).await.unwrap();
    let lost = "SELECT count(*) FROM items WHERE name = 'lost'";
    assert_ne!(raft.query_stale(lost.into()).await.ok(), Some(1));
    assert_eq!(dump(&raft).await, before);
    assert_eq!(raft.database_status().corruption, None);
    until_reported(&cluster, &[]).await;
    let kept = dir.path().join(format!("{id}.db.outvoted"));
    let kept_rows = || first(&Connection::open(&kept).unwrap(), lost).unwrap();
    assert_eq!(kept_rows(), Some(1));

    // Another copy would not remove a cause that recurs.
    cluster.stop(id).await;
    cluster.restart(id).await;
    let raft = cluster.node(id);
    shell(dir.path(), id, "UPDATE items SET name = 'b'");
    assert!(!raft.compare_databases().await.unwrap().is_equal());
    until_reported(&cluster, &[&format!("n{id} differs in the rows of the table items")]).await;
    assert_eq!(raft.query(count()).await.unwrap(), 1, "a difference is only reported");

    soon(raft.replace_database()).await.unwrap();
    assert_eq!(dump(&raft).await, before);
    until_reported(&cluster, &[]).await;
    assert_eq!(kept_rows(), Some(1));

    for other in (1..=3).filter(|other| *other != id) {
        cluster.stop(other).await;
    }
    assert!(matches!(raft.replace_database().await, Err(MaintenanceError::NoSource)));
}

#[tokio::test]
async fn a_majority_for_each_table_outvotes_no_copy() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = cluster(dir.path(), 2).await;
    cluster.node(1).execute("CREATE TABLE other (a)".into()).await.unwrap();
    for (id, table) in [(1, "items"), (2, "other")] {
        cluster.node(id).query(count()).await.unwrap();
        shell(dir.path(), id, &format!("INSERT INTO {table} DEFAULT VALUES"));
    }
    for (id, rows) in [(1, 1), (2, 0), (3, 0)] {
        let raft = cluster.node(id);
        assert_eq!(raft.compare_databases().await.unwrap().differences.len(), 2);
        assert_eq!(raft.query(count()).await.unwrap(), rows);
        assert_eq!(raft.database_status().corruption, None);
    }
}

#[tokio::test]
async fn copies_are_compared_after_a_migration_and_periodically() {
    let dir = tempfile::tempdir().unwrap();
    // With a short log, a restarted node could get the edited database as a snapshot.
    let files = dir.path().to_owned();
    let upgraded = move |id| open::<2>(&files, id);
    let release = Release::configured(upgraded.clone(), |builder| builder);
    let held = move |id| upgraded(id).hold_version(1);
    let mut cluster = Cluster::configured(3, held, |builder| builder).await;
    cluster.node(2).execute(insert("a")).await.unwrap();
    // A repair would end the reports.
    fs::write(dir.path().join("2.db.outvoted"), "").unwrap();
    shell(dir.path(), 2, "CREATE TABLE extra (a); DELETE FROM items");
    for id in 1..=3 {
        cluster.restart_as(id, &release).await.unwrap();
    }
    let schema = "n2 differs in the schema of the table extra";
    until_reported(&cluster, &[schema]).await;

    let files = dir.path().to_owned();
    let eager = move |id| open::<2>(&files, id).compare_every(Some(Duration::from_secs(1)));
    cluster.restart_as(1, &Release::configured(eager, |builder| builder)).await.unwrap();
    until_reported(&cluster, &[schema, "n2 differs in the rows of the table items"]).await;
}

#[tokio::test]
async fn a_failed_migration_is_reported_and_keeps_the_library_able_to_roll_back() {
    let dir = tempfile::tempdir().unwrap();
    let files = dir.path().to_owned();
    let held = move |id| open::<2>(&files, id).hold_rules(Rules::FIRST);
    let mut cluster = Cluster::configured(3, held, |builder| builder).await;
    cluster.node(1).execute(insert("poison")).await.unwrap();
    for id in 1..=3 {
        cluster.restart_as(id, &release(dir.path(), 2)).await.unwrap();
    }
    let status = || cluster.node(1).database_status();
    until(async || {
        status().migration_failure.is_some_and(|failure| failure.reason.contains("CHECK"))
    })
    .await;
    cluster.node(1).execute(insert("a")).await.unwrap();
    assert_eq!((status().version, status().rules), (1, Rules::FIRST));

    cluster.node(1).execute("DELETE FROM items".into()).await.unwrap();
    until(async || status().version == 2).await;
    assert_eq!((status().migration_failure, status().rules), (None, Rules::LATEST));
}

#[tokio::test]
async fn indexes_that_commands_have_made_inconsistent_are_not_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = cluster(dir.path(), 2).await;
    let raft = cluster.node(1);
    let sql = "CREATE VIRTUAL TABLE f USING fts5(name, content=items)
         | INSERT INTO f (rowid, name) VALUES (1, 'a b'), (2, 'b c')
         | INSERT INTO f (f, rowid, name) VALUES ('delete', 1, 'c')
         | CREATE INDEX quoted ON items (id) WHERE name = \"active\"
         | INSERT INTO items (name) VALUES ('active') | ALTER TABLE items ADD COLUMN active";
    raft.execute(sql.into()).await.unwrap();
    raft.execute("INSERT INTO f (f, rank) VALUES ('integrity-check', 1)".into()).await.unwrap_err();
    assert!(raft.compare_databases().await.unwrap().is_equal());
    raft.backup(Vec::new()).await.unwrap();
    assert_eq!(raft.database_status().corruption, None);
}

#[tokio::test]
async fn callers_learn_the_kind_of_a_violated_constraint() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = cluster(dir.path(), 2).await;
    let raft = cluster.node(1);
    raft.execute("CREATE TABLE t (a PRIMARY KEY NOT NULL CHECK (a), b REFERENCES items)".into())
        .await
        .unwrap();
    for (rows, kind) in [
        ("(1, NULL), (1, NULL)", Some(Constraint::Unique)),
        ("(NULL, NULL)", Some(Constraint::NotNull)),
        ("(0, NULL)", Some(Constraint::Check)),
        ("(1, 1)", Some(Constraint::ForeignKey)),
        ("(1)", None),
    ] {
        let sql = format!("INSERT INTO t VALUES {rows}");
        assert_eq!(raft.execute(sql.clone()).await.unwrap_err().constraint(), kind);
        assert_eq!(client([raft.clone()]).execute(sql).await.unwrap_err().constraint(), kind);
    }
}

#[tokio::test]
async fn a_replacement_without_a_source_leaves_the_node_serving() {
    let dir = tempfile::tempdir().unwrap();
    let files = dir.path().to_owned();
    let mut cluster =
        Cluster::configured(2, move |id| open::<2>(&files, id), |builder| builder).await;
    cluster.node(2).execute("CREATE TABLE other AS SELECT 7".into()).await.unwrap();
    cluster.stop(2).await;
    zero_root(&dir.path().join("2.db"), "other");
    cluster.restart(2).await;
    let result = soon(cluster.node(1).replace_database()).await;
    assert!(matches!(result, Err(MaintenanceError::NoSource)), "{result:?}");
    for id in [1, 2] {
        until(async || cluster.node(id).query("SELECT * FROM other".into()).await.is_ok()).await;
    }
}

#[tokio::test]
async fn a_report_of_corruption_ends_with_its_cause() {
    let dir = tempfile::tempdir().unwrap();
    let start = || single(dir.path().join("log"), open(dir.path(), 1)).start();
    let raft = start().await.unwrap();
    raft.execute(insert("balsa")).await.unwrap();
    raft.shutdown().await.unwrap();
    let mut bytes = fs::read(dir.path().join("1.db")).unwrap();
    let in_index = bytes.windows(5).rposition(|found| found == b"balsa").unwrap();
    bytes[in_index] = b's';
    fs::write(dir.path().join("1.db"), bytes).unwrap();

    let raft = start().await.unwrap();
    assert!(!raft.compare_databases().await.unwrap().is_equal());
    assert!(raft.database_status().corruption.is_some());
    raft.execute("REINDEX items".into()).await.unwrap();
    assert!(raft.compare_databases().await.unwrap().is_equal());
    assert_eq!(raft.database_status().corruption, None);
}

#[tokio::test]
async fn an_endless_migration_times_out() {
    let dir = tempfile::tempdir().unwrap();
    let raft =
        single(dir.path().join("log"), open(dir.path(), 1).hold_version(1)).start().await.unwrap();
    let endless = "CREATE TRIGGER endless AFTER UPDATE ON items BEGIN
        SELECT (WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n); END";
    raft.execute(format!("{} | {endless}", insert("a"))).await.unwrap();
    raft.shutdown().await.unwrap();
    let machine = open(dir.path(), 1).migration_timeout(Duration::from_millis(100));
    let raft = single(dir.path().join("log"), machine).start().await.unwrap();
    let failure = || raft.database_status().migration_failure;
    until(async || failure().is_some_and(|failure| failure.reason.contains("migration_timeout")))
        .await;
    assert_eq!(raft.execute(insert("b")).await.unwrap(), Some(2));
}
