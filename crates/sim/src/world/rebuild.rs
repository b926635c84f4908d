//! Forced recovery with the production code: one node becomes the only member of a new cluster.

use std::sync::Arc;

use kontiki::{Disk, ForceRequest, storage::force_single_member_with};
use kontiki_log::Log;
use kontiki_raft::{Bytes, ForcePlan, Membership, NodeId, Recovered};

use super::{Checked, World, data_dir};
use crate::report::trace::Note;

impl World {
    /// Rebuilds the cluster as `cluster` from the stopped node `id`, which must have all committed
    /// entries. All other nodes must be destroyed. `context` maps the survivor's member context.
    pub(crate) fn rebuild(
        &mut self,
        id: NodeId,
        cluster: u64,
        context: &dyn Fn(&Bytes) -> Bytes,
    ) -> Checked {
        self.note(Note::Annotation(format!("the cluster is rebuilt from {id}")));
        let before = self.read_log(id)?;
        self.invariants.on_restart(id, &before)?;
        let store = self.open_kv_on(id, Arc::clone(self.disk(id)));
        let applied = Some(store.map_err(|error| error.to_string())?.applied());
        let disk: Arc<dyn Disk> = self.disk(id).clone();
        let log = self.setup.log.clone();
        let request = ForceRequest { cluster, address: None, accept_loss: false, applied, log };
        force_single_member_with(&disk, &data_dir(id), &request, context, None)
            .map_err(|error| format!("cannot rebuild the cluster from {id}: {error}"))?;
        self.cluster = cluster;
        self.node_mut(id).has_had_peers = false;

        let after = self.read_log(id)?;
        let membership = after.memberships.last().map(|(_, it)| Membership::clone(it));
        let membership = membership.filter(|it| it.replicas().into_iter().eq([id]));
        let membership = membership.ok_or("a rebuild has left other members")?;
        // The next start compares the disk with this write.
        let batch = ForcePlan::new(&before, applied, None).write(id, membership);
        self.invariants.on_forced(id, &batch)?;
        self.record_commits()
    }

    fn read_log(&mut self, id: NodeId) -> Checked<Recovered> {
        let count = self.count(id);
        let request = self.identity_request(id, count);
        let disk = Arc::clone(self.disk(id));
        let opened = Log::open(disk, &data_dir(id), &request, self.setup.log.clone());
        let (_, opened) =
            opened.map_err(|error| format!("cannot open the log of {id}: {error}"))?;
        Ok(opened.recovered)
    }
}
