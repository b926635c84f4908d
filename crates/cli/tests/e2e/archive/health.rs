//! Whether an archive that is reported as healthy can be restored.

use std::{fs, process::Command};

use super::{
    archiving_cluster, archiving_server, assert_fails, objects, run_all, s3::S3, timelines,
    until_archived,
};
use crate::{
    raw::{metric, try_metric},
    servers::{Servers, binary, directory, run, shared, until},
};

async fn until_counted(servers: &Servers, index: usize, name: &str) {
    until(name, async || (0 < metric(servers.endpoint(index), name)).then_some(())).await;
}

fn with_bucket(flags: &[&str]) -> (Servers, S3) {
    let mut servers = Servers::unstarted_with(1);
    let s3 = S3::start_for(&mut servers);
    ["--archive-interval=100ms"].iter().chain(flags).for_each(|flag| servers.set_flag(flag));
    (servers, s3)
}

#[test]
fn an_object_that_becomes_corrupt_is_replaced_by_a_snapshot() {
    let _shared = shared();
    for dir in ["changes", "parts"] {
        run(async {
            let servers = archiving_server(&[]).await;
            run_all(&servers, "archive snapshot; put a 1");
            until_archived(&servers).await;
            fs::write(objects(&servers, dir).pop().unwrap(), "damaged").unwrap();
            until_counted(&servers, 0, "kontiki_archive_damaged_objects_total").await;
            let has_three = async || (3 <= objects(&servers, "snapshots").len()).then_some(());
            until("a new snapshot", has_three).await;
            assert!(servers.command("archive export out").unwrap().contains("revision 2 ("));
        });
    }
}

#[test]
fn a_snapshot_can_be_requested_and_the_age_checked() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_cluster(3, &[]);
        servers.start_all().await;
        run_all(&servers, "put a 1");
        until_archived(&servers).await;
        let count = objects(&servers, "snapshots").len();
        let follower = servers.endpoint((servers.leader().await + 1) % 3);
        let output = servers.command(&format!("archive snapshot --endpoints {follower}")).unwrap();
        assert!(output.contains("verified up to revision 2"), "{output}");
        assert_eq!(objects(&servers, "snapshots").len(), count + 1);
        run_all(&servers, "archive verify --max-age 1m");
        (0..3).for_each(|index| servers.kill(index));
        assert_fails(&servers, "archive verify --max-age 1ms", &["older than --max-age"]);
    });
}

#[test]
fn a_snapshot_request_waits_for_the_first_upload() {
    let _shared = shared();
    run(async {
        let (mut servers, s3) = with_bucket(&[]);
        s3.bucket().is_full = true;
        servers.start_all().await;
        until_counted(&servers, 0, "kontiki_archive_failures_total").await;
        s3.bucket().is_full = false;
        run_all(&servers, "archive snapshot; archive verify");
    });
}

#[test]
fn a_request_during_another_snapshot_does_not_wait_for_the_interval() {
    let _shared = shared();
    run(async {
        let (mut servers, s3) = with_bucket(&["--archive-interval=1h"]);
        servers.start_all().await;
        until_archived(&servers).await;
        s3.bucket().is_full = true;
        assert_fails(&servers, "archive snapshot --timeout 1ms", &["not complete"]);
        until_counted(&servers, 0, "kontiki_archive_failures_total").await;
        s3.bucket().is_full = false;
        run_all(&servers, "archive snapshot --timeout 30s");
    });
}

#[test]
fn an_object_that_cannot_be_downloaded_is_replaced_by_a_snapshot() {
    let _shared = shared();
    run(async {
        let (mut servers, s3) = with_bucket(&[]);
        servers.start_all().await;
        until_archived(&servers).await;
        run_all(&servers, "archive snapshot");
        let parts = s3.names("parts");
        s3.bucket().unreadable.extend(parts);
        until_counted(&servers, 0, "kontiki_archive_damaged_objects_total").await;
        until("a new snapshot", async || servers.command("archive export out").ok()).await;
    });
}

#[test]
fn a_conflict_is_not_an_upload() {
    let _shared = shared();
    run(async {
        let (mut servers, s3) = with_bucket(&[]);
        s3.bucket().conflicts = Some("/parts/");
        servers.start_all().await;
        until_counted(&servers, 0, "kontiki_archive_failures_total").await;
        assert!(s3.names("snapshots").is_empty());
        s3.bucket().conflicts = None;
        until_archived(&servers).await;
        run_all(&servers, "archive verify");
    });
}

#[test]
fn a_bucket_with_object_lock_and_foreign_names_works() {
    let _shared = shared();
    run(async {
        let (mut servers, s3) = with_bucket(&[]);
        servers.set_env(0, "KONTIKI_ARCHIVE_URL", "s3://b/p".to_owned());
        s3.bucket().needs_checksums = true;
        s3.bucket()
            .objects
            .extend(["p//backup.db", "p/../x", "p/"].map(|it| (it.to_owned(), Vec::new())));
        servers.start_all().await;
        let timeline = until_archived(&servers).await;
        s3.bucket().objects.insert(format!("p/{timeline}/changes//x"), Vec::new());
        run_all(&servers, "archive export out");
    });
}

#[test]
fn a_failing_retention_is_counted() {
    let _shared = shared();
    run(async {
        let (mut servers, s3) =
            with_bucket(&["--archive-snapshot-interval=200ms", "--archive-retention=1ms"]);
        s3.bucket().rejects_deletions = true;
        servers.start_all().await;
        until_counted(&servers, 0, "kontiki_archive_retention_failures_total").await;
    });
}

#[test]
fn names_of_other_locations_are_not_taken_for_directories() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_server(&[]).await;
        assert!(servers.log(0).contains("the archive is on the data disk"));
        servers.stop(0).await;
        for (url, advice) in
            [("arn:aws:s3:::b", "ARN"), ("host:/export", "mount"), ("~/backups", "shell")]
        {
            let dir = directory();
            let mut serve = Command::new(binary());
            let output =
                serve.current_dir(&dir).args(["preflight", "--archive-url", url]).output().unwrap();
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            assert!(!output.status.success() && text.contains(advice), "{url}: {text}");
            assert_fails(&servers, &format!("archive list --archive-url '{url}'"), &[advice]);
        }
        let dir = servers.dir.path();
        fs::create_dir(dir.join("host:")).unwrap();
        fs::rename(dir.join("archive"), dir.join("host:/export")).unwrap();
        run_all(&servers, "archive verify --archive-url host:/export");
        assert_fails(&servers, "archive list --archive-url az://", &["invalid bucket name"]);
    });
}

#[test]
fn a_follower_reports_that_it_cannot_take_over() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_cluster(3, &[]);
        servers.start_all().await;
        run_all(&servers, "put a 1");
        until_archived(&servers).await;
        let follower = (servers.leader().await + 1) % 3;
        servers.stop(follower).await;
        let own = servers.dir.path().join("unshared").display().to_string();
        servers.set_env(follower, "KONTIKI_ARCHIVE_URL", own);
        servers.start(follower);
        servers.until_ready(follower).await;
        until_counted(&servers, follower, "kontiki_archive_lacks_access").await;
    });
}

#[test]
fn a_restored_majority_uploads_and_its_last_member_can_follow() {
    let _shared = shared();
    run(async {
        let mut servers = archiving_cluster(3, &[]);
        servers.start_all().await;
        run_all(&servers, "put a 1");
        let timeline = until_archived(&servers).await;
        for index in 0..3 {
            servers.kill(index);
            fs::remove_dir_all(servers.data_dir(index)).unwrap();
        }
        let restore = |servers: &Servers, index| {
            let (name, url, dir) =
                (servers.name(index), servers.peer_url(index), servers.data_dir(index));
            servers.transcript(&format!(
                "archive restore --timeline {timeline} --name {name} --initial-advertise-peer-urls {url} {} --data-dir '{}'",
                servers.initial_cluster(0),
                dir.display()
            ))
        };
        for index in 0..2 {
            restore(&servers, index);
            servers.start(index);
        }
        until("a write", async || servers.command("put b 1").ok()).await;
        until("a new timeline", async || timelines(&servers).get(1)?.1.first().copied()).await;
        assert!(restore(&servers, 2).contains("at revision 1000000002 "));
        servers.start(2);
        servers.until_ready(2).await;
    });
}

#[test]
fn an_archive_in_a_directory_bucket_can_be_restored() {
    let _shared = shared();
    for url in ["s3://b", "s3://b/production"] {
        run(async {
            let (mut servers, s3) = with_bucket(&[]);
            servers.set_env(0, "KONTIKI_ARCHIVE_URL", url.to_owned());
            s3.bucket().listing_failure =
                Some(|prefix| (!prefix.is_empty() && !prefix.ends_with('/')).then_some(400));
            servers.start_all().await;
            run_all(&servers, "put a 1; archive snapshot");
            assert!(servers.command("archive export out").unwrap().contains("revision 2 ("));
        });
    }
}

#[test]
fn an_archive_is_not_verified_until_a_restore_can_find_it() {
    let _shared = shared();
    run(async {
        let (mut servers, s3) = with_bucket(&[]);
        // Uploads do not need this listing.
        s3.bucket().listing_failure = Some(|prefix| prefix.contains("/parts").then_some(403));
        servers.start_all().await;
        until("a snapshot", async || s3.names("snapshots").pop()).await;
        let age = || try_metric::<f64>(servers.endpoint(0), "kontiki_archive_verified_age_seconds");
        until("the verified point is old", async || (3.0 <= age()?).then_some(())).await;
        s3.bucket().listing_failure = None;
        until("the verification resumes", async || (age()? < 3.0).then_some(())).await;
    });
}

#[test]
fn only_the_variables_that_a_bucket_uses_are_checked() {
    let _shared = shared();
    for (url, endpoint, token) in [
        ("az://b", "AZURE_STORAGE_ENDPOINT", "AZURE_STORAGE_TOKEN"),
        ("gs://b", "GOOGLE_BASE_URL", "GOOGLE_BEARER_TOKEN"),
    ] {
        run(async {
            let (mut servers, s3) = with_bucket(&[]);
            for (name, value) in [
                ("KONTIKI_ARCHIVE_URL", url),
                (endpoint, &s3.url),
                (token, "token"),
                ("AZURE_STORAGE_ACCOUNT_NAME", "account"),
                ("AZURE_SUBSCRIPTION_NAME", "Pay As You Go"),
                ("GOOGLE_API_USE_MTLS_ENDPOINT", "never"),
            ] {
                servers.set_env(0, name, value.to_owned());
            }
            servers.start_all().await;
            run_all(&servers, "put a 1");
            servers.set_env(0, token, "token\n".to_owned());
            assert_fails(&servers, "archive list", &[token, "is invalid"]);
        });
    }
}
