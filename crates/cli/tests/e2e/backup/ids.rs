//! The cluster and member IDs after a restore.

use std::{collections::BTreeSet, fs};

use crate::servers::{Servers, run, shared};

/// The cluster ID and the member IDs, on which all running servers must agree.
async fn ids(servers: &Servers) -> (u64, BTreeSet<u64>) {
    let mut reports = BTreeSet::new();
    for index in servers.running() {
        servers.until_ready(index).await;
        let list = servers.client(index).await.member_list().await.unwrap();
        let members = list.members().iter().map(etcd_client::Member::id).collect();
        reports.insert((list.header().unwrap().cluster_id(), members));
    }
    assert_eq!(reports.len(), 1, "{reports:?}");
    reports.pop_first().unwrap()
}

fn wipe(servers: &mut Servers) {
    for index in servers.running() {
        servers.kill(index);
        fs::remove_dir_all(servers.data_dir(index)).unwrap();
    }
}

/// Patroni rejects a lower term under a cluster ID that it has seen.
#[test]
fn the_ids_derive_from_the_token_of_the_restore() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted_with(2);
        servers.set_flag("--initial-cluster-token=restored");
        servers.start_all().await;
        let expected = ids(&servers).await;
        servers.transcript("snapshot save backup.db");
        wipe(&mut servers);

        let members = servers.initial_cluster(0);
        servers.transcript(&format!(
            "snapshot restore backup.db --all --data-dir . {members} --initial-cluster-token restored"
        ));
        servers.set_flag("--initial-cluster-token=original");
        servers.start_all().await;
        assert_eq!(ids(&servers).await, expected);

        let added = servers.make_joiner();
        servers.add_member(added).await;
        servers.kill(0);
        servers.start(0);
        let (cluster, members) = ids(&servers).await;
        assert_eq!(cluster, expected.0);
        assert!(members.is_superset(&expected.1), "{members:?}");
    });
}
