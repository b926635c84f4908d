//! Forced recovery keeps everything that the survivor has.

use std::{sync::Arc, time::Duration};

use kontiki::{Change, ChangeSet, Disk, ForceRequest, NodeId, force_single_member};

use super::{ByteMap, Cluster, Machine, Runtime, Setup, table};
use crate::support::runtimes::{DATA_DIR, GROUP};

table!(a_survivor_continues_without_its_peers, a_snapshot_replaces_corrupt_entries);

/// Makes the stopped member 1 the only member of a new cluster, and starts it.
async fn force<M: Machine>(cluster: &mut Cluster<M>) {
    match cluster.setup.runtime {
        Runtime::Standalone => {
            let disk: Arc<dyn Disk> = Arc::new(cluster.disk(1).clone());
            let request = ForceRequest {
                cluster: 0xC2,
                address: None,
                accept_loss: true,
                applied: M::open(cluster.disk(1)).unwrap().stored(),
                log: cluster.setup.log.clone(),
            };
            force_single_member(&disk, DATA_DIR.as_ref(), &request).unwrap();
        }
        Runtime::Host => {
            // A host waits this long for a quorum.
            let usual = cluster.setup.request_timeout;
            cluster.setup.request_timeout = Duration::from_millis(500);
            cluster.restart(1).await;
            cluster.host(1).force_recover(GROUP, [1]).await.unwrap();
            cluster.setup.request_timeout = usual;
        }
    }
    cluster.stop(1).await;
    cluster.disk(1).crash(0);
    cluster.restart(1).await;
}

async fn a_survivor_continues_without_its_peers<M: Machine>(runtime: Runtime) {
    let mut cluster = Cluster::<M>::start(Setup { members: 3, ..Setup::new(runtime) }).await;
    cluster.put(1, 1, 100).await.unwrap();
    cluster.raft(1).snapshot_now().await.unwrap();
    cluster.put(1, 2, 200).await.unwrap();
    let old = cluster.raft(1).identity().cluster;
    for id in [3, 2, 1] {
        cluster.stop(id).await;
    }
    force(&mut cluster).await;
    assert_ne!(cluster.raft(1).identity().cluster, old);
    cluster.put(1, 3, 300).await.unwrap();
    assert_eq!(cluster.sizes(1).await, [(1, 100), (2, 200), (3, 300)].into());
}

async fn a_snapshot_replaces_corrupt_entries<M: Machine>(runtime: Runtime) {
    let mut cluster = Cluster::<M>::start(Setup::new(runtime)).await;
    for key in 1..=3 {
        cluster.put(1, key, 10_000).await.unwrap();
    }
    cluster.raft(1).snapshot_now().await.unwrap();
    let sizes = cluster.sizes(1).await;
    cluster.stop(1).await;
    let disk = cluster.disk(1);
    let mut segments = disk.files();
    segments.retain(|path| path.extension().is_some_and(|it| it == "wal"));
    // The log may mask a value with a pattern of eight bytes. Its padding is shorter than this.
    let is_value = |bytes: &[u8]| bytes[..8] != [0; 8] && bytes[..6000] == bytes[8..];
    let first_value = segments.iter().find_map(|path| {
        disk.content(path).windows(6008).position(is_value).map(|offset| (path, offset))
    });
    let (path, offset) = first_value.unwrap();
    disk.flip_bit(path, 8 * (offset as u64 + 5000));

    force(&mut cluster).await;
    assert_eq!(cluster.sizes(1).await, sizes);
    cluster.put(1, 4, 10).await.unwrap();
    cluster.raft(1).snapshot_now().await.unwrap();
    cluster.restart(1).await;
    assert_eq!(cluster.sizes(1).await.len(), 4);
}

/// A host discards a removed replica, so only a standalone node can be such a survivor.
#[tokio::test]
async fn a_survivor_that_replays_its_removal_is_not_removed() {
    let setup = Setup { members: 3, ..Setup::new(Runtime::Standalone) };
    let mut cluster = Cluster::<ByteMap>::start(setup).await;
    cluster.put(1, 1, 100).await.unwrap();
    let removal = ChangeSet::one(Change::Remove(NodeId(1)));
    cluster.raft(2).change_membership(removal).await.unwrap();
    cluster.raft(1).removed().await.unwrap();
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    force(&mut cluster).await;
    assert!(!cluster.raft(1).status().await.unwrap().is_removed());
    cluster.put(1, 2, 200).await.unwrap();
    assert_eq!(cluster.sizes(1).await, [(1, 100), (2, 200)].into());
}
