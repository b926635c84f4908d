//! Replication, migrations, restarts and backups of a database.

use std::io::Cursor;

use kontiki::{
    ExecuteError, StartError, StateMachine as _,
    backup::{BackupError, StateKind},
    db::{DatabaseError, Persistent, QueryError},
};
use kontiki_sqlite::Sqlite;

use crate::app::{Sql, cluster, dump, insert, open, release, single};

#[tokio::test]
async fn responses_and_aborts_survive_a_snapshot_and_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = cluster(dir.path(), 2).await;
    let leader = cluster.leader().await;
    let lagging = leader % 3 + 1;
    let raft = cluster.node(leader);
    raft.execute(insert("first")).await.unwrap();
    cluster.stop(lagging).await;

    let accepted = raft.prepare(insert("once")).await.unwrap();
    let aborted = raft.prepare(insert("first")).await.unwrap();
    raft.execute_prepared(&accepted).await.unwrap();
    raft.execute_prepared(&aborted).await.unwrap_err();
    raft.execute("DELETE FROM items WHERE name = 'first'".to_owned()).await.unwrap();
    let needed = raft.status().await.unwrap().last.index;
    // The log is purged once the background sync has made the entries durable.
    while raft.status().await.unwrap().log_start.index < needed {
        raft.execute("SELECT 1".to_owned()).await.unwrap();
    }
    for _ in 0..2 {
        cluster.restart(lagging).await;
        let node = cluster.node(lagging);
        assert_eq!(node.execute_prepared(&accepted).await.unwrap(), Some(2));
        let error = node.execute_prepared(&aborted).await.unwrap_err();
        assert!(matches!(&error, ExecuteError::Aborted(why) if why.contains("UNIQUE")), "{error}");
        assert_eq!(dump(&node).await, dump(&raft).await);
    }
}

#[tokio::test]
async fn a_query_waits_for_a_change_and_reports_its_errors() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = cluster(dir.path(), 2).await;
    let reader = cluster.node(1);
    let waiting = reader.query("SELECT id FROM items WHERE name = 'b'".to_owned());
    let writes = async {
        for name in ["a", "b"] {
            cluster.node(2).execute(insert(name)).await.unwrap();
        }
    };
    assert_eq!(tokio::join!(waiting, writes).0.unwrap(), 2);
    for sql in ["nonsense", "COMMIT", "PRAGMA query_only = off"] {
        assert!(matches!(reader.query(sql.to_owned()).await, Err(QueryError::Aborted(_))), "{sql}");
    }
    reader.query("DELETE FROM items RETURNING id".to_owned()).await.unwrap_err();
    assert_eq!(reader.query("SELECT count(random()) FROM items".to_owned()).await.unwrap(), 2);
}

#[tokio::test]
async fn a_migration_waits_for_the_last_upgrade_and_prevents_a_rollback() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = cluster(dir.path(), 1).await;
    for id in 1..=3 {
        let raft = cluster.node(id);
        raft.execute(insert(&id.to_string())).await.unwrap();
        assert!(!dump(&raft).await[0].contains("size"));
        cluster.restart_as(id, &release(dir.path(), 2)).await.unwrap();
    }
    for id in 1..=3 {
        let sizes = "SELECT count(size) FROM items".to_owned();
        assert_eq!(cluster.node(id).query(sizes).await.unwrap(), 3);
    }
    cluster.stop(1).await;
    let error = Persistent::new(Sql::<1>, Sqlite::open(dir.path().join("1.db")).unwrap());
    assert!(matches!(error, Err(DatabaseError::Version { found: 2, supported: 1 })));
}

#[tokio::test]
async fn a_restart_replays_only_what_the_database_lacks_and_checks_its_owner() {
    let dir = tempfile::tempdir().unwrap();
    let start = |log: &str, id| single(dir.path().join(log), open(dir.path(), id)).start();
    for (log, id) in [("a", 1), ("b", 2)] {
        let raft = start(log, id).await.unwrap();
        raft.execute(insert(log)).await.unwrap();
        let applied = raft.status().await.unwrap().applied_index;
        raft.shutdown().await.unwrap();
        assert!(Some(applied) <= open::<2>(dir.path(), id).durable_applied());
    }
    assert!(matches!(start("a", 2).await, Err(StartError::ForeignState { .. })));
    let raft = start("b", 2).await.unwrap();
    assert_eq!(dump(&raft).await[1..], ["items: 1, 1, 'b', NULL"]);
}

#[tokio::test]
async fn a_backup_is_restored_only_into_the_same_engine() {
    let dir = tempfile::tempdir().unwrap();
    let raft = single(dir.path().join("a"), open(dir.path(), 1)).start().await.unwrap();
    raft.execute(insert("saved")).await.unwrap();
    let (backup, info) = raft.backup(Vec::new()).await.unwrap();
    assert_eq!(info.kind, StateKind::Database);

    let restore = |log: &str, id| {
        single(dir.path().join(log), open(dir.path(), id)).restore(Cursor::new(backup.clone()))
    };
    let copy = restore("b", 2).start().await.unwrap();
    assert_eq!(dump(&copy).await, dump(&raft).await);
    assert_eq!(copy.execute(insert("new")).await.unwrap(), Some(2));
    copy.shutdown().await.unwrap();
    let error = restore("c", 2).start().await.unwrap_err();
    assert!(matches!(error, StartError::Backup(BackupError::NotEmpty { .. })), "{error:?}");

    let error = open::<2>(dir.path(), 3).restore(info.last, &mut &b"KTDB\x04redb"[..]).unwrap_err();
    assert!(matches!(error.into(), DatabaseError::Engine { found, .. } if found == "redb"));
}
