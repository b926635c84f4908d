//! Tests that servers stay within their memory limits, and recover without additional memory.

use std::{cell::Cell, sync::atomic::Ordering};

use futures_util::future::join_all;
use kontiki_store::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, LeaseCommand, PutRequest,
    RangeRequest, Request, RequestOp, TxnRequest,
};
use kontiki_test_support::incompressible;
use tokio::time;

use super::fixture::{Member, TIMEOUT, commit, compact, start_cluster, until};
use crate::{
    memory::Limits,
    proto::etcdserverpb::{AlarmMember, AlarmType},
    server::RunningServer,
    state::{machine::restrictions, service::Service},
    status::{Failure, Refusal},
    storage::repair,
};

/// Half of it is the capacity, which holds about 2,000 keys.
const SMALL: u64 = 1 << 20;
const LARGE: u64 = 4 << 20;

/// Starts a cluster with one member for each limit. The first one is preferred as the leader.
async fn cluster(limits: &[u64]) -> (Vec<Member>, Vec<RunningServer>) {
    let (members, servers) =
        start_cluster(limits.len(), |index, Member { config, options, .. }| {
            options.memory_limit_bytes = Some(limits[index]);
            config.log_segment_bytes = 64 << 10;
            config.log_keep_bytes = 64 << 10;
            config.cache_bytes = Some(64 << 20);
            config.priority = u8::from(index == 0);
        })
        .await;
    (members, servers)
}

/// Caches `count` values of 32 KiB. Each is flushed at once, because unflushed frames take memory from
/// the cache and the clients, and their size depends on the speed of the disk.
async fn fill_cache(service: &Service, count: usize) {
    let Service { store, memory, .. } = service;
    for number in 0..count {
        store.flush().unwrap();
        memory.recount(store);
        memory.fit_cache(store);
        let key = format!("v/{number}").into();
        let put = PutRequest { key, value: incompressible(32 << 10).into(), ..Default::default() };
        commit(service, &Request::Put(put)).await;
    }
}

fn is_no_space<T>(result: &Result<T, Failure>) -> bool {
    matches!(result, Err(Failure(status)) if status.message() == Refusal::NoSpace.message())
}

/// A transaction that creates 50 keys of 200 bytes, which share only a short prefix.
fn keys(number: usize, lease: i64) -> Request {
    let put = |index| {
        let key = format!("k/{number:04}/{index:-<193}").into();
        RequestOp::Put(PutRequest { key, lease, ..PutRequest::default() })
    };
    Request::Txn(TxnRequest { success: (0..50).map(put).collect(), ..TxnRequest::default() })
}

fn delete(prefix: &str) -> Request {
    let key = prefix.to_owned().into();
    Request::DeleteRange(DeleteRangeRequest {
        key,
        range_end: format!("{prefix}~").into(),
        prev_kv: false,
    })
}

/// Writes until each of 16 clients is rejected. Returns the number of attempts.
async fn fill(service: &Service, lease: i64) -> usize {
    let next = Cell::new(0);
    let client = async |_| {
        while !is_no_space(
            &service.propose(keys(next.replace(next.get() + 1), lease).encode()).await,
        ) {
            assert!(next.get() < 2_000, "no write is rejected");
        }
    };
    time::timeout(TIMEOUT, join_all((0..16).map(client))).await.unwrap();
    next.get()
}

/// Deletes the keys of `count` transactions in parts, and compacts.
async fn clear(service: &Service, count: usize) {
    for number in 0..count {
        commit(service, &delete(&format!("k/{number:04}/"))).await;
    }
    compact(service).await;
}

fn has_alarm(service: &Service) -> bool {
    service.alarms().iter().any(|alarm| alarm.alarm() == AlarmType::Nospace)
}

/// Restarts a server that asks for it, as `kontiki serve` does.
async fn recover(server: RunningServer) -> RunningServer {
    let fault = time::timeout(TIMEOUT, server.failed()).await.unwrap();
    server.recover(fault).await.unwrap()
}

async fn assert_converges(servers: &[RunningServer]) {
    for server in servers {
        assert!(time::timeout(TIMEOUT, server.ready()).await.unwrap());
    }
    commit(&servers[0].service, &keys(0, 0)).await;
    let hash = |server: &RunningServer| server.service.store.quick_hash().state;
    until("equal hashes", async || servers.iter().all(|it| hash(it) == hash(&servers[0]))).await;
    until("no alarms", async || servers.iter().all(|it| it.service.alarms().is_empty())).await;
}

#[tokio::test]
async fn a_full_member_rejects_writes_and_reopens_with_less_memory_to_delete_keys() {
    let (mut members, mut servers) = cluster(&[LARGE]).await;
    let server = servers.remove(0);
    let count = fill(&server.service, 0).await;
    let capacity = server.service.memory.capacity();
    let used = server.service.store.memory_bytes();
    assert!((capacity.bytes..=capacity.overrun_bytes()).contains(&used), "{used} bytes");
    server.shutdown().await.unwrap();

    members[0].options.memory_limit_bytes = Some(SMALL);
    let server = members[0].start().await;
    assert!(server.ready().await);
    let service = &server.service;
    assert!(is_no_space(&service.propose(keys(0, 0).encode()).await));
    until("the alarm", async || has_alarm(service)).await;
    let Failure(status) = service.propose(delete("k/").encode()).await.unwrap_err();
    assert!(status.message().contains("delete the keys in smaller ranges"), "{status}");
    clear(service, count).await;
    assert_converges(&[server]).await;
}

#[tokio::test]
async fn the_cache_yields_to_keys_clients_and_deletions() {
    let (_members, servers) = cluster(&[LARGE]).await;
    let Service { store, memory, clients, .. } = &*servers[0].service;
    let warm_up = async || {
        fill_cache(&servers[0].service, 60).await;
        assert!(store.memory_bytes() + store.cached_bytes() as u64 <= memory.capacity_bytes());
    };
    warm_up().await;
    assert!(1 << 20 < store.cached_bytes());
    let mut borrowed = clients.background();
    assert!(borrowed.try_resize(usize::try_from(memory.client_bytes_max()).unwrap() - (64 << 10)));
    until("an empty cache", async || store.cached_bytes() <= 64 << 10).await;
    drop(borrowed);

    for number in 0..80 {
        commit(&servers[0].service, &keys(number, 0)).await;
    }
    warm_up().await;
    assert!(256 << 10 < store.cached_bytes());
    let frame = store.deletable_bytes();
    commit(&servers[0].service, &delete("k/")).await;
    let used = store.memory_bytes() + store.cached_bytes() as u64 + frame;
    assert!(used <= memory.capacity().overrun_bytes(), "{used} bytes");
}

#[tokio::test]
async fn a_snapshot_takes_the_cache_but_not_the_memory_of_clients() {
    let (_members, servers) = cluster(&[LARGE]).await;
    let Service { env, store, memory, clients, .. } = &*servers[0].service;
    fill_cache(&servers[0].service, 40).await;
    assert!(512 << 10 < store.cached_bytes());
    let mut watchers = clients.share().try_keep(256 << 10).unwrap();
    let (claim, bytes_max) = memory.claim_for_snapshot(env, store);
    assert!(memory.client_bytes_min() + (200 << 10) < memory.client_bytes_max());
    assert!(memory.capacity_bytes() < bytes_max);
    drop(claim);
    assert!(watchers.try_resize(1 << 20));
    let _claim = memory.claim_for_snapshot(env, store);
    assert_eq!(clients.excess_bytes(), 0);
}

#[tokio::test]
async fn only_kubernetes_compaction_is_exempt_and_at_a_limited_rate() {
    let (_members, servers) = cluster(&[SMALL]).await;
    let service = &servers[0].service;
    fill(service, 0).await;
    let claim = |key: &'static str| {
        let compare = Compare {
            result: CompareResult::Greater,
            target: CompareTarget::Version(-1),
            key: key.into(),
            range_end: "".into(),
        };
        let put = PutRequest { key: key.into(), value: "123".into(), ..PutRequest::default() };
        let get = RangeRequest { key: key.into(), ..RangeRequest::default() };
        let txn = TxnRequest {
            compare: vec![compare],
            success: vec![RequestOp::Put(put)],
            failure: vec![RequestOp::Range(get)],
        };
        service.propose(Request::Txn(txn).encode())
    };
    assert!(is_no_space(&claim("another_key").await));
    let results = join_all([claim("compact_rev_key"), claim("compact_rev_key")]).await;
    assert!(results[0].is_ok() && is_no_space(&results[1]), "{results:?}");
    let alarm = AlarmMember { member_id: 7, alarm: AlarmType::Nospace.into() };
    assert!(is_no_space(&service.propose(restrictions::set_alarm(&alarm, true)).await));
    service.propose(restrictions::set_alarm(&alarm, false)).await.unwrap();
}

#[tokio::test]
async fn a_lease_that_is_too_large_to_revoke_expires_over_several_revisions() {
    let (_members, servers) = cluster(&[SMALL]).await;
    let service = &servers[0].service;
    service.propose(LeaseCommand::Grant { id: 1, ttl: 2 }.encode()).await.unwrap();
    let renew = async {
        loop {
            service.propose(LeaseCommand::Renew { ids: vec![1] }.encode()).await.unwrap();
        }
    };
    let revoke = async {
        fill(service, 1).await;
        service.propose(LeaseCommand::Revoke { id: 1 }.encode()).await
    };
    let revoked = tokio::select! {
        () = renew => unreachable!(),
        revoked = revoke => revoked,
    };
    assert!(revoked.unwrap_err().0.message().contains("bytes of memory"));
    let revision = service.store.revision();
    until("the expiry", async || service.store.lease(1).is_none()).await;
    assert!(service.store.key_count() == 0 && revision + 1 < service.store.revision());
}

#[tokio::test]
async fn a_deletion_is_limited_by_the_smallest_member() {
    let (_members, servers) = cluster(&[LARGE, LARGE, SMALL]).await;
    let service = &servers[0].service;
    for number in 0..35 {
        commit(service, &keys(number, 0)).await;
    }
    let Failure(status) = service.propose(delete("k/").encode()).await.unwrap_err();
    assert!(status.message().contains("bytes of memory"), "{status}");
    clear(service, 35).await;
    assert_converges(&servers).await;
}

#[tokio::test]
async fn a_deletion_through_a_lagging_member_blocks_no_member() {
    let (members, mut servers) = cluster(&[LARGE; 3]).await;
    let lagging = servers.pop().unwrap();
    lagging.service.read_barrier().await.unwrap();
    lagging.shutdown().await.unwrap();
    for number in 0..125 {
        commit(&servers[0].service, &keys(number, 0)).await;
    }
    servers.push(members[2].start().await);
    until("the rejection", async || {
        let result = servers[2].service.propose(delete("k/").encode()).await;
        assert!(servers.iter().all(|it| !it.service.readiness.is_out_of_memory()));
        result.unwrap_err().0.message().contains("bytes of memory")
    })
    .await;
    assert_converges(&servers).await;
}

#[tokio::test]
async fn a_smaller_member_is_blocked_purges_its_log_and_resumes_from_a_snapshot() {
    let (members, mut servers) = cluster(&[LARGE, LARGE, SMALL]).await;
    let small = servers.pop().unwrap();
    let count = fill(&servers[0].service, 0).await;
    assert!(
        servers[0].service.memory.capacity_bytes() / 2 < servers[0].service.store.memory_bytes()
    );
    let is_blocked = |server: &RunningServer| server.service.readiness.is_out_of_memory();
    until("the member is blocked", async || is_blocked(&small)).await;
    let Service { store, memory, readiness, raft, .. } = &*small.service;
    assert!(store.memory_bytes() <= memory.capacity().overrun_bytes());
    assert!(readiness.check().unwrap_err().0.message().contains("out of memory"));
    until("a purge", async || {
        // The log is purged in batches of entries.
        join_all((0..64).map(|_| servers[0].service.propose(delete("none").encode()))).await;
        store.applied().0 < raft.status().await.unwrap().log_start.index.get()
    })
    .await;

    // Its log no longer continues its store, and the snapshot fits neither beside it nor alone.
    small.shutdown().await.unwrap();
    let small = recover(members[2].start().await).await;
    until("the member is blocked again", async || is_blocked(&small)).await;
    assert_eq!(small.service.store.applied().0, 0);

    clear(&servers[0].service, count).await;
    servers.push(small);
    assert_converges(&servers).await;
}

#[tokio::test]
async fn a_stalled_response_does_not_block_a_member_with_the_same_limit() {
    let (_members, servers) = cluster(&[SMALL; 3]).await;
    let follower = &servers[2].service;
    let range = RangeRequest { key: "k".into(), ..RangeRequest::default() };
    let _stalled = follower.store.pin_range(&range).unwrap();
    // The keys of one round fit, but those of all rounds do not.
    for first in [0, 25, 50] {
        for number in first..first + 25 {
            commit(&servers[0].service, &keys(number, 0)).await;
        }
        clear(&servers[0].service, first + 25).await;
    }
    let revision = servers[0].service.store.revision();
    until("the follower has caught up", async || {
        assert!(!follower.readiness.is_out_of_memory());
        revision <= follower.store.revision()
    })
    .await;
    assert_converges(&servers).await;
}

#[tokio::test]
async fn a_blocked_member_does_not_replay_the_peak_from_its_log() {
    let (mut members, mut servers) = cluster(&[LARGE, LARGE, SMALL]).await;
    servers.pop().unwrap().shutdown().await.unwrap();
    members[2].config.log_keep_bytes = 1 << 30;
    let small = members[2].start().await;
    for number in 0..70 {
        commit(&servers[0].service, &keys(number, 0)).await;
    }
    until("the member is blocked", async || small.service.readiness.is_out_of_memory()).await;
    assert_eq!(small.service.raft.status().await.unwrap().log_start.index.get(), 0);
    clear(&servers[0].service, 70).await;
    let fault = time::timeout(TIMEOUT, small.failed()).await.unwrap();
    assert!(repair::needs_store_space(&fault), "the store must outlast the transfer: {fault}");
    servers.push(small.recover(fault).await.unwrap());
    assert_converges(&servers).await;
}

#[tokio::test]
async fn a_snapshot_replaces_a_store_that_does_not_fit_beside_it() {
    let (members, mut servers) = cluster(&[SMALL; 3]).await;
    for number in 0..32 {
        commit(&servers[0].service, &keys(number, 0)).await;
    }
    let lagging = servers.pop().unwrap();
    lagging.service.read_barrier().await.unwrap();
    let last = lagging.service.raft.status().await.unwrap().last.index;
    lagging.shutdown().await.unwrap();
    let put = PutRequest {
        key: "v".into(),
        value: incompressible(32 << 10).into(),
        ..Default::default()
    };
    until("a purge", async || {
        commit(&servers[0].service, &Request::Put(put.clone())).await;
        let statuses = join_all(servers.iter().map(|it| it.service.raft.status())).await;
        statuses.into_iter().all(|it| last.next() < it.unwrap().log_start.index)
    })
    .await;
    let lagging = members[2].start().await;
    let fault = time::timeout(TIMEOUT, lagging.failed()).await.unwrap();
    assert!(repair::needs_store_space(&fault), "{fault}");
    servers.push(lagging.recover(fault).await.unwrap());
    assert_converges(&servers).await;
}

#[tokio::test]
async fn blocked_members_without_disk_space_delete_their_stores_in_turn() {
    let (members, mut servers) = cluster(&[LARGE, LARGE, LARGE, SMALL, SMALL]).await;
    let mut small = servers.split_off(3);
    for number in 0..70 {
        commit(&servers[0].service, &keys(number, 0)).await;
    }
    let is_blocked = |server: &RunningServer| server.service.readiness.is_out_of_memory();
    until("both are blocked", async || small.iter().all(is_blocked)).await;
    members[3..].iter().for_each(|member| member.disk.set_reported_free(Some(1)));
    clear(&servers[0].service, 70).await;
    let is_due = |server: &RunningServer| server.service.signals.repair.borrow().is_some();
    until("one has its turn", async || small.iter().any(is_due)).await;
    let first = usize::from(is_due(&small[1]));
    // Each question of the other member is a round in which it could have followed.
    let answered = || servers[0].service.registry.latest_data_size().map(|size| size.applied);
    for _ in 0..3 {
        let before = answered();
        until("a question", async || before < answered() || small.iter().all(is_due)).await;
    }
    assert!(!small.iter().all(is_due));
    for (member, server) in [(first, small.remove(first)), (1 - first, small.remove(0))] {
        until("its turn", async || is_due(&server)).await;
        members[3 + member].disk.set_reported_free(None);
        servers.push(recover(server).await);
    }
    assert_converges(&servers).await;
}

#[tokio::test]
async fn a_changed_limit_applies_without_a_restart() {
    let (_members, servers) = cluster(&[SMALL; 3]).await;
    let set_limit = |limit| {
        for Service { memory, store, signals, .. } in servers.iter().map(|server| &*server.service)
        {
            memory.set_limits(Limits::new(Some(limit), None, None), store);
            signals.announce.notify_one();
        }
    };
    let service = &servers[0].service;
    fill(service, 0).await;
    set_limit(LARGE);
    for number in 0..100 {
        commit(service, &keys(number, 0)).await;
    }
    assert_converges(&servers).await;
    set_limit(SMALL);
    until("the alarm", async || has_alarm(service)).await;
    clear(service, 100).await;
    assert_converges(&servers).await;
}

#[tokio::test]
async fn an_exhausted_quorum_refuses_only_growth_and_raises_no_alarm() {
    // Without a limit, no sample resets the flag.
    let (_members, servers) = cluster(&[0; 3]).await;
    let service = &servers[0].service;
    let set_exhausted = async |index: usize, is_exhausted| {
        let peer = &servers[index].service;
        peer.signals.is_exhausted.store(is_exhausted, Ordering::Relaxed);
        let announce = async || peer.announce(false).await.is_ok();
        until("the announcement", announce).await;
        commit(service, &delete("k/")).await;
    };
    set_exhausted(1, true).await;
    commit(service, &keys(0, 0)).await;
    set_exhausted(2, true).await;
    let Failure(status) = service.propose(keys(0, 0).encode()).await.unwrap_err();
    assert_eq!((status.message(), has_alarm(service)), (Refusal::TooManyRequests.message(), false));
    set_exhausted(2, false).await;
    commit(service, &keys(0, 0)).await;
}
