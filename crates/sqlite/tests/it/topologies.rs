//! Databases next to a witness, and in the groups of a host.

use std::{net::TcpListener, path::Path};

use kontiki::{Host, LogOptions, Raft, db::Persistent};
use kontiki_sqlite::Sqlite;

use crate::app::{Machine, Sql, count, insert, open};

fn small_segments() -> LogOptions {
    LogOptions { segment_bytes: 1 << 16, ..LogOptions::default() }
}

#[tokio::test]
async fn two_databases_and_a_witness_migrate_and_survive_the_loss_of_a_data_node() {
    let dir = tempfile::tempdir().unwrap();
    let ports = kontiki_test_support::free_ports(3);
    let members = [1, 2, 3]
        .map(|id: u8| (u64::from(id), format!("127.0.0.1:{}", ports[usize::from(id - 1)])));
    let start = |id: u64, version| {
        Raft::builder(id, open::<2>(dir.path(), id).hold_version(version))
            .data_dir(dir.path().join(id.to_string()))
            .log_options(small_segments())
            .bootstrap(members.clone())
            .bootstrap_witness(3)
            .start()
    };
    let witness = Raft::witness().data_dir(dir.path().join("3")).bootstrap(members.clone());
    let _witness = witness.bootstrap_witness(3).start().await.unwrap();
    let first = start(1, 2).await.unwrap();
    let second = start(2, 1).await.unwrap();
    first.execute(insert("before")).await.unwrap();

    // The witness reports no version, and must not hold the migration back.
    second.shutdown().await.unwrap();
    kontiki_test_support::wait_until_free(ports[1]);
    let second = start(2, 2).await.unwrap();
    assert_eq!(second.query("SELECT count(size) FROM items".to_owned()).await.unwrap(), 1);

    first.shutdown().await.unwrap();
    second.execute(insert("after")).await.unwrap();
    assert_eq!(second.query(count()).await.unwrap(), 2);
}

async fn host(dir: &Path, listener: &TcpListener) -> Host {
    let files = dir.to_owned();
    Host::builder(1)
        .data_dir(dir.join("host"))
        .log_options(small_segments())
        .peers([(1, listener.local_addr().unwrap().to_string())])
        .listener(listener.try_clone().unwrap())
        .machines("items", move |group| -> std::io::Result<Machine> {
            Ok(Persistent::new(Sql, Sqlite::open(files.join(format!("{group}.db")))?)?)
        })
        .start()
        .await
        .unwrap()
}

#[tokio::test]
async fn each_group_of_a_host_keeps_its_own_database_across_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let first = host(dir.path(), &listener).await;
    for group in [1, 2] {
        let raft: Raft<Machine> = first.create(group, "items", [1]).await.unwrap();
        for row in 0..group {
            raft.execute(insert(&row.to_string())).await.unwrap();
        }
    }
    first.shutdown().await.unwrap();

    let second = host(dir.path(), &listener).await;
    for (group, rows) in [(1, 1), (2, 2)] {
        let raft: Raft<Machine> = second.open(group).await.unwrap();
        assert_eq!(raft.execute(insert("new")).await.unwrap(), Some(rows + 1));
    }
}
