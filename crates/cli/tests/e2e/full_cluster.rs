//! A cluster can free space when all its disks are full, and old history is compacted
//! automatically.

use etcd_client::{Client, CompactionOptions, Txn, TxnOp};

use crate::servers::{Servers, alone, kontiki, run, shared, until};

/// Exceeds the size of any disk, so all free space belongs to the reserve.
const FULL: &str = "--disk-reserve-bytes=1152921504606846976";

async fn restart(servers: &mut Servers) {
    for index in 0..3 {
        servers.stop(index).await;
    }
    servers.start_all().await;
}

/// The alarms that a server reports, one per line.
fn alarms(servers: &Servers, index: usize) -> Vec<String> {
    let output = kontiki(&["alarm", "list", "--endpoints", &servers.endpoint(index)]);
    String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
}

#[test]
fn full_servers_accept_deletions_and_compaction() {
    let _alone = alone();
    run(async {
        let mut servers = Servers::three().await;
        let mut client = servers.client(0).await;
        for key in ["a", "b", "c"] {
            client.put(key, "1", None).await.unwrap();
        }
        servers.set_flag(FULL);
        restart(&mut servers).await;

        for index in 0..3 {
            until("every member lists the alarms of all members", async || {
                let alarms = alarms(&servers, index);
                (alarms.iter().filter(|line| line.contains(" alarm:NOSPACE")).count() == 3)
                    .then_some(())
            })
            .await;
        }
        for (index, key) in ["a", "b", "c"].into_iter().enumerate() {
            let mut client = servers.client(index).await;
            let put = TxnOp::put(key, "2", None);
            for refused in [
                client.put(key, "2", None).await.map(drop),
                client.txn(Txn::new().or_else([put])).await.map(drop),
            ] {
                let error = refused.unwrap_err().to_string();
                assert!(error.contains("database space exceeded"), "{error}");
            }
            assert_eq!(client.get(key, None).await.unwrap().kvs()[0].value(), b"1");
            assert_eq!(client.delete(key, None).await.unwrap().deleted(), 1);
            let delete = Txn::new().and_then([TxnOp::delete("none", None)]);
            let revision = client.txn(delete).await.unwrap().header().unwrap().revision();
            let physical = CompactionOptions::new().with_physical();
            client.compact(revision, Some(physical)).await.unwrap();
        }
        let leader = servers.leader().await;
        let follower = servers.client((leader + 1) % 3).await.status().await.unwrap();
        let follower = follower.header().unwrap().member_id();
        let refused = servers.client(leader).await.move_leader(follower).await.unwrap_err();
        assert!(refused.to_string().contains("is full; free space"), "{refused}");

        servers.set_flag("--disk-reserve-bytes=0");
        restart(&mut servers).await;
        let mut client = servers.client(1).await;
        until("a put", async || client.put("a", "3", None).await.ok()).await;
        until("all alarms are cleared", async || alarms(&servers, 2).is_empty().then_some(()))
            .await;
    });
}

#[test]
fn old_history_is_compacted_automatically() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted();
        servers.set_flag("--auto-compaction-retention=300ms");
        servers.start_all().await;
        let mut client = servers.client(0).await;
        client.put("k", "old", None).await.unwrap();
        let old = client.put("k", "older", None).await.unwrap().header().unwrap().revision() - 1;
        let compacted = async |client: &mut Client| {
            client.put("k", "new", None).await.unwrap();
            let at = etcd_client::GetOptions::new().with_revision(old);
            let error = client.get("k", Some(at)).await.err()?.to_string();
            assert!(error.contains("required revision has been compacted"), "{error}");
            Some(())
        };
        until("a compaction", async || compacted(&mut client).await).await;
    });
}
