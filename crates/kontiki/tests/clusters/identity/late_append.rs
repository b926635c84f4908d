//! A learner is elected with a promotion that is later overwritten, and its first append arrives late.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use kontiki::{
    Bytes, Change, ChangeSet, ChannelTransport, Membership, NodeId,
    clock::BoxFuture,
    protocol::{Envelope, Message, Session},
    storage::SnapshotTransfer,
    transport::{DiscoverError, Discovered, Inbox, Links, Local, Transport},
};
use kontiki_raft::{Body, Payload};

use super::{
    forks::{remove, until_disputed},
    founder, joiner,
};
use crate::support::{Cluster, eventually, free_address, leader};

const LEARNER: NodeId = NodeId(4);

/// Decides which messages arrive.
#[derive(Debug, Default)]
struct Script {
    /// The leader that has appended the promotion.
    promoter: Option<NodeId>,
    /// The first append of the learner.
    late: Option<Message>,
    inboxes: BTreeMap<NodeId, Inbox>,
}

impl Script {
    fn delivers(&mut self, from: NodeId, Envelope { to, message }: &Envelope) -> bool {
        if let Body::AppendEntries(append) = &message.body {
            let promotes = append.entries.iter().any(
                |entry| matches!(&entry.payload, Payload::Membership(next) if next.is_voter(LEARNER)),
            );
            if from == LEARNER {
                self.late.get_or_insert_with(|| message.clone());
            } else if promotes {
                self.promoter.get_or_insert(from);
            }
        }
        let Some(promoter) = self.promoter else { return true };
        if self.late.is_some() {
            // The other two voters continue alone.
            [from, *to].iter().all(|id| ![promoter, LEARNER].contains(id))
        } else if from == promoter {
            *to == LEARNER
        } else {
            // Only the learner can be elected.
            from == LEARNER || !matches!(message.body, Body::RequestVote(_))
        }
    }
}

#[derive(Clone, Debug)]
struct Scripted {
    network: ChannelTransport,
    script: Arc<Mutex<Script>>,
}

#[derive(Debug)]
struct ScriptedLinks {
    id: NodeId,
    inner: Box<dyn Links>,
    script: Arc<Mutex<Script>>,
}

impl Transport for Scripted {
    fn start(
        self: Box<Self>,
        local: Local,
        inbox: Inbox,
    ) -> BoxFuture<'static, io::Result<Box<dyn Links>>> {
        let Self { network, script } = *self;
        let id = local.id;
        script.lock().unwrap().inboxes.insert(id, inbox.clone());
        Box::pin(async move {
            let inner = Box::new(network).start(local, inbox).await?;
            Ok(Box::new(ScriptedLinks { id, inner, script }) as Box<dyn Links>)
        })
    }

    fn discover<'a>(
        &'a mut self,
        peers: &'a [String],
        address: &'a str,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Discovered, DiscoverError>> {
        self.network.discover(peers, address, timeout)
    }
}

impl Links for ScriptedLinks {
    fn send(&mut self, envelope: Envelope) {
        if self.script.lock().unwrap().delivers(self.id, &envelope) {
            self.inner.send(envelope);
        }
    }

    fn set_members(&mut self, membership: &Arc<Membership>) {
        self.inner.set_members(membership);
    }

    fn send_snapshot(&mut self, transfer: SnapshotTransfer) {
        self.inner.send_snapshot(transfer);
    }

    fn cancel_snapshot(&mut self, to: NodeId, session: Session) {
        self.inner.cancel_snapshot(to, session);
    }

    fn close(self: Box<Self>) -> BoxFuture<'static, ()> {
        self.inner.close()
    }
}

#[tokio::test]
async fn the_late_append_of_a_learner_does_not_fence_a_sole_voter() {
    let cluster = Cluster::new(3);
    let script = Arc::new(Mutex::new(Script::default()));
    let transport = Scripted { network: ChannelTransport::new(), script: Arc::clone(&script) };
    let mut voters = Vec::new();
    for id in 1..=3 {
        voters.push(founder(&cluster, id).transport(transport.clone()).start().await.unwrap());
    }
    voters[0].execute(1).await.unwrap();
    let address = free_address();
    let add = ChangeSet::one(Change::AddLearner {
        address: address.as_str().into(),
        context: Bytes::new(),
        auto_promote: true,
    });
    // The leader may still be recording store IDs.
    eventually("the learner is added", || async {
        voters[0].change_membership(add.clone()).await.ok()
    })
    .await;
    let learner = joiner(&cluster.data_dir(4), &address, &[&cluster.members[0].1]);
    let _learner = learner.transport(transport).start().await.unwrap();
    let late =
        eventually("the learner leads", || async { script.lock().unwrap().late.clone() }).await;

    let promoter = script.lock().unwrap().promoter.unwrap();
    voters.retain(|node| node.identity().id != promoter);
    let sole = voters.remove(leader(&voters).await);
    for id in [promoter, voters[0].identity().id] {
        remove(&sole, id).await;
    }
    let id = sole.identity().id;
    eventually("one voter is left", || async {
        sole.status().await.unwrap().membership.is_lone_voter(id).then_some(())
    })
    .await;

    let inbox = script.lock().unwrap().inboxes[&id].clone();
    inbox.deliver(LEARNER, late).await.unwrap();
    assert_eq!(until_disputed(&sole).await, LEARNER);
    assert_eq!(sole.execute(1).await.unwrap().0, 2);
}
