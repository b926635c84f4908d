//! A node never serves in the place of another, although addresses and settings repeat.

mod forks;
mod guards;
mod late_append;
mod scaling;
mod seeds;
mod sole_founder;
mod survivors;

use std::{fs, io, path::Path, sync::Arc, time::Duration};

use kontiki::{
    Builder, Bytes, Change, ChangeSet, Disk, Fault, ForceRequest, Raft, RealDisk, Typed,
    force_single_member,
    remote::{Client, Connection, Request, Response},
    storage::KnownPeers,
    with_causes,
};
use tokio::{sync::watch, time::timeout};

use crate::support::{
    Cluster, WAIT_LIMIT, concurrently, eventually, free_address, leader, quick, small_log,
    sum::Sum, wiring,
};

type Node = Raft<Typed<Sum>>;

fn configured(builder: Builder<Typed<Sum>>, dir: &Path) -> Builder<Typed<Sum>> {
    wiring::node(builder).data_dir(dir).log_options(small_log()).tune(quick)
}

/// It may add members although it lists only itself.
fn founder(cluster: &Cluster, id: u64) -> Builder<Typed<Sum>> {
    listed(cluster, id).bootstrap_once()
}

fn listed(cluster: &Cluster, id: u64) -> Builder<Typed<Sum>> {
    configured(Raft::builder(id, Typed::default()), &cluster.data_dir(id))
        .bootstrap(cluster.members.clone())
}

fn joiner(dir: &Path, address: &str, peers: &[&str]) -> Builder<Typed<Sum>> {
    configured(Raft::joiner(Typed::default()), dir).listen(address).join(peers.iter().copied())
}

async fn start_all(cluster: &Cluster) -> Vec<Node> {
    let mut nodes = Vec::new();
    for (id, _) in &cluster.members {
        nodes.push(founder(cluster, *id).start().await.unwrap());
    }
    nodes
}

/// Adds two voters to a cluster of one.
async fn grow(cluster: &Cluster, first: &Node) -> Vec<Node> {
    grow_with(cluster, first, |builder| builder).await
}

async fn grow_with(
    cluster: &Cluster,
    first: &Node,
    configure: impl Fn(Builder<Typed<Sum>>) -> Builder<Typed<Sum>>,
) -> Vec<Node> {
    let mut added = Vec::new();
    for id in [2, 3] {
        let address = free_address();
        let add = Change::AddLearner {
            address: address.as_str().into(),
            context: Bytes::new(),
            auto_promote: true,
        };
        let builder = joiner(&cluster.data_dir(id), &address, &[&cluster.members[0].1]);
        let change = first.change_membership_and_wait(ChangeSet::one(add), WAIT_LIMIT);
        let (changed, started) = tokio::join!(change, configure(builder).start());
        changed.unwrap();
        added.push(started.unwrap());
    }
    added
}

fn rebuild(dir: &Path) {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let request = ForceRequest {
        cluster: 77,
        address: None,
        accept_loss: false,
        applied: None,
        log: small_log(),
    };
    force_single_member(&disk, dir, &request).unwrap();
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// Leads to whichever node currently has an address.
struct Address(watch::Receiver<Node>);

impl Connection<Sum> for Address {
    type Error = io::Error;

    async fn call(&self, request: &Request<u64>) -> io::Result<Response<(u64, String)>> {
        let node = self.0.borrow().clone();
        Ok(node.serve(request.clone()).await)
    }
}

fn address_of(node: &Node) -> Address {
    Address(watch::channel(node.clone()).1)
}

#[tokio::test]
async fn a_wiped_sole_founder_is_fenced_by_its_former_peers() {
    concurrently([true, false], async |is_rebuilt| {
        let cluster = Cluster::new(1);
        let mut first = founder(&cluster, 1).start().await.unwrap();
        first.execute(1).await.unwrap();
        if is_rebuilt {
            first.shutdown().await.unwrap();
            rebuild(&cluster.data_dir(1));
            first = joiner(&cluster.data_dir(1), &cluster.members[0].1, &[]).start().await.unwrap();
        }
        let peers = grow(&cluster, &first).await;
        first.shutdown().await.unwrap();
        fs::remove_dir_all(cluster.data_dir(1)).unwrap();

        let wiped = founder(&cluster, 1).start().await.unwrap();
        let fault =
            timeout(WAIT_LIMIT, wiped.stopped()).await.expect("the wiped founder keeps serving");
        assert!(fault.to_string().starts_with("this node is fenced after committing"), "{fault}");
        assert_eq!(peers[0].execute(1).await.unwrap().0, 2);
        for peer in peers {
            peer.shutdown().await.unwrap();
        }

        let error = with_causes(&founder(&cluster, 1).start().await.unwrap_err());
        assert!(error.contains("Delete this node's data and replace that member"), "{error}");
        rebuild(&cluster.data_dir(1));
        let separate =
            joiner(&cluster.data_dir(1), &cluster.members[0].1, &[]).start().await.unwrap();
        assert_eq!(separate.execute(5).await.unwrap().0, 5);
    })
    .await;
}

#[tokio::test]
async fn a_wiped_founder_is_fenced_after_its_address_was_removed_and_added_again() {
    let cluster = Cluster::new(1);
    let first = founder(&cluster, 1).start().await.unwrap();
    let peers = grow(&cluster, &first).await;
    let remove = Change::Remove(first.identity().id);
    first.shutdown().await.unwrap();
    fs::remove_dir_all(cluster.data_dir(1)).unwrap();
    peers[0].execute(1).await.unwrap();
    let address = cluster.members[0].1.as_str().into();
    for change in
        [remove, Change::AddLearner { address, context: Bytes::new(), auto_promote: true }]
    {
        peers[0].change_membership(ChangeSet::one(change)).await.unwrap();
    }
    let wiped = founder(&cluster, 1).start().await.unwrap();
    let fault = timeout(WAIT_LIMIT, wiped.stopped()).await.expect("the founder keeps serving");
    assert!(fault.to_string().starts_with("this node is fenced"), "{fault}");
}

/// Together, they are a quorum of the initial membership. They could elect a leader that the
/// remaining member follows.
#[tokio::test]
async fn removed_founders_that_return_without_data_are_rejected() {
    let cluster = Cluster::new(3);
    let mut nodes = start_all(&cluster).await;
    let remaining = nodes.remove(leader(&nodes).await);
    let own = remaining.identity().id.get();
    let ids: Vec<_> = nodes.iter().map(|node| node.identity().id).collect();
    for node in &nodes {
        node.execute(1).await.unwrap();
    }
    for &id in &ids {
        remaining.change_membership(ChangeSet::one(Change::Remove(id))).await.unwrap();
    }
    for node in nodes {
        node.shutdown().await.unwrap();
    }
    eventually("the removals are recorded", || async {
        KnownPeers::open(Arc::new(RealDisk), &cluster.data_dir(own)).ok()?.is_empty().then_some(())
    })
    .await;
    remaining.shutdown().await.unwrap();
    let remaining = founder(&cluster, own).start().await.unwrap();

    for id in ids {
        fs::remove_dir_all(cluster.data_dir(id.get())).unwrap();
        let wiped = founder(&cluster, id.get()).start().await.unwrap();
        let fault = timeout(WAIT_LIMIT, wiped.stopped()).await.expect("the founder is admitted");
        assert!(matches!(fault, Fault::StoreChanged { .. }), "{fault:?}");
    }
    assert_eq!(remaining.execute(1).await.unwrap().0, 3);
}

#[tokio::test]
async fn a_remote_client_leaves_a_wiped_founder_that_no_peer_has_reached() {
    let cluster = Cluster::new(1);
    let first = founder(&cluster, 1).start().await.unwrap();
    let peers = grow(&cluster, &first).await;
    let first_address = watch::Sender::new(first.clone());
    let client = Client::new([Address(first_address.subscribe()), address_of(&peers[0])]);
    assert_eq!(client.execute(1).await.unwrap().0, 1);
    first.shutdown().await.unwrap();
    fs::remove_dir_all(cluster.data_dir(1)).unwrap();

    let wiped = founder(&cluster, 1).listen(free_address()).start().await.unwrap();
    first_address.send_replace(wiped);
    assert_eq!(client.execute(1).await.unwrap().0, 2);
    assert_eq!(peers[1].read(|it| it.sum).await.unwrap(), 2);
}

#[tokio::test]
async fn a_client_of_an_earlier_cluster_gets_no_other_callers_response() {
    for size in [1, 3] {
        let cluster = Cluster::new(size);
        let old = start_all(&cluster).await;
        let address = watch::Sender::new(old[0].clone());
        let survivor = Client::new([Address(address.subscribe())]);
        let prepared = survivor.prepare(1).await.unwrap();
        for (node, (id, _)) in old.into_iter().zip(&cluster.members).rev() {
            node.shutdown().await.unwrap();
            fs::remove_dir_all(cluster.data_dir(*id)).unwrap();
        }

        let new = start_all(&cluster).await;
        address.send_replace(new[0].clone());
        // A session ID is a log index. These sessions cover the one that the survivor has.
        let mut others = Vec::new();
        for _ in 0..10 {
            let other = Client::new([address_of(&new[0])]);
            others.push((other.prepare(100).await.unwrap(), other));
        }
        for (request, other) in &others {
            other.execute_prepared(request).await.unwrap();
        }
        let survivor = survivor.with_timeout(Duration::from_millis(300));
        let error = survivor.execute_prepared(&prepared).await.unwrap_err();
        assert!(error.to_string().contains("the session belongs to another cluster"), "{error}");
        assert_eq!(new[0].read(|it| it.sum).await.unwrap(), 1_000);
    }
}

#[tokio::test]
async fn a_copy_is_fenced_while_its_original_runs_but_a_move_is_not() {
    let cluster = Cluster::new(3);
    let mut nodes = start_all(&cluster).await;
    nodes[2].execute(1).await.unwrap();
    nodes.pop().unwrap().shutdown().await.unwrap();
    copy_dir(&cluster.data_dir(3), &cluster.data_dir(4));
    let original = founder(&cluster, 3).start().await.unwrap();
    let elsewhere = free_address();
    let moved = |id| {
        founder(&cluster, 3).data_dir(cluster.data_dir(id)).listen(&elsewhere).advertise(&elsewhere)
    };

    let error = with_causes(&moved(4).start().await.unwrap_err());
    assert!(error.contains("its data directory is a copy"), "{error}");
    assert_eq!(original.execute(1).await.unwrap().0, 2);
    original.shutdown().await.unwrap();
    assert_eq!(with_causes(&moved(4).start().await.unwrap_err()), error);
    assert_eq!(moved(3).start().await.unwrap().execute(1).await.unwrap().0, 3);
}

crate::support::wiring::also_rewired! {
    a_wiped_sole_founder_is_fenced_by_its_former_peers,
    a_wiped_founder_is_fenced_after_its_address_was_removed_and_added_again,
    removed_founders_that_return_without_data_are_rejected,
    a_copy_is_fenced_while_its_original_runs_but_a_move_is_not,
}
