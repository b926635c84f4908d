//! Divergence detection between nodes. It must have no false positives.

use kontiki::{codec::encode_hashes, state::AppliedHash, unstable::remove_snapshots};
use kontiki_raft::{Bytes, Index, NodeId};

use crate::{
    kernel::{Stream, nanos},
    report::trace::Failure,
    world::{
        Checked, World,
        machine::Flip,
        node::{NO_MESSAGE, NodeEvent, Saved},
        place,
    },
};

/// The number of entries between two hashes. It is small, because a run has only hundreds of
/// entries.
pub(super) const WINDOW: u64 = 16;

impl World {
    pub(super) fn assert_no_conflict(&mut self, id: NodeId) -> Checked {
        match self.process(id)?.node.comparison().conflict() {
            None => Ok(()),
            Some(at) => Err(format!("{id} falsely reported that members diverged at {at}")),
        }
    }

    /// Checks that a reported divergence was injected.
    pub(super) fn check_diverged(&mut self, id: NodeId, at: Index) -> Checked {
        if self.process(id)?.machine().flip != Flip::Done {
            return Err(format!("{id} falsely reported its own divergence at {at}"));
        }
        self.node_mut(id).has_diverged = true;
        Ok(())
    }

    /// Makes this node misapply its next command.
    pub(crate) fn flip(&mut self, id: NodeId) {
        if let Some(process) = &mut self.node_mut(id).process {
            process.machine_mut().flip = Flip::Next;
        }
    }

    /// Whether this node has detected its divergence.
    pub(crate) fn has_diverged(&self, id: NodeId) -> bool {
        self.node(id).has_diverged
    }

    /// Stops a node and removes its state. Its log remains.
    ///
    /// # Errors
    ///
    /// Returns an error if a disk operation fails.
    pub(crate) fn discard_state(&mut self, id: NodeId) -> Result<(), Failure> {
        let snapshots = self.node(id).process.as_ref().map(|process| process.snapshots.clone());
        if let Some(snapshots) = snapshots {
            remove_snapshots(&snapshots);
        }
        self.stop(id);
        self.remove_kv(id).map_err(|error| self.failure(error))?;
        let node = self.node_mut(id);
        node.saved = Saved::default();
        node.kv_durable = Index::ZERO;
        (node.kv_is_lost, node.has_diverged) = (true, false);
        Ok(())
    }

    /// Sends state hashes to all peers, subject to message loss.
    pub(super) fn send_hashes(&mut self, id: NodeId, hashes: &[AppliedHash]) -> Checked {
        let process = self.process(id)?;
        let (store, members) = (process.store, process.node.status().membership.replicas());
        let mut encoded = Vec::new();
        encode_hashes(hashes, &mut encoded);
        let bytes = Bytes::from(encoded);
        for to in members.into_iter().filter(|to| *to != id) {
            let (loss, delay) = (self.network.settings.loss, self.network.settings.delay);
            let (key, now) = (id.get() << 16 | to.get(), self.now);
            if place(to) < self.nodes.len() && !self.dice.chance(loss, Stream::Hashes, key, now) {
                let range = nanos(delay.0)..=nanos(delay.1);
                let at = now + self.dice.within(&range, Stream::Hashes, !key, now);
                let bytes = bytes.clone();
                let number = NO_MESSAGE;
                self.schedule(at, to, NodeEvent::Arrives { from: id, store, bytes, number });
            }
        }
        Ok(())
    }
}
