//! Tests that servers on small disks recover from a full disk without additional space.

use std::{cell::Cell, sync::Arc, time::Duration};

use futures_util::future::join_all;
use kontiki_store::{
    Bytes, DeleteRangeRequest, LeaseCommand, PutRequest, Request, RequestOp, TxnRequest,
};
use kontiki_test_support::incompressible;
use tokio::time;

use super::{
    fixture::{Member, TIMEOUT, commit, compact, start_cluster, until},
    limited_disk::LimitedDisk,
};
use crate::{
    api::maintenance::quota_bytes,
    proto::kontikipb::{ImportAction, ImportRequest},
    server::RunningServer,
    state::{auth::Guard, machine::command, service::Service},
    status::Failure,
    storage::{data_dir::store_dir, sizing::default_reserve},
};

const MIB: u64 = 1 << 20;

/// The smallest disk whose reserve holds four segments.
const SMALL: u64 = 32 * MIB;
const LARGE: u64 = 1 << 40;

/// Starts a cluster with one member for each disk capacity.
async fn cluster(capacities: &[u64]) -> (Vec<Member>, Vec<RunningServer>) {
    start_cluster(capacities.len(), |index, Member { config, disk, .. }| {
        *disk = LimitedDisk::new(capacities[index]);
        config.heartbeat_interval = Duration::from_millis(50);
        config.election_timeout = Duration::from_millis(500);
        config.log_segment_bytes = MIB;
        config.log_keep_bytes = MIB;
        config.log_bytes_max = 4 * MIB;
    })
    .await
}

fn put(key: String, value_bytes: usize) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: incompressible(value_bytes).into(),
        ..PutRequest::default()
    }
}

/// A transaction that creates many keys, whose tombstones are as large as their records.
fn many_keys(number: usize, lease: i64) -> Request {
    let key = |index| PutRequest { lease, ..put(format!("k/{number:0200}/{index}"), 0) };
    let success = (0..128).map(key).map(RequestOp::Put).collect();
    Request::Txn(TxnRequest { success, ..TxnRequest::default() })
}

fn large_value(number: usize) -> Request {
    Request::Put(put(format!("k/{number}"), 256 << 10))
}

fn delete_all() -> Request {
    let (key, range_end) = (Bytes::from_static(b"k/"), Bytes::from_static(b"k0"));
    Request::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
}

/// Writes until each client has been rejected because the disk is full.
async fn fill(service: &Service, clients: usize, request: impl Fn(usize) -> Request) {
    let next = Cell::new(0);
    let client = async |_| loop {
        let result = service.propose(request(next.replace(next.get() + 1)).encode()).await;
        if result.is_err_and(|Failure(status)| status.message().contains("space exceeded")) {
            return;
        }
    };
    time::timeout(TIMEOUT, join_all((0..clients).map(client))).await.expect("the disk fills up");
}

async fn reclaim(service: &Service) {
    let revision = compact(service).await;
    until("reclaimed space", async || service.store.wait_compacted(revision, Duration::ZERO)).await;
}

/// Compacts, and checks that writes resume and that no disk has ever run out of space.
async fn assert_recovers(members: &[Member], service: &Service) {
    let assert_reserves_held = || {
        let rejections: Vec<_> = members.iter().map(|member| member.disk.rejections()).collect();
        assert!(rejections.iter().all(|&count| count == 0), "ENOSPC errors: {rejections:?}");
    };
    service.store.flush().unwrap();
    assert_reserves_held();
    reclaim(service).await;
    commit(service, &large_value(0)).await;
    assert_reserves_held();
}

#[tokio::test]
async fn the_tombstones_of_many_keys_fit_even_after_a_restart() {
    let (members, mut servers) = cluster(&[SMALL]).await;
    let server = servers.remove(0);
    fill(&server.service, 2, |number| many_keys(number, 0)).await;
    server.shutdown().await.unwrap();

    let server = members[0].start().await;
    assert!(server.ready().await);
    fill(&server.service, 2, |number| many_keys(number + 1_000_000, 0)).await;
    commit(&server.service, &delete_all()).await;
    assert_recovers(&members, &server.service).await;
}

#[tokio::test]
async fn the_tombstones_of_an_expired_lease_fit() {
    let (members, servers) = cluster(&[SMALL]).await;
    let service = &servers[0].service;
    service.propose(LeaseCommand::Grant { id: 1, ttl: 3600 }.encode()).await.unwrap();
    fill(service, 2, |number| many_keys(number, 1)).await;
    let leases = vec![(1, service.store.lease(1).unwrap().renewed_at)];
    service.propose(LeaseCommand::Expire { leases }.encode()).await.unwrap();
    assert_eq!(service.store.key_count(), 0);
    assert_recovers(&members, service).await;
}

#[tokio::test]
async fn a_burst_of_large_values_does_not_overrun_the_reserve() {
    let (members, servers) = cluster(&[SMALL]).await;
    let service = &servers[0].service;
    fill(service, 128, large_value).await;
    commit(service, &delete_all()).await;
    assert_recovers(&members, service).await;
}

#[tokio::test]
async fn a_burst_of_small_requests_that_copy_a_value_does_not_overrun_the_reserve() {
    let (members, servers) = cluster(&[SMALL]).await;
    let service = &servers[0].service;
    commit(service, &large_value(0)).await;
    let copy = PutRequest { ignore_value: true, ..put("k/0".into(), 0) };
    fill(service, 128, |_| Request::Put(copy.clone())).await;
    assert_recovers(&members, service).await;
}

#[tokio::test]
async fn a_member_with_a_large_disk_respects_the_windows_of_its_peers() {
    let (members, servers) = cluster(&[LARGE, SMALL, SMALL]).await;
    let service = &servers[0].service;
    until("an announcement", async || service.reserve.write_window(&service.store) < MIB).await;
    fill(service, 128, large_value).await;
    commit(service, &delete_all()).await;
    assert_recovers(&members, service).await;
}

#[tokio::test]
async fn a_snapshot_is_not_written_into_the_reserve() {
    let (members, servers) = cluster(&[SMALL]).await;
    fill(&servers[0].service, 1, large_value).await;
    assert!(servers[0].raft.snapshot_now().await.is_err());
    assert_eq!(members[0].disk.rejections(), 0);
}

#[tokio::test]
async fn a_snapshot_needs_no_space_for_a_copy_of_the_store() {
    let (members, servers) = cluster(&[SMALL]).await;
    let service = &servers[0].service;
    for number in 0..16 {
        commit(service, &large_value(number)).await;
    }
    service.store.flush().unwrap();
    let bytes = service.store.size_bytes();
    // The real free space depends on how much of the log has been purged by now.
    members[0].disk.set_reported_free(Some(default_reserve(SMALL) + bytes / 2));
    let headroom = || service.reserve.capacity_bytes(&service.store).saturating_sub(bytes);
    until("a sample", async || (bytes * 3 / 8..bytes * 5 / 8).contains(&headroom())).await;
    servers[0].raft.snapshot_now().await.unwrap();
    assert_eq!(members[0].disk.rejections(), 0);
}

/// etcd's alert fires at 95% of the quota.
#[tokio::test]
async fn the_reported_quota_is_the_size_at_which_writes_stop() {
    let (_members, servers) = cluster(&[SMALL]).await;
    let service = &servers[0].service;
    until("a sample", async || quota_bytes(service) < SMALL).await;
    assert!(service.store.size_bytes() < quota_bytes(service) / 2);
    // Purging the log frees some space again.
    until("a full disk", async || {
        fill(service, 1, large_value).await;
        service.store.flush().unwrap();
        quota_bytes(service) * 95 < service.store.size_bytes() * 100
    })
    .await;
}

/// The log continues from the snapshot, which would be a reason to keep a file.
#[tokio::test]
async fn a_snapshot_that_no_follower_awaits_keeps_no_compacted_files() {
    let (members, servers) = start_cluster(1, |_, Member { config, disk, .. }| {
        *disk = LimitedDisk::new(2 * SMALL);
        config.log_segment_bytes = MIB;
    })
    .await;
    let service = &servers[0].service;
    for number in 0..12 {
        commit(service, &large_value(number)).await;
    }
    servers[0].raft.snapshot_now().await.unwrap();
    commit(service, &delete_all()).await;
    commit(service, &Request::Put(put("x".into(), 0))).await;
    reclaim(service).await;
    assert!(service.store.size_bytes() < MIB);
    until("the space", async || members[0].disk.removed_bytes() == 0).await;
}

#[tokio::test]
async fn the_start_of_an_import_waits_for_space() {
    let (members, servers) = cluster(&[LARGE]).await;
    let (Member { config, disk, .. }, service) = (&members[0], &servers[0].service);
    commit(service, &large_value(0)).await;
    commit(service, &delete_all()).await;
    service.store.flush().unwrap();

    disk.set_full_dir(Some(store_dir(&config.data_dir)));
    let action = ImportAction::Begin.into();
    let begin = ImportRequest { action, importer: 1, ..ImportRequest::default() };
    let import = async {
        // The request may time out. Its entry is applied regardless.
        drop(service.try_propose(command::import(Guard::default(), &begin)).await);
        until("the reset", async || service.store.revision() == 1).await;
    };
    let free_space = async {
        until("a retry", async || 2 <= disk.rejections()).await;
        disk.set_full_dir(None);
    };
    tokio::select! {
        biased;
        fault = servers[0].failed() => panic!("the member failed: {fault}"),
        _ = async { tokio::join!(import, free_space) } => {}
    }
}

/// The disk fits the log and two copies of the 10 MiB of data, but not three.
#[tokio::test]
async fn installing_a_snapshot_needs_only_two_copies_of_the_data() {
    let (members, mut servers) = cluster(&[LARGE, LARGE, SMALL]).await;
    let service = Arc::clone(&servers[0].service);
    let write_all = async || {
        for number in 0..40 {
            commit(&service, &large_value(number)).await;
        }
        reclaim(&service).await;
    };
    write_all().await;
    let mut follower = servers.remove(2);
    let has_caught_up = |server: &RunningServer| {
        service.store.compact_revision() <= server.service.store.compact_revision()
    };
    // In the second round, the file of the first snapshot must not remain as a third copy.
    for _ in 0..2 {
        until("the follower", async || has_caught_up(&follower)).await;
        commit(&follower.service, &Request::Put(put("x".into(), 0))).await;
        follower.shutdown().await.unwrap();
        write_all().await;
        let (other, revision) = (&servers[1].service.store, service.store.compact_revision());
        until("compaction", async || other.wait_compacted(revision, Duration::ZERO)).await;

        follower = members[2].start().await;
        let fault = time::timeout(TIMEOUT, follower.failed()).await;
        follower = follower
            .recover(fault.expect("the snapshot does not fit next to the store"))
            .await
            .unwrap();
        assert!(follower.ready().await);
        assert!(has_caught_up(&follower));
        assert_eq!(follower.service.store.key_count(), 41);
    }
}
