//! Continuous backup and point-in-time restore.

#[cfg(feature = "slow-tests")]
mod azurite;
#[cfg(feature = "slow-tests")]
mod chaos;
mod faults;
mod health;
mod lineage;
mod s3;
mod times;

use std::{fs, os::unix::fs::symlink, path::PathBuf, process::Command, time::SystemTime};

use serde_json::Value;

use crate::{
    raw::metric,
    servers::{Servers, run, shared, until},
};

/// Returns unstarted servers that share the directory `archive`.
fn archiving_cluster(count: usize, flags: &[&str]) -> Servers {
    let mut servers = Servers::unstarted_with(count);
    let url = servers.dir.path().join("archive").display().to_string();
    (0..count).for_each(|index| servers.set_env(index, "KONTIKI_ARCHIVE_URL", url.clone()));
    ["--archive-interval=100ms"].iter().chain(flags).for_each(|flag| servers.set_flag(flag));
    servers
}

/// The current time, for `--time`.
fn now() -> String {
    chrono::DateTime::<chrono::Utc>::from(SystemTime::now()).to_rfc3339()
}

/// Starts one server that uploads to the encrypted directory `archive`.
pub(crate) async fn archiving_server(flags: &[&str]) -> Servers {
    let mut servers = Servers::unstarted_with(1);
    fs::write(servers.dir.path().join("key"), "0123456789abcdef".repeat(4)).unwrap();
    set_archiving(&mut servers, true);
    ["--archive-interval=100ms", "--bcrypt-cost=4"]
        .iter()
        .chain(flags)
        .for_each(|flag| servers.set_flag(flag));
    servers.start_all().await;
    until_archived(&servers).await;
    servers
}

/// Enables or disables the archive for the next start, and for commands.
pub(crate) fn set_archiving(servers: &mut Servers, is_enabled: bool) {
    for (name, file) in [("KONTIKI_ARCHIVE_URL", "archive"), ("KONTIKI_ARCHIVE_KEY_FILE", "key")] {
        let path = servers.dir.path().join(file).display().to_string();
        servers.set_env(0, name, if is_enabled { path } else { String::new() });
    }
}

pub(crate) fn run_all(servers: &Servers, commands: &str) {
    commands.split(';').for_each(|line| drop(servers.command(line).unwrap()));
}

fn json(servers: &Servers, line: &str) -> Option<Value> {
    serde_json::from_str(&servers.command(line).ok()?).ok()
}

/// The revision and all keys with their metadata.
fn state(servers: &Servers, flags: &str) -> (i64, Value) {
    let response = json(servers, &format!("get '' --prefix -w json {flags}")).unwrap();
    (response["header"]["revision"].as_i64().unwrap(), response["kvs"].clone())
}

/// The name of each timeline, with the first and last revisions of its ranges.
fn timelines(servers: &Servers) -> Vec<(String, Vec<[i64; 2]>)> {
    let items = |list: &Value| list.as_array().cloned().unwrap_or_default().into_iter();
    let bounds =
        |range: Value| ["first", "last"].map(|end| range[end]["revision"].as_i64().unwrap());
    items(&json(servers, "archive list --json").unwrap_or_default())
        .map(|it| {
            (
                it["timeline"].as_str().unwrap().to_owned(),
                items(&it["ranges"]).map(bounds).collect(),
            )
        })
        .collect()
}

/// Waits until a timeline ends at the current revision, and returns its name.
pub(crate) async fn until_archived(servers: &Servers) -> String {
    let revision_of =
        |index| metric(servers.endpoint(index), "etcd_debugging_mvcc_current_revision");
    let revision = servers.running().into_iter().map(revision_of).max().unwrap().cast_signed();
    let find = async || {
        timelines(servers)
            .into_iter()
            .find(|(_, ranges)| ranges.last().is_some_and(|it| it[1] == revision))
    };
    until("the archive has caught up", find).await.0
}

/// Runs a restore command, and starts a server without an archive on the result.
async fn restored(source: &Servers, command: &str) -> Servers {
    let mut servers = Servers::unstarted_with(1);
    restore_into(source, &servers, command);
    servers.start(0);
    until("the server is ready", async || servers.log(0).find("ready to serve")).await;
    servers
}

fn restore_into(source: &Servers, target: &Servers, command: &str) {
    source.command(&for_all_of(target, command)).unwrap();
}

/// Completes a restore command, so that it restores every member of `target`.
fn for_all_of(target: &Servers, command: &str) -> String {
    format!(
        "{command} --all {} --data-dir '{}'",
        target.initial_cluster(0),
        target.dir.path().display()
    )
}

fn objects(servers: &Servers, dir: &str) -> Vec<PathBuf> {
    let dir = servers.dir.path().join("archive").join(&timelines(servers)[0].0).join(dir);
    let mut paths: Vec<_> = fs::read_dir(dir).unwrap().map(|it| it.unwrap().path()).collect();
    // An upload in flight has a temporary file, whose name ends in `#` and a number.
    paths.retain(|path| !path.file_name().unwrap().to_str().unwrap().contains('#'));
    paths.sort();
    paths
}

#[track_caller]
pub(crate) fn assert_fails(servers: &Servers, line: &str, expected: &[&str]) {
    let error = servers.command(line).unwrap_err();
    assert!(expected.iter().all(|text| error.contains(text)), "{line}: {error}");
}

#[test]
fn a_revision_a_time_and_the_latest_state_are_restored_with_leases_and_users() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_server(&[]).await;
        let lease = servers.client(0).await.lease_grant(600, None).await.unwrap().id();
        run_all(
            &servers,
            &format!(
                "put a 1; put a 2; put b {} --lease {lease:x}; user add ann:a",
                "x".repeat(5000)
            ),
        );
        run_all(&servers, "put c 3");
        until_archived(&servers).await;
        let (before, time) = (state(&servers, ""), now());
        run_all(
            &servers,
            &format!(
                "del a; lease revoke {lease:x}; user delete ann; compact 7; user add root:r; auth enable"
            ),
        );
        let after = state(&servers, "--user root:r");
        run_all(&servers, "put d 4 --user root:r; del d --user root:r");
        until_archived(&servers).await;
        servers.kill(0);

        run_all(
            &servers,
            "archive verify; archive export old.db --revision 5; snapshot status old.db",
        );
        for command in [
            "archive restore --revision 5",
            &format!("archive restore --time {time}"),
            "snapshot restore old.db",
        ] {
            let copy = restored(&servers, command).await;
            assert_eq!(state(&copy, ""), (1_000_000_005, before.1.clone()), "{command}");
            assert_eq!(copy.command("user list").unwrap(), "ann\n");
            assert_eq!(
                copy.client(0).await.lease_time_to_live(lease, None).await.unwrap().granted_ttl(),
                600
            );
        }
        let latest = restored(&servers, "archive restore").await;
        assert_eq!(state(&latest, "--user root:r").1, after.1);
        assert_fails(&latest, "get a", &["user name is empty"]);
        assert_eq!(latest.command("lease list --user root:r").unwrap(), "found 0 leases\n");
    });
}

#[test]
fn an_unusable_object_names_the_nearest_point_and_restores_nothing() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_server(&[]).await;
        run_all(&servers, "put a 1");
        until_archived(&servers).await;
        // Some segments have no writes, so a position from the end determines no revision.
        let after_revision_2 = objects(&servers, "changes").len();
        for _ in 3..=5 {
            run_all(&servers, "put a 1");
            until_archived(&servers).await;
        }
        servers.kill(0);
        let changes = objects(&servers, "changes");
        let (path, other) = (&changes[after_revision_2], fs::read(&changes[1]).unwrap());
        let intact = fs::read(path).unwrap();
        let mut altered = intact.clone();
        altered[50] ^= 1;
        for content in [Some(&intact[..60]), Some(&altered), Some(&other), Some(&[]), None] {
            content.map_or_else(|| fs::remove_file(path), |it| fs::write(path, it)).unwrap();
            let name = path.file_name().unwrap().to_str().unwrap();
            for command in ["archive restore --data-dir out", "archive export out"] {
                assert_fails(
                    &servers,
                    command,
                    &[name, "the nearest restorable point is revision 2 ("],
                );
            }
            assert!(["out", "out.part"].iter().all(|it| !servers.dir.path().join(it).exists()));
            assert_fails(&servers, "archive verify", &["unusable"]);
            run_all(&servers, "archive export nearest --revision 2");
        }
        fs::write(path, intact).unwrap();
        fs::write(servers.dir.path().join("wrong"), "w".repeat(64)).unwrap();
        assert_fails(&servers, "archive export out --archive-key-file wrong", &["another key"]);
        assert_fails(
            &servers,
            "archive export out --archive-key-file=",
            &["needs --archive-key-file"],
        );
        assert_fails(&servers, "archive export out --revision 9", &["point is revision 5 ("]);
        assert_fails(&servers, "archive list --archive-url s3:/b", &["s3://BUCKET"]);
        assert_fails(
            &servers,
            "archive export out --time 2001-01-01T00:00:00Z",
            &["point is revision 1 ("],
        );
    });
}

#[test]
fn compaction_during_an_outage_causes_a_gap_only_if_the_history_is_lost() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_server(&[]).await;
        let dir = servers.dir.path().to_owned();
        // The destination is unusable while it is a link to a file.
        let link_to = |target| {
            symlink(target, dir.join("link")).unwrap();
            fs::rename(dir.join("link"), dir.join("archive")).unwrap();
        };
        servers.stop(0).await;
        fs::rename(dir.join("archive"), dir.join("real")).unwrap();
        link_to("real");
        servers.start_all().await;
        for (revision, restarts) in [(5, false), (9, true)] {
            link_to("key");
            run_all(
                &servers,
                &format!("put a 1; put a 2; put a 3; put a 4; compact {revision} --physical"),
            );
            if restarts {
                servers.stop(0).await;
            }
            link_to("real");
            if restarts {
                servers.start_all().await;
            }
            until_archived(&servers).await;
        }
        assert_eq!(timelines(&servers)[0].1, [[1, 5], [9, 9]]);
        assert_eq!(metric(servers.endpoint(0), "kontiki_archive_gaps_total"), 1);
        assert_fails(
            &servers,
            "archive export out --revision 7",
            &["are revision 5 (", "and revision 9 ("],
        );
    });
}

#[test]
fn a_rewrite_before_the_upload_does_not_move_an_auth_change() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_server(&["--archive-interval=1h"]).await;
        run_all(&servers, "put a 1; user add ann:a");
        for _ in 0..50 {
            servers.client(0).await.put("a", "2", None).await.unwrap();
        }
        run_all(&servers, "user delete ann; defrag");
        servers.stop(0).await;
        servers.start_all().await;
        until_archived(&servers).await;
        assert_eq!(
            restored(&servers, "archive restore --revision 9").await.command("user list").unwrap(),
            "ann\n"
        );
    });
}

#[test]
fn nothing_is_uploaded_to_an_empty_mount_point_or_without_the_key() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_server(&[]).await;
        servers.stop(0).await;
        servers.set_env(0, "KONTIKI_ARCHIVE_KEY_FILE", String::new());
        servers.start_all().await;
        until("the warning", async || servers.log(0).find("cannot update the archive")).await;
        assert_fails(&servers, "archive list", &["no timeline is usable"]);

        let servers = archiving_server(&[]).await;
        run_all(&servers, "put a 1");
        until_archived(&servers).await;
        let [mounted, away] = ["archive", "away"].map(|name| servers.dir.path().join(name));
        fs::rename(&mounted, &away).unwrap();
        run_all(&servers, "put a 2");
        until("the warning", async || servers.log(0).find("cannot update the archive")).await;
        fs::rename(away, mounted).unwrap();
        until_archived(&servers).await;
    });
}

#[test]
fn a_restored_cluster_without_the_key_uploads_nothing() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_server(&[]).await;
        servers.kill(0);
        fs::remove_dir_all(servers.data_dir(0)).unwrap();
        restore_into(&servers, &servers, "archive restore");
        servers.set_env(0, "KONTIKI_ARCHIVE_KEY_FILE", String::new());
        servers.start_all().await;
        until("the warning", async || servers.log(0).find("needs --archive-key-file")).await;
        assert_fails(&servers, "archive list", &["no timeline is usable"]);
    });
}

#[test]
fn the_key_is_required_even_if_a_plaintext_timeline_has_the_latest_name() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_server(&[]).await;
        servers.kill(0);
        fs::remove_dir_all(servers.data_dir(0)).unwrap();

        let mut plain = archiving_cluster(1, &[]);
        crate::shim::WallClock::of(&mut plain, 0).set(3600);
        plain.start_all().await;
        let name = until_archived(&plain).await;
        plain.kill(0);
        let path_at = |owner: &Servers| owner.dir.path().join("archive").join(&name);
        fs::rename(path_at(&plain), path_at(&servers)).unwrap();

        servers.set_env(0, "KONTIKI_ARCHIVE_KEY_FILE", String::new());
        servers.start_all().await;
        until("the warning", async || servers.log(0).find("needs --archive-key-file")).await;
        assert_eq!(timelines(&servers).len(), 2);
    });
}

#[test]
fn a_copied_or_restored_cluster_starts_its_own_timeline() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_server(&[]).await;
        servers.stop(0).await;
        let (data, copy) = (servers.data_dir(0), servers.dir.path().join("copy"));
        assert!(Command::new("cp").arg("-a").args([&data, &copy]).status().unwrap().success());
        let mut expected = Vec::new();
        for writes in ["put original 1", "put copy 1; put copy 2", "put restored 1"] {
            servers.start_all().await;
            run_all(&servers, writes);
            expected.push((until_archived(&servers).await, state(&servers, "").1));
            servers.kill(0);
            fs::remove_dir_all(&data).unwrap();
            if fs::rename(&copy, &data).is_err() {
                assert_fails(&servers, "archive export out", &["--timeline", &expected[0].0]);
                restore_into(
                    &servers,
                    &servers,
                    &format!("archive restore --timeline {}", expected[0].0),
                );
            }
        }
        assert_eq!(timelines(&servers).len(), 3);
        for (timeline, keys) in expected {
            assert_eq!(
                state(
                    &restored(&servers, &format!("archive restore --timeline {timeline}")).await,
                    ""
                )
                .1,
                keys
            );
        }
    });
}

#[test]
fn retention_deletes_old_objects_and_an_earlier_snapshot_replaces_a_damaged_one() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_server(&["--archive-snapshot-interval=300ms"]).await;
        let first = objects(&servers, "parts").remove(0);
        run_all(&servers, "put a 1");
        until_archived(&servers).await;
        until("another snapshot", async || {
            (2 < objects(&servers, "snapshots").len()).then_some(())
        })
        .await;
        let keys = state(&servers, "").1;
        servers.kill(0);
        objects(&servers, "parts")[1..].iter().for_each(|path| fs::write(path, "").unwrap());
        assert_eq!(state(&restored(&servers, "archive restore").await, "").1, keys);

        servers.set_flag("--archive-retention=1ms");
        servers.set_flag("--archive-snapshot-interval=1h");
        servers.start_all().await;
        until("the check", async || servers.log(0).find("keeping the earlier ones")).await;
        servers.stop(0).await;
        run_all(&servers, "archive export out");

        servers.set_flag("--archive-snapshot-interval=300ms");
        servers.start_all().await;
        until("the deletion", async || {
            servers.command("archive verify").ok().filter(|_| !first.exists())
        })
        .await;
        servers.kill(0);
        assert_eq!(timelines(&servers)[0].1, [[2, 2]]);
    });
}

#[test]
fn a_backup_with_history_restores_an_earlier_revision() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted_with(1);
        servers.start_all().await;
        run_all(
            &servers,
            "put a 1; put a 2; put b 1; put b 2; del a; compact 4; snapshot save all.db --history; snapshot save last.db",
        );
        for revision in 4..=6 {
            let copy =
                restored(&servers, &format!("snapshot restore all.db --revision {revision}")).await;
            assert_eq!(state(&copy, "").1, state(&servers, &format!("--rev {revision}")).1);
        }
        assert_fails(&servers, "snapshot restore all.db --revision 3", &["revisions 4 to 6"]);
        assert_fails(&servers, "snapshot restore last.db --revision 5", &["revisions 6 to 6"]);
    });
}

/// The fixture has a plain and an encrypted archive, the key, and the keys at each revision.
#[test]
fn archives_of_format_1_are_restored() {
    let _shared = shared();
    run(async {
        let source = crate::released::unpack(include_bytes!("../../released/archive-1.tar.zst"));
        for (archive, revision) in [("plain", 4), ("encrypted --archive-key-file key", 7)] {
            let copy = restored(
                &source,
                &format!("archive restore --archive-url {archive} --revision {revision}"),
            )
            .await;
            let expected = fs::read(source.dir.path().join(format!("{revision}.json"))).unwrap();
            assert_eq!(state(&copy, "").1, serde_json::from_slice::<Value>(&expected).unwrap());
            assert_eq!(copy.command("user list").unwrap(), "ann\n");
        }
    });
}

#[test]
fn an_archive_of_the_last_release_is_restored_by_time() {
    let _shared = shared();
    run(async {
        let mut servers =
            crate::released::unpack(include_bytes!("../../released/archive-1.tar.zst"));
        let list = json(&servers, "archive list --archive-url plain --json --details").unwrap();
        assert_eq!((&list[0]["origin"], &list[0]["keys"]), (&Value::Null, &Value::Null));
        let last = &list[0]["ranges"][0]["last"];
        let export = format!("archive export out --archive-url plain --time {}", last["time"]);
        assert!(
            servers.command(&export).unwrap().contains(&format!("revision {} (", last["revision"]))
        );
        servers.set_env(0, "KONTIKI_ARCHIVE_URL", "plain".to_owned());
        assert_fails(&servers, "archive verify --max-age 1h", &["older than --max-age"]);
    });
}
