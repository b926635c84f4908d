//! Locating groups, replacing and forgetting hosts, and the events that report it.

use std::{cell::RefCell, rc::Rc, time::Duration};

use kontiki::{
    Bytes, Change, ChangeSet, GroupError, HostEvent,
    groups::{GroupId, HostId, Placement},
};
use kontiki_sim::groups::{IN_MEMORY, Ledger};

use super::Cluster;

impl Cluster {
    fn locate(&mut self, host: u64, group: u64) -> Result<Placement, GroupError> {
        let host = self.host(host);
        self.wait(async move { host.locate(group).await })
    }

    fn voters(&mut self, host: u64, group: u64) -> Vec<u64> {
        self.locate(host, group).unwrap().voters.iter().map(|it| it.0).collect()
    }

    fn replace_host(&mut self, host: u64, lost: u64) -> Result<(), GroupError> {
        let host = self.host(host);
        self.wait(async move { host.replace_host(lost).await })
    }

    /// Host 1 has the only replica of each group, and host 2 is about to replace it.
    fn replacing_sole_host(groups: u64) -> Self {
        let mut cluster = Self::new(2);
        for group in 1..=groups {
            cluster.create(1, group, IN_MEMORY, [1]).unwrap();
            cluster.write(1, group);
        }
        cluster.run(3_000);
        let host = cluster.host(2);
        cluster.hosts.spawn(async move { host.replace_host(1).await.unwrap() });
        cluster
    }

    pub(super) fn forget_host(&mut self, host: u64, retired: u64) -> Result<(), GroupError> {
        let host = self.host(host);
        self.wait(async move { host.forget_host(retired).await })
    }

    fn peer_ids(&mut self, host: u64) -> Vec<u64> {
        self.status(host).peers.iter().map(|peer| peer.id.0).collect()
    }

    fn record_events(&mut self, host: u64) -> Rc<RefCell<Vec<HostEvent>>> {
        let (mut events, recorded) = (self.host(host).events(), Rc::<RefCell<Vec<_>>>::default());
        let sink = Rc::clone(&recorded);
        self.hosts.spawn(async move {
            while let Some(event) = events.recv().await {
                sink.borrow_mut().push(event);
            }
        });
        recorded
    }
}

#[test]
fn any_host_locates_a_group_without_waking_it() {
    let mut cluster = Cluster::new(4);
    cluster.create_all(2);
    cluster.delete(1, 2).unwrap();
    cluster.run(2_000);
    for host in [1, 4] {
        assert_eq!(cluster.locate(host, 1).unwrap().leader, Some(HostId(cluster.leader(1))));
        assert_eq!(cluster.voters(host, 1), [1, 2, 3]);
    }
    assert_eq!([1, 2, 3].map(|host| cluster.awake(host)), [0; 3]);
    assert!(matches!(cluster.locate(4, 2), Err(GroupError::Deleted(_))));
    assert!(matches!(cluster.locate(4, 3), Err(GroupError::NotFound(_))));
    cluster.hosts.crash(2);
    assert!(matches!(cluster.locate(4, 3), Err(GroupError::Unreachable(HostId(2)))));
}

#[test]
fn one_call_replaces_a_lost_host_in_groups_that_no_single_host_knows() {
    let mut cluster = Cluster::new(6);
    let founders = [[1, 2, 3], [1, 4, 5], [2, 3, 4], [3, 4, 5]];
    for (group, hosts) in (1..).zip(founders) {
        cluster.create(hosts[0], group, IN_MEMORY, hosts).unwrap();
        cluster.write(hosts[0], group);
    }
    let (raft, address, context) = (cluster.raft(2, 3), "1".into(), Bytes::new());
    let learner = ChangeSet::one(Change::AddLearner { address, context, auto_promote: false });
    cluster.wait(async move { raft.change_membership(learner).await }).unwrap();
    cluster.hosts.crash(1);

    cluster.replace_host(6, 1).unwrap();
    let expected = [[2, 3, 6], [4, 5, 6], [2, 3, 4], [3, 4, 5]];
    assert_eq!([1, 2, 3, 4].map(|group| cluster.voters(6, group)), expected);
    assert_eq!(cluster.locate(2, 3).unwrap().learners, [HostId(6)]);
    assert_eq!([1, 2].map(|group| cluster.write(6, group)), [2, 2]);
    cluster.replace_host(6, 1).unwrap();
}

#[test]
fn a_replacement_drains_a_running_host_and_survives_the_crash_of_a_leader() {
    let mut cluster = Cluster::new(4);
    cluster.create_all(6);
    cluster.create(1, 7, IN_MEMORY, [1]).unwrap();
    let (host, result) = (cluster.host(4), Rc::new(RefCell::new(None)));
    let slot = Rc::clone(&result);
    cluster.hosts.spawn(async move {
        let replaced = host.replace_host(1).await;
        *slot.borrow_mut() = Some(replaced);
    });
    cluster.run(20);
    cluster.hosts.crash(2);
    cluster.hosts.start(2);
    cluster.run(20_000);
    result.take().expect("the call has returned").unwrap();
    assert_eq!((cluster.host(1).groups().len(), cluster.host(4).groups().len()), (0, 7));
}

#[test]
fn a_replacement_limits_its_copies_but_not_the_replicas_that_await_their_promotion() {
    const GROUPS: u64 = 4 * 64;
    let mut cluster = Cluster::replacing_sole_host(GROUPS);
    let mut counts = vec![0];
    for _ in 0..50 {
        cluster.run(50);
        counts.push(cluster.host(2).groups().len());
    }
    assert!(counts.array_windows().all(|[before, after]| after - before <= 64), "{counts:?}");
    assert!((1..=GROUPS).all(|group| cluster.voters(2, group) == [2]), "{counts:?}");
}

#[test]
fn a_replacement_starts_no_further_copies_until_the_new_host_applies_the_first() {
    const GROUPS: u64 = 2 * 64;
    let mut cluster = Cluster::replacing_sole_host(GROUPS);
    (1..=GROUPS).for_each(|group| cluster.hosts.block(2, group));
    cluster.run(3_000);
    assert_eq!(cluster.host(2).groups().len(), 64);
    (1..=GROUPS).for_each(|group| cluster.hosts.unblock(2, group));
    cluster.run(5_000);
    assert!((1..=GROUPS).all(|group| cluster.voters(2, group) == [2]));
}

#[test]
fn a_replacement_moves_what_it_can_and_reports_the_rest() {
    let mut cluster = Cluster::new(4);
    cluster.create_all(1);
    cluster.create(1, 2, IN_MEMORY, [1, 2]).unwrap();
    cluster.create(1, 3, IN_MEMORY, [1, 3, 4]).unwrap();
    cluster.run(3_000);
    cluster.hosts.crash(1);
    assert!(matches!(cluster.replace_host(4, 1), Err(GroupError::NoQuorum(GroupId(2)))));
    assert_eq!(cluster.voters(4, 1), [2, 3, 4]);

    cluster.hosts.crash(2);
    let error = cluster.replace_host(4, 1).unwrap_err();
    assert!(matches!(error, GroupError::AlreadyPlaced { group: GroupId(3), .. }), "{error}");
    cluster.delete(4, 3).unwrap();
    assert!(matches!(cluster.replace_host(4, 1), Err(GroupError::Unreachable(HostId(2)))));
}

#[test]
fn a_new_host_does_not_mistake_a_running_one_for_lost() {
    let mut cluster = Cluster::new(3);
    cluster.create(1, 1, IN_MEMORY, [1]).unwrap();
    cluster.hosts.crash(3);
    cluster.hosts.links.cut.extend([(1, 3), (3, 1)]);
    cluster.hosts.start(3);
    assert!(matches!(cluster.replace_host(3, 1), Err(GroupError::Unreachable(HostId(1)))));
    cluster.hosts.crash(3);
    cluster.hosts.links.cut.clear();
    cluster.hosts.start(3);
    cluster.replace_host(3, 1).unwrap();
    assert_eq!(cluster.voters(3, 1), [3]);
}

#[test]
fn a_replacement_reports_replicas_that_do_not_open() {
    let mut cluster = Cluster::new(4);
    cluster.create_all(1);
    (1..=3).for_each(|host| cluster.hosts.crash(host));
    for (host, seconds) in [(1, 15), (2, 15), (4, 60)] {
        cluster.hosts.set_costs(host, 1, |costs| costs.open = Duration::from_secs(seconds));
    }
    (1..=2).for_each(|host| cluster.hosts.start(host));
    assert!(matches!(cluster.replace_host(4, 3), Err(GroupError::Opening(GroupId(1)))));
    cluster.run(12_000);
    assert!(matches!(cluster.replace_host(4, 3), Err(GroupError::MoveStalled(GroupId(1)))));
    cluster.run(60_000);
    cluster.replace_host(4, 3).unwrap();
}

#[test]
fn a_host_is_forgotten_only_once_it_is_unused_and_stopped() {
    let mut cluster = Cluster::new(4);
    cluster.create_all(1);
    assert!(matches!(cluster.forget_host(4, 1), Err(GroupError::StillMember { .. })));
    cluster.replace_host(4, 1).unwrap();
    assert!(matches!(cluster.forget_host(4, 1), Err(GroupError::StillRunning(HostId(1)))));
    assert_eq!(cluster.peer_ids(2), [1, 3, 4]);

    cluster.hosts.crash(1);
    cluster.forget_host(4, 1).unwrap();
    cluster.run(5_000);
    assert_eq!([2, 3, 4].map(|host| cluster.peer_ids(host)), [[3, 4], [2, 4], [2, 3]]);
    assert!(matches!(cluster.locate(2, 9), Err(GroupError::NotFound(_))));

    cluster.hosts.start(1);
    cluster.run(3_000);
    cluster.move_replica(2, 1, 2, 1).unwrap();
}

#[test]
fn a_host_stays_forgotten_after_a_power_failure() {
    let mut cluster = Cluster::new(4);
    cluster.run(3_000);
    cluster.hosts.crash(4);
    cluster.forget_host(1, 4).unwrap();
    (1..=3).for_each(|host| cluster.hosts.crash(host));
    (1..=3).for_each(|host| cluster.hosts.start(host));
    cluster.run(3_000);
    assert_eq!([1, 2, 3].map(|host| cluster.peer_ids(host)), [[2, 3], [1, 3], [1, 2]]);
}

#[test]
fn events_report_the_current_state_and_then_each_change() {
    let mut cluster = Cluster::new(4);
    cluster.create_all(2);
    let (old, new) = (cluster.record_events(1), cluster.record_events(4));
    cluster.run(100);
    let replica_events = |events: &RefCell<Vec<HostEvent>>| -> Vec<String> {
        let name = |event| match event {
            HostEvent::ReplicaCreated { group } => Some(format!("created {}", group.0)),
            HostEvent::ReplicaOpened { group } => Some(format!("opened {}", group.0)),
            HostEvent::ReplicaFailed { group, .. } => Some(format!("failed {}", group.0)),
            HostEvent::ReplicaStopped { group } => Some(format!("stopped {}", group.0)),
            HostEvent::ReplicaRemoved { group, is_deleted } => {
                Some(format!("removed {} {is_deleted}", group.0))
            }
            _ => None,
        };
        events.borrow().iter().cloned().filter_map(name).collect()
    };
    cluster.move_replica(2, 1, 1, 4).unwrap();
    cluster.run(1_000);
    let raft = cluster.raft(1, 2);
    let snapshot = cluster.wait(async move {
        raft.read_stale(Ledger::poison).await.unwrap();
        raft.snapshot_now().await
    });
    assert!(snapshot.is_err());
    cluster.run(1_000);
    let host = cluster.host(1);
    let raft = cluster.wait(async move { host.open::<Ledger>(2).await }).unwrap();
    cluster.wait(raft.shutdown()).unwrap();
    cluster.delete(2, 2).unwrap();
    cluster.hosts.crash(3);
    cluster.run(5_000);

    let expected = [
        "opened 1",
        "opened 2",
        "removed 1 false",
        "failed 2",
        "opened 2",
        "stopped 2",
        "removed 2 true",
    ];
    assert_eq!(replica_events(&old), expected);
    assert_eq!(replica_events(&new), ["created 1"]);
    let last_leader = new.borrow().iter().rev().find_map(|event| match event {
        HostEvent::LeaderChanged { leader, .. } => Some(*leader),
        _ => None,
    });
    assert_eq!(last_leader, Some(Some(HostId(cluster.leader(1)))));
    let is_crash = |it: &HostEvent| {
        matches!(it, HostEvent::PeerChanged { host: HostId(3), is_healthy: false })
    };
    assert!(new.borrow().iter().any(is_crash));
}
