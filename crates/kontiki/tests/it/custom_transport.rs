//! Tests nodes with a custom transport and a custom clock.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use kontiki::{
    Bytes, Change, ChangeSet, Command, Compaction, EntryId, Index, Membership, NodeId, Raft,
    StartError, StateMachine,
    clock::{BoxFuture, Clock, MonotonicClock, Timestamp},
    protocol::{Envelope, Message, Session},
    storage::SnapshotTransfer,
    transport::{DiscoverError, Discovered, Inbox, Links, Local, Transport},
};
use kontiki_raft::Body;
use tokio::sync::watch;

use crate::support::{Cluster, List, eventually, leader, quick, small_log};

/// A network of channels in which every started node is reachable.
#[derive(Clone, Debug, Default)]
struct Channels {
    inboxes: Arc<Mutex<BTreeMap<NodeId, Inbox>>>,
    /// The cluster ID, and the membership known to one of the nodes.
    members: Arc<Mutex<(u64, Arc<Membership>)>>,
    /// Proposal replies to these nodes are delayed until their state machine has applied the
    /// entries.
    late_replies: Arc<Mutex<BTreeMap<NodeId, watch::Receiver<Index>>>>,
    /// If set, snapshot transfers never end instead of failing. It holds the latest one's index.
    stalled_snapshot: Option<watch::Sender<Index>>,
}

impl Channels {
    /// Returns the index that `to` must have applied before this message is delivered.
    fn delay(&self, to: NodeId, message: &Message) -> Option<(watch::Receiver<Index>, Index)> {
        let Body::ProposeReply(results) = &message.body else { return None };
        let last =
            results.iter().filter_map(|(_, result)| Some(result.as_ref().ok()?.index)).max()?;
        Some((self.late_replies.lock().unwrap().get(&to)?.clone(), last))
    }
}

#[derive(Debug)]
struct Ends {
    id: NodeId,
    network: Channels,
}

impl Transport for Channels {
    fn start(
        self: Box<Self>,
        local: Local,
        inbox: Inbox,
    ) -> BoxFuture<'static, io::Result<Box<dyn Links>>> {
        self.inboxes.lock().unwrap().insert(local.id, inbox);
        self.members.lock().unwrap().0 = local.cluster;
        let links = Ends { id: local.id, network: *self };
        Box::pin(async move { Ok(Box::new(links) as Box<dyn Links>) })
    }

    fn discover<'a>(
        &'a mut self,
        _: &'a [String],
        address: &'a str,
        _: Duration,
    ) -> BoxFuture<'a, Result<Discovered, DiscoverError>> {
        let (cluster, membership) = self.members.lock().unwrap().clone();
        Box::pin(async move { Discovered::find(cluster, &membership, address) })
    }
}

impl Links for Ends {
    fn send(&mut self, envelope: Envelope) {
        let Envelope { to, message } = envelope;
        let inbox = self.network.inboxes.lock().unwrap().get(&to).cloned();
        if let Some(inbox) = inbox {
            let (from, delay) = (self.id, self.network.delay(to, &message));
            // The protocol tolerates reordered messages.
            tokio::spawn(async move {
                if let Some((mut applied, last)) = delay {
                    // The wait also ends if the state machine is dropped.
                    drop(applied.wait_for(|applied| last <= *applied).await);
                }
                inbox.deliver(from, message).await
            });
        }
    }

    // Every started node is reachable, whether or not it is a member.
    fn set_members(&mut self, membership: &Arc<Membership>) {
        self.network.members.lock().unwrap().1 = Arc::clone(membership);
    }

    /// This network carries no snapshots.
    fn send_snapshot(&mut self, SnapshotTransfer { to, session, last, .. }: SnapshotTransfer) {
        if let Some(stalled) = &self.network.stalled_snapshot {
            stalled.send_replace(last.index);
        } else if let Some(own) = self.network.inboxes.lock().unwrap().get(&self.id) {
            own.snapshot_sent(to, session, None);
        }
    }

    fn cancel_snapshot(&mut self, _: NodeId, _: Session) {}

    fn close(self: Box<Self>) -> BoxFuture<'static, ()> {
        self.network.inboxes.lock().unwrap().remove(&self.id);
        Box::pin(async {})
    }
}

/// A clock that is an hour ahead of the others.
#[derive(Debug)]
struct Ahead(MonotonicClock);

const AHEAD: Duration = Duration::from_secs(3600);

impl Clock for Ahead {
    fn now(&self) -> Timestamp {
        self.0.now() + AHEAD
    }

    fn sleep_until(&self, at: Timestamp) -> BoxFuture<'static, ()> {
        self.0.sleep_until(Timestamp(0) + (at - (Timestamp(0) + AHEAD)))
    }
}

#[tokio::test]
async fn a_cluster_runs_on_a_custom_transport_and_clock() {
    let cluster = Cluster::new(3);
    let network = Channels::default();
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let mut builder = cluster.builder(id).transport(network.clone()).listen("nowhere");
        if id == 2 {
            builder = builder.clock(Ahead(MonotonicClock::new()));
        }
        nodes.push(builder.start().await.unwrap());
    }
    leader(&nodes).await;
    for node in &nodes {
        node.propose("x").await.unwrap();
    }
    for node in &nodes {
        assert_eq!(node.read(|list| list.0.len()).await.unwrap(), 3);
    }

    // A joining node discovers its identity through the same transport.
    let joiner = || {
        let builder = Raft::joiner(List::default()).join(["anyone"]).listen("fourth");
        builder.data_dir(cluster.data_dir(4)).tune(quick).transport(network.clone())
    };
    let error = joiner().start().await.unwrap_err();
    assert!(matches!(error, StartError::Join(DiscoverError::NotAMember { .. })), "{error:?}");
    let (address, context) = ("fourth".into(), Bytes::new());
    let add = Change::AddLearner { address, context, auto_promote: false };
    nodes[0].change_membership(ChangeSet::one(add)).await.unwrap();
    let fourth =
        eventually("the new member is known", || async { joiner().start().await.ok() }).await;
    assert_eq!(fourth.identity().id, NodeId(4));
    assert_eq!(fourth.read(|list| list.0.len()).await.unwrap(), 3);
}

/// A state machine that echoes each command, and publishes its applied index to the network.
#[derive(Debug)]
struct Echo(watch::Sender<Index>);

impl StateMachine for Echo {
    type Response = Vec<u8>;
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) -> Vec<u8> {
        self.0.send_replace(command.id.index);
        command.data.to_vec()
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: EntryId, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

/// A leader reports a forwarded command's entry in one message, and commits it in another. This
/// network always delivers the second one first, so the follower applies the command before it can
/// match it to its own request.
#[tokio::test]
async fn a_follower_responds_if_the_leaders_reply_arrives_after_the_entry() {
    let cluster = Cluster::new(3);
    let network = Channels::default();
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let (applied, progress) = watch::channel(Index::ZERO);
        network.late_replies.lock().unwrap().insert(NodeId(id), progress);
        let builder = Raft::builder(id, Echo(applied))
            .data_dir(cluster.data_dir(id))
            .bootstrap(cluster.members.clone())
            .log_options(small_log())
            .tune(quick)
            .transport(network.clone())
            .listen("nowhere");
        nodes.push(builder.start().await.unwrap());
    }
    let leader = leader(&nodes).await;
    for (at, node) in nodes.iter().enumerate().filter(|(at, _)| *at != leader) {
        // The first two commands are identical, so only the leader's reply distinguishes them.
        let commands = ["same".to_owned(), "same".to_owned(), format!("of {at}")];
        let results = node.propose_many(commands.clone()).await;
        for (command, result) in commands.into_iter().zip(results) {
            assert_eq!(result.unwrap().response, command.into_bytes());
        }
    }
}

/// By default, the leader would keep the entries that follow a snapshot while it is in transit.
#[tokio::test]
async fn a_strict_log_limit_applies_during_a_snapshot_transfer() {
    let cluster = Cluster::new(3);
    let (stalled, in_transit) = watch::channel(Index::ZERO);
    let network = Channels { stalled_snapshot: Some(stalled), ..Channels::default() };
    let start = async |id| {
        let compaction =
            Compaction { keep_bytes: 0, slow_follower_bytes_max: 1, ..Compaction::default() };
        let builder = cluster.builder(id).transport(network.clone()).listen("nowhere");
        let builder = builder.compaction(compaction).tune(|config| config.purge_entries_min = 1);
        builder.strict_log_limit().start().await.ok()
    };
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(start(id).await.unwrap());
    }
    let away = nodes.remove((leader(&nodes).await + 1) % 3);
    let id = away.identity().id.get();
    away.shutdown().await.unwrap();
    // Appends entries, and waits until both nodes have purged the first of them.
    let write_and_purge = async |bytes: usize| {
        let write = || {
            eventually("a write succeeds", || async { nodes[0].propose(vec![7; bytes]).await.ok() })
        };
        write().await;
        let written = nodes[0].status().await.unwrap().last.index;
        write().await;
        write().await;
        for node in &nodes {
            eventually("the log is purged", || async {
                node.snapshot_now().await.ok()?;
                (written <= node.status().await.unwrap().log_start.index).then_some(())
            })
            .await;
        }
    };
    write_and_purge(300_000).await;
    let _back = eventually("the node starts", || start(id)).await;
    eventually("a transfer starts", || async {
        (Index::ZERO < *in_transit.borrow()).then_some(())
    })
    .await;
    write_and_purge(150_000).await;
}
