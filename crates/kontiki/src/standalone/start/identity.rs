//! Determines a starting node's ID, cluster and transport.

use super::{blocking, random, setting};
use std::{collections::BTreeSet, fmt::Write, path::PathBuf, sync::Arc, time::Duration};

use kontiki_disk::Disk;

use kontiki_log::{Identity, IdentityRequest};

use kontiki_raft::{Member, Membership, NodeId, StoreId};

use crate::{
    Builder, StartError, StateMachine,
    backup::origin::Origin,
    machine::sessions::SessionLimits,
    node_logic::lifecycle::{lineage::cluster_hash, seeds::Settings},
    transport::{
        Discovered, Transport,
        tcp::{ConfiguredTcp, Hints},
    },
};

/// How long a joining node waits for an operator to add it.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The transport of a starting node. Only the default one exchanges lineages, probes and claims.
pub(super) enum Network {
    Tcp(Box<ConfiguredTcp>),
    Custom(Box<dyn Transport>),
}

impl Network {
    /// Returns the origin of the cluster, if an empty node has learned it from its seeds.
    pub(super) fn reported_origin(&self) -> Option<Origin> {
        match self {
            Self::Tcp(tcp) => tcp.hints.origin.clone().map(Origin),
            Self::Custom(_) => None,
        }
    }

    pub(super) fn into_transport(self) -> Box<dyn Transport> {
        match self {
            Self::Tcp(tcp) => tcp,
            Self::Custom(custom) => custom,
        }
    }
}

impl<S: StateMachine> Builder<S> {
    /// Prepares the transport, and determines the node's identity and listen address.
    pub(super) async fn find_identity(
        &mut self,
        seeds: Option<Settings>,
    ) -> Result<(Network, IdentityRequest, String), StartError> {
        if let Some(mut custom) = self.transport.take() {
            let rebuilt = Box::pin(self.rebuild_if_due(None)).await?;
            let (request, listen) = self.introduce(&mut *custom, rebuilt).await?;
            check_kind(&request, self.is_witness)?;
            return Ok((Network::Custom(custom), request, listen));
        }
        let mut tcp = self.configure_tcp(seeds.as_ref()).await?;
        let rebuilt = Box::pin(self.rebuild_if_due(Some(&tcp))).await?;
        let (request, listen) = match seeds {
            Some(seeds) => self.ask_seeds(seeds, &mut tcp).await?,
            None => self.introduce(&mut tcp, rebuilt).await?,
        };
        check_kind(&request, self.is_witness)?;
        if let Err(source) = tcp.bind(&listen).await
            && let Some(dir) = self.data_dir.clone()
            && identity_of(Arc::clone(&self.disk), dir).await?.is_none()
        {
            // Fail before writing anything, so that the next attempt may bootstrap with different
            // members. For an existing directory, storage errors are reported first.
            return Err(StartError::Listen { address: listen, source });
        }
        Ok((Network::Tcp(Box::new(tcp)), request, listen))
    }

    /// Determines the node's identity and listen address. Takes `&mut self` so that the future is
    /// `Send` without requiring `Sync`. `rebuilt` is the cluster ID of a directory that was rebuilt.
    async fn introduce(
        &mut self,
        transport: &mut dyn Transport,
        rebuilt: Option<u64>,
    ) -> Result<(IdentityRequest, String), StartError> {
        if let Some(peers) = self.join.take() {
            return self.ask_to_join(transport, &peers).await;
        }
        let (genesis, listen) = self.check_members()?;
        let SessionLimits { session_count_max, answer_bytes_max } = self.session_limits;
        let mut token = self.cluster_token.clone();
        if self.session_limits != SessionLimits::default() {
            // Session tables with different limits would diverge, so the limits are part of the
            // cluster ID.
            write!(token, "\0{session_count_max}\0{answer_bytes_max}").unwrap_or_default();
        }
        let request = IdentityRequest {
            cluster: rebuilt.unwrap_or_else(|| cluster_hash(&genesis, &token)),
            node: self.config.id,
            genesis,
            new_store: StoreId(random()?),
        };
        Ok((request, listen))
    }

    /// Also binds the addresses of [`also_listen`](Self::also_listen).
    async fn configure_tcp(
        &mut self,
        seeds: Option<&Settings>,
    ) -> Result<ConfiguredTcp, StartError> {
        let mut others = Vec::new();
        for address in std::mem::take(&mut self.also_listen) {
            let bound = self.connector.bind(&address).await;
            others.push(bound.map_err(|source| StartError::Listen { address, source })?);
        }
        let socket = self.socket.take().map(|socket| self.connector.adopt(socket));
        let socket = socket.transpose().map_err(|source| StartError::Listen {
            address: self.listen.clone().unwrap_or_default(),
            source,
        })?;
        let hints = Hints {
            advertised: seeds.map(|it| it.address.to_string()).or_else(|| self.advertise.clone()),
            others: self.join.clone().or_else(|| self.seeds.clone()).unwrap_or_default(),
            connector: std::mem::take(&mut self.connector),
            snapshot_buffer_bytes: self.snapshot_buffer_bytes,
            ..Hints::default()
        };
        Ok(ConfiguredTcp { socket, others, hints })
    }

    /// Uses the stored identity, or discovers it from peers on the first start.
    async fn ask_to_join(
        &mut self,
        transport: &mut dyn Transport,
        peers: &[String],
    ) -> Result<(IdentityRequest, String), StartError> {
        let Some(listen) = self.listen.clone() else {
            return Err(setting("a joining node requires a listen address; set `listen`"));
        };
        if !self.bootstrap.is_empty() {
            return Err(setting("`bootstrap` and `join` are mutually exclusive"));
        }
        let new_store = StoreId(random()?);
        if let Some(found) = self.stored_identity().await? {
            let Identity { cluster, node, genesis, .. } = found;
            return Ok((IdentityRequest { cluster, node, genesis, new_store }, listen));
        }
        let address = self.advertise.as_ref().unwrap_or(&listen);
        let found = transport.discover(peers, address, JOIN_TIMEOUT);
        let Discovered { cluster, id, membership } = found.await.map_err(StartError::Join)?;
        tracing::info!(
            %id, raft_cluster_id = format!("{cluster:016x}"), "joining cluster",
        );
        let genesis = Membership::clone(&membership);
        Ok((IdentityRequest { cluster, node: id, genesis, new_store }, listen))
    }

    /// Returns the initial membership and the listen address.
    fn check_members(&self) -> Result<(Membership, String), StartError> {
        let id = self.config.id;
        let ids: BTreeSet<u64> = self.bootstrap.iter().map(|(id, _)| *id).collect();
        if ids.len() != self.bootstrap.len() {
            return Err(setting("`bootstrap` contains a duplicate node ID"));
        }
        if ids.contains(&0) {
            return Err(setting("`bootstrap` contains node ID 0; IDs start at 1"));
        }
        if self.is_witness && self.bootstrap_witness.is_none() {
            return Err(setting(
                "a witness requires `join`, or `bootstrap` with `bootstrap_witness`",
            ));
        }
        let Some((_, own_address)) = self.bootstrap.iter().find(|(voter, _)| *voter == id.get())
        else {
            return Err(setting(format!("`bootstrap` does not include this node ({id})")));
        };
        let listen = self.listen.clone().unwrap_or_else(|| own_address.clone());
        let voters = self.bootstrap.iter().map(|(id, address)| (NodeId(*id), address.as_str()));
        let mut genesis = Membership::of_voters(voters);
        if let Some(witness) = self.bootstrap_witness {
            let member = genesis.members.iter_mut().find(|it| it.id.get() == witness);
            let Some(member) = member.filter(|_| 1 < ids.len()) else {
                return Err(setting(
                    "`bootstrap` must list the witness and at least one data node",
                ));
            };
            member.context = Member::witness_context(&[]);
        }
        Ok((genesis, listen))
    }

    /// Reads the identity of a node that has run before.
    pub(in crate::standalone) async fn stored_identity(
        &mut self,
    ) -> Result<Option<Identity>, StartError> {
        if let Some(log) = self.log_store.take() {
            let (found, log) = blocking(move || (log.identity(), log)).await?;
            self.log_store = Some(log);
            if let Some(identity) = found.map_err(StartError::Log)? {
                return Ok(Some(identity));
            }
        }
        match self.data_dir.clone() {
            Some(dir) => identity_of(Arc::clone(&self.disk), dir).await,
            None => Ok(None),
        }
    }
}

/// Checks that a member starts as what it was added as. The data directory records that membership.
fn check_kind(request: &IdentityRequest, is_witness: bool) -> Result<(), StartError> {
    let id = request.node;
    match (request.genesis.is_witness(id), is_witness) {
        (true, false) => Err(setting(format!("{id} is a witness; start it with `Raft::witness`"))),
        (false, true) => Err(setting(format!(
            "{id} is a data node; start it with its state machine, or replace it with a new witness"
        ))),
        _ => Ok(()),
    }
}

/// Reads the identity of a data directory. Returns `None` for a new one.
async fn identity_of(disk: Arc<dyn Disk>, dir: PathBuf) -> Result<Option<Identity>, StartError> {
    let found = blocking(move || Identity::of_dir(&*disk, &dir)).await?;
    found.map_err(|error| StartError::Log(error.into()))
}
