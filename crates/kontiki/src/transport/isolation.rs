//! Partitions a node from its peers, for demonstrations and tests.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use kontiki_raft::{Envelope, Extension, Membership, NodeId, Session};

use crate::{
    clock::BoxFuture,
    machine::applied_hash::AppliedHash,
    storage::SnapshotTransfer,
    transport::{Inbox, Links, Local, PeerBacklog, PeerTraffic, Transport},
};

/// A switch that simulates a network partition. See
/// [`with_isolation`](crate::unstable::with_isolation). While it is on, all messages to and from
/// peers are dropped. A snapshot transfer in flight still completes.
#[doc(alias = "partition")]
#[derive(Clone, Debug, Default)]
pub struct Isolation(Arc<AtomicBool>);

impl Isolation {
    /// Partitions or reconnects the node.
    pub fn set(&self, is_on: bool) {
        self.0.store(is_on, Ordering::Relaxed);
    }

    /// Returns whether the node is partitioned.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Wraps the transport if an isolation switch is configured.
pub(crate) fn isolatable(
    transport: Box<dyn Transport>,
    isolation: Option<Isolation>,
) -> Box<dyn Transport> {
    match isolation {
        Some(isolation) => Box::new(IsolatingTransport { transport, isolation }),
        None => transport,
    }
}

#[derive(Debug)]
struct IsolatingTransport {
    transport: Box<dyn Transport>,
    isolation: Isolation,
}

impl Transport for IsolatingTransport {
    fn start(
        self: Box<Self>,
        local: Local,
        mut inbox: Inbox,
    ) -> BoxFuture<'static, io::Result<Box<dyn Links>>> {
        let Self { transport, isolation } = *self;
        inbox.isolation = isolation.clone();
        Box::pin(async move {
            let links = transport.start(local, inbox.clone()).await?;
            Ok(Box::new(Isolated { links, isolation, inbox }) as Box<dyn Links>)
        })
    }
}

/// Drops outgoing messages while isolated. The [`Inbox`] drops incoming ones.
#[derive(Debug)]
struct Isolated {
    links: Box<dyn Links>,
    isolation: Isolation,
    inbox: Inbox,
}

#[warn(clippy::missing_trait_methods)] // a default method would hide that of the wrapped links
impl Links for Isolated {
    fn send(&mut self, envelope: Envelope) {
        if self.isolation.is_on() {
            self.inbox.not_sent(envelope.to, envelope.message);
        } else {
            self.links.send(envelope);
        }
    }

    fn set_members(&mut self, membership: &Arc<Membership>) {
        self.links.set_members(membership);
    }

    fn send_snapshot(&mut self, transfer: SnapshotTransfer) {
        if self.isolation.is_on() {
            self.inbox.snapshot_sent(transfer.to, transfer.session, None);
        } else {
            self.links.send_snapshot(transfer);
        }
    }

    fn cancel_snapshot(&mut self, to: NodeId, session: Session) {
        self.links.cancel_snapshot(to, session);
    }

    fn tell_hashes(&mut self, hashes: &[AppliedHash]) {
        if !self.isolation.is_on() {
            self.links.tell_hashes(hashes);
        }
    }

    fn send_extension(&mut self, to: NodeId, extension: &Extension) -> bool {
        self.isolation.is_on() || self.links.send_extension(to, extension)
    }

    fn backlogs(&self) -> Vec<PeerBacklog> {
        self.links.backlogs()
    }

    fn traffic(&self) -> Vec<PeerTraffic> {
        self.links.traffic()
    }

    fn close(self: Box<Self>) -> BoxFuture<'static, ()> {
        self.links.close()
    }
}
