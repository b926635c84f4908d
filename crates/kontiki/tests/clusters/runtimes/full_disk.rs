//! A small disk does not limit the total size of the writes, and a full one is recoverable.

use std::{convert::Infallible, path::PathBuf, time::Duration};

use kontiki::{
    Compaction, LogOptions, NodeId, Raft, Rejection,
    remote::{Client, Connection, Request, Response},
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{Cluster, Machine, PersistentMap, Runtime, Setup, TypedMap, table};
use crate::support::{
    WAIT_LIMIT, concurrently, eventually,
    runtimes::machines::{Change, Map, WriteError},
};

const MIB: u64 = 1 << 20;

const RETRY_AFTER: Duration = Duration::from_millis(20);

/// The default settings on 128 MiB with commands of 256 KiB, scaled down by a factor of 16.
const CAPACITY: u64 = 8 * MIB;
const SEGMENT_BYTES: u64 = 4 * MIB;
const VALUE_BYTES: usize = 16 << 10;

/// The number of values that is as large as the disk.
const VALUES_PER_DISK: u32 = 512;

table!(
    a_member_writes_twice_the_size_of_its_disk,
    bursts_do_not_overrun_the_disks_of_a_cluster,
    a_growing_state_fills_the_disk_until_it_is_deleted,
    disks_that_another_program_has_filled_recover_after_restarts_and_deletions,
);

fn small_disk(runtime: Runtime, members: u64) -> Setup {
    let log = LogOptions { segment_bytes: SEGMENT_BYTES, ..LogOptions::default() };
    Setup { members, capacity: CAPACITY, log, ..Setup::new(runtime) }
}

/// Repeats an idempotent change through member 1 until it is acknowledged.
async fn write<M: Machine>(cluster: &Cluster<M>, change: impl Fn() -> Change) {
    let deadline = Instant::now() + WAIT_LIMIT;
    while let Err(error) = M::write(&cluster.raft(1), change()).await {
        assert!(Instant::now() < deadline, "{error}{}", cluster.describe().await);
        sleep(RETRY_AFTER).await;
    }
}

async fn is_full<M: Machine>(raft: &Raft<M>) -> bool {
    raft.status().await.unwrap().is_storage_full
}

async fn a_member_writes_twice_the_size_of_its_disk<M: Machine>(runtime: Runtime) {
    let mut cluster = Cluster::<M>::start(small_disk(runtime, 1)).await;
    for round in 0..2 * VALUES_PER_DISK {
        write(&cluster, || Change::put(round % 2, VALUE_BYTES)).await;
    }
    cluster.put(1, 2, 7).await.unwrap();
    cluster.restart(1).await;
    assert_eq!(cluster.sizes(1).await, [(0, VALUE_BYTES), (1, VALUE_BYTES), (2, 7)].into());
}

async fn bursts_do_not_overrun_the_disks_of_a_cluster<M: Machine>(runtime: Runtime) {
    let cluster = Cluster::<M>::start(small_disk(runtime, 3)).await;
    // All callers are in flight at once, with half as much again as a disk holds.
    let callers = tokio::task::LocalSet::new();
    let mut tasks = JoinSet::new();
    for caller in 0..VALUES_PER_DISK / 2 * 3 {
        let raft = cluster.raft(u64::from(caller % 3 + 1));
        let put = async move { drop(M::write(&raft, Change::put(0, VALUE_BYTES)).await) };
        tasks.spawn_local_on(put, &callers);
    }
    callers.run_until(tasks.join_all()).await;
    write(&cluster, || Change::put(1, 7)).await;
    for id in 1..=3 {
        assert_eq!(cluster.sizes(id).await, [(0, VALUE_BYTES), (1, 7)].into());
    }
}

async fn a_growing_state_fills_the_disk_until_it_is_deleted<M: Machine>(runtime: Runtime) {
    let cluster = Cluster::<M>::start(small_disk(runtime, 1)).await;
    let raft = cluster.raft(1);
    let mut count = 0;
    loop {
        // With more than half of the disk, the state leaves no space for a snapshot of itself.
        let is_filled =
            || async { (VALUES_PER_DISK / 2 < count && is_full(&raft).await).then_some(()) };
        tokio::select! {
            () = write(&cluster, || Change::put(count, VALUE_BYTES)) => count += 1,
            () = eventually("the disk is full", is_filled) => break,
        }
    }
    assert!(count as usize <= cluster.sizes(1).await.len());
    for key in 1..=count {
        write(&cluster, || Change::Delete(key)).await;
    }
    for _ in 0..VALUES_PER_DISK / 2 {
        write(&cluster, || Change::put(1, VALUE_BYTES)).await;
    }
    assert_eq!(cluster.sizes(1).await, [(0, VALUE_BYTES), (1, VALUE_BYTES)].into());
}

/// Starts a cluster whose disks stay full until most keys are deleted. Returns the number of keys.
async fn filled<M: Machine>(runtime: Runtime, members: u64) -> (Cluster<M>, u32) {
    const KEYS: u32 = 48;
    let log = LogOptions { segment_bytes: 256 << 10, ..LogOptions::default() };
    // A persistent state machine then has no log that a purge could free.
    let compaction =
        Compaction { keep_bytes: 0, slow_follower_bytes_max: 256 << 10, ..Compaction::default() };
    let setup = Setup { members, log, compaction, ..Setup::new(runtime) };
    let cluster = Cluster::<M>::start(setup).await;
    for key in 0..KEYS {
        write(&cluster, || Change::put(key, 5 * VALUE_BYTES)).await;
        // A lagging member would get a snapshot. Its two copies would count towards the capacities,
        // and their removal would let a quorum accept far more than the third disk can hold.
        for id in 1..=members {
            cluster.sizes(id).await;
        }
    }
    for id in 1..=members {
        // The preallocated segments are all the space that the member has left.
        eventually("two segments are preallocated", || async {
            let is_spare = |(path, bytes): &(PathBuf, u64)| {
                path.to_string_lossy().contains("spare")
                    && !path.ends_with("spare-end")
                    && 0 < *bytes
            };
            (cluster.files(id).into_iter().filter(is_spare).count() == 2).then_some(())
        })
        .await;
        cluster.disk(id).set_capacity(cluster.disk(id).used());
    }
    let count = put_until_rejected(&cluster, KEYS).await;
    (cluster, count)
}

/// Uses up the space that is left in preallocated files. Returns the next unused key.
async fn put_until_rejected<M: Machine>(cluster: &Cluster<M>, mut key: u32) -> u32 {
    let deadline = Instant::now() + WAIT_LIMIT;
    loop {
        let raft = cluster.raft(1);
        let put = M::write_once(&raft, Change::put(key, VALUE_BYTES / 4));
        // The put that fills the disk may wait for space until its request times out. Its outcome
        // is unknown either way.
        match timeout(Duration::from_secs(1), put).await {
            Ok(Err(WriteError::Rejected(Rejection::NoSpace))) => return key,
            Ok(Err(WriteError::Rejected(_))) => sleep(RETRY_AFTER).await,
            Ok(Ok(()) | Err(WriteError::Other(_))) | Err(_) => key += 1,
        }
        wait_for_slow_members(cluster).await;
        assert!(Instant::now() < deadline, "the disks are not full{}", cluster.describe().await);
    }
}

/// Keeps every member within the log that the leader retains for it. One that falls further behind
/// needs a snapshot, and a full disk has no space for that.
async fn wait_for_slow_members<M: Machine>(cluster: &Cluster<M>) {
    // The disks do not become full at exactly the same entry.
    const LAG_MAX: u64 = 16;
    let deadline = Instant::now() + WAIT_LIMIT;
    let committed = cluster.raft(1).status().await.unwrap().commit_index.get();
    for id in 1..=cluster.setup.members {
        loop {
            // A leader that is short of space retains nothing for a member that is merely slow.
            let status = cluster.raft(id).status().await.unwrap();
            let lag_max = if status.is_storage_full { LAG_MAX } else { 0 };
            if committed <= status.durable_index.get() + lag_max {
                break;
            }
            assert!(Instant::now() < deadline, "member {id} lags{}", cluster.describe().await);
            sleep(RETRY_AFTER).await;
        }
    }
}

async fn wait_for_space<M: Machine>(cluster: &Cluster<M>) {
    let deadline = Instant::now() + WAIT_LIMIT;
    for id in 1..=cluster.setup.members {
        while is_full(&cluster.raft(id)).await
            || (cluster.setup.runtime == Runtime::Host
                && cluster.host(id).status().await.unwrap().is_storage_full)
        {
            assert!(Instant::now() < deadline, "member {id} is full{}", cluster.describe().await);
            sleep(RETRY_AFTER).await;
        }
    }
}

async fn disks_that_another_program_has_filled_recover_after_restarts_and_deletions<M: Machine>(
    runtime: Runtime,
) {
    let (mut cluster, count) = filled::<M>(runtime, 3).await;
    let acknowledged = cluster.sizes(1).await;
    for id in 1..=3 {
        cluster.restart(id).await;
    }
    for id in 1..=3 {
        let sizes = cluster.sizes(id).await;
        assert!(acknowledged.iter().all(|(key, size)| sizes.get(key) == Some(size)));
    }
    for key in 1..put_until_rejected(&cluster, count).await {
        write(&cluster, || Change::Delete(key)).await;
        wait_for_slow_members(&cluster).await;
    }
    wait_for_space(&cluster).await;
    write(&cluster, || Change::put(1, VALUE_BYTES)).await;
    for id in 1..=3 {
        assert_eq!(cluster.sizes(id).await, [(0, 5 * VALUE_BYTES), (1, VALUE_BYTES)].into());
    }
}

#[tokio::test]
async fn a_follower_without_space_for_the_stored_snapshot_gets_a_newer_one() {
    const KEYS: u32 = 64;
    concurrently([Runtime::Standalone, Runtime::Host], async |runtime| {
        let log = LogOptions { segment_bytes: 256 << 10, ..LogOptions::default() };
        let compaction = Compaction {
            keep_bytes: 64 << 10,
            slow_follower_bytes_max: 256 << 10,
            ..Compaction::default()
        };
        let setup = Setup { members: 3, log, compaction, ..Setup::new(runtime) };
        let mut cluster = Cluster::<PersistentMap>::start(setup).await;
        cluster.stop(3).await;
        cluster.disk(3).set_capacity(cluster.disk(3).used() + 3 * MIB);
        for key in 0..KEYS {
            write(&cluster, || Change::put(key, 5 * VALUE_BYTES)).await;
        }
        for id in 1..=2 {
            cluster.sizes(id).await;
            cluster.raft(id).snapshot_now().await.unwrap();
        }
        for key in 1..KEYS {
            write(&cluster, || Change::Delete(key)).await;
        }
        cluster.restart(3).await;
        assert_eq!(cluster.sizes(3).await, [(0, 5 * VALUE_BYTES)].into());
    })
    .await;
}

/// The sizes are not scaled down here, and no command may fail.
#[tokio::test]
async fn a_typed_node_with_default_settings_writes_twice_a_disk_of_128_mib() {
    let log = LogOptions::default();
    let setup = Setup { capacity: 128 * MIB, log, ..Setup::new(Runtime::Standalone) };
    let cluster = Cluster::<TypedMap>::start(setup).await;
    for _ in 0..1024 {
        cluster.put(1, 0, 256 << 10).await.unwrap();
    }
}

/// An earlier release leaves such a log behind when it fills a small disk.
#[tokio::test]
async fn a_node_recovers_from_segments_that_are_too_large_for_its_full_disk() {
    let setup = Setup { capacity: 1 << 40, ..small_disk(Runtime::Standalone, 1) };
    let mut cluster = Cluster::<TypedMap>::start(setup).await;
    for _ in 0..28 {
        cluster.put(1, 0, 250 << 10).await.unwrap();
    }
    let has_large_file = |it: &Cluster<_>| it.files(1).iter().any(|it| SEGMENT_BYTES / 2 < it.1);
    cluster.stop(1).await;
    assert!(has_large_file(&cluster));
    cluster.disk(1).set_capacity(cluster.disk(1).used());
    cluster.restart(1).await;
    eventually("the large files are gone", || async { (!has_large_file(&cluster)).then_some(()) })
        .await;
    cluster.put(1, 1, 7).await.unwrap();
    cluster.restart(1).await;
    assert_eq!(cluster.sizes(1).await, [(0, 250 << 10), (1, 7)].into());
}

struct Direct(Raft<TypedMap>);

impl Connection<Map> for Direct {
    type Error = Infallible;

    async fn call(&self, request: &Request<Change>) -> Result<Response<()>, Infallible> {
        let request = rmp_serde::from_slice(&rmp_serde::to_vec_named(request).unwrap()).unwrap();
        Ok(self.0.serve(request).await)
    }
}

#[tokio::test]
async fn a_new_remote_client_frees_space_on_a_full_disk() {
    concurrently([Runtime::Standalone, Runtime::Host], async |runtime| {
        let (cluster, count) = filled::<TypedMap>(runtime, 1).await;
        let client = Client::new([Direct(cluster.raft(1))]);
        for key in 0..count {
            client.execute(Change::Delete(key)).await.unwrap();
        }
        client.execute(Change::put(0, 7)).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn a_follower_whose_disk_hangs_does_not_stand_in_for_a_full_one() {
    concurrently([Runtime::Standalone, Runtime::Host], async |runtime| {
        let log = LogOptions { segment_bytes: 256 << 10, ..LogOptions::default() };
        let setup = Setup { members: 3, log, ..Setup::new(runtime) };
        let cluster = Cluster::<PersistentMap>::start(setup).await;
        let raft = cluster.raft(1);
        eventually("member 1 leads", || async {
            for id in 2..=3 {
                drop(cluster.raft(id).transfer_leadership(Some(NodeId(1))).await);
            }
            raft.status().await.unwrap().soft_state.leader.filter(|id| *id == NodeId(1))
        })
        .await;
        cluster.disk(2).set_capacity(cluster.disk(2).used() + 4 * MIB);
        cluster.gates(3).log.close();
        cluster.put(1, 0, VALUE_BYTES).await.unwrap();
        let replied_at = async || {
            let progress = raft.status().await.unwrap().progress;
            progress.iter().find(|follower| follower.id == NodeId(3)).unwrap().acked_at
        };
        let due = replied_at().await + Duration::from_secs(3);
        eventually("member 3 has replied for six election timeouts", || async {
            (due <= replied_at().await).then_some(())
        })
        .await;
        for key in 1.. {
            match PersistentMap::write_once(&raft, Change::put(key, VALUE_BYTES)).await {
                Ok(()) => {}
                Err(WriteError::Rejected(Rejection::NoSpace)) => break,
                Err(WriteError::Rejected(_)) => sleep(RETRY_AFTER).await,
                Err(error) => panic!("no quorum can store put {key} on {runtime:?}: {error}"),
            }
        }
        cluster.delete(1, 0).await.unwrap();
        cluster.gates(3).log.open();
    })
    .await;
}
