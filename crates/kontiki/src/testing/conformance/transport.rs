//! Drives transports without nodes, and checks what they deliver and report.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use kontiki_raft::{
    Body, EntryId, Envelope, Membership, Message, NodeId, Proposal, ProposalId, Session, StoreId,
    Term,
};
use tokio::{
    runtime::Handle,
    sync::oneshot,
    time::{interval, timeout},
};

use super::{Checked, Violation, ensure, named};
use crate::{
    Fault,
    storage::SnapshotTransfer,
    testing::TIMEOUT,
    transport::{Inbox, InboxReceiver, KnownStores, Links, Local, Notice, Transport},
};

pub(super) type Create<'a> = &'a mut (dyn FnMut(u64) -> (Box<dyn Transport>, String) + Send);

const CLUSTER: u64 = 7;

/// More messages than fit in an inbox.
const FLOOD: u64 = 20_000;

/// `send` only queues a message, so a whole flood takes milliseconds.
const FLOOD_TIMEOUT: Duration = Duration::from_secs(5);

const RETRY_INTERVAL: Duration = Duration::from_millis(20);

struct Peer {
    links: Box<dyn Links>,
    inbox: InboxReceiver,
}

/// The messages from node 1 to node 2.
#[derive(Default)]
struct Ledger {
    sent: u64,
    delivered: BTreeSet<u64>,
    not_sent: BTreeSet<u64>,
}

pub(super) async fn check_contract(create: Create<'_>) -> Result<(), Violation> {
    let membership = Arc::new(Membership::of_voters((1..=3).map(|id| (NodeId(id), create(id).1))));
    let mut start = async |node: u64, store: u64| {
        named("start", Peer::start(create(node), node, StoreId(store), &membership).await)
    };
    let (mut sender, mut receiver) = (start(1, 1).await?, start(2, 2).await?);
    let mut ledger = Ledger::default();
    named("delivery", ledger.exchange(&mut sender, &mut receiver).await)?;

    // Nothing reads the receiver's inbox in the meantime, and node 3 is down.
    let numbers = ledger.sent..ledger.sent + FLOOD;
    ledger.sent = numbers.end;
    sender.links = named("send must not block", flood(sender.links, numbers).await)?;
    named("delivery", ledger.exchange(&mut sender, &mut receiver).await)?;
    named("snapshot result", sender.check_failed_snapshot().await)?;

    named("close", receiver.close().await)?;
    receiver = start(2, 2).await?;
    named("reconnection", ledger.exchange(&mut sender, &mut receiver).await)?;

    named("close", sender.close().await)?;
    sender = start(1, 99).await?;
    named("store ID", check_rejection(&mut sender, &mut receiver, ledger.sent).await)?;
    named("close", sender.close().await)?;
    named("close", receiver.close().await)
}

fn message(number: u64) -> Message {
    let command = number.to_le_bytes().repeat(8).into();
    let proposal = Proposal { id: ProposalId(number), command, is_session: false };
    Message { term: Term(number), body: Body::Propose(vec![proposal]) }
}

/// Sends from another thread, which is abandoned if it blocks.
async fn flood(
    mut links: Box<dyn Links>,
    numbers: std::ops::Range<u64>,
) -> Checked<Box<dyn Links>> {
    let ((done, finished), runtime) = (oneshot::channel(), Handle::current());
    std::thread::Builder::new().spawn(move || {
        let _runtime = runtime.enter();
        for number in numbers {
            let to = NodeId(if number % 8 == 0 { 3 } else { 2 });
            links.send(Envelope { to, message: message(number) });
        }
        drop(done.send(links));
    })?;
    let links = timeout(FLOOD_TIMEOUT, finished).await;
    Ok(links
        .map_err(|_| "`send` blocked on a slow or stopped peer")?
        .map_err(|_| "`send` panicked")?)
}

impl Ledger {
    /// Sends new messages until one arrives, and checks everything that arrives before it.
    async fn exchange(&mut self, sender: &mut Peer, receiver: &mut Peer) -> Checked {
        let (first, mut retry) = (self.sent, interval(RETRY_INTERVAL));
        let exchange = async {
            while self.delivered.last().is_none_or(|last| *last < first) {
                tokio::select! {
                    biased;
                    Some(delivery) = receiver.inbox.append.recv() => {
                        self.on_delivery(delivery.from, &delivery.message)?;
                    }
                    _ = retry.tick() => {
                        // The flood uses multiples of 8 for another node.
                        self.sent += if self.sent.is_multiple_of(8) { 2 } else { 1 };
                        sender.links.send(Envelope { to: NodeId(2), message: message(self.sent - 1) });
                    }
                }
            }
            Checked::Ok(())
        };
        timeout(TIMEOUT, exchange).await.map_err(|_| "no message was delivered")??;
        while let Ok(notice) = sender.inbox.notices.try_recv() {
            if let Notice::NotSent(envelope) = notice {
                self.not_sent.insert(envelope.message.term.get());
            }
        }
        let is_truthful = self.not_sent.is_disjoint(&self.delivered);
        ensure(is_truthful, "a message was reported with `not_sent`, but was delivered")
    }

    fn on_delivery(&mut self, from: NodeId, found: &Message) -> Checked {
        let number = found.term.get();
        self.delivered.insert(number);
        ensure(from == NodeId(1), format!("a message from n1 was attributed to {from}"))?;
        ensure(number < self.sent && *found == message(number), "a message was altered")?;
        ensure(!number.is_multiple_of(8), "a message was delivered to the wrong node")
    }
}

/// A node that has lost its data must be rejected before its peers act on its messages.
async fn check_rejection(wiped: &mut Peer, receiver: &mut Peer, number: u64) -> Checked {
    let mut retry = interval(RETRY_INTERVAL);
    let rejected = async {
        loop {
            tokio::select! {
                Some(delivery) = receiver.inbox.append.recv() => ensure(
                    delivery.message.term.get() != number,
                    "a message from a node with a changed store ID was delivered; see \
                     `Local::check_peer`",
                )?,
                Some(notice) = wiped.inbox.notices.recv() => {
                    // Only the default transport can report a dispute. It does so here, because
                    // node 3 might still form a quorum with the rejected node.
                    if matches!(notice, Notice::Refused(Fault::StoreChanged { .. }) | Notice::Fault(Fault::StoreChanged { .. }) | Notice::Disputed(_)) {
                        return Ok(());
                    }
                }
                _ = retry.tick() => wiped.links.send(Envelope { to: NodeId(2), message: message(number) }),
            }
        }
    };
    timeout(TIMEOUT, rejected).await.map_err(|_| "`Inbox::refused` was not called")?
}

impl Peer {
    async fn start(
        (transport, listen): (Box<dyn Transport>, String),
        node: u64,
        store: StoreId,
        membership: &Arc<Membership>,
    ) -> Checked<Self> {
        let local = Local {
            id: NodeId(node),
            cluster: CLUSTER,
            store,
            listen,
            membership: Arc::clone(membership),
            known_stores: Arc::new(KnownStores::in_memory()),
            snapshots: None,
            message_bytes_max: 1 << 20,
        };
        let (sender, inbox) = Inbox::new();
        Ok(Self { links: timeout(TIMEOUT, transport.start(local, sender)).await??, inbox })
    }

    /// The leader does not retry a transfer until it has a result.
    async fn check_failed_snapshot(&mut self) -> Checked {
        let (to, session) = (NodeId(3), Session(1));
        self.links.send_snapshot(SnapshotTransfer {
            to,
            session,
            term: Term(1),
            last: EntryId::ZERO,
        });
        let reported = async {
            loop {
                if let Notice::SnapshotSent { to, session, sent } =
                    self.inbox.notices.recv().await?
                {
                    return Some((to, session, sent));
                }
            }
        };
        let reported = timeout(TIMEOUT, reported).await.ok().flatten();
        ensure(
            reported == Some((to, session, None)),
            "a failed transfer was not reported as failed",
        )
    }

    async fn close(self) -> Checked {
        drop(self.inbox);
        Ok(timeout(TIMEOUT, self.links.close()).await?)
    }
}
