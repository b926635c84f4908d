//! The setting that rebuilds a cluster from one survivor.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use kontiki::{Application, Builder, Context, LogOptions, Raft, StartError, Typed, with_causes};
use kontiki_disk::sim::SimDisk;
use kontiki_test_support::{eventually, free_ports};

const WAIT_LIMIT: Duration = Duration::from_secs(120);

#[derive(serde::Serialize, serde::Deserialize)]
struct Sum(u64);

impl Application for Sum {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, step: u64, _: &Context) -> u64 {
        self.0 += step;
        self.0
    }
}

type Node = Raft<Typed<Sum>>;

/// The addresses of three nodes. Those of n1 to n3 are in this order, also with seeds.
struct Site {
    addresses: Vec<String>,
    has_seeds: bool,
}

impl Site {
    fn new(has_seeds: bool) -> Self {
        let addresses = free_ports(3).iter().map(|port| format!("127.0.0.1:{port}")).collect();
        Self { addresses, has_seeds }
    }

    fn node(&self, at: usize, disk: &SimDisk) -> Builder<Typed<Sum>> {
        let machine = Typed::new(Sum(0));
        let builder = if self.has_seeds {
            Raft::joiner(machine).listen(&self.addresses[at]).seeds(&self.addresses)
        } else {
            Raft::builder(at as u64 + 1, machine).bootstrap((1..).zip(&self.addresses))
        };
        let log = LogOptions { segment_bytes: 1 << 16, ..LogOptions::default() };
        builder.disk(Arc::new(disk.clone())).data_dir("/data").log_options(log)
    }

    /// Starts a cluster in which every node has applied a sum of 7.
    async fn start(&self) -> (Vec<Node>, [SimDisk; 3]) {
        let disks = [(); 3].map(|()| SimDisk::new());
        let starts = disks.iter().enumerate().map(|(at, disk)| self.node(at, disk).start());
        let nodes: Vec<Node> = join_all(starts).await.into_iter().map(Result::unwrap).collect();
        add(&nodes[0], 7).await;
        for node in &nodes {
            assert_eq!(add(node, 0).await, 7);
        }
        (nodes, disks)
    }
}

async fn add(node: &Node, step: u64) -> u64 {
    node.clone().with_timeout(WAIT_LIMIT).execute(step).await.unwrap()
}

/// Returns the ID of the cluster.
async fn stop(nodes: Vec<Node>) -> u64 {
    let cluster = nodes[0].identity().cluster;
    for node in nodes {
        node.shutdown().await.unwrap();
    }
    cluster
}

#[track_caller]
fn assert_fails(result: Result<Node, StartError>, reason: &str) {
    let message = with_causes(&result.unwrap_err());
    assert!(message.contains(reason), "{message}");
}

#[tokio::test]
async fn all_nodes_can_keep_a_setting_that_rebuilds_one_of_them_once() {
    let site = Site::new(true);
    let (nodes, disks) = site.start().await;
    let old = stop(nodes).await;
    let start = |at, disk: &SimDisk| site.node(at, disk).rebuild(old, 2).start();
    assert_fails(start(2, &disks[2]).await, "names another survivor than this node, n3");

    let survivor = start(1, &disks[1]).await.unwrap();
    let new = survivor.identity().cluster;
    assert_ne!(new, old);
    assert_eq!(add(&survivor, 1).await, 8);
    let disks = [SimDisk::new(), disks[1].clone(), SimDisk::new()];
    let first = start(0, &disks[0]).await.unwrap();
    let third = start(2, &disks[2]).await.unwrap();
    eventually("all nodes vote", WAIT_LIMIT, async || {
        (survivor.status().await.unwrap().membership.voters().count() == 3).then_some(())
    })
    .await;
    stop(vec![first, survivor, third]).await;

    let nodes = join_all((0..3).map(|at| start(at, &disks[at]))).await;
    for node in nodes.iter().map(|node| node.as_ref().unwrap()) {
        assert_eq!(node.identity().cluster, new);
        assert_eq!(add(node, 0).await, 8);
    }
}

#[tokio::test]
async fn a_cluster_that_has_a_leader_is_not_rebuilt() {
    let site = Site::new(true);
    let (mut nodes, disks) = site.start().await;
    let cluster = stop(nodes.split_off(2)).await;
    // The others may need an election first. Each attempt has its own copy of the disk.
    let (error, disk) = eventually("the rebuild is refused", WAIT_LIMIT, async || {
        let disk = disks[2].fork();
        match site.node(2, &disk).rebuild(cluster, 3).start().await {
            Ok(node) => node.shutdown().await.map(|()| None).unwrap(),
            Err(error) => Some((error, disk)),
        }
    })
    .await;
    assert_fails(Err(error), "still has a leader");
    assert_eq!(site.node(2, &disk).start().await.unwrap().identity().cluster, cluster);
}

#[tokio::test]
async fn an_old_copy_of_the_survivor_is_not_rebuilt_beside_the_new_cluster() {
    let site = Site::new(true);
    let (nodes, disks) = site.start().await;
    let old = stop(nodes).await;
    let copy = disks[0].fork();
    // A single voter stays the leader, however busy the machine is.
    let rebuilt = site.node(1, &disks[1]).rebuild(old, 2).start().await.unwrap();
    add(&rebuilt, 1).await;
    // Its peers learn of the leader with a delay.
    let error = eventually("the rebuild is refused", WAIT_LIMIT, async || {
        match site.node(0, &copy.fork()).rebuild(old, 1).start().await {
            Ok(node) => node.shutdown().await.map(|()| None).unwrap(),
            Err(error) => Some(error),
        }
    })
    .await;
    assert_fails(Err(error), "already runs another one");
}

#[tokio::test]
async fn an_empty_node_with_the_setting_bootstraps_no_cluster() {
    for has_seeds in [true, false] {
        let mut site = Site::new(has_seeds);
        site.addresses.truncate(1);
        let disk = SimDisk::new();
        let result = site.node(0, &disk).rebuild(0xc1, 4).start().await;
        assert_fails(result, "would bootstrap another cluster");
        assert_eq!(add(&site.node(0, &disk).start().await.unwrap(), 1).await, 1);
    }
}

/// The `bootstrap` list yields the ID of the old cluster, so it must no longer apply either.
#[tokio::test]
async fn the_next_start_finishes_a_rebuild_after_a_crash_at_any_step() {
    let site = Site::new(false);
    let (nodes, disks) = site.start().await;
    let old = stop(nodes).await;
    let node = |disk: &SimDisk| site.node(1, disk).listen("127.0.0.1:0");
    for steps in 0.. {
        let disk = disks[1].fork();
        disk.halt_after(disk.ops() + steps);
        let interrupted = node(&disk).rebuild(old, 2).start().await;
        let has_started = interrupted.is_ok();
        if let Ok(node) = interrupted {
            drop(node.shutdown().await); // its disk may have halted since
        }
        disk.crash(steps);
        let rebuilt = node(&disk).rebuild(old, 2).start().await.unwrap();
        let members = rebuilt.status().await.unwrap().membership.members.len();
        assert_eq!(members, 1, "after {steps} steps");
        let new = stop(vec![rebuilt]).await;
        let restarted = node(&disk).start().await.unwrap();
        assert_eq!(add(&restarted, 0).await, 7);
        assert_eq!(stop(vec![restarted]).await, new);
        if has_started {
            return;
        }
    }
}
