//! A server never serves from a disk that takes another's place.

use std::{fs, process::Command};

use crate::servers::{Servers, end_of, kontiki, run, shared, until};

/// Starts a server that must exit with an error, and returns the last line of its log.
async fn failure_of(servers: &mut Servers, index: usize) -> String {
    servers.start(index);
    assert!(!end_of(servers.child(index), "the server exits").await.success());
    servers.log(index).lines().last().unwrap().to_owned()
}

async fn written(servers: &mut Servers, count: usize) {
    servers.start_all().await;
    let mut client = servers.client(0).await;
    for _ in 0..count {
        client.put("key", "value", None).await.unwrap();
    }
}

#[test]
fn a_wiped_founder_of_a_rebuilt_cluster_is_fenced() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted_with(1);
        written(&mut servers, 1).await;
        servers.stop(0).await;
        let dir = servers.data_dir(0);
        let rebuild = ["rebuild", "--data-dir", dir.to_str().unwrap(), "--i-accept-data-loss"];
        assert!(kontiki(&rebuild).status.success());
        servers.start_all().await;
        let second = servers.make_joiner();
        servers.client(0).await.member_add([servers.peer_url(second)], None).await.unwrap();
        servers.start(second);
        servers.until_ready(second).await;

        servers.mark_removed(second); // the first server's flags list only itself
        servers.stop(0).await;
        servers.start(0);
        servers.until_ready(0).await;
        assert!(servers.log(0).contains("--initial-cluster lists only this member"));
        servers.kill(0);
        fs::remove_dir_all(&dir).unwrap();
        let error = failure_of(&mut servers, 0).await;
        assert!(error.contains("this node is fenced after committing"), "{error}");
        servers.kill(second);
        let error = failure_of(&mut servers, 0).await;
        assert!(error.contains("this node is fenced, with"), "{error}");
    });
}

/// kubeadm's first member lists only itself for life.
#[test]
fn a_wiped_first_member_is_fenced_before_it_acknowledges_a_write() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted_with(1);
        written(&mut servers, 1).await;
        for _ in 0..2 {
            let new = servers.make_joiner();
            servers.add_member(new).await;
        }
        servers.client(2).await.put("key", "value", None).await.unwrap();
        for _ in 0..3 {
            servers.kill(0);
            fs::remove_dir_all(servers.data_dir(0)).unwrap();
            let error = failure_of(&mut servers, 0).await;
            assert!(error.contains("fenced after committing 0 log entries"), "{error}");
        }
    });
}

#[test]
fn two_wiped_founders_wait_for_the_survivor() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        for index in 0..3 {
            servers.client(index).await.put("key", "value", None).await.unwrap();
        }
        (0..3).for_each(|index| servers.kill(index));
        for index in 0..2 {
            fs::remove_dir_all(servers.data_dir(index)).unwrap();
            servers.start(index);
        }
        let endpoint = servers.endpoint(0);
        let put = ["put", "key", "lost", "--command-timeout=3s", "--endpoints", &endpoint];
        assert!(!kontiki(&put).status.success(), "an empty cluster accepts writes");
        until_status(&servers, 0, "waiting for n3: this member has no data").await;
        until("the warning", async || {
            servers.log(0).contains("a new cluster needs all of its initial members").then_some(())
        })
        .await;

        servers.start(2);
        until_status(&servers, 0, "another history").await;
        assert!(!kontiki(&put).status.success(), "the survivor has voted for an empty member");

        let all = (0..3).map(|index| servers.endpoint(index)).collect::<Vec<_>>().join(",");
        let file = servers.dir.path().join("stale.db");
        let save = ["snapshot", "save", file.to_str().unwrap(), "--allow-stale"];
        let saved = kontiki(&[&save[..], &["--command-timeout=1s", "--endpoints", &all]].concat());
        assert!(saved.status.success(), "{saved:?}");
        assert_eq!(kontiki_server::BackupSummary::of(&file).unwrap().total_keys, 1);

        (0..3).for_each(|index| servers.kill(index));
        let rebuild = |index| {
            let dir = servers.data_dir(index);
            kontiki(&["rebuild", "--data-dir", dir.to_str().unwrap(), "--i-accept-data-loss"])
        };
        let refused = rebuild(0);
        assert!(String::from_utf8_lossy(&refused.stderr).contains("has no data"), "{refused:?}");
        assert!(rebuild(2).status.success());
        servers.start(2);
        servers.until_ready(2).await;
        assert_eq!(servers.client(2).await.get("key", None).await.unwrap().kvs()[0].version(), 3);
    });
}

async fn until_status(servers: &Servers, index: usize, part: &str) {
    let status = ["endpoint", "status", "-w", "json", "--endpoints", &servers.endpoint(index)];
    until(part, async || {
        String::from_utf8_lossy(&kontiki(&status).stdout).contains(part).then_some(())
    })
    .await;
}

#[test]
fn the_store_of_another_cluster_is_rejected() {
    let _shared = shared();
    run(async {
        let mut own = Servers::unstarted_with(1);
        let mut other = Servers::unstarted_with(1);
        written(&mut own, 20).await;
        written(&mut other, 1).await;
        own.stop(0).await;
        other.stop(0).await;
        let store = own.data_dir(0).join("member/store");
        let saved = own.data_dir(0).join("saved");
        fs::rename(&store, &saved).unwrap();
        fs::rename(other.data_dir(0).join("member/store"), &store).unwrap();
        let error = failure_of(&mut own, 0).await;
        assert!(error.contains("the stored state belongs to another data directory"), "{error}");

        fs::remove_dir_all(&store).unwrap();
        fs::rename(saved, store).unwrap();
        own.start_all().await;
        assert_eq!(own.client(0).await.get("key", None).await.unwrap().kvs()[0].version(), 20);
    });
}

#[test]
fn a_copy_does_not_take_over_its_running_original() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        servers.stop(2).await;
        let mut copies = Servers::unstarted();
        let mut copy = Command::new("cp");
        assert!(
            copy.arg("-a")
                .arg(servers.data_dir(2))
                .arg(copies.data_dir(2))
                .status()
                .unwrap()
                .success()
        );
        servers.start(2);
        servers.until_ready(2).await;
        let error = failure_of(&mut copies, 2).await;
        assert!(error.contains("its data directory is a copy"), "{error}");
        servers.client(2).await.put("key", "value", None).await.unwrap();
    });
}

#[test]
fn a_data_directory_keeps_its_scope_until_it_is_moved() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted_with(1);
        servers.set_flag("--scope=production");
        written(&mut servers, 1).await;
        servers.stop(0).await;
        servers.set_flag("--scope=staging");
        let error = failure_of(&mut servers, 0).await;
        assert!(error.contains("--previous-scope") && error.contains("production"), "{error}");
        servers.set_flag("--previous-scope=production");
        servers.start_all().await;
        assert_eq!(servers.client(0).await.get("key", None).await.unwrap().count(), 1);
    });
}
