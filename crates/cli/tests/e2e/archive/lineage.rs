//! Revisions and timelines across restores and rebuilds.

use std::fs;

use etcd_client::WatchOptions;

use super::{
    archiving_cluster, archiving_server, assert_fails, for_all_of, json, restored, run_all, state,
    timelines, until_archived,
};
use crate::{
    released::unpack,
    servers::{Servers, run, shared, until},
};

/// Replaces the data of the only server, and returns the output of the restore.
async fn restore_in_place(servers: &mut Servers, command: &str) -> String {
    servers.kill(0);
    fs::remove_dir_all(servers.data_dir(0)).unwrap();
    let output = servers.transcript(&for_all_of(servers, command));
    servers.start_all().await;
    output
}

fn rebuild(servers: &Servers, flags: &str) -> String {
    let dir = servers.data_dir(0);
    servers
        .transcript(&format!("rebuild --data-dir '{}' --i-accept-data-loss {flags}", dir.display()))
}

#[test]
fn a_second_restore_continues_above_the_first() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_server(&[]).await;
        run_all(&servers, "put a 1");
        let first = until_archived(&servers).await;
        let command = format!("archive restore --timeline {first}");
        let mut names = Vec::new();
        for expected in [1_000_000_002, 2_000_000_002] {
            restore_in_place(&mut servers, &command).await;
            assert_eq!(state(&servers, "").0, expected);
            run_all(&servers, "put b 1");
            names.push(until_archived(&servers).await);
        }
        let list =
            json(&servers, &format!("archive list --json --details --timeline {}", names[1]))
                .unwrap();
        assert_eq!((&list[0]["parent"], &list[0]["keys"]), (&first.clone().into(), &2.into()));
        let details = servers.command("archive list --details").unwrap();
        assert!(
            details.contains(&format!("origin: restore of {first} at revision 2\n")),
            "{details}"
        );
        assert_eq!(
            servers.command("archive list").unwrap().lines().count(),
            6,
            "as in the last release"
        );

        run_all(&servers, &format!("archive export old.db --timeline {first}"));
        assert!(
            servers.transcript("snapshot restore old.db").contains("reaches revision 2000000003")
        );
        let output = restore_in_place(&mut servers, &format!("{command} --bump-revision 5")).await;
        assert!(output.contains("reuses revisions up to 2000000003"), "{output}");
        assert_eq!(state(&servers, "").0, 7);
        until_archived(&servers).await;

        let delete = |name: &str| format!("archive delete --timeline {name}");
        assert_fails(&servers, &delete(&names[1]), &["has reached its revision"]);
        assert_fails(&servers, &delete(&first), &["last two minutes"]);
        assert_fails(&servers, "archive delete", &["--timeline"]);
        run_all(&servers, &(delete(&first) + " --force; archive verify"));
        assert_eq!(timelines(&servers).len(), 3);
    });
}

#[test]
fn a_rebuild_from_a_stale_member_continues_above_the_lost_revisions() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_cluster(3, &[]);
        servers.set_env(0, "KONTIKI_AUDIT_LOG", format!("{}/audit", servers.dir.path().display()));
        servers.start_all().await;
        // A member that stops before the first upload cannot name the timeline that it continues.
        until_archived(&servers).await;
        servers.client(0).await.put("a", "1", None).await.unwrap();
        servers.stop(0).await;
        let mut client = servers.client(servers.leader().await).await;
        for _ in 0..30 {
            client.put("lost", "1", None).await.unwrap();
        }
        until_archived(&servers).await;
        (1..3).for_each(|index| servers.kill(index));

        fs::write(servers.dir.path().join("key"), "k".repeat(64)).unwrap();
        assert!(
            rebuild(&servers, "--bump-revision 0 --archive-key-file key").contains("is unreadable")
        );
        let output = rebuild(&servers, "--bump-revision 0");
        assert!(
            output.contains("the archive is newer") && output.contains("are reused"),
            "{output}"
        );
        rebuild(&servers, "");
        (1..3).for_each(|index| servers.mark_removed(index));
        servers.start(0);
        servers.until_ready(0).await;
        let mut client = servers.client(0).await;
        let put = client.put("b", "1", None).await.unwrap();
        assert_eq!(put.header().unwrap().revision(), 1_000_000_003);
        let options = WatchOptions::new().with_start_revision(33);
        let mut watch = client.watch("lost", Some(options)).await.unwrap();
        watch.message().await.unwrap();
        assert_eq!(watch.message().await.unwrap().unwrap().compact_revision(), 1_000_000_002);

        let new = servers.make_joiner();
        servers.add_member(new).await;
        servers.until_ready(new).await;
        let got = servers.client(new).await.get("b", None).await.unwrap();
        assert_eq!(got.kvs()[0].mod_revision(), 1_000_000_003);
        until_archived(&servers).await;
        let details = servers.command("archive list --details").unwrap();
        assert!(details.contains("origin: rebuild of "), "{details}");
        servers.stop(0).await;
        let audit = fs::read_to_string(servers.dir.path().join("audit")).unwrap();
        assert_eq!(
            audit.matches(r#""event":"Rebuild","bump_revision":1000000000"#).count(),
            1,
            "{audit}"
        );
    });
}

#[test]
fn undo_keeps_the_deletions_of_later_timelines() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_server(&[]).await;
        run_all(&servers, "put p/again 1; put p/lost 1; put p/untouched 1; del p/a p/m");
        let first = until_archived(&servers).await;
        restore_in_place(&mut servers, "archive restore").await;
        until_archived(&servers).await;
        run_all(&servers, "put p/again 2; del p/again; del p/untouched");
        until_archived(&servers).await;
        servers.stop(0).await;
        rebuild(&servers, "--bump-revision");
        servers.start_all().await;
        until_archived(&servers).await;
        let output = servers.transcript(&format!("undo p/ --revision 5 --timeline {first}"));
        assert_eq!(servers.command("get p/ --prefix").unwrap(), "p/lost\n1\n", "{output}");
        assert!(!output.contains("Warning"), "{output}");
    });
}

#[test]
fn a_restore_warns_if_it_outgrows_the_source() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_server(&["--quota-backend-bytes=500000"]).await;
        for key in 0..10 {
            servers.client(0).await.put([key], vec![b'v'; 100_000], None).await.unwrap();
        }
        until_archived(&servers).await;
        servers.kill(0);
        let output = servers.transcript("archive restore --data-dir plain");
        assert!(
            output.contains("a quota of 500000 bytes") && output.contains("--compress-values"),
            "{output}"
        );
        let output = servers.transcript("archive restore --data-dir small --compress-values");
        assert!(!output.contains("Warning"), "{output}");
    });
}

#[test]
fn a_timeline_of_bf7de4f_is_continued_and_stays_restorable() {
    assert_timeline_is_continued(include_bytes!("../../released/bf7de4f-archive.tar.zst"));
}

#[test]
fn a_timeline_of_1cd2fe9_is_continued_and_stays_restorable() {
    assert_timeline_is_continued(include_bytes!("../../released/1cd2fe9-archive.tar.zst"));
}

#[test]
fn a_timeline_of_6f7399b_is_continued_and_stays_restorable() {
    assert_timeline_is_continued(include_bytes!("../../released/6f7399b-archive.tar.zst"));
}

#[test]
fn a_timeline_of_c922dd5_is_continued_and_stays_restorable() {
    assert_timeline_is_continued(include_bytes!("../../released/c922dd5-archive.tar.zst"));
}

/// The fixture has two data nodes, their witness, their encrypted archive, and in `old` and
/// `old-time` a point at which the keys below `lost/` existed.
fn assert_timeline_is_continued(fixture: &[u8]) {
    let _shared = shared();
    run(async {
        let mut servers = unpack(fixture);
        let path = |name: &str| servers.dir.path().join(name);
        let read = |name| fs::read_to_string(path(name)).unwrap();
        let (lost, old, old_time) = (read("seen-lost"), read("old"), read("old-time"));
        let (url, key) = (path("archive"), path("archive.key"));
        servers.set_flag("--archive-interval=100ms");
        servers.set_flag("--archive-retention=0");
        for index in 0..2 {
            servers.set_env(index, "KONTIKI_ARCHIVE_URL", url.display().to_string());
            servers.set_env(index, "KONTIKI_ARCHIVE_KEY_FILE", key.display().to_string());
            servers.start(index);
        }
        until("a write", async || servers.command("put lost/new 1 --user root:r").ok()).await;
        until_archived(&servers).await;
        assert_eq!(timelines(&servers).len(), 1);
        run_all(&servers, "archive verify");
        for (point, expected) in [
            (format!("--revision {old}"), &*lost),
            (format!("--time {old_time}"), &*lost),
            (String::new(), "lost/new\n1\n"),
        ] {
            let copy = restored(&servers, &format!("archive restore {point}")).await;
            assert_eq!(copy.command("get lost/ --prefix --user root:r").unwrap(), expected);
        }
    });
}
