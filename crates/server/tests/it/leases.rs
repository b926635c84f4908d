//! Leases, locks and elections, through an unmodified etcd client.

use std::time::{Duration, Instant};

use etcd_client::{
    Client, LeaseGrantOptions, LeaseTimeToLiveOptions, LockOptions, ObserveStream, ProclaimOptions,
    PutOptions, ResignOptions, WatchOptions,
};

use crate::harness::{Cluster, TIMEOUT, runtime};

async fn client(cluster: &Cluster, at: usize) -> Client {
    let endpoint = cluster.server(at).client_addresses()[0].to_string();
    Client::connect([endpoint], None).await.unwrap()
}

#[test]
fn a_lease_is_granted_renewed_queried_and_revoked() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let mut client = client(&cluster, 0).await;
        let granted = client.lease_grant(30, None).await.unwrap();
        let id = granted.id();
        assert!(0 < id && granted.ttl() == 30);
        let seven = Some(LeaseGrantOptions::new().with_id(7));
        // One and a half election timeouts.
        assert_eq!(client.lease_grant(0, seven.clone()).await.unwrap().ttl(), 3, "the minimum TTL");
        let refused = client.lease_grant(30, seven).await.unwrap_err().to_string();
        assert!(refused.contains("etcdserver: lease already exists"), "{refused}");
        let refused = client.lease_grant(9_000_000_001, None).await.unwrap_err().to_string();
        assert!(refused.contains("etcdserver: too large lease TTL"), "{refused}");

        let with = |lease| Some(PutOptions::new().with_lease(lease));
        client.put("b", "1", with(id)).await.unwrap();
        client.put("a", "1", with(id)).await.unwrap();
        client.put("c", "1", None).await.unwrap();
        let refused = client.put("d", "1", with(99)).await.unwrap_err().to_string();
        assert!(refused.contains("etcdserver: requested lease not found"), "{refused}");

        let renewed = Instant::now();
        let (mut keeper, mut kept) = client.lease_keep_alive(id).await.unwrap();
        for _ in 0..3 {
            keeper.keep_alive().await.unwrap();
            assert_eq!(kept.message().await.unwrap().unwrap().ttl(), 30);
        }
        // The client reports a TTL of 0 as an error.
        assert!(client.lease_keep_alive(99).await.is_err());

        let keys = Some(LeaseTimeToLiveOptions::new().with_keys());
        let found = client.lease_time_to_live(id, keys.clone()).await.unwrap();
        let elapsed = renewed.elapsed().as_secs().cast_signed();
        assert!((28 - elapsed..=30).contains(&found.ttl()) && found.granted_ttl() == 30);
        assert_eq!(found.keys(), [b"a".to_vec(), b"b".to_vec()]);
        assert_eq!(client.lease_time_to_live(99, keys).await.unwrap().ttl(), -1);
        let leases = client.leases().await.unwrap();
        assert!(leases.leases().iter().any(|lease| lease.id() == id));

        let mut watch = client.watch("a", Some(WatchOptions::new().with_range("z"))).await.unwrap();
        assert!(watch.message().await.unwrap().unwrap().created());
        let before = client.get("c", None).await.unwrap().header().unwrap().revision();
        client.lease_revoke(id).await.unwrap();
        let deleted = watch.message().await.unwrap().unwrap();
        let revisions = deleted.events().iter().map(|it| it.kv().unwrap().mod_revision());
        assert_eq!(revisions.collect::<Vec<_>>(), [before + 1; 2]);
        let refused = client.lease_revoke(id).await.unwrap_err().to_string();
        assert!(refused.contains("etcdserver: requested lease not found"), "{refused}");
    });
}

#[test]
fn a_lock_is_mutually_exclusive() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let (mut one, mut two) = (client(&cluster, 0).await, client(&cluster, 0).await);
        let lease = one.lease_grant(60, None).await.unwrap().id();
        let with = |lease| Some(LockOptions::new().with_lease(lease));
        let held = one.lock("l", with(lease)).await.unwrap().key().to_vec();
        assert_eq!(held, format!("l/{lease:x}").into_bytes());
        let again = one.lock("l", with(lease)).await.unwrap().key().to_vec();
        assert_eq!(again, held, "the same lease already holds the lock");
        let refused = one.lock("l", with(99)).await.unwrap_err().to_string();
        assert!(refused.contains("requested lease not found"), "{refused}");

        // A waiter that gives up leaves the queue.
        let gave_up = tokio::time::timeout(Duration::from_millis(300), two.lock("l", None)).await;
        assert!(gave_up.is_err());
        let mut three = client(&cluster, 0).await;
        let waiting = tokio::task::spawn(async move { three.lock("l", None).await });
        let mut places = 0;
        while places != 2 {
            let all = Some(etcd_client::GetOptions::new().with_prefix());
            places = one.get("l/", all).await.unwrap().count();
            tokio::task::yield_now().await;
        }
        assert!(!waiting.is_finished());
        one.unlock(held).await.unwrap();
        let next = waiting.await.unwrap().unwrap().key().to_vec();
        one.unlock(next).await.unwrap();
    });
}

#[test]
fn an_election_has_one_observable_leader() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let (mut one, mut two) = (client(&cluster, 0).await, client(&cluster, 0).await);
        let refused = one.leader("e").await.unwrap_err().to_string();
        assert!(refused.contains("election: no leader"), "{refused}");
        let lease = one.lease_grant(60, None).await.unwrap().id();
        let won = one.campaign("e", "one", lease).await.unwrap();
        let leader = won.leader().unwrap().clone();
        let mut observed = two.observe("e").await.unwrap();
        let value = async |observed: &mut ObserveStream| {
            let seen = observed.message().await.unwrap().unwrap();
            String::from_utf8(seen.kv().unwrap().value().to_vec()).unwrap()
        };
        assert_eq!(value(&mut observed).await, "one");

        let mut three = client(&cluster, 0).await;
        let waiting = tokio::task::spawn(async move {
            let lease = three.lease_grant(60, None).await.unwrap().id();
            three.campaign("e", "three", lease).await
        });
        let of = |leader: &etcd_client::LeaderKey| {
            Some(ProclaimOptions::new().with_leader(leader.clone()))
        };
        one.proclaim("uno", of(&leader)).await.unwrap();
        assert_eq!(value(&mut observed).await, "uno");
        let resign = Some(ResignOptions::new().with_leader(leader.clone()));
        one.resign(resign).await.unwrap();
        waiting.await.unwrap().unwrap();
        assert_eq!(value(&mut observed).await, "three");
        let refused = one.proclaim("uno", of(&leader)).await.unwrap_err().to_string();
        assert!(refused.contains("election: not leader"), "{refused}");
    });
}

/// Returns an observer of the election `e`, and a client that has won it and proclaimed `count`
/// values of one megabyte. The observer has read none of them. Each value is filled with its
/// number.
async fn observer_behind(cluster: &Cluster, count: u8) -> (ObserveStream, Client, ProclaimOptions) {
    let mut winner = client(cluster, 0).await;
    let lease = winner.lease_grant(600, None).await.unwrap().id();
    let leader = winner.campaign("e", [0], lease).await.unwrap().take_leader().unwrap();
    let as_leader = ProclaimOptions::new().with_leader(leader);
    let mut observer = client(cluster, 0).await.observe("e").await.unwrap();
    assert_eq!(next_number(&mut observer).await, 0);
    for number in 1..=count {
        winner.proclaim(vec![number; 1_000_000], Some(as_leader.clone())).await.unwrap();
    }
    (observer, winner, as_leader)
}

async fn next_number(observer: &mut ObserveStream) -> u8 {
    let seen = tokio::time::timeout(TIMEOUT, observer.message()).await.unwrap();
    seen.unwrap().unwrap().kv().unwrap().value()[0]
}

/// The values exceed the server's in-memory event buffer.
#[test]
fn a_slow_observer_receives_every_proclamation() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let (mut observer, ..) = observer_behind(&cluster, 50).await;
        for number in 1..=50 {
            assert_eq!(next_number(&mut observer).await, number);
        }
    });
}

#[test]
fn an_observer_continues_when_its_missed_events_are_compacted() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let (mut observer, mut winner, as_leader) = observer_behind(&cluster, 50).await;
        let revision = winner.put("other", "", None).await.unwrap().header().unwrap().revision();
        winner.compact(revision, None).await.unwrap();
        while next_number(&mut observer).await != 50 {}
        for number in 51..60 {
            winner.proclaim([number], Some(as_leader.clone())).await.unwrap();
        }
        for number in 51..60 {
            assert_eq!(next_number(&mut observer).await, number);
        }
    });
}
