//! A server with a corrupt store resynchronizes it, and reports the repair while it is in progress.

use std::{
    fs,
    path::{Path, PathBuf},
};

use etcd_client::{AlarmAction, AlarmOptions, AlarmType, Client, GetOptions};
use kontiki_server::{
    Rebuild, RecoverError, RepairError, Server, ServerConfig, ServerFault, StartError,
};
use kontiki_store::{Fatal, PutRequest, Request, Store, StoreOptions};
use kontiki_test_support::{incompressible, raw};
use tokio::time::timeout;

use crate::harness::{Cluster, TIMEOUT, eventually};

fn run(story: impl Future<Output = ()>) {
    crate::harness::runtime().block_on(story);
}

/// Purges the log aggressively, so that a server without its store needs a snapshot.
fn purge_aggressively(config: &mut ServerConfig) {
    config.log_segment_bytes = 64 << 10;
    config.log_keep_bytes = 0;
    config.log_bytes_max = 256 << 10;
}

fn damage() -> ServerFault {
    ServerFault::Store(Fatal::Corrupt {
        file: "1.seg".into(),
        offset: 7,
        what: "a test says so".to_owned(),
    })
}

async fn client(cluster: &Cluster, at: usize) -> Client {
    Client::connect([cluster.endpoint(at)], None).await.expect("the server listens")
}

async fn fill(cluster: &Cluster, count: usize) {
    let mut client = client(cluster, 0).await;
    for number in 0..count {
        client.put(format!("key{number:04}"), incompressible(4000), None).await.unwrap();
    }
}

/// Starts three servers with 300 keys and purged logs.
async fn purged_cluster() -> Cluster {
    let mut cluster = Cluster::configured(3, purge_aggressively);
    for at in 0..3 {
        cluster.launch(at).await;
    }
    cluster.ready(0).await;
    fill(&cluster, 300).await;
    purged(&cluster, 3).await;
    cluster
}

async fn count(cluster: &Cluster, at: usize) -> i64 {
    let options = GetOptions::new().with_prefix().with_count_only();
    client(cluster, at).await.get("key", Some(options)).await.unwrap().count()
}

async fn cluster_id(cluster: &Cluster, at: usize) -> u64 {
    client(cluster, at).await.status().await.unwrap().header().unwrap().cluster_id()
}

async fn alarms(cluster: &Cluster, at: usize) -> Vec<(u64, i32)> {
    let mut client = client(cluster, at).await;
    let answer = client.alarm(AlarmAction::Get, AlarmType::None, None).await.unwrap();
    answer.alarms().iter().map(|alarm| (alarm.member_id(), alarm.alarm().into())).collect()
}

fn store(cluster: &Cluster, at: usize) -> PathBuf {
    cluster.config(at).data_dir.join("member").join("store")
}

/// Returns a server's response to `GET path`.
async fn page(cluster: &Cluster, at: usize, path: &str) -> String {
    let address = cluster.server(at).client_addresses()[0];
    let path = path.to_owned();
    tokio::task::spawn_blocking(move || raw::get(address, &path)).await.unwrap()
}

/// Returns the value of one of a server's metrics.
async fn measured(cluster: &Cluster, at: usize, name: &str) -> u64 {
    let answer = page(cluster, at, "/metrics").await;
    let line = answer.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.and_then(|number| number.parse().ok()).expect("a number")
}

/// Waits until each server has purged the start of its log.
async fn purged(cluster: &Cluster, count: usize) {
    for at in 0..count {
        eventually("the log is purged", async || {
            client(cluster, at).await.put("tick", "", None).await.unwrap();
            (1 < measured(cluster, at, "kontiki_log_first_index").await).then_some(())
        })
        .await;
    }
}

#[test]
fn a_corrupt_store_is_resynchronized_from_peers() {
    run(async {
        let mut cluster = Cluster::configured(3, purge_aggressively);
        for at in 0..3 {
            cluster.launch(at).await;
        }
        for at in 0..3 {
            cluster.ready(at).await;
        }
        fill(&cluster, 300).await;
        purged(&cluster, 3).await;
        let at = cluster.leader().await;
        let other = (at + 1) % 3;
        let server = cluster.servers[at].take().unwrap();
        let recovering = tokio::spawn(server.recover(damage()));
        let raised = eventually("the alarm is raised", async || {
            alarms(&cluster, other).await.first().copied()
        })
        .await;
        let recovered = recovering.await.unwrap().expect("the peers have the data");
        cluster.servers[at] = Some(recovered);
        cluster.ready(at).await;
        assert_eq!(count(&cluster, at).await, 300);
        for asked in 0..3 {
            eventually("the alarm is cleared", async || {
                alarms(&cluster, asked).await.is_empty().then_some(())
            })
            .await;
        }
        let status = client(&cluster, at).await.status().await.unwrap();
        assert_eq!(raised, (status.header().unwrap().member_id(), AlarmType::Corrupt.into()));
        assert!(store(&cluster, at).with_extension("damaged-1").is_dir(), "nothing is deleted");
        cluster.stop_all().await;
    });
}

/// A firewall allows only the server's outgoing connections. Its peers have purged the entries that
/// it is missing.
#[test]
fn a_server_without_inbound_connectivity_receives_its_snapshot() {
    run(async {
        let listen = format!("http://127.0.0.1:{}", crate::harness::free_ports(1)[0]);
        let mut cluster = Cluster::configured(3, |config| {
            purge_aggressively(config);
            if config.name == "n3" {
                config.listen_peer_urls = vec![listen.clone()];
            }
        });
        for at in 0..3 {
            cluster.launch(at).await;
        }
        cluster.ready(2).await;
        cluster.stop(2).await;
        fill(&cluster, 300).await;
        purged(&cluster, 2).await;
        cluster.launch(2).await;
        cluster.ready(2).await;
        assert_eq!(count(&cluster, 2).await, 300);
        cluster.stop_all().await;
    });
}

/// As long as the log is complete, the store can be rebuilt from it without any peer.
#[test]
fn a_lone_server_repairs_its_store_only_from_a_complete_log() {
    run(async {
        let mut cluster = Cluster::configured(1, purge_aggressively);
        cluster.launch(0).await;
        cluster.ready(0).await;
        fill(&cluster, 20).await;
        let server = cluster.servers[0].take().unwrap();
        cluster.servers[0] = Some(server.recover(damage()).await.expect("the log is complete"));
        cluster.ready(0).await;
        assert_eq!(count(&cluster, 0).await, 20);

        fill(&cluster, 300).await;
        purged(&cluster, 1).await;
        let server = cluster.servers[0].take().unwrap();
        let refused = server.recover(damage()).await.unwrap_err();
        let is_alone = matches!(
            refused,
            RecoverError::Start(StartError::Damaged { source: RepairError::Alone { .. }, .. })
        );
        assert!(is_alone, "{refused:?}");
        assert!(!store(&cluster, 0).with_extension("damaged-2").exists());
        // The only copy of the data was left in place.
        cluster.launch(0).await;
        cluster.ready(0).await;
        assert_eq!(count(&cluster, 0).await, 300);
        cluster.stop_all().await;
    });
}

/// The server's store is incomplete, and no peer is running to send the rest.
#[test]
fn a_server_without_its_state_rejects_requests_with_the_cause() {
    run(async {
        let mut cluster = purged_cluster().await;
        cluster.stop_all().await;
        fs::remove_dir_all(store(&cluster, 1)).unwrap();
        cluster.launch(1).await;

        let mut client = client(&cluster, 1).await;
        let options = GetOptions::new().with_serializable();
        let refused = client.get("key0001", Some(options)).await.unwrap_err().to_string();
        assert!(refused.contains("is being resynchronized from peers"), "{refused}");
        assert_eq!(measured(&cluster, 1, "kontiki_alarms{alarm=\"CORRUPT\"}").await, 1);
        let health = page(&cluster, 1, "/health").await;
        assert!(health.starts_with("HTTP/1.1 503"), "{health}");
        assert!(health.contains("ALARM CORRUPT"), "{health}");
        let excluded = page(&cluster, 1, "/health?exclude=CORRUPT").await;
        assert!(excluded.contains("RAFT NO LEADER"), "{excluded}");
        let ready = page(&cluster, 1, "/readyz/data_corruption").await;
        assert!(ready.contains("[-]data_corruption failed"), "{ready}");
        let status = client.status().await.unwrap();
        let alarm = format!("memberID:{} alarm:CORRUPT ", status.header().unwrap().member_id());
        assert!(status.errors().contains(&alarm), "{:?}", status.errors());

        // One peer is sufficient.
        cluster.launch(0).await;
        cluster.ready(1).await;
        assert_eq!(count(&cluster, 1).await, 300);
        cluster.stop_all().await;
    });
}

#[test]
fn a_fault_other_than_corruption_is_not_repaired() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let server = cluster.servers[0].take().unwrap();
        let fault = server.recover(ServerFault::Removed).await.unwrap_err();
        assert!(matches!(fault, RecoverError::Fault(ServerFault::Removed)), "{fault:?}");
    });
}

/// Corrupts a byte of the first value in a file.
fn damage_value(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let value = incompressible(64);
    let at = bytes.windows(64).position(|part| part == value.as_bytes()).unwrap();
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// Starts three servers and shuts down the last cleanly. Also returns its store's files, by name.
async fn stopped() -> (Cluster, Vec<PathBuf>) {
    let mut cluster = purged_cluster().await;
    cluster.stop(2).await;
    let files = fs::read_dir(store(&cluster, 2)).unwrap();
    let mut files: Vec<PathBuf> = files.map(|file| file.unwrap().path()).collect();
    files.sort();
    (cluster, files)
}

fn of_kind<'a>(files: &'a [PathBuf], kind: &str) -> impl DoubleEndedIterator<Item = &'a PathBuf> {
    files.iter().filter(move |path| path.extension().is_some_and(|is| is == kind))
}

async fn is_repaired(mut cluster: Cluster) {
    cluster.launch(2).await;
    cluster.ready(2).await;
    assert_eq!(count(&cluster, 2).await, 300);
    assert!(store(&cluster, 2).with_extension("damaged-1").is_dir());
    cluster.stop_all().await;
}

/// The store was corrupted after it was closed. Without a checkpoint, startup reads all of it.
#[test]
fn corruption_found_at_startup_is_also_repaired() {
    run(async {
        let (cluster, files) = stopped().await;
        for checkpoint in of_kind(&files, "ck") {
            fs::remove_file(checkpoint).unwrap();
        }
        let len = |path: &&PathBuf| path.metadata().unwrap().len();
        let path = of_kind(&files, "seg").max_by_key(len).unwrap();
        let mut bytes = fs::read(path).unwrap();
        let value = incompressible(64);
        let places: Vec<_> =
            (0..bytes.len() - 64).filter(|at| bytes[*at..].starts_with(value.as_bytes())).collect();
        bytes[places[places.len() / 2]] ^= 1;
        fs::write(path, bytes).unwrap();
        is_repaired(cluster).await;
    });
}

/// The store opens because its checkpoint is intact, and no client reads the corrupt data.
#[test]
fn latent_corruption_is_detected_and_repaired() {
    run(async {
        let (mut cluster, files) = stopped().await;
        damage_value(of_kind(&files, "seg").next().unwrap());
        cluster.launch(2).await;
        let server = cluster.servers[2].take().unwrap();
        let fault = timeout(TIMEOUT, server.failed()).await.expect("the server scrubs its store");
        assert!(matches!(fault, ServerFault::Store(Fatal::Corrupt { .. })), "{fault:?}");
        cluster.servers[2] = Some(server.recover(fault).await.expect("the peers have the data"));
        cluster.ready(2).await;
        assert_eq!(count(&cluster, 2).await, 300);
        cluster.stop_all().await;
    });
}

/// The server has the only copy of the data, and most of it is intact.
#[test]
fn a_lone_server_continues_with_latent_corruption() {
    run(async {
        let mut cluster = Cluster::configured(1, purge_aggressively);
        cluster.launch(0).await;
        cluster.ready(0).await;
        fill(&cluster, 300).await;
        purged(&cluster, 1).await;
        cluster.stop(0).await;
        let files = fs::read_dir(store(&cluster, 0)).unwrap();
        let mut files: Vec<PathBuf> = files.map(|file| file.unwrap().path()).collect();
        files.sort();
        damage_value(of_kind(&files, "seg").next().unwrap());
        cluster.launch(0).await;
        cluster.ready(0).await;
        eventually("the corruption is detected", async || {
            (0 < measured(&cluster, 0, "kontiki_store_scrub_errors_total").await).then_some(())
        })
        .await;
        client(&cluster, 0).await.put("on", "and on", None).await.unwrap();
        assert_eq!(count(&cluster, 0).await, 300);
        cluster.stop_all().await;
    });
}

/// A clean shutdown writes a checkpoint, and records that the whole store is durable. Corruption at
/// the end therefore cannot be a torn write.
#[test]
fn no_record_is_treated_as_torn_after_a_clean_shutdown() {
    run(async {
        let (cluster, files) = stopped().await;
        assert_eq!(of_kind(&files, "ck").count(), 1, "{files:?}");
        let path = of_kind(&files, "seg").next_back().unwrap();
        let file = fs::OpenOptions::new().write(true).open(path).unwrap();
        file.set_len(path.metadata().unwrap().len() - 8).unwrap();
        is_repaired(cluster).await;
    });
}

/// The cluster's only server has a corrupt log and a complete store.
#[test]
fn a_lone_server_with_a_corrupt_log_recovers_from_its_store() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        fill(&cluster, 20).await;
        cluster.stop(0).await;
        let data_dir = cluster.config(0).data_dir;
        let wal = fs::read_dir(data_dir.join("member/raft/wal")).unwrap();
        let path = wal.map(|file| file.unwrap().path()).min().unwrap();
        damage_value(&path);

        let error = Server::start(cluster.config(0)).await.unwrap_err();
        assert!(matches!(error, StartError::Raft(_)), "{error:?}");
        assert!(error.to_string().contains("kontiki rebuild"), "{error}");
        let mut rebuild = Rebuild::new(data_dir);
        let refused = rebuild.run().unwrap_err().to_string();
        assert!(refused.contains("--accept-damaged-log"), "{refused}");
        rebuild.accept_damage = true;
        let told = rebuild.run().unwrap().to_string();
        assert!(told.contains("is intact and was kept"), "{told}");

        cluster.launch(0).await;
        cluster.ready(0).await;
        assert_eq!(count(&cluster, 0).await, 20);
        fill(&cluster, 30).await;
        assert_eq!(count(&cluster, 0).await, 30);
        cluster.stop_all().await;
    });
}

#[test]
fn a_removed_member_can_be_rebuilt() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        fill(&cluster, 3).await;
        let status = client(&cluster, 0).await.status().await.unwrap();
        let id = status.header().unwrap().member_id();
        let mut peer = client(&cluster, 1).await;
        eventually("the member is removed", async || peer.member_remove(id).await.ok()).await;
        let fault = timeout(TIMEOUT, cluster.server(0).failed()).await.unwrap();
        assert!(matches!(fault, ServerFault::Removed), "{fault}");
        cluster.stop_all().await;

        Rebuild::new(cluster.config(0).data_dir).run().unwrap();
        cluster.launch(0).await;
        tokio::select! {
            biased;
            fault = cluster.server(0).failed() => panic!("{fault}"),
            () = cluster.ready(0) => {}
        }
        assert_eq!(count(&cluster, 0).await, 3);
        cluster.stop_all().await;
    });
}

/// The log directory was emptied, or its disk is missing.
#[test]
fn a_lone_server_without_its_log_recovers_from_its_store() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        fill(&cluster, 20).await;
        let id = cluster_id(&cluster, 0).await;
        cluster.stop(0).await;
        let data_dir = cluster.config(0).data_dir;
        fs::remove_dir_all(data_dir.join("member/raft/wal")).unwrap();

        let error = Server::start(cluster.config(0)).await.unwrap_err();
        assert!(error.to_string().contains("kontiki rebuild"), "{error}");
        let mut rebuild = Rebuild::new(data_dir);
        let refused = rebuild.run().unwrap_err().to_string();
        assert!(refused.contains("--accept-damaged-log"), "{refused}");
        rebuild.accept_damage = true;
        let told = rebuild.run().unwrap().to_string();
        assert!(told.contains("is intact and was kept"), "{told}");

        cluster.launch(0).await;
        cluster.ready(0).await;
        assert_eq!(count(&cluster, 0).await, 20);
        assert_ne!(cluster_id(&cluster, 0).await, id);
        fill(&cluster, 30).await;
        assert_eq!(count(&cluster, 0).await, 30);
        cluster.stop_all().await;
    });
}

/// Replaces a stopped server's store with an intact one that has the same applied index but
/// different contents.
fn exchange_store(cluster: &Cluster, at: usize) {
    let dir = store(cluster, at);
    let old = Store::open(&dir, StoreOptions::default()).unwrap();
    let applied = old.applied();
    old.close().unwrap();
    fs::remove_dir_all(&dir).unwrap();
    let other = Store::open(&dir, StoreOptions::default()).unwrap();
    let put = PutRequest { key: "else".into(), value: "value".into(), ..PutRequest::default() };
    other.apply(&[(applied.0, applied.1, Request::Put(put))], applied).unwrap();
    other.close().unwrap();
}

/// All checksums of the store are valid, so only a comparison with the peers detects the
/// divergence.
#[test]
fn a_store_that_diverges_from_a_quorum_is_resynchronized() {
    run(async {
        let mut cluster = purged_cluster().await;
        cluster.stop(2).await;
        exchange_store(&cluster, 2);
        cluster.launch(2).await;
        let server = cluster.servers[2].take().unwrap();
        let fault =
            timeout(TIMEOUT, server.failed()).await.expect("the server detects its divergence");
        assert!(fault.to_string().contains("diverged from the other members"), "{fault}");
        cluster.servers[2] = Some(server.recover(fault).await.expect("the peers have the data"));
        cluster.ready(2).await;
        assert_eq!(count(&cluster, 2).await, 300);
        assert!(store(&cluster, 2).with_extension("damaged-1").is_dir());
        cluster.stop_all().await;
    });
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// Two of three servers are rolled back to older copies. Their new entries reuse the IDs of the
/// lost ones, so only a state comparison detects the divergence.
#[test]
fn a_server_with_writes_that_its_peers_lost_stops_and_preserves_them() {
    run(async {
        let mut cluster = Cluster::configured(3, |_| {});
        for at in 0..3 {
            cluster.launch(at).await;
        }
        cluster.ready(0).await;
        fill(&cluster, 3).await;
        cluster.stop_all().await;
        let dir = |cluster: &Cluster, at: usize| cluster.config(at).data_dir;
        let copy = |cluster: &Cluster, at: usize| dir(cluster, at).with_extension("copy");
        for at in [1, 2] {
            copy_dir(&dir(&cluster, at), &copy(&cluster, at));
            cluster.launch(at).await;
        }
        // As the leader, the first server would start another term when it stops.
        cluster.ready(1).await;
        cluster.launch(0).await;
        cluster.ready(0).await;
        for _ in 0..5 {
            client(&cluster, 0).await.put("lost", "lost", None).await.unwrap();
        }
        cluster.stop_all().await;
        for at in [1, 2] {
            fs::remove_dir_all(dir(&cluster, at)).unwrap();
            fs::rename(copy(&cluster, at), dir(&cluster, at)).unwrap();
            cluster.launch(at).await;
        }
        cluster.ready(1).await;
        for _ in 0..50 {
            client(&cluster, 1).await.put("after", "after", None).await.unwrap();
        }
        cluster.launch(0).await;
        let mut server = cluster.servers[0].take().unwrap();
        let error = loop {
            let fault =
                timeout(TIMEOUT, server.failed()).await.expect("the server detects its divergence");
            match server.recover(fault).await {
                Ok(recovered) => server = recovered,
                Err(error) => break error,
            }
        };
        let RecoverError::Start(StartError::Damaged { source, .. }) = error else {
            panic!("{error:?}")
        };
        assert!(source.to_string().contains("Keep it stopped"), "{source}");
        assert!(store(&cluster, 0).exists(), "the store is left in place");
        cluster.stop_all().await;
    });
}

/// Neither of two diverged stores has a quorum.
#[test]
fn divergence_without_a_quorum_raises_an_alarm_and_servers_keep_serving() {
    run(async {
        let mut cluster = Cluster::start(2).await;
        fill(&cluster, 3).await;
        cluster.stop(1).await;
        exchange_store(&cluster, 1);
        cluster.launch(1).await;
        cluster.ready(1).await;
        for at in 0..2 {
            eventually("both servers have raised the alarm", async || {
                let alarms = alarms(&cluster, at).await;
                (alarms.len() == 2 && alarms.iter().all(|(_, kind)| *kind == 2)).then_some(())
            })
            .await;
        }
        let mut client = client(&cluster, 0).await;
        client.put("on", "and on", None).await.unwrap();
        let health = page(&cluster, 0, "/health").await;
        assert!(health.starts_with("HTTP/1.1 200"), "{health}");

        let raised = alarms(&cluster, 0).await;
        let (member, _) = raised[0];
        eventually("the alarm is disarmed", async || {
            let mut options = AlarmOptions::new();
            options.with_member(member);
            let mut client = self::client(&cluster, 0).await;
            client.alarm(AlarmAction::Deactivate, AlarmType::Corrupt, Some(options)).await.unwrap();
            (!alarms(&cluster, 0).await.contains(&raised[0])).then_some(())
        })
        .await;
        eventually("the alarm is raised again", async || {
            alarms(&cluster, 0).await.contains(&raised[0]).then_some(())
        })
        .await;
        cluster.stop_all().await;
    });
}

#[test]
fn a_manual_alarm_rejects_writes_until_it_is_disarmed() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let mut first = client(&cluster, 0).await;
        let none = first.alarm(AlarmAction::Deactivate, AlarmType::Corrupt, None).await.unwrap();
        assert!(none.alarms().is_empty());
        first.alarm(AlarmAction::Activate, AlarmType::Nospace, None).await.unwrap();
        cluster.stop(0).await;
        cluster.launch(0).await;
        cluster.ready(0).await;

        let mut client = client(&cluster, 0).await;
        assert!(
            client.put("a", "1", None).await.unwrap_err().to_string().contains("space exceeded")
        );
        client.delete("a", None).await.unwrap();
        client.alarm(AlarmAction::Activate, AlarmType::Corrupt, None).await.unwrap();
        assert!(
            client.delete("a", None).await.unwrap_err().to_string().contains("corrupt cluster")
        );
        assert_eq!(client.status().await.unwrap().errors().len(), 2);
        for kind in [AlarmType::Corrupt, AlarmType::Nospace] {
            let disarmed = client.alarm(AlarmAction::Deactivate, kind, None).await.unwrap();
            assert_eq!(disarmed.alarms().len(), 1);
        }
        client.put("a", "1", None).await.unwrap();
        cluster.stop_all().await;
    });
}
