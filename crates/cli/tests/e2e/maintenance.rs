//! Alarms, defragmentation, hashes and the status, as etcd's maintenance tools use them.

use etcd_client::{AlarmAction, AlarmOptions, AlarmType, Client, CompactionOptions};
use kontiki_test_support::incompressible;

use crate::servers::{Servers, run, shared, until};

/// The members with a NOSPACE alarm.
async fn full_members(client: &mut Client) -> Vec<u64> {
    let listed = client.alarm(AlarmAction::Get, AlarmType::Nospace, None).await.unwrap();
    listed.alarms().iter().map(etcd_client::AlarmMember::member_id).collect()
}

async fn disarm(client: &mut Client) {
    for member in full_members(client).await {
        let mut options = AlarmOptions::new();
        options.with_member(member);
        client.alarm(AlarmAction::Deactivate, AlarmType::Nospace, Some(options)).await.unwrap();
    }
}

async fn compact(client: &mut Client) -> i64 {
    let revision = client.get("k", None).await.unwrap().header().unwrap().revision();
    client.compact(revision, Some(CompactionOptions::new().with_physical())).await.unwrap();
    revision
}

#[test]
fn a_write_at_the_quota_raises_the_alarm_and_succeeds_right_after_the_recovery() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted();
        servers.set_flag("--quota-backend-bytes=50000");
        servers.start_all().await;
        let (mut writer, mut operator) = (servers.client(0).await, servers.client(1).await);
        let id = writer.status().await.unwrap().header().unwrap().member_id();
        for _ in 0..2 {
            let error = loop {
                if let Err(error) = writer.put("k", incompressible(4096), None).await {
                    break error.to_string();
                }
            };
            assert!(error.contains("database space exceeded"), "{error}");
            assert!(full_members(&mut operator).await.contains(&id));

            // A disarmed alarm returns with the next rejected write.
            disarm(&mut operator).await;
            assert!(!full_members(&mut writer).await.contains(&id));
            assert!(writer.put("k", "", None).await.is_err());
            assert!(full_members(&mut operator).await.contains(&id));

            until("all members report the quota", async || {
                let mut is_reported = true;
                for index in 0..3 {
                    let status = servers.client(index).await.status().await.unwrap();
                    is_reported &= status.errors().iter().any(|it| it.contains("quota exceeded"));
                }
                is_reported.then_some(())
            })
            .await;
            compact(&mut operator).await;
            for index in 0..3 {
                let mut client = servers.client(index).await;
                client.get("k", None).await.unwrap(); // it has applied the compaction
                client.defragment().await.unwrap();
            }
            disarm(&mut operator).await;
            writer.put("k", "", None).await.unwrap();
        }
    });
}

#[test]
fn defragmentation_leaves_little_unused_space_and_keeps_the_hash() {
    let _shared = shared();
    run(async {
        let servers = Servers::three().await;
        let mut client = servers.client(0).await;
        assert_ne!(client.status().await.unwrap().raft_used_db_size(), 0);
        until("the hash of the empty store is not 0", async || {
            (client.hash_kv(0).await.unwrap().hash() != 0).then_some(())
        })
        .await;
        for key in (0..30).chain(0..10) {
            client.put(key.to_string(), incompressible(50_000), None).await.unwrap();
        }
        let hash = client.hash_kv(0).await.unwrap().hash();
        let revision = compact(&mut client).await;
        client.defragment().await.unwrap();
        let status = client.status().await.unwrap();
        let (size, in_use) = (status.db_size(), status.raft_used_db_size());
        assert!(size - in_use < size / 30, "{in_use} of {size} bytes are in use");
        assert_eq!(client.hash_kv(revision).await.unwrap().hash(), hash);
    });
}

#[test]
fn the_revision_of_an_endpoint_does_not_decrease_when_its_member_is_replaced() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        let leader = servers.leader().await;
        let replaced = (leader + 1) % 3;
        let mut client = servers.client(leader).await;
        for _ in 0..20 {
            client.put("k", incompressible(500_000), None).await.unwrap();
        }
        let mut observer = servers.client(replaced).await;
        let before = observer.get("other", None).await.unwrap().take_header().unwrap();
        servers.kill(replaced);
        std::fs::remove_dir_all(servers.data_dir(replaced)).unwrap();
        client.member_remove(before.member_id()).await.unwrap();
        client.member_add([servers.peer_url(replaced)], None).await.unwrap();
        servers.become_joiner(replaced);
        servers.start(replaced);
        let status = until("a status", async || observer.status().await.ok()).await;
        assert_eq!(status.header().unwrap().revision(), before.revision());
    });
}
