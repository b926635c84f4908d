//! Snapshots in scripts. They are created and transferred atomically, on command.

use std::sync::Arc;

use kontiki_raft::{EntryId, Index, Input, NodeId, Session, SnapshotEffect, SnapshotMeta};

use super::{
    cluster::{Cluster, Node, Result},
    command::Link,
};

impl Cluster {
    /// Snapshots the applied state.
    pub(crate) fn snapshot(&mut self, id: NodeId) -> Result<()> {
        let meta = self.make_snapshot(id)?;
        self.print_as(id, &format!("snapshot {}", meta.last))?;
        let is_durable = self.is_machine_durable;
        let node = self.node(id)?;
        let (upto, durable) = (node.applied, node.durable_applied(is_durable));
        self.step(id, Input::Applied { upto, durable })
    }

    fn make_snapshot(&mut self, id: NodeId) -> Result<SnapshotMeta> {
        let genesis = Arc::clone(&self.genesis);
        let node = self.node(id)?;
        let log = &node.disk.durable;
        let last = std::iter::once(log.start)
            .chain(log.entries.iter().map(|entry| entry.id))
            .find(|at| at.index == node.applied)
            .ok_or_else(|| format!("{id}'s applied index is not in its log"))?;
        let (_, membership) = log.membership_at(last.index).unwrap_or((EntryId::ZERO, genesis));
        let meta = SnapshotMeta { last, membership };
        node.disk.snapshots.push(meta.clone());
        Ok(meta)
    }

    /// Starts or cancels a snapshot transfer.
    pub(crate) fn on_snapshot_effect(
        &mut self,
        from: NodeId,
        effect: &SnapshotEffect,
    ) -> Result<()> {
        match *effect {
            SnapshotEffect::Send { to, session, at_least } => {
                let known = self.transfers.insert(Link { from, to }, (session, at_least));
                assert!(known.is_none(), "{from} is already sending a snapshot to {to}");
                self.print_as(from, &format!("send snapshot to {to}, at least {at_least}"))
            }
            SnapshotEffect::Cancel { to, session } => {
                let known = self.transfers.remove(&Link { from, to });
                assert!(
                    known.is_none_or(|(sent, _)| sent == session),
                    "{from} canceled the wrong transfer to {to}"
                );
                self.print_as(from, &format!("cancel snapshot to {to}"))
            }
        }
    }

    /// Completes a snapshot transfer.
    pub(crate) fn complete_transfer(&mut self, link: Link, notifies_sender: bool) -> Result<()> {
        let Link { from, to } = link;
        let (session, at_least) = *self.transfer(link)?;
        let newest = self.node(from)?.disk.snapshots.last().cloned();
        let meta = match newest.filter(|meta| at_least <= meta.last.index) {
            Some(meta) => meta,
            None => self.make_snapshot(from)?,
        };
        let last = meta.last;
        self.print_line(&format!("{from} => {to} snapshot {last}"));
        self.node(to)?.disk.snapshots.push(meta.clone());
        if self.nodes[&to].core.is_some() {
            self.step(to, Input::SnapshotReceived { from, meta })?;
        }
        if !notifies_sender {
            return Ok(());
        }
        self.transfers.remove(&link);
        self.step(from, Input::SnapshotSent { to, session, sent: Some(last) })
    }

    /// Delivers a snapshot without a requested transfer.
    pub(crate) fn give(&mut self, link: Link) -> Result<()> {
        let Link { from, to } = link;
        let meta = self.node(from)?.disk.snapshots.last().cloned();
        let meta = meta.ok_or_else(|| format!("{from} has no snapshot"))?;
        self.print_line(&format!("{from} => {to} snapshot {}", meta.last));
        self.node(to)?.disk.snapshots.push(meta.clone());
        self.step(to, Input::SnapshotReceived { from, meta })
    }

    pub(crate) fn lose_snapshot(&mut self, link: Link) -> Result<()> {
        let Link { from, to } = link;
        let (session, _) = *self.transfer(link)?;
        self.transfers.remove(&link);
        self.step(from, Input::SnapshotSent { to, session, sent: None })
    }

    fn transfer(&self, link: Link) -> Result<&(Session, Index)> {
        let Link { from, to } = link;
        let transfer = self.transfers.get(&link);
        transfer.ok_or_else(|| format!("no snapshot is in flight from {from} to {to}").into())
    }

    /// Installs a snapshot in the state machine.
    pub(crate) fn install(&mut self, id: NodeId, meta: &SnapshotMeta) -> Result<()> {
        let node = self.node(id)?;
        assert!(node.dispatched < meta.last.index, "{id} installs old snapshot {}", meta.last);
        let log = &node.disk.durable;
        let is_held = log.entries.iter().any(|entry| entry.id == meta.last);
        assert!(
            log.start == meta.last || is_held,
            "{id} installs a snapshot before its log has been reset to it"
        );
        node.dispatched = meta.last.index;
        self.print_as(id, &format!("apply snapshot {}", meta.last))
    }
}

impl Node {
    /// Returns the applied index that survives a crash, in the state machine or in a snapshot.
    pub(crate) fn durable_applied(&self, is_machine_durable: bool) -> Index {
        let machine = if is_machine_durable { self.applied } else { Index::ZERO };
        machine.max(self.disk.snapshots.last().map_or(EntryId::ZERO, |meta| meta.last).index)
    }

    /// Restores the state machine from the snapshot, if that is newer.
    pub(crate) fn recover_machine(&mut self) {
        let snapshot = self.disk.covered_snapshot().map_or(Index::ZERO, |meta| meta.last.index);
        self.applied = self.applied.max(snapshot);
        self.dispatched = self.applied;
    }
}
