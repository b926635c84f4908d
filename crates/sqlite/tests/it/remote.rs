//! Remote commands, queries, feeds and administration.

use std::{
    io::{self, Cursor},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use kontiki::{
    Raft,
    db::Protocol,
    remote::{Admin, Client, ClientError, Connection, RequestOf, ResponseOf},
};
use kontiki_http::Access;
use kontiki_sqlite::rusqlite;
use kontiki_test_support::{free_ports, raw};
use tokio::task::spawn_blocking;

use crate::app::{Machine, Sql, cluster, count, insert, open, single, until};

/// Passes requests through JSON, to one of a node's two endpoints.
pub(crate) enum Link {
    Ordinary(Raft<Machine>),
    Admin(Raft<Machine>),
}

impl<P: Protocol<Command: Sync>> Connection<P> for Link {
    type Error = io::Error;

    async fn call(&self, request: &RequestOf<P>) -> io::Result<ResponseOf<P>> {
        let request = serde_json::to_string(request)?;
        let response = match self {
            Self::Ordinary(raft) => {
                serde_json::to_string(&raft.serve(serde_json::from_str(&request)?).await)
            }
            Self::Admin(raft) => {
                serde_json::to_string(&raft.serve_admin(serde_json::from_str(&request)?).await)
            }
        };
        Ok(serde_json::from_str(&response?)?)
    }
}

pub(crate) fn client(nodes: impl IntoIterator<Item = Raft<Machine>>) -> Client<Sql<2>, Link> {
    Client::new(nodes.into_iter().map(Link::Ordinary))
}

fn after(cursor: i64) -> String {
    format!("SELECT id FROM items WHERE {cursor} < id ORDER BY id")
}

#[tokio::test]
async fn a_feed_leaves_a_partitioned_server_without_a_gap() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = cluster(dir.path(), 2).await;
    let leader = cluster.leader().await;
    let [first, second, third] = [0, 1, 2].map(|step| cluster.node((leader + step - 1) % 3 + 1));
    let reader = client([first, second.clone(), third.clone()]);
    let writer = client([second, third]);
    writer.execute(insert("a")).await.unwrap();
    let error = writer.execute(insert("a")).await.unwrap_err();
    assert!(matches!(&error, ClientError::Aborted(why) if why.contains("UNIQUE")), "{error}");
    assert!(matches!(reader.query("nonsense".to_owned()).await, Err(ClientError::Aborted(_))));

    let mut feed = reader.feed(None);
    assert_eq!(feed.next(after(0)).await.unwrap(), 1);
    let write = async {
        cluster.isolate(leader);
        writer.execute(insert("b")).await.unwrap();
    };
    assert_eq!(tokio::join!(feed.next(after(1)), write).0.unwrap(), 2);
    let stale = client([cluster.node(leader)]).with_timeout(Duration::from_millis(700));
    assert!(matches!(stale.query(count()).await, Err(ClientError::Unavailable(_))));
}

#[tokio::test]
async fn a_feed_reports_a_restore_and_refuses_another_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let builder = |id: u64| single(dir.path().join(id.to_string()), open(dir.path(), id));
    let raft = builder(1).start().await.unwrap();
    let (backup, _) = raft.backup(Vec::new()).await.unwrap();
    raft.execute(insert("lost")).await.unwrap();
    let original = client([raft]);
    let mut feed = original.feed(None);
    assert_eq!(feed.next(after(0)).await.unwrap(), 1);
    assert_eq!(original.feed(feed.origin()).next(after(0)).await, Ok(1));

    let restored = client([builder(2).restore(Cursor::new(backup)).start().await.unwrap()]);
    assert_eq!(restored.feed(feed.origin()).next(after(1)).await, Err(ClientError::Restored));
    assert_eq!(restored.feed(None).next(count()).await, Ok(0));
    let other = client([builder(3).start().await.unwrap()]);
    other.execute(insert("other")).await.unwrap();
    let other = other.with_timeout(Duration::from_secs(2));
    let error = other.feed(feed.origin()).next(after(0)).await.unwrap_err();
    assert!(error.to_string().contains("belongs to another cluster"), "{error}");
}

#[tokio::test]
async fn only_the_admin_endpoint_administers_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = cluster(dir.path(), 2).await;
    let ordinary = Client::<Admin, _>::new([Link::Ordinary(cluster.node(1))]);
    assert!(matches!(ordinary.overview().await, Err(ClientError::Rejected(_))));
    assert!(matches!(ordinary.remove_member(2).await, Err(ClientError::Rejected(_))));
    let misdirected = Client::<Sql<2>, _>::new([Link::Admin(cluster.node(1))]);
    assert!(matches!(misdirected.execute(insert("a")).await, Err(ClientError::Rejected(_))));

    let admin = Client::<Admin, _>::new([3, 2, 1].map(|id| Link::Admin(cluster.node(id))));
    for to in [2, 1, 1] {
        assert_eq!(admin.transfer_leadership(Some(to)).await, Ok(to));
    }
    assert!(matches!(admin.transfer_leadership(Some(9)).await, Err(ClientError::Rejected(_))));
    while !admin.is_safe_to_stop(3).await.unwrap() {}
    cluster.stop(3).await;
    assert_eq!(admin.is_safe_to_stop(2).await, Ok(false));
    let overview = admin.overview().await.unwrap();
    assert_eq!(
        (overview.tolerance, &overview.members[2].problems[0][..]),
        (Some(0), "unreachable")
    );
    for _ in 0..2 {
        admin.remove_member(3).await.unwrap();
    }
    assert_eq!(admin.overview().await.unwrap().members.len(), 2);
    assert!(matches!(admin.remove_member(9).await, Err(ClientError::Rejected(_))));
}

/// Never returns its first response.
struct Lossy(Link, AtomicBool);

impl Connection<Sql<2>> for Lossy {
    type Error = io::Error;

    async fn call(&self, request: &RequestOf<Sql<2>>) -> io::Result<ResponseOf<Sql<2>>> {
        let response = Connection::<Sql<2>>::call(&self.0, request).await;
        if self.1.swap(true, Relaxed) { response } else { std::future::pending().await }
    }
}

#[tokio::test]
async fn a_lost_answer_is_not_taken_for_a_slow_query() {
    let dir = tempfile::tempdir().unwrap();
    let raft = single(dir.path().join("log"), open(dir.path(), 1)).start().await.unwrap();
    let client = Client::new([Lossy(Link::Ordinary(raft), AtomicBool::new(false))]);
    assert_eq!(client.query(count()).await, Ok(0));
}

#[tokio::test]
async fn an_endless_query_is_not_taken_for_an_unavailable_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let raft = single(dir.path().join("log"), open(dir.path(), 1)).start().await.unwrap();
    raft.query(count()).await.unwrap();
    let endless =
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n";
    let client = client([raft]).with_timeout(Duration::from_secs(4));
    let error = client.query(endless.to_owned()).await.unwrap_err();
    assert!(error.to_string().starts_with("the query did not finish within 4s"), "{error}");
    assert_eq!(client.query(count()).await, Ok(0));
}

/// Returns the samples of a node's default `/metrics` that describe its database.
async fn database_metrics(raft: Raft<Machine>) -> Vec<String> {
    let address = ("127.0.0.1", free_ports(1)[0]);
    let router = kontiki_http::admin_router(raft, Access::anyone());
    let text = tokio::select! {
        biased; // the first poll binds the port
        result = kontiki_http::serve(address, router) => panic!("{result:?}"),
        text = async { spawn_blocking(move || raw::get(address, "/metrics")).await } => text.unwrap(),
    };
    let reference = include_str!("../../../../docs/reference/metrics.md");
    for (name, _) in text.lines().filter_map(|line| line.split_once('{')) {
        assert!(reference.contains(&format!("| `{name}` | gauge |")), "{name}");
        assert_eq!(text.matches(&format!("# TYPE {name} gauge\n")).count(), 1, "{text}");
    }
    let samples = text.lines().filter_map(|line| line.strip_prefix("kontiki_database_"));
    samples.map(str::to_owned).collect()
}

#[tokio::test]
async fn the_default_metrics_report_tables_that_differ() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = cluster(dir.path(), 2).await;
    let raft = cluster.node(2);
    raft.execute("CREATE TABLE \"a\"\"\\\n\" (a) | UPDATE items SET size = 1".into())
        .await
        .unwrap();
    let healthy = [
        r#"version{node="2"} 2"#,
        r#"migration_failed{node="2"} 0"#,
        r#"is_corrupt{node="2"} 0"#,
        r#"engines_differ{node="2"} 0"#,
    ];
    assert_eq!(database_metrics(raft.clone()).await, healthy);

    // A repair would end the reports.
    std::fs::write(dir.path().join("2.db.outvoted"), "").unwrap();
    let edit = "INSERT INTO \"a\"\"\\\n\" VALUES (1); INSERT INTO items (name) VALUES ('a')";
    rusqlite::Connection::open(dir.path().join("2.db")).unwrap().execute_batch(edit).unwrap();
    assert!(!raft.compare_databases().await.unwrap().is_equal());
    let differences = [
        r#"table_differs{node="2",member="2",table="a\"\\\n"} 1"#,
        r#"table_differs{node="2",member="2",table="items"} 1"#,
    ];
    assert_eq!(database_metrics(raft).await, [&healthy[..], &differences].concat());
}

#[tokio::test]
async fn the_default_metrics_report_a_failed_migration_and_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let start =
        |version| single(dir.path().join("log"), open(dir.path(), 1).hold_version(version)).start();
    let raft = start(1).await.unwrap();
    raft.execute(format!("{} | {}", insert("poison"), insert("balsa"))).await.unwrap();
    raft.shutdown().await.unwrap();
    let mut bytes = std::fs::read(dir.path().join("1.db")).unwrap();
    let in_index = bytes.windows(5).rposition(|found| found == b"balsa").unwrap();
    bytes[in_index] = b'c';
    std::fs::write(dir.path().join("1.db"), bytes).unwrap();

    let raft = start(2).await.unwrap();
    until(async || raft.database_status().migration_failure.is_some()).await;
    assert!(!raft.compare_databases().await.unwrap().is_equal());
    let expected =
        [r#"version{node="1"} 1"#, r#"migration_failed{node="1"} 1"#, r#"is_corrupt{node="1"} 1"#];
    let samples = database_metrics(raft).await;
    assert!(samples.starts_with(&expected.map(str::to_owned)), "{samples:?}");
}
