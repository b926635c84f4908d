//! Restores by time, with wrong clocks and outages.

use std::{
    fs,
    time::{Duration, SystemTime},
};

use tokio::time::sleep;

use super::{
    archiving_cluster, assert_fails, now, objects, restore_into, run_all, s3::S3, timelines,
    until_archived,
};
use crate::{
    servers::{Servers, run, shared, until},
    shim::WallClock,
};

const DAY: i64 = 86_400;

/// Starts a cluster whose leader has a clock that can be set.
async fn cluster_with_clock(count: usize) -> (Servers, WallClock) {
    let mut servers =
        archiving_cluster(count, &["--archive-snapshot-interval=500ms", "--keep-slow-leader"]);
    let clock = WallClock::of(&mut servers, count - 1);
    servers.start_all().await;
    let command = format!("move-leader {}", servers.name(count - 1));
    until("the transfer", async || servers.command(&command).ok()).await;
    until_archived(&servers).await;
    (servers, clock)
}

async fn until_two_more_snapshots(servers: &Servers) {
    let last = objects(servers, "snapshots").pop();
    let count =
        || objects(servers, "snapshots").into_iter().filter(|it| Some(it) > last.as_ref()).count();
    until("two snapshots", async || (2 <= count()).then_some(())).await;
}

/// Returns a time that is clearly after the previous write, and before the next one.
async fn between_writes() -> String {
    sleep(Duration::from_millis(250)).await;
    let time = now();
    sleep(Duration::from_millis(50)).await;
    time
}

#[track_caller]
fn assert_revision_at(servers: &Servers, time: &str, revision: i64) {
    let output = servers.transcript(&format!("archive export out --time '{time}'"));
    assert!(output.contains(&format!("Exported revision {revision} (")), "{time}: {output}");
}

#[test]
fn a_clock_that_is_far_ahead_deletes_nothing() {
    let _shared = shared();
    for count in [1, 3] {
        run(async {
            let (servers, clock) = cluster_with_clock(count).await;
            run_all(&servers, "put a 1; put a 2");
            until_two_more_snapshots(&servers).await;
            clock.set(365 * DAY);
            until_two_more_snapshots(&servers).await;
            clock.set(0);
            run_all(&servers, "archive export out --revision 2");
            assert!(servers.log(count - 1).contains("clock has jumped"));
        });
    }
}

#[test]
fn a_clock_that_was_behind_does_not_change_what_a_time_selects() {
    let _shared = shared();
    for count in [1, 3] {
        run(async {
            let (servers, clock) = cluster_with_clock(count).await;
            run_all(&servers, "put a 1");
            let before = between_writes().await;
            run_all(&servers, "del a");
            clock.set(-30 * DAY);
            run_all(&servers, "put b 1");
            let during = between_writes().await;
            until_two_more_snapshots(&servers).await;
            clock.set(0);
            run_all(&servers, "put b 2");
            let after = between_writes().await;
            run_all(&servers, "put b 3");
            until_archived(&servers).await;
            assert_revision_at(&servers, &before, 2);
            assert_revision_at(&servers, &after, 5);
            if 1 < count {
                assert_revision_at(&servers, &during, 4);
            }
        });
    }
}

#[test]
fn the_times_of_an_outage_survive_a_crash_and_a_rewrite() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted_with(1);
        let s3 = S3::start_for(&mut servers);
        servers.set_flag("--archive-interval=100ms");
        servers.start_all().await;
        until_archived(&servers).await;
        s3.bucket().is_full = true;
        run_all(&servers, "put a 1");
        sleep(Duration::from_secs(1)).await; // the resolution of the replicated times
        run_all(&servers, "put a 2; put a 3");
        sleep(Duration::from_secs(3)).await; // their times must be committed before the crash
        let time = now();
        run_all(&servers, "del a; defrag");
        servers.kill(0);
        servers.start_all().await;
        s3.bucket().is_full = false;
        until_archived(&servers).await;
        assert_revision_at(&servers, &time, 4);
    });
}

#[test]
fn writes_of_unknown_time_need_a_choice() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_cluster(1, &[]);
        let clock = WallClock::of(&mut servers, 0);
        let url = servers.dir.path().join("archive").display().to_string();
        clock.set(-DAY);
        servers.start_all().await;
        until_archived(&servers).await;
        for (url, commands) in [("", "put a 1; put a 2"), (&url, "put b 1")] {
            servers.stop(0).await;
            clock.set(0);
            servers.set_env(0, "KONTIKI_ARCHIVE_URL", url.to_owned());
            servers.start_all().await;
            run_all(&servers, commands);
        }
        until_archived(&servers).await;
        assert_fails(
            &servers,
            "archive export out --time '1h ago'",
            &["--revision", "revision 1 (", "revision 3 ("],
        );
    });
}

#[test]
fn a_drill_beside_the_original_is_not_taken_for_its_successor() {
    let _shared = shared();
    run(async {
        let (mut original, mut drill) = (archiving_cluster(1, &[]), Servers::unstarted_with(1));
        original.start_all().await;
        until_archived(&original).await;
        restore_into(&original, &drill, "archive restore");
        drill.set_env(
            0,
            "KONTIKI_ARCHIVE_URL",
            original.dir.path().join("archive").display().to_string(),
        );
        drill.set_flag("--archive-interval=100ms");
        drill.start_all().await;
        until_archived(&drill).await;
        run_all(&original, "put a 1");
        until_archived(&original).await;
        original.kill(0);
        let time = now();
        run_all(&drill, "put b 1");
        until_archived(&drill).await;
        assert_fails(&drill, &format!("archive export out --time {time}"), &["--timeline"]);
        assert_fails(&drill, "archive verify --max-age 1h", &["--timeline"]);
    });
}

#[test]
fn a_time_after_a_start_on_an_empty_disk_needs_a_timeline() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_cluster(1, &[]);
        servers.start_all().await;
        run_all(&servers, "put a 1; put a 2; put a 3");
        let old = until_archived(&servers).await;
        servers.kill(0);
        fs::remove_dir_all(servers.data_dir(0)).unwrap();
        servers.start_all().await;
        until_archived(&servers).await;
        let time = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs_f64();
        run_all(&servers, "put b 1");
        let new = until_archived(&servers).await;
        assert_eq!(timelines(&servers).len(), 2);
        assert_fails(
            &servers,
            &format!("archive export out --time {time}"),
            &["--timeline", &old, &new],
        );
        run_all(&servers, &format!("archive export out --time {time} --timeline {new}"));
    });
}
