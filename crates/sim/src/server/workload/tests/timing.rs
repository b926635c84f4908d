//! Tests of how long requests take between distant members, and while one disk is slow or stalls.

use std::{rc::Rc, time::Duration};

use kontiki::{Bytes, NodeId, Role};
use kontiki_server::{
    proto::{
        etcdserverpb::{self as pb, watch_request::RequestUnion},
        v3electionpb as election, v3lockpb as lock,
    },
    simulation::{Code, Status},
};

use crate::{
    Setup, World,
    server::{
        check::Intent,
        client::{Call, Client},
        draw::Parameters,
        founding,
        methods::Method,
        simulation::Simulation,
        wait_for_clients,
        workload::{auth, leases},
    },
};

const ROUND_TRIP: Duration = Duration::from_millis(100);

/// Covers syncs and scheduling delays.
const SLACK: Duration = Duration::from_millis(40);

struct TestCluster {
    world: World,
    simulation: Rc<Simulation>,
}

impl TestCluster {
    fn start(nodes: u64, round_trip: Duration) -> Self {
        let mut setup = Setup::new(1, nodes);
        setup.network.delay = (round_trip / 2, round_trip / 2);
        setup.request_timeout = kontiki_server::ServerConfig::default().request_timeout();
        let parameters =
            Parameters { blocking_micros_max: 100, has_archive: false, ..Parameters::of(&setup) };
        let (mut world, simulation) = founding::found(setup, parameters, None).unwrap();
        world.applies_early = true;
        world.yields_when_slow = true;
        world.start_all().unwrap();
        world.run_for(Duration::from_secs(8)).unwrap();
        Self { world, simulation }
    }

    fn member(&self, role: Role) -> NodeId {
        self.world.node_ids().find(|&id| self.world.status(id).unwrap().role == role).unwrap()
    }

    fn run(&mut self, client: impl AsyncFnOnce(Client) + 'static) {
        self.simulation.spawn(client);
        wait_for_clients(&mut self.world, &self.simulation).unwrap();
    }
}

/// A client of one member. Its requests have no timeout.
struct Session {
    client: Client,
    member: NodeId,
}

impl Session {
    async fn open(&self, request: &impl Method) -> Call<'_> {
        self.client.open(self.member, Intent::Use, request).await.unwrap()
    }

    /// Returns the response, and its latency.
    async fn try_call<M: Method>(&self, request: M) -> (Result<M::Response, Status>, Duration) {
        let mut call = self.open(&request).await;
        let began = self.client.now();
        (call.receive().await, self.client.now() - began)
    }

    async fn call<M: Method>(&self, request: M) -> M::Response {
        self.try_call(request).await.0.unwrap()
    }

    async fn time(&self, request: impl Method) -> Duration {
        let (response, latency) = self.try_call(request).await;
        response.unwrap();
        latency
    }

    async fn grant(&self) -> i64 {
        self.call(pb::LeaseGrantRequest { ttl: 600, id: 0 }).await.id
    }

    async fn lock_request(&self, name: Bytes) -> lock::LockRequest {
        lock::LockRequest { name, lease: self.grant().await }
    }

    fn new_name(&self) -> Bytes {
        self.client.nonce().to_string().into()
    }

    /// Times a release until the next waiter is granted.
    async fn time_handoff<W: Method>(&self, waiter: W, release: impl Method) -> Duration {
        let mut waiting = self.open(&waiter).await;
        self.client.sleep(5 * ROUND_TRIP).await;
        let _release = self.open(&release).await;
        let began = self.client.now();
        waiting.receive::<W::Response>().await.unwrap();
        self.client.now() - began
    }
}

/// Checks the median latency of an operation at the leader and at a follower. A single sample can
/// wait for a background task's read barrier.
fn assert_round_trips(
    budgets: [u32; 2],
    measure: impl AsyncFn(&Session) -> Duration + Copy + 'static,
) {
    let mut cluster = TestCluster::start(3, ROUND_TRIP);
    for (role, budget) in [Role::Leader, Role::Follower].into_iter().zip(budgets) {
        let member = cluster.member(role);
        cluster.run(async move |client| {
            let session = Session { client, member };
            let mut samples = Vec::new();
            for _ in 0..7 {
                session.client.sleep(session.client.millis(600, 900)).await;
                samples.push(measure(&session).await);
            }
            samples.sort();
            assert!(samples[3] <= budget * ROUND_TRIP + SLACK, "{role:?}: {samples:?}");
        });
    }
}

/// The round trips of one commit, at the leader and at a follower. With three voters, a follower needs
/// no second round trip.
const COMMIT: [u32; 2] = [1, 1];

/// The same for one read barrier.
const BARRIER: [u32; 2] = [1, 1];

#[test]
fn a_put_takes_one_commit() {
    assert_round_trips(COMMIT, async |session| {
        session.time(pb::PutRequest { key: "k".into(), ..Default::default() }).await
    });
}

#[test]
fn a_get_takes_one_barrier() {
    assert_round_trips(BARRIER, async |session| {
        session.time(pb::RangeRequest { key: "k".into(), ..Default::default() }).await
    });
}

#[test]
fn a_lock_takes_one_commit() {
    assert_round_trips(COMMIT, async |session| {
        session.time(session.lock_request(session.new_name()).await).await
    });
}

#[test]
fn an_unlock_takes_one_commit() {
    assert_round_trips(COMMIT, async |session| {
        let key = session.call(session.lock_request(session.new_name()).await).await.key;
        session.time(lock::UnlockRequest { key }).await
    });
}

#[test]
fn a_lock_handoff_takes_one_commit() {
    assert_round_trips(COMMIT, async |session| {
        let name = session.new_name();
        let key = session.call(session.lock_request(name.clone()).await).await.key;
        session.time_handoff(session.lock_request(name).await, lock::UnlockRequest { key }).await
    });
}

#[test]
fn an_election_handoff_takes_one_commit() {
    assert_round_trips(COMMIT, async |session| {
        let name = session.new_name();
        let campaign =
            |lease| election::CampaignRequest { name: name.clone(), lease, value: "v".into() };
        let leader = session.call(campaign(session.grant().await)).await.leader;
        let waiter = campaign(session.grant().await);
        session.time_handoff(waiter, election::ResignRequest { leader }).await
    });
}

#[test]
fn an_unlock_releases_a_key_that_its_member_has_not_applied_yet() {
    let mut cluster = TestCluster::start(3, ROUND_TRIP);
    let leader = cluster.member(Role::Leader);
    let follower = cluster.member(Role::Follower);
    cluster.run(async move |client| {
        let mut session = Session { client, member: leader };
        let request = session.lock_request("name".into()).await;
        // The follower first lacks the key, and then has the version of an earlier attempt.
        for attempts in [1, 2] {
            session.member = leader;
            let mut key = Bytes::new();
            for _ in 0..attempts {
                key = session.call(request.clone()).await.key;
            }
            session.member = follower;
            session.call(lock::UnlockRequest { key: key.clone() }).await;
            assert_eq!(session.call(pb::RangeRequest { key, ..Default::default() }).await.count, 0);
        }
    });
}

#[test]
fn the_first_query_of_a_time_to_live_takes_one_barrier() {
    let mut cluster = TestCluster::start(3, ROUND_TRIP);
    for (role, budget) in [Role::Leader, Role::Follower].into_iter().zip(BARRIER) {
        let member = cluster.member(role);
        cluster.run(async move |client| {
            let session = Session { client, member };
            let id = session.grant().await;
            let latency = session.time(pb::LeaseTimeToLiveRequest { id, keys: false }).await;
            // It may wait for a background task's barrier first, but not for two commits.
            assert!(latency <= 2 * budget * ROUND_TRIP + SLACK, "{role:?}: {latency:?}");
        });
    }
}

#[test]
fn a_time_to_live_takes_one_barrier() {
    assert_round_trips(BARRIER, async |session| {
        session.time(pb::LeaseTimeToLiveRequest { id: session.grant().await, keys: false }).await
    });
}

#[test]
fn a_keepalive_takes_one_commit_while_another_is_in_flight() {
    assert_round_trips(COMMIT, async |session| {
        let first = pb::LeaseKeepAliveRequest { id: session.grant().await };
        let second = pb::LeaseKeepAliveRequest { id: session.grant().await };
        let _in_flight = session.open(&first).await;
        session.client.sleep(ROUND_TRIP / 4).await;
        session.time(second).await
    });
}

#[test]
fn watches_share_a_barrier_only_if_they_arrived_before_it() {
    assert_round_trips(BARRIER.map(|count| 2 * count), async |session| {
        let client = &session.client;
        while !client.model().current().auth.is_enabled
            && let Some(edit) = auth::next_setup_step(client)
        {
            drop(auth::send_edit(client, session.member, edit).await);
            client.sleep(5 * ROUND_TRIP).await;
        }
        let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut call = session.open(&request).await;
        let began = client.now();
        client.sleep(ROUND_TRIP / 2).await;
        (0..99).for_each(|_| call.send(&request));
        let sent_at = client.now();
        for number in 0..100 {
            let response: pb::WatchResponse = call.receive().await.unwrap();
            assert!(response.created && !response.canceled, "{response:?}");
            assert!(number == 0 || sent_at + ROUND_TRIP <= client.now(), "watch {number}");
        }
        client.now() - began
    });
}

#[test]
fn a_slow_disk_delays_no_member_and_loses_the_leadership_only_if_it_nearly_hangs() {
    for role in [Role::Follower, Role::Leader] {
        let mut cluster = TestCluster::start(3, Duration::from_millis(2));
        let slow = cluster.member(role);
        cluster.world.slow_disk(slow, Duration::from_millis(200));
        for member in cluster.world.node_ids() {
            cluster.run(async move |client| {
                let session = Session { client, member };
                let mut samples = Vec::new();
                for _ in 0..7 {
                    let put = pb::PutRequest { key: "k".into(), ..Default::default() };
                    let get = pb::RangeRequest { key: "k".into(), ..Default::default() };
                    samples.push(session.time(put).await + session.time(get).await);
                    session.client.sleep(session.client.millis(0, 200)).await;
                }
                samples.sort();
                assert!(samples[3] <= SLACK, "{member} with a slow {role:?}: {samples:?}");
            });
        }
        cluster.world.run_for(Duration::from_secs(10)).unwrap();
        assert_eq!(cluster.member(Role::Leader) == slow, role == Role::Leader);
        cluster.world.slow_disk(slow, Duration::from_secs(3));
        cluster.world.run_for(Duration::from_secs(30)).unwrap();
        assert_ne!(cluster.member(Role::Leader), slow);
    }
}

#[test]
fn a_member_with_a_stalled_disk_renews_leases() {
    for role in [Role::Leader, Role::Follower] {
        assert_eq!(renew_during_stall(3, role, 10, |_, _| {}), (Code::Ok, 0), "{role:?}");
    }
}

/// Commits a change of the auth table, which a member applies only once its own log has it.
fn block_apply(cluster: &mut TestCluster, stalled: NodeId) {
    let member = cluster.world.node_ids().find(|&id| id != stalled).unwrap_or(stalled);
    cluster.simulation.spawn(async move |client| {
        let edit = auth::next_setup_step(&client).unwrap();
        drop(auth::send_edit(&client, member, edit).await);
    });
    cluster.world.run_for(ROUND_TRIP).unwrap();
}

/// Renews a lease at the start of a disk stall of 4 s. Returns the code and the whole seconds.
fn renew_during_stall(
    nodes: u64,
    role: Role,
    ttl: i64,
    before: fn(&mut TestCluster, NodeId),
) -> (Code, u64) {
    let mut cluster = TestCluster::start(nodes, Duration::from_millis(2));
    let member = cluster.member(role);
    cluster.run(async move |client| while leases::grant(&client, member, ttl).await.is_err() {});
    let id = *cluster.simulation.cluster.model.borrow().current().leases.first().unwrap();
    cluster.world.stall(member, Duration::from_millis(4_300));
    before(&mut cluster, member);
    let outcome = Rc::new(std::cell::Cell::new(None));
    let slot = Rc::clone(&outcome);
    cluster.run(async move |client| {
        let session = Session { client, member };
        let (response, latency) = session.try_call(pb::LeaseKeepAliveRequest { id }).await;
        let code = response.map_or_else(|status| status.code(), |_| Code::Ok);
        slot.set(Some((code, latency.as_secs())));
    });
    outcome.get().unwrap()
}

#[test]
fn a_member_that_waits_for_its_stalled_disk_ends_its_keepalive_streams() {
    for role in [Role::Leader, Role::Follower] {
        assert_eq!(
            renew_during_stall(3, role, 10, block_apply),
            (Code::Unavailable, 2),
            "{role:?}"
        );
    }
}

#[test]
fn a_keepalive_outlasts_a_stall_if_moving_is_useless_or_unnecessary() {
    assert_eq!(renew_during_stall(1, Role::Leader, 10, block_apply), (Code::Ok, 4));
    assert_eq!(renew_during_stall(2, Role::Follower, 10, block_apply), (Code::Ok, 4));
    assert_eq!(renew_during_stall(3, Role::Follower, 60, block_apply), (Code::Ok, 4));
}

/// The follower receives the request's write, but neither applies it in time nor learns of the expiry.
#[test]
fn a_lagging_member_grants_no_lock_whose_lease_has_expired() {
    let mut cluster = TestCluster::start(3, Duration::from_millis(2));
    let leader = cluster.member(Role::Leader);
    let member = cluster.member(Role::Follower);
    cluster.run(async move |client| {
        let session = Session { client, member };
        session.call(pb::LeaseGrantRequest { ttl: 2, id: 7 }).await;
    });
    cluster.world.stall(member, Duration::from_millis(4_300));
    block_apply(&mut cluster, member);
    cluster.simulation.spawn(async move |client| {
        let session = Session { client, member };
        let request = lock::LockRequest { name: "lock".into(), lease: 7 };
        let response = session.try_call(request).await.0;
        assert_eq!(response.unwrap_err().code(), Code::Unavailable);
    });
    cluster.world.run_for(ROUND_TRIP).unwrap();
    cluster.world.cut(leader, member);
    wait_for_clients(&mut cluster.world, &cluster.simulation).unwrap();
}
