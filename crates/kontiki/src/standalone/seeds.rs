//! Determines the identity of a node that has [seeds](Builder::seeds).

use std::{net::SocketAddr, sync::Arc};

use kontiki_log::{Identity, IdentityRequest, lock_dir};
use kontiki_raft::{Index, NodeId, StoreId};

use super::start::{blocking, random, setting};
use crate::{
    Builder, StartError, StateMachine,
    machine::sessions::SessionLimits,
    node_logic::lifecycle::{
        join::overlap,
        lineage::hash,
        reservation::Reservation,
        seeds::{Search, Settings},
        standby::{VOTERS_MAX, voter_targets},
    },
    transport::tcp::{ADDRESS_BYTES_MAX, ConfiguredTcp},
};

/// The seeds become the initial voters.
const SEEDS_MAX: usize = VOTERS_MAX;

impl<S: StateMachine> Builder<S> {
    /// Validates the settings of a node with seeds.
    pub(super) fn seed_settings(&self) -> Result<Option<Settings>, StartError> {
        let Some(mut seeds) = self.seeds.clone() else { return Ok(None) };
        if self.join.is_some() || !self.bootstrap.is_empty() || self.bootstrap_witness.is_some() {
            return Err(setting("`seeds` cannot be combined with `bootstrap` or `join`"));
        }
        if self.transport.is_some() {
            return Err(setting("`seeds` requires the default transport"));
        }
        if self.data_dir.is_none() {
            return Err(setting("a node with seeds requires a data directory; set `data_dir`"));
        }
        let Some(listen) = &self.listen else {
            return Err(setting(
                "a node with seeds requires a listen address; set `listen`, or `streams` and `advertise`",
            ));
        };
        let address = self.advertise.as_ref().unwrap_or(listen);
        if !is_dialable(address) {
            return Err(setting(format!(
                "peers cannot connect to {address:?}; set `advertise` to this node's `host:port`"
            )));
        }
        seeds.sort();
        seeds.dedup();
        if let Some(seed) = seeds.iter().find(|seed| !is_dialable(seed)) {
            return Err(setting(format!("the seed {seed:?} is not the `host:port` of a node")));
        }
        if !(1..=SEEDS_MAX).contains(&seeds.len()) {
            return Err(setting(format!("`seeds` must list between 1 and {SEEDS_MAX} addresses")));
        }
        let own_seeds = seeds.iter().filter(|seed| overlap(seed, address)).count();
        if 1 < own_seeds {
            return Err(setting("`seeds` lists this node under more than one address"));
        }
        if self.is_witness && own_seeds == 1 {
            return Err(setting("a witness cannot be a seed; list only data nodes in `seeds`"));
        }
        let SessionLimits { session_count_max, answer_bytes_max } = self.session_limits;
        // A first seed without the backup would bootstrap an empty cluster.
        let restore = if self.backup.is_some() { " restore" } else { "" };
        Ok(Some(Settings {
            address: address.as_str().into(),
            seeds,
            token: hash(self.cluster_token.bytes()),
            limits: hash(format!("{session_count_max} {answer_bytes_max}{restore}").into_bytes()),
            is_witness: self.is_witness,
        }))
    }

    /// Validates the number of voters. Returns it with the seeds if this node may ask for a vote.
    pub(super) fn voter_target(
        &self,
        settings: Option<&Settings>,
    ) -> Result<Option<(usize, Vec<String>)>, StartError> {
        let Some(Settings { seeds, .. }) = settings else {
            return self.voters.map_or(Ok(None), |_| Err(setting("`voters` requires `seeds`")));
        };
        let valid = voter_targets(seeds.len());
        let target = self.voters.unwrap_or(*valid.start());
        if !valid.contains(&target) {
            return Err(setting(format!(
                "`voters` must be between {} and {VOTERS_MAX}: at least three, and at least the number \
                 of seeds",
                valid.start(),
            )));
        }
        Ok((!self.is_witness).then(|| (target, seeds.clone())))
    }

    /// Uses the stored identity, or waits until the seeds yield one. Also returns the listen address.
    pub(super) async fn ask_seeds(
        &mut self,
        settings: Settings,
        tcp: &mut ConfiguredTcp,
    ) -> Result<(IdentityRequest, String), StartError> {
        let listen = self.listen.clone().expect("the settings were validated");
        let new_store = StoreId(random()?);
        let address = Arc::clone(&settings.address);
        let is_restoring = self.is_restoring().await?;
        let request = match self.stored_identity().await? {
            // The other seeds were empty, and cannot have bootstrapped without this one.
            _ if is_restoring => self.restoring_seed(&address)?,
            Some(Identity { cluster, node, genesis, .. }) => {
                IdentityRequest { cluster, node, genesis, new_store }
            }
            None => {
                let bound = tcp.bind(&listen).await;
                bound.map_err(|source| StartError::Listen { address: listen.clone(), source })?;
                let found = self.search(settings, tcp, new_store).await?;
                // Every other node, including a replacement of the first seed, gets a higher ID.
                if self.backup.is_some() && found.node == NodeId(1) {
                    self.restoring_seed(&address)?
                } else {
                    if let Some(check) = self.founding_check.take_if(|_| found.node == NodeId(1)) {
                        blocking(check).await?.map_err(setting)?;
                    }
                    found
                }
            }
        };
        (self.on_identified)(&mut self.machine, request.node);
        Ok((request, listen))
    }

    async fn search(
        &mut self,
        settings: Settings,
        tcp: &mut ConfiguredTcp,
        fresh: StoreId,
    ) -> Result<IdentityRequest, StartError> {
        // Reporting that this node is empty could let the seeds bootstrap over the last copy.
        if self.machine.durable_applied().is_some_and(|applied| applied != Index::ZERO) {
            return Err(setting(
                "the state machine has data, but the data directory has no log; start the node with \
                 its original directory, or move the state away to let it rejoin its cluster, or \
                 start from a backup or an import",
            ));
        }
        let disk = Arc::clone(&self.disk);
        let dir = self.data_dir.clone().expect("the settings were validated");
        let reserve = move || {
            let lock = lock_dir(&*disk, &dir).map_err(|error| StartError::Log(error.into()))?;
            let reservation = Reservation::renew(&*disk, &dir, fresh)?;
            Ok::<_, StartError>((lock, reservation))
        };
        let (_lock, reservation) = blocking(reserve).await??;
        let file = self.origin_of_backup().await?.map(|origin| origin.0);
        let found = tcp.search(Search::new(settings, reservation, random()?), file).await;
        let (request, origin) = found.ok_or_else(|| self.other_origin())?;
        tcp.hints.origin = origin;
        tracing::info!(
            id = %request.node, cluster = format!("{:016x}", request.cluster), "found the cluster",
        );
        Ok(request)
    }
}

/// Whether each alternative of `address` is a `host:port` that another node can connect to.
fn is_dialable(address: &str) -> bool {
    let is_endpoint = |text: &str| {
        let is_wildcard = text.parse::<SocketAddr>().is_ok_and(|it| it.ip().is_unspecified());
        let has_parts = text.rsplit_once(':').is_some_and(|(host, port)| {
            let is_host =
                !host.is_empty() && !host.contains(|c: char| c == '/' || c.is_whitespace());
            is_host && port.parse::<u16>().is_ok_and(|port| port != 0)
        });
        has_parts && !is_wildcard
    };
    address.len() <= ADDRESS_BYTES_MAX && address.split(',').all(is_endpoint)
}
