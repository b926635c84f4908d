//! The transport's view of the membership, and checks of leader leases.

use std::sync::Arc;

use kontiki_raft::{EntryId, Input, Membership, NodeId, Role, StoreId};

use crate::{
    report::trace::Note,
    world::{Checked, World, place},
};

impl World {
    /// Returns false if the sender's store ID is not the one in the membership (pitfall M7).
    pub(super) fn meet(&mut self, id: NodeId, from: NodeId, store: StoreId) -> Checked<bool> {
        let has_stores = self.setup.has_stores;
        let process = self.process(id)?;
        let known = process.membership.member(from).and_then(|member| member.store);
        if known.is_some_and(|known| known != store) {
            self.refused += 1;
            return Ok(false);
        }
        self.nodes[place(id)].has_had_peers = true;
        let process = self.process(id)?;
        if has_stores && process.met.insert(from, store) != Some(store) {
            self.handle(id, Input::PeerStore { id: from, store })?;
        }
        Ok(true)
    }

    pub(super) fn on_membership(
        &mut self,
        id: NodeId,
        at: EntryId,
        membership: Arc<Membership>,
    ) -> Checked {
        // A stopping node never writes its last appended membership. A corrupted log may fall back
        // to the initial one.
        let is_stopped = self.process(id)?.node.status().soft_state.role == Role::Stopped;
        if !is_stopped && !self.is_damaged(id) {
            self.invariants.assert_membership(id, at, &membership)?;
        }
        self.note(Note::Membership { node: id, at, voters: voters(&membership) });
        self.process(id)?.membership = membership;
        Ok(())
    }

    /// Checks that leader leases never overlap while clock drift is within its bound (thesis
    /// §6.4.1).
    pub(super) fn observe_lease(&mut self, id: NodeId, lease: Option<u64>) -> Checked {
        let now = self.now;
        if let Some(process) = &mut self.nodes[place(id)].process {
            self.leases += u64::from(process.lease.is_none() && lease.is_some());
            process.lease = lease;
        }
        if lease.is_none() {
            return Ok(());
        }
        let holds =
            |process: &crate::world::node::Process| process.lease.is_some_and(|until| now < until);
        let other = self.node_ids().find(|&other| {
            other != id && self.nodes[place(other)].process.as_ref().is_some_and(holds)
        });
        match other {
            Some(other) => Err(format!("{id} and {other} both hold a leader lease")),
            None => Ok(()),
        }
    }
}

/// The incoming and outgoing voters, as bit masks.
fn voters(membership: &Membership) -> [u64; 2] {
    let bits = |ids: &mut dyn Iterator<Item = NodeId>| {
        ids.fold(0, |bits, id| {
            bits | 1_u64.checked_shl(u32::try_from(id.get()).unwrap_or(0)).unwrap_or(0)
        })
    };
    [bits(&mut membership.voters()), bits(&mut membership.outgoing.iter().copied())]
}
