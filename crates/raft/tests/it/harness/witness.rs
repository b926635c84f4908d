//! The witnesses of a script's cluster.

use std::sync::Arc;

use kontiki_raft::{Bytes, Index, Member, Membership, NodeId};

use super::cluster::{Cluster, Result};

impl Cluster {
    /// Chooses the witnesses before any node starts.
    pub(crate) fn set_witnesses(&mut self, witnesses: &[NodeId]) {
        self.witnesses = witnesses.to_vec();
        let mut genesis = Membership::clone(&self.genesis);
        genesis.members.iter_mut().for_each(|it| it.context = self.context_of(it.id));
        self.genesis = Arc::new(genesis);
    }

    pub(crate) fn context_of(&self, id: NodeId) -> Bytes {
        if self.witnesses.contains(&id) { Member::witness_context(&[]) } else { Bytes::new() }
    }

    pub(crate) fn print_redundancy(&mut self, id: NodeId) -> Result<()> {
        let redundancy = self.core(id)?.redundancy();
        let mode = if redundancy.is_degraded { "degraded" } else { "normal" };
        let mut line = format!("{mode} single-copy={}", redundancy.single_copy_entries);
        line.extend(redundancy.awaited.iter().map(|id| format!(" awaits {id}")));
        let core = self.core(id)?;
        let committed = (1..=core.status().commit_index.get()).map(Index);
        let uncopied = committed.filter(|&index| !core.has_required_copies(index, None));
        line.extend(uncopied.map(|index| format!(" lacks a copy of {index}")));
        self.print_as(id, &line)
    }
}
