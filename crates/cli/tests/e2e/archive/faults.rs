//! An archive whose destination rejects some requests but not others.

use std::{fs, process::Command};

use super::{assert_fails, run_all, s3::S3, until_archived};
use crate::servers::{Servers, run, shared, until};

/// Returns a stopped server that has uploaded several snapshots, and then a change.
async fn stopped_with_snapshots() -> (Servers, S3) {
    let mut servers = Servers::unstarted_with(1);
    let s3 = S3::start_for(&mut servers);
    servers.set_flag("--archive-interval=100ms");
    servers.set_flag("--archive-snapshot-interval=200ms");
    servers.start_all().await;
    until("three snapshots", async || (3 <= s3.names("snapshots").len()).then_some(())).await;
    run_all(&servers, "put a 1");
    until_archived(&servers).await;
    servers.stop(0).await;
    (servers, s3)
}

async fn until_deleted(s3: &S3, name: &str) {
    until("the deletion", async || (!s3.bucket().objects.contains_key(name)).then_some(())).await;
}

#[test]
fn a_new_leader_applies_retention_to_a_full_destination() {
    let _shared = shared();
    run(async {
        let (mut servers, s3) = stopped_with_snapshots().await;
        let oldest = s3.names("parts").remove(0);
        s3.bucket().is_full = true;
        servers.set_flag("--archive-retention=1ms");
        servers.start_all().await;
        until_deleted(&s3, &oldest).await;
        s3.bucket().is_full = false;
        run_all(&servers, "put a 2");
        until_archived(&servers).await;
        run_all(&servers, "archive verify");
    });
}

#[test]
fn unreadable_snapshots_do_not_stop_retention() {
    let _shared = shared();
    run(async {
        let (mut servers, s3) = stopped_with_snapshots().await;
        let (parts, oldest) = (s3.names("parts"), s3.names("snapshots").remove(0));
        s3.bucket().unreadable.extend(parts.into_iter().chain([oldest.clone()]));
        servers.set_flag("--archive-retention=1ms");
        servers.start_all().await;
        until_deleted(&s3, &oldest).await;
    });
}

#[test]
fn an_unreadable_object_fails_only_the_restores_that_need_it() {
    let _shared = shared();
    run(async {
        let (servers, s3) = stopped_with_snapshots().await;
        let (parts, oldest) = (s3.names("parts"), s3.names("snapshots").remove(0));
        s3.bucket().unreadable.extend(parts.into_iter().skip(2).chain([oldest]));
        assert!(servers.command("archive export out").unwrap().contains("revision 2 ("));
        assert_fails(&servers, "archive verify", &["unusable"]);

        let last = s3.names("changes").pop().unwrap();
        s3.bucket().unreadable.insert(last);
        assert_fails(&servers, "archive export out", &["cannot be read", "403", "nearest"]);
    });
}

#[test]
fn objects_that_expire_during_a_verification_are_not_reported() {
    let _shared = shared();
    run(async {
        let (servers, s3) = stopped_with_snapshots().await;
        let oldest = ["snapshots", "parts"].map(|dir| s3.names(dir).remove(0));
        s3.bucket().expiring.extend(oldest);
        run_all(&servers, "archive verify");
        assert!(s3.bucket().expiring.is_empty());
    });
}

#[test]
fn a_copy_of_the_cluster_neither_deletes_nor_trusts_the_timeline_of_the_original() {
    let _shared = shared();
    run(async {
        let (mut servers, s3) = stopped_with_snapshots().await;
        // No upload may be in flight when the copy is made.
        servers.set_flag("--archive-snapshot-interval=1h");
        servers.start_all().await;
        run_all(&servers, "put b 1");
        until_archived(&servers).await;
        servers.stop(0).await;
        let (data, copy) = (servers.data_dir(0), servers.dir.path().join("copy"));
        assert!(Command::new("cp").arg("-a").args([&data, &copy]).status().unwrap().success());
        servers.start_all().await;
        run_all(&servers, "put a original; del a");
        until_archived(&servers).await;
        servers.stop(0).await;
        fs::remove_dir_all(&data).unwrap();
        fs::rename(copy, data).unwrap();

        // Without an upload, the copy does not find out that it is one.
        let (snapshots, listings) = (s3.names("snapshots"), s3.bucket().listings);
        s3.bucket().is_full = true;
        servers.set_flag("--archive-retention=1ms");
        servers.set_flag("--archive-snapshot-interval=200ms");
        servers.start_all().await;
        until("a second cleanup", async || (listings + 3 < s3.bucket().listings).then_some(()))
            .await;
        assert_eq!(s3.names("snapshots"), snapshots);
        run_all(&servers, "put a copy; del a; compact 5");
        assert_fails(&servers, "undo a --revision 5", &["another cluster"]);
    });
}

#[test]
fn undo_fails_if_it_cannot_download_a_later_deletion() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted_with(1);
        let s3 = S3::start_for(&mut servers);
        servers.set_flag("--archive-interval=100ms");
        servers.start_all().await;
        for commands in ["get a", "put a 1; del a", "put a 2; del a"] {
            run_all(&servers, commands);
            until_archived(&servers).await;
        }
        s3.bucket().is_full = true;
        let last = s3.names("changes").pop().unwrap();
        s3.bucket().unreadable.insert(last);
        run_all(&servers, "put b 1; compact 6");
        assert_fails(&servers, "undo a --revision 3", &["cannot be read"]);
    });
}

#[test]
fn an_unreadable_object_of_another_timeline_does_not_stop_a_new_cluster() {
    let _shared = shared();
    run(async {
        let (mut servers, s3) = stopped_with_snapshots().await;
        let mut segments = s3.names("changes");
        segments.remove(segments.len() - 2);
        s3.bucket().unreadable.extend(segments);
        fs::remove_dir_all(servers.data_dir(0)).unwrap();
        let before = s3.names("snapshots").len();
        servers.start_all().await;
        until("a snapshot", async || (before < s3.names("snapshots").len()).then_some(())).await;
    });
}
