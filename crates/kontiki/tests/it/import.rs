//! A cluster is founded on a snapshot that another library has written.

use std::{fs, io::Cursor, sync::Arc};

use kontiki::{
    Builder, Raft, StartError, StateMachine as _, Typed, backup::BackupError, storage::MemoryDisk,
    with_causes,
};

use crate::support::{Cluster, List, quick, small_log, sum::Sum, until_applied};

#[tokio::test]
async fn seeds_import_a_snapshot_once() {
    let cluster = Cluster::new(3);
    let path = cluster.dir.path().join("export");
    fs::write(&path, List(vec![b"old".to_vec()]).snapshot().unwrap()).unwrap();
    let start = |position: usize| {
        let (number, address) = &cluster.members[position];
        let builder =
            Raft::joiner(List::default()).data_dir(cluster.data_dir(*number)).listen(address);
        let seeds = cluster.members.iter().map(|(_, address)| address);
        builder
            .log_options(small_log())
            .tune(quick)
            .seeds(seeds)
            .import_snapshot(&path)
            .sessions()
            .start()
    };
    for expected in [2, 3] {
        let nodes: [Raft<List>; 3] = tokio::try_join!(start(0), start(1), start(2)).unwrap().into();
        assert_eq!(nodes[2].propose("new").await.unwrap().response, expected);
        for node in &nodes {
            until_applied(node, expected).await;
            assert_eq!(node.read_stale(|list| list.0[0].clone()).await.unwrap(), b"old");
        }
        for node in nodes {
            node.shutdown().await.unwrap();
        }
    }
}

#[tokio::test]
async fn an_unusable_import_founds_nothing() {
    let cluster = Cluster::new(1);
    let path = cluster.dir.path().join("export");
    let error = with_causes(&cluster.builder(1).import_snapshot(&path).start().await.unwrap_err());
    assert!(error.contains(&format!("cannot import {}", path.display())), "{error}");

    let own = &cluster.members[0].1;
    let seed = Raft::joiner(List::default()).data_dir(cluster.data_dir(2)).listen(own).seeds([own]);
    let error = with_causes(&seed.import_snapshot(&path).start().await.unwrap_err());
    assert!(error.contains("this node is the first seed"), "{error}");

    fs::write(&path, List(vec![b"old".to_vec()]).snapshot().unwrap()).unwrap();
    let typed = Raft::builder(1, Typed::new(Sum::default())).data_dir(cluster.data_dir(1));
    let typed = typed.bootstrap(cluster.members.clone()).import_snapshot(&path);
    let error = with_causes(&typed.start().await.unwrap_err());
    assert!(error.contains("does not support a typed application"), "{error}");

    let node = cluster.builder(1).import_snapshot(&path).start().await.unwrap();
    assert_eq!(node.read(|list| list.0.len()).await.unwrap(), 1);
}

fn write_export(cluster: &Cluster, item: &str) {
    let bytes = List(vec![item.into()]).snapshot().unwrap();
    fs::write(cluster.dir.path().join("export"), bytes).unwrap();
}

#[track_caller]
fn assert_other_origin<T: std::fmt::Debug>(started: Result<T, StartError>) {
    let error = started.unwrap_err();
    assert!(matches!(error, StartError::Backup(BackupError::OtherOrigin { .. })), "{error}");
}

/// Returns the items with which the node starts.
async fn run(builder: Builder<List>) -> Result<Vec<Vec<u8>>, StartError> {
    let node = builder.start().await?;
    let items = node.read(|list| list.0.clone()).await.unwrap();
    node.shutdown().await.unwrap();
    Ok(items)
}

#[tokio::test]
async fn an_import_fails_on_a_directory_that_began_otherwise() {
    for began_empty in [true, false] {
        let cluster = Cluster::new(1);
        let path = cluster.dir.path().join("export");
        let importing = || cluster.builder(1).import_snapshot(&path);
        write_export(&cluster, "test");
        let before = run(if began_empty { cluster.builder(1) } else { importing() }).await.unwrap();
        write_export(&cluster, "real");
        assert_other_origin(run(importing()).await);

        // A corrupt record stops only a node that has the file.
        let origin = cluster.data_dir(1).join("origin");
        fs::write(&origin, "corrupt").unwrap();
        run(importing()).await.unwrap_err();
        fs::remove_file(&path).unwrap();
        assert_eq!(run(importing()).await.unwrap(), before);

        // An earlier release has no record, and a restart must not add one.
        fs::remove_file(&origin).unwrap();
        write_export(&cluster, "real");
        assert_eq!(run(cluster.builder(1)).await.unwrap(), before);
        assert_eq!(run(importing()).await.unwrap(), before);

        fs::remove_dir_all(cluster.data_dir(1)).unwrap();
        for _ in 0..2 {
            assert_eq!(run(importing()).await.unwrap(), [b"real"]);
        }
    }
}

#[tokio::test]
async fn a_typed_application_restores_only_the_backup_that_it_began_with() {
    let cluster = Cluster::new(1);
    let own = &cluster.members[0].1;
    let seed = |number| {
        let builder = Raft::joiner(Typed::new(Sum::default())).data_dir(cluster.data_dir(number));
        builder.log_options(small_log()).tune(quick).listen(own).seeds([own])
    };
    let original = seed(1).start().await.unwrap();
    let mut backups = Vec::new();
    for _ in 0..2 {
        original.execute(1).await.unwrap();
        backups.push(original.backup(Vec::new()).await.unwrap().0);
    }
    original.shutdown().await.unwrap();

    let path = cluster.dir.path().join("backup");
    fs::write(&path, &backups[0]).unwrap();
    assert_other_origin(seed(1).restore_file(&path).start().await);
    for builder in [seed(2).restore_file(&path), seed(2).restore(Cursor::new(backups[0].clone()))] {
        builder.start().await.unwrap().shutdown().await.unwrap();
    }
    fs::write(&path, &backups[1]).unwrap();
    assert_other_origin(seed(2).restore_file(&path).start().await);
    assert_other_origin(seed(2).restore(Cursor::new(backups[1].clone())).start().await);
}

#[tokio::test]
async fn a_power_failure_at_any_write_leaves_the_origin_correct() {
    let cluster = Cluster::new(0);
    let path = cluster.dir.path().join("export");
    let node = |disk: &MemoryDisk| {
        let builder = Raft::builder(1, List::default()).bootstrap([(1, "127.0.0.1:0")]).tune(quick);
        builder.disk(Arc::new(disk.clone())).data_dir(cluster.data_dir(1)).log_options(small_log())
    };
    write_export(&cluster, "real");
    for is_importing in [true, false] {
        for calls in 0.. {
            let disk = MemoryDisk::default();
            disk.fail_after(calls);
            let first = if is_importing { node(&disk).import_snapshot(&path) } else { node(&disk) };
            if first.start().await.is_ok() {
                break;
            }
            let disk = disk.crash(|_, sector| sector % 2 == 0);
            for _ in 0..2 {
                match run(node(&disk).import_snapshot(&path)).await {
                    Ok(items) => assert_eq!(items, [b"real"], "after {calls} calls"),
                    // The empty cluster exists, or its log was partly created.
                    Err(StartError::Backup(
                        BackupError::OtherOrigin { .. } | BackupError::NotEmpty { .. },
                    )) if !is_importing => {}
                    Err(error) => panic!("after {calls} calls: {error}"),
                }
            }
        }
    }
}
