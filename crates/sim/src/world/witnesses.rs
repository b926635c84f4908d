//! Clusters with a witness.

use kontiki_raft::{Bytes, EntryId, Member, NodeId, Redundancy};

use super::{Checked, Setup, World, genesis, place};
use crate::{
    Action, Ask,
    workload::{
        command::Command,
        envelope::{ENVELOPE_EXEMPT, ENVELOPE_EXEMPT_WITHOUT_SPACE},
    },
};

/// Whether a command is exempt from `require_two_copies`.
pub(super) fn allows_single_copy(command: &Bytes) -> bool {
    Command::decode(command).is_some_and(|command| is_exempt(&command.action))
}

fn is_exempt(action: &Action) -> bool {
    matches!(
        action,
        Action::Compact { .. }
            | Action::Note { value: ENVELOPE_EXEMPT | ENVELOPE_EXEMPT_WITHOUT_SPACE, .. }
    )
}

impl World {
    /// Like [`new`](Self::new), but the last of 3, 5 or 7 nodes is a witness.
    pub(crate) fn with_witness(setup: Setup) -> Self {
        let mut genesis = genesis(setup.nodes);
        if let [_, .., last] = &mut genesis.members[..]
            && setup.nodes % 2 == 1
        {
            last.context = Member::witness_context(&[]);
        }
        Self::with_genesis(setup, &genesis)
    }

    /// Whether the node was provisioned as a witness.
    pub(crate) fn is_witness(&self, id: NodeId) -> bool {
        let genesis = self.nodes.get(place(id)).and_then(|node| node.genesis.as_ref());
        genesis.is_some_and(|genesis| genesis.is_witness(id))
    }

    pub(crate) fn redundancy(&self, id: NodeId) -> Option<Redundancy> {
        Some(self.node(id).process.as_ref()?.node.core().redundancy())
    }

    /// Whether writes must fail, because they require a second data voter and none is intact.
    pub(crate) fn lacks_second_copy(&self) -> bool {
        let (_, membership) = self.committed_membership();
        self.requires_two_copies
            && membership.has_witness()
            && membership.data_voters().filter(|&id| self.is_intact(id)).count() < 2
    }

    /// Checks that an acknowledged write has the required copies.
    pub(super) fn assert_copies(&self, id: NodeId, number: u64, at: EntryId) -> Checked {
        let ask = self.request(number).map(|request| &request.ask);
        if self.requires_two_copies
            && matches!(ask, Some(Ask::Write { action, .. }) if !is_exempt(action))
            && self.invariants.is_single_copy(at)
        {
            return Err(format!("{id} requires two copies, but acknowledged {at} with one"));
        }
        Ok(())
    }
}
