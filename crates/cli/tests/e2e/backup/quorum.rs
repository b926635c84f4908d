//! `snapshot save` saves every acknowledged write, or fails.

use std::{
    env, fs,
    os::unix::fs::symlink,
    path::Path,
    process::{Output, Stdio},
};

use kontiki_server::{
    BackupSummary,
    proto::{etcdserverpb::SnapshotResponse, kontikipb::SnapshotRequest},
};
use kontiki_test_support::{grpc::Connection, incompressible};
use tokio::process::Command;

use crate::servers::{Links, Servers, binary, run, shared, until};

const JOB: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/systemd/backup");

fn keys_in(file: &Path) -> u64 {
    BackupSummary::of(file).unwrap().total_keys
}

/// Runs a command without blocking this thread, which carries the traffic of the links.
async fn command(servers: &Servers, members: &[usize], line: &str) -> Output {
    let endpoints: Vec<String> = members.iter().map(|index| servers.endpoint(*index)).collect();
    let mut command = Command::new(binary());
    command.args(line.split(' ')).args(["--command-timeout=2s", "--endpoints"]);
    command.arg(endpoints.join(",")).current_dir(servers.dir.path()).stdin(Stdio::null());
    command.output().await.unwrap()
}

/// Returns a cluster with two keys. Its first member is partitioned, and has only one of them.
async fn with_stale_member() -> Servers {
    let links = Links::default();
    let servers = Servers::behind(&links).await;
    servers.client(0).await.put("a", "1", None).await.unwrap();
    for other in 1..3 {
        links.cut(0, other);
        links.cut(other, 0);
    }
    until("a write", async || {
        command(&servers, &[1], "put b 1").await.status.success().then_some(())
    })
    .await;
    servers
}

#[test]
fn a_stale_backup_is_saved_only_on_request() {
    let _shared = shared();
    run(async {
        let servers = with_stale_member().await;
        let path = |name: &str| servers.dir.path().join(name);
        fs::write(path("kept.db"), "earlier").unwrap();
        let (failed, streamed, other, preferred, stale, etcdctl) = tokio::join!(
            command(&servers, &[0], "snapshot save kept.db"),
            command(&servers, &[0], "snapshot save - --history"),
            command(&servers, &[0, 1, 2], "snapshot save other.db"),
            command(&servers, &[0, 1, 2], "snapshot save preferred.db --allow-stale"),
            command(&servers, &[0], "snapshot save stale.db --allow-stale"),
            command(&servers, &[0], "etcdctl snapshot save etcdctl.db"),
        );
        for output in [failed, streamed] {
            assert!(!output.status.success() && output.stdout.is_empty(), "{:?}", output.status);
            assert!(
                String::from_utf8_lossy(&output.stderr).contains("--allow-stale"),
                "{output:?}"
            );
        }
        assert_eq!(fs::read_to_string(path("kept.db")).unwrap(), "earlier");
        for (output, file, keys) in [
            (other, "other.db", 2),
            (preferred, "preferred.db", 2),
            (stale, "stale.db", 1),
            (etcdctl, "etcdctl.db", 1),
        ] {
            assert!(output.status.success(), "{file}: {output:?}");
            assert_eq!(keys_in(&path(file)), keys, "{file}");
            let warns = String::from_utf8_lossy(&output.stderr).contains("may lack recent writes");
            assert_eq!(warns, keys == 1, "{file}: {output:?}");
        }
    });
}

#[test]
fn the_backup_job_fails_without_a_quorum_and_keeps_its_backup() {
    let _shared = shared();
    run(async {
        let servers = with_stale_member().await;
        let [bin, backups] = ["bin", "backups"].map(|name| servers.dir.path().join(name));
        fs::create_dir(&bin).unwrap();
        fs::create_dir(&backups).unwrap();
        symlink(binary(), bin.join("kontiki")).unwrap();
        let job = async |member| {
            let mut job = Command::new("sh");
            job.arg(JOB).env("PATH", format!("{}:{}", bin.display(), env::var("PATH").unwrap()));
            job.env("STATE_DIRECTORY", &backups).env("BACKUP_KEEP", "1");
            job.env("KONTIKI_ENDPOINTS", servers.endpoint(member)).output().await.unwrap()
        };
        // A proxy may send the download to another member than the client's check.
        let unchecked = async {
            let connection = Connection::open(servers.endpoint(0)).await;
            let path = "/etcdserverpb.Maintenance/Snapshot";
            let stream = connection.server_streaming(path, SnapshotRequest::requiring_quorum());
            stream.await?.message().await.map(|_: Option<SnapshotResponse>| ())
        };

        let complete = job(1).await;
        assert!(complete.status.success(), "{complete:?}");
        let (stale, unchecked) = tokio::join!(job(0), unchecked);
        assert!(!stale.status.success(), "{stale:?}");
        let kept = fs::read_dir(&backups).unwrap().map(|file| keys_in(&file.unwrap().path()));
        assert_eq!(Vec::from_iter(kept), [2]);
        assert_eq!(unchecked.unwrap_err().code(), tonic::Code::Unavailable);
    });
}

#[test]
fn a_full_cluster_is_backed_up() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted_with(1);
        servers.set_flag("--quota-backend-bytes=200000");
        servers.start_all().await;
        let mut client = servers.client(0).await;
        let mut keys = 0;
        while client.put(keys.to_string(), incompressible(50_000), None).await.is_ok() {
            keys += 1;
        }
        until("the alarm", async || {
            servers.transcript("alarm list").contains("NOSPACE").then_some(())
        })
        .await;
        servers.transcript("snapshot save full.db");
        assert_eq!(keys_in(&servers.dir.path().join("full.db")), keys);
    });
}
