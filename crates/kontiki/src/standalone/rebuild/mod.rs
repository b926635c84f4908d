//! The setting that rebuilds a cluster from one survivor when that node starts.

mod marker;

use std::{collections::BTreeSet, path::PathBuf, sync::Arc};

use kontiki_log::{Identity, LogError};
use kontiki_raft::{EntryId, Index, NodeId, Term};

use self::marker::Marker;
use super::start::{blocking, random, setting, variable};
use crate::{
    Builder, StartError, StateMachine,
    node_logic::lifecycle::{
        join::overlap,
        rebuild::{Order, VARIABLE},
    },
    transport::tcp::ConfiguredTcp,
};

impl<S: StateMachine> Builder<S> {
    /// Turns the member `survivor` of the cluster `cluster` into a new cluster, after a [permanent loss of
    /// the quorum](crate::guides::recovery#permanent-loss-of-quorum). **This can lose data.** Like
    /// [`force_single_member`](crate::force_single_member), it keeps that member's whole log.
    ///
    /// Every node can have the same setting:
    ///
    /// | The node | [`start`](Self::start) |
    /// | --- | --- |
    /// | Is that member | Rebuilds the cluster, unless it reaches a peer that has a leader |
    /// | Is another member of that cluster | Fails |
    /// | Is empty | Joins a cluster, but fails instead of bootstrapping one |
    /// | Belongs to another cluster, such as the new one | Ignores the setting |
    ///
    /// If the rebuild is interrupted, the next start finishes it. It needs the default log.
    ///
    /// Without this call, the node of a typed application or a database reads the environment variable
    /// `KONTIKI_REBUILD`, unless that is empty. Its value is `CLUSTER:MEMBER`, as in `5f2c0d9e41b7a386:n2`.
    /// Append `:accept-corruption` to continue without the entries that a corrupt log has lost. The
    /// variable affects every such node in the process, but no witness.
    #[doc(alias("KONTIKI_REBUILD", "force_new_cluster"))]
    pub fn rebuild(mut self, cluster: u64, survivor: u64) -> Self {
        self.rebuild = Some(Order::new(cluster, NodeId(survivor)));
        self
    }

    /// Takes the order from the environment, unless the program has given one.
    pub(super) async fn read_rebuild_variable(&mut self) -> Result<(), StartError> {
        let is_read = self.reads_recovery_variables && self.rebuild.is_none();
        let Some(value) = variable(VARIABLE).filter(|_| is_read) else { return Ok(()) };
        self.rebuild = Order::parse(&value);
        if self.rebuild.is_some() {
            return Ok(());
        }
        // A survivor that fails to start has no other way to show its IDs.
        let advice = match self.stored_identity().await? {
            Some(Identity { cluster, node, .. }) => {
                format!("to rebuild from this node, set {}", Order::new(cluster, node))
            }
            None => "`kontiki admin status` shows the value".to_owned(),
        };
        Err(setting(format!("{VARIABLE} is {value:?}, which is not `CLUSTER:MEMBER`; {advice}")))
    }

    /// Executes the order, or finishes an earlier one. Returns the cluster ID if the directory was ever
    /// rebuilt, because that no longer follows from a `bootstrap` list.
    pub(super) async fn rebuild_if_due(
        &mut self,
        tcp: Option<&ConfiguredTcp>,
    ) -> Result<Option<u64>, StartError> {
        let earlier = self.read_marker().await?;
        if earlier.is_none() && self.rebuild.is_none() {
            return Ok(None);
        }
        let Some(identity) = self.stored_identity().await? else { return Ok(None) };
        let cluster = identity.cluster;
        let marker = match (earlier, self.rebuild) {
            (Some(earlier), order) if earlier.is_interrupted(cluster) => {
                let accepts_now = order.is_some_and(|order| order.accepts_corruption);
                Marker { accepts_corruption: earlier.accepts_corruption || accepts_now, ..earlier }
            }
            (_, Some(order)) if order.cluster == cluster => {
                self.check_order(order, &identity, tcp).await?;
                Marker {
                    old_cluster: cluster,
                    new_cluster: random()?,
                    accepts_corruption: order.accepts_corruption,
                    is_complete: false,
                }
            }
            (_, order) => {
                if let Some(order) = order {
                    tracing::warn!(
                        cluster = format!("{cluster:016x}"),
                        "ignoring {order}, because this node belongs to another cluster; remove the \
                         setting once the rebuild is complete",
                    );
                }
                // A second rebuild replaces the marker even if it fails.
                let is_own =
                    |marker: &Marker| [marker.old_cluster, marker.new_cluster].contains(&cluster);
                return Ok(earlier.filter(is_own).map(|_| cluster));
            }
        };
        self.execute(marker, &identity).await?;
        Ok(Some(marker.new_cluster))
    }

    /// An empty cluster would compete with the rebuilt one. `id` is the one that this node has found.
    pub(super) async fn forbid_founding(&mut self, id: NodeId) -> Result<(), StartError> {
        let Some(order) = self.rebuild.filter(|_| self.is_founder(id)) else { return Ok(()) };
        if self.stored_identity().await?.is_some() {
            return Ok(());
        }
        Err(setting(format!(
            "{order} is set, but this node is empty and would bootstrap another cluster. To join the \
             rebuilt one, list its node in `seeds` or `join`; to create a new cluster, remove the setting"
        )))
    }

    async fn read_marker(&mut self) -> Result<Option<Marker>, StartError> {
        let Some(dir) = self.log_dir() else { return Ok(None) };
        let disk = Arc::clone(&self.disk);
        blocking(move || Marker::read(&*disk, &dir)).await
    }

    /// Returns `None` for a custom log.
    fn log_dir(&self) -> Option<PathBuf> {
        self.data_dir.clone().filter(|_| self.log_store.is_none())
    }

    /// Fails if the order could leave two clusters that accept writes.
    async fn check_order(
        &mut self,
        order: Order,
        identity: &Identity,
        tcp: Option<&ConfiguredTcp>,
    ) -> Result<(), StartError> {
        let Identity { node, genesis, .. } = identity;
        if *node != order.survivor {
            return Err(setting(format!(
                "{order} names another survivor than this node, {node}. Keep its data until the \
                 rebuilt cluster runs; then move its data directory and database away to let it join. \
                 If this node is the survivor, set {} instead",
                Order::new(order.cluster, *node)
            )));
        }
        let Some(tcp) = tcp else { return Ok(()) };
        let initial = genesis.members.iter().filter(|member| member.id != *node);
        let mut peers: BTreeSet<&str> = initial.map(|member| &*member.address).collect();
        peers.extend(tcp.hints.others.iter().map(String::as_str));
        if let Some(own) = self.advertise.as_ref().or(self.listen.as_ref()) {
            peers.retain(|peer| !overlap(peer, own));
        }
        match tcp.find_active_member(Vec::from_iter(peers), order.cluster).await {
            None => Ok(()),
            Some((peer, cluster)) if cluster != order.cluster => Err(setting(format!(
                "cannot rebuild the cluster, because {peer} already runs another one, {cluster:016x}. \
                 If that one has the data, remove {order}, and empty this node to let it join. \
                 Otherwise, stop all nodes of that cluster"
            ))),
            Some((peer, _)) => Err(setting(format!(
                "cannot rebuild the cluster, because its member at {peer} still has a leader; remove \
                 {order}, and replace the lost members instead"
            ))),
        }
    }

    async fn execute(&mut self, marker: Marker, identity: &Identity) -> Result<(), StartError> {
        let Some(dir) = self.log_dir() else {
            return Err(setting("cannot rebuild a cluster from a custom log; restore a backup"));
        };
        let applied = self.machine.durable_applied().filter(|applied| *applied != Index::ZERO);
        // The log would be discarded in favor of the state, so that must be its own.
        let owner = self.machine.load_owner().map_err(StartError::Owner)?;
        if let Some(owner) = owner.filter(|owner| applied.is_some() && *owner != identity.store) {
            return Err(StartError::ForeignState { owner, store: identity.store });
        }
        let applied = applied.map(|index| EntryId { index, term: Term(0) });
        let disk = Arc::clone(&self.disk);
        let log = self.log_options.clone();
        match blocking(move || marker.rebuild(&disk, &dir, applied, log)).await? {
            Ok(report) => {
                tracing::warn!("rebuilt the cluster: {}", report.to_string().replace('\n', " "));
                Ok(())
            }
            Err(error @ LogError::Damaged { .. }) if !marker.accepts_corruption => {
                let order = Order::new(marker.old_cluster, identity.node);
                let order = Order { accepts_corruption: true, ..order };
                Err(setting(format!(
                    "cannot rebuild the cluster: {error}. Choose a survivor with an intact log, or \
                     set {order} to lose the corrupt entries"
                )))
            }
            Err(error) => Err(StartError::Log(error.into())),
        }
    }
}
