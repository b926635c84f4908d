//! Backups and offline tools in the situations that follow an outage.

use std::{
    fs::{self, File},
    os::unix::fs::{MetadataExt as _, chown, symlink},
    path::Path,
    process::Command,
};

use etcd_client::{Client, ConnectOptions, EventType, LeaseGrantOptions, PutOptions, WatchOptions};
use kontiki_test_support::incompressible;

use super::says;
use crate::servers::{
    Process, Servers, binary, client_of, directory, free_ports, kontiki, run, shared, until,
};

/// The IDs of `nobody`.
const SERVICE_USER: u32 = 65_534;

fn restore(file: &Path, data_dir: &Path, flags: &[&str]) -> String {
    let args = ["snapshot", "restore", file.to_str().unwrap(), "--data-dir"];
    let output = kontiki(&[&args[..], &[data_dir.to_str().unwrap()], flags].concat());
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn save(servers: &Servers, file: &Path) -> String {
    says(&servers.endpoint(0), &format!("snapshot save {}", file.display()))
}

async fn download(mut client: Client) -> Result<Vec<u8>, String> {
    let mut stream = client.snapshot().await.map_err(|error| error.to_string())?;
    let mut file = Vec::new();
    while let Some(chunk) = stream.message().await.map_err(|error| error.to_string())? {
        file.extend_from_slice(chunk.blob());
    }
    Ok(file)
}

async fn cluster_with_one_key() -> Servers {
    let mut servers = Servers::unstarted();
    servers.start_all().await;
    servers.client(0).await.put("key", "value", None).await.unwrap();
    servers
}

#[test]
fn a_lone_survivor_is_backed_up_by_root_only() {
    let _shared = shared();
    run(async {
        let mut servers = cluster_with_one_key().await;
        let mut client = servers.client(0).await;
        client.user_add("root", "secret", None).await.unwrap();
        client.user_grant_role("root", "root").await.unwrap();
        client.user_add("app", "secret", None).await.unwrap();
        client.auth_enable().await.unwrap();
        // A login needs a quorum.
        let log_in = async |name| {
            let options = ConnectOptions::new().with_user(name, "secret");
            Client::connect([servers.endpoint(0)], Some(options)).await.unwrap()
        };
        let (root, app) = (log_in("root").await, log_in("app").await);
        servers.kill(1);
        servers.kill(2);

        let (anonymous, app, root) = tokio::join!(download(client), download(app), download(root));
        assert!(anonymous.unwrap_err().contains("user name is empty"));
        assert!(app.unwrap_err().contains("permission denied"));
        assert!(servers.log(0).contains("backing up the local state"));
        let dir = directory();
        let file = dir.path().join("backup.db");
        fs::write(&file, root.unwrap()).unwrap();
        let restored = restore(&file, &dir.path().join("new"), &[]);
        assert!(restored.contains("1 key"), "{restored}");
    });
}

#[test]
fn a_member_that_may_have_missed_auth_enable_reveals_no_password_hashes() {
    let _shared = shared();
    run(async {
        let mut servers = cluster_with_one_key().await;
        let mut client = servers.client(0).await;
        client.user_add("root", "secret", None).await.unwrap();
        servers.kill(1);
        servers.kill(2);
        assert!(download(client).await.unwrap_err().contains("no leader"));
    });
}

#[test]
fn a_member_that_has_not_caught_up_rejects_a_backup() {
    let _shared = shared();
    run(async {
        let mut servers = cluster_with_one_key().await;
        (0..3).for_each(|index| servers.kill(index));
        fs::remove_dir_all(servers.data_dir(0).join("member/store")).unwrap();
        servers.start(0);
        let dir = directory();
        let file = dir.path().join("backup.db");
        until("the backup is rejected", async || {
            let line = format!("snapshot save {} --allow-stale", file.display());
            let output = says(&servers.endpoint(0), &format!("{line} --command-timeout 1s"));
            assert!(!file.exists(), "{output}");
            output.contains("etcdserver: this member").then_some(())
        })
        .await;
    });
}

#[test]
fn a_backup_is_streamed_without_a_temporary_file_on_the_server() {
    let _shared = shared();
    run(async {
        let servers = cluster_with_one_key().await;
        let mut client = servers.client(0).await;
        // etcd orders leases by their encoded IDs, so negative ones come last.
        for id in [-7, 7, i64::MIN, i64::MAX, -1] {
            client.lease_grant(600, Some(LeaseGrantOptions::new().with_id(id))).await.unwrap();
            let options = PutOptions::new().with_lease(id);
            client.put(id.to_string(), incompressible(1 << 20), Some(options)).await.unwrap();
        }
        let modified = || fs::metadata(servers.data_dir(0)).unwrap().modified().unwrap();
        let before = modified();
        let dir = directory();
        let file = dir.path().join("backup.db");
        let saved = save(&servers, &file);
        assert!(saved.starts_with("Snapshot saved"), "{saved}");
        assert_eq!(modified(), before, "a file was created in the data directory");

        let bytes = fs::read(&file).unwrap();
        // In the lease bucket, the record that follows an ID starts with that field's tag.
        let position = |id: i64| {
            let pattern = [&id.to_be_bytes()[..], &[8]].concat();
            bytes.windows(pattern.len()).rposition(|window| window == pattern).unwrap()
        };
        assert!([7, i64::MAX, i64::MIN, -7, -1].map(position).is_sorted());
        let restored = restore(&file, &dir.path().join("new"), &[]);
        assert!(restored.contains("6 keys"), "{restored}");

        let part = File::create(dir.path().join("backup.db.part")).unwrap();
        part.lock().unwrap();
        let rejected = save(&servers, &file);
        assert!(rejected.contains("another backup is being saved"), "{rejected}");

        fs::write(&file, &bytes[..bytes.len() - 32]).unwrap();
        let status = ["snapshot", "status", file.to_str().unwrap(), "--skip-hash-check"];
        let advice = String::from_utf8(kontiki(&status[..3]).stderr).unwrap();
        assert!(advice.contains(status[3]), "{advice}");
        assert!(kontiki(&status).status.success());
    });
}

/// Only root can change a file's owner. Other users check that ownership does not change.
#[test]
fn restore_and_rebuild_keep_the_owner_of_the_data_directory() {
    let _shared = shared();
    run(async {
        let servers = cluster_with_one_key().await;
        let dir = directory();
        let [file, data, wal] = ["backup.db", "data", "wal"].map(|name| dir.path().join(name));
        save(&servers, &file);
        drop(servers);
        fs::create_dir(&data).unwrap();
        let me = fs::metadata(&data).unwrap().uid();
        let owner = if me == 0 { SERVICE_USER } else { me };
        chown(&data, Some(owner), None).unwrap();
        let foreign_files = || {
            let mut find = Command::new("find");
            let found = find
                .args([&data, &wal])
                .args(["!", "-type", "l", "!", "-uid", &owner.to_string()])
                .output();
            String::from_utf8(found.unwrap().stdout).unwrap()
        };

        let restored = restore(&file, &data, &["--wal-dir", wal.to_str().unwrap()]);
        assert!(wal.join("identity").is_file(), "{restored}");
        assert_eq!(foreign_files(), "");

        symlink(&file, wal.join("link")).unwrap();
        let args = ["rebuild", "--i-accept-data-loss", "--data-dir", data.to_str().unwrap()];
        let rebuilt = kontiki(&args);
        assert!(rebuilt.status.success(), "{rebuilt:?}");
        assert_eq!(foreign_files(), "");
        assert_eq!(fs::metadata(&file).unwrap().uid(), me, "a link was followed");
    });
}

/// etcdutl takes the revision of a backup from its last event, and a watch can start there.
#[test]
fn a_backup_ends_with_an_event_at_its_revision() {
    let _shared = shared();
    run(async {
        let servers = cluster_with_one_key().await;
        let mut client = servers.client(0).await;
        client.put("job", "x", None).await.unwrap();
        let deleted = client.delete("job", None).await.unwrap().header().unwrap().revision();
        let dir = directory();
        let file = dir.path().join("backup.db");
        let revision = |file: &Path| kontiki_server::BackupSummary::of(file).unwrap().revision;
        save(&servers, &file);
        assert_eq!(revision(&file), deleted);
        drop(servers);

        for bump in [0, 10] {
            let [port, peer] = free_ports(2)[..] else { unreachable!() };
            let (data, endpoint) = (dir.path().join(bump.to_string()), format!("127.0.0.1:{port}"));
            let peer = format!("http://127.0.0.1:{peer}");
            let bump_flag = format!("--bump-revision={bump}");
            let output =
                restore(&file, &data, &[&bump_flag, "--initial-advertise-peer-urls", &peer]);
            assert!(output.contains("Restored 1 key "), "{output}");
            let mut serve = Command::new(binary());
            serve.args(["serve", "--listen-peer-urls", &peer, "--data-dir"]).arg(&data);
            let _server =
                Process::silent(serve.arg(format!("--listen-client-urls=http://{endpoint}")));
            let mut client = client_of(&endpoint).await;
            until("a read", async || client.get("key", None).await.ok()).await;
            let options = WatchOptions::new().with_start_revision(deleted);
            let mut watch = client.watch("job", Some(options)).await.unwrap();
            let response = until("an event or an error", async || {
                let response = watch.message().await.unwrap().unwrap();
                (response.canceled() || !response.events().is_empty()).then_some(response)
            })
            .await;
            if bump == 0 {
                assert_eq!(response.events()[0].event_type(), EventType::Delete);
            } else {
                assert_eq!(response.compact_revision(), deleted + bump);
            }
            // After a bump, the revision has no event.
            let again = dir.path().join("again.db");
            says(&endpoint, &format!("snapshot save {}", again.display()));
            assert_eq!(revision(&again), deleted + bump);
        }
    });
}

#[test]
fn a_restore_compresses_values_on_request() {
    let _shared = shared();
    run(async {
        let (servers, dir) = (cluster_with_one_key().await, directory());
        servers.client(0).await.put("large", vec![1; 1 << 20], None).await.unwrap();
        let file = dir.path().join("backup.db");
        save(&servers, &file);
        for (name, flags) in [("plain", &[][..]), ("compressed", &["--compress-values"])] {
            let output = restore(&file, &dir.path().join(name), flags);
            assert!(output.contains("2 keys"), "{output}");
            let files = fs::read_dir(dir.path().join(name).join("member/store")).unwrap();
            let bytes: u64 = files.map(|file| file.unwrap().metadata().unwrap().len()).sum();
            assert_eq!(1 << 20 < bytes, flags.is_empty(), "{name}: {bytes}");
        }
    });
}
