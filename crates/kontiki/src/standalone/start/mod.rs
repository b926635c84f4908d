//! Node startup: recovers the log and the state machine, then starts the threads.

mod context;
mod disks;
mod exposure;
mod identity;
mod launch;
mod threads;

use std::{collections::BTreeSet, env, io, sync::Arc};

use kontiki_raft::{Config, Index, Membership, NodeId, Recovered, Reporting, RestoreError};
use tracing::{Instrument, Span};

use self::{context::OwnContext, disks::Disks, identity::Network, launch::Ready};
use crate::{
    Builder, Raft, StartError, StateMachine,
    clock::MonotonicClock,
    machine::snapshots::Sessions,
    node_logic::{
        SessionPolicy,
        lifecycle::{
            lineage::hash,
            open::{OpenOptions, node_settings},
            seeds::Settings,
            standby::Standby,
        },
    },
    transport::{group_span, isolation::isolatable},
};

impl<S: StateMachine> Builder<S> {
    /// Starts the node on the current tokio runtime, which must have its I/O and time drivers
    /// enabled.
    ///
    /// Dropping that runtime stops the node, and waits up to three seconds for its threads. The data
    /// directory stays locked until they have ended.
    ///
    /// # Errors
    ///
    /// Fails if a setting is missing or invalid, the log cannot be opened, the state machine cannot
    /// be recovered, or the listen address is in use.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future aborts the startup and stops the node.
    pub async fn start(mut self) -> Result<Raft<S>, StartError> {
        self.read_restore_variable()?;
        let span = self.group.as_deref().map_or_else(Span::none, group_span);
        let on_start = self.on_start;
        let restored_seeds = self.seeds.as_ref().filter(|_| self.backup.is_some());
        let restored_seeds = restored_seeds.map(|seeds| BTreeSet::from_iter(seeds).len());
        let raft = Box::pin(self.start_in(span.clone())).instrument(span).await?;
        on_start(&raft);
        if let Some(seeds) = restored_seeds {
            super::restore::wait_for_voters(&raft, seeds).await;
        }
        Ok(raft)
    }

    async fn start_in(mut self, span: Span) -> Result<Raft<S>, StartError> {
        self.seed_generators()?;
        let sessions = self.sessions.map(Sessions::new);
        let needs_lock = self.log_store.is_some() && self.data_dir.is_some();
        self.choose_snapshot_storage();
        self.check_connections()?;
        let context =
            self.context.take().map(|it| OwnContext::new(it, self.is_witness)).transpose()?;
        let seeds = self.seed_settings()?;
        let voter_target = self.voter_target(seeds.as_ref())?;
        self.limit_exposure().await?;
        self.read_rebuild_variable().await?;
        self.check_restore().await?;
        let apply_before = self.apply_limit()?;
        let keeps_identity = (self.join.is_some() || seeds.is_some()) && self.log_store.is_some();
        // A joining node adopts the policy recorded in the log.
        let session_policy = sessions.is_some().then(|| match self.join {
            Some(_) => SessionPolicy::default(),
            None => SessionPolicy::new(self.session_limits),
        });
        let token = hash(self.cluster_token.bytes());
        let is_sole_founder = self.is_sole_founder(seeds.as_ref());
        let token_to_join = seeds.as_ref().map(|_| token);
        let (mut network, request, listen) = self.find_identity(seeds).await?;
        self.forbid_founding(request.node).await?;
        let restore = self.take_restore(request.node, network.reported_origin()).await?;
        self.config.id = request.node;
        let clock = self.clock.take().unwrap_or_else(|| Arc::new(MonotonicClock::new()));
        let options = self.open_options(apply_before);
        let disks = Disks {
            disk: self.disk,
            dir: self.data_dir,
            log_store: self.log_store,
            log_options: self.log_options,
            keeps_identity,
            needs_lock,
            is_witness: self.is_witness,
            restore,
            shares_lineage: matches!(network, Network::Tcp(_)),
            token,
            scope: self.scope,
        };
        // Recovery may block for a long time, so it runs on the blocking pool.
        let (machine, within) = (self.machine, span.clone());
        let open = move || within.in_scope(|| disks.open(&request, machine, sessions));
        let opened = blocking(open).await??;
        let membership = newest_membership(&opened.stored.recovered)?;
        warn_if_outgrown(is_sole_founder, &membership);
        if let Network::Tcp(tcp) = &mut network {
            opened.check_place(tcp, token_to_join).await?;
        }
        let standby = voter_target.map(|(target, seeds)| {
            Standby::new(target, seeds, opened.identity.node, &opened.identity.genesis)
        });
        let ready = Ready {
            standby,
            options: OpenOptions { has_had_peers: !opened.known_stores.is_empty(), ..options },
            has_strict_log_limit: self.has_strict_log_limit,
            has_disk_reserve: self.has_disk_reserve,
            is_sole_founder,
            clock,
            listen,
            opened,
            session_policy,
            group: self.group,
            extension: self.extension,
            application: self.application,
            context,
            span,
        };
        ready.start(isolatable(network.into_transport(), self.isolation)).await
    }

    fn open_options(&self, apply_before: Option<Index>) -> OpenOptions {
        let can_save = self.data_dir.is_some();
        let settings = node_settings(&self.config, self.request_timeout, self.compaction, can_save);
        OpenOptions {
            config: self.config.clone(),
            settings,
            has_had_peers: false, // known once the data directory is open
            requires_two_copies: self.requires_two_copies,
            yields_when_slow: self.yields_when_slow,
            applies_early: self.applies_early,
            narrows_read_rounds: true,
            reporting: Reporting::Periodic,
            apply_before,
            traces_replay: self.is_database,
            // Without snapshots, a learner can catch up only from the log.
            learner_timeout: can_save.then_some(self.learner_timeout),
        }
    }

    fn seed_generators(&mut self) -> Result<(), StartError> {
        self.config.seed = random()?;
        if self.log_options.seed == 0 {
            self.log_options.seed = random()?;
        }
        Ok(())
    }

    /// Whether these settings would bootstrap a cluster alone after a loss of the disk.
    fn is_sole_founder(&self, seeds: Option<&Settings>) -> bool {
        let is_alone = seeds.map_or(self.bootstrap.len() == 1, Settings::lists_only_itself);
        is_alone && !self.bootstraps_once
    }

    /// Whether the node creates its cluster if it is empty. `id` is the one that it has found.
    pub(super) fn is_founder(&self, id: NodeId) -> bool {
        // With seeds, every other node, including a replacement of the first seed, gets a higher ID.
        !self.bootstrap.is_empty() || (self.seeds.is_some() && id == NodeId(1))
    }

    fn check_connections(&mut self) -> Result<(), StartError> {
        self.connector.check(self.socket.is_some(), self.transport.is_some()).map_err(setting)?;
        // Nothing is bound for streams, so the advertised address will do.
        if self.connector.has_streams() && self.listen.is_none() {
            self.listen.clone_from(&self.advertise);
        }
        Ok(())
    }

    /// Uses the disk of a custom log in place of a missing data directory.
    fn choose_snapshot_storage(&mut self) {
        let Some(log) = self.log_store.as_ref().filter(|_| self.data_dir.is_none()) else { return };
        match log.snapshot_disk() {
            Some(disk) => (self.disk, self.data_dir) = (disk, Some("kontiki".into())),
            None => tracing::warn!(
                "this node cannot create or receive snapshots, so its log may grow without bound; \
                 set `data_dir`, or implement `LogStore::snapshot_disk`",
            ),
        }
    }
}

/// The settings may have been changed back, or the cluster may have grown under an earlier release.
fn warn_if_outgrown(is_sole_founder: bool, membership: &Membership) {
    if is_sole_founder && 1 < membership.members.len() {
        tracing::warn!(
            "`bootstrap` or `seeds` lists only this node, but the cluster has grown. After a loss of its \
             disk, it would bootstrap a new cluster and accept writes until a peer fences it; \
             list three seeds instead, or use `join`",
        );
    }
}

fn newest_membership(recovered: &Recovered) -> Result<Arc<Membership>, StartError> {
    let newest = recovered.memberships.last().map(|(_, membership)| Arc::clone(membership));
    newest.ok_or(StartError::Restore(RestoreError::NoVoters))
}

/// Upper bound of an encoded message: all pending proposals, or a full batch plus one entry, with
/// encoding overhead.
pub(crate) fn message_bytes_max(config: &Config) -> usize {
    let entries = config.append_bytes_max.saturating_add(config.entry_bytes_max);
    // The overhead of a tiny command exceeds its payload.
    2 * config.uncommitted_bytes_max.max(entries) + (1 << 20)
}

pub(super) async fn blocking<T: Send + 'static>(
    run: impl FnOnce() -> T + Send + 'static,
) -> Result<T, StartError> {
    // Without the box, the task's code would be compiled again for each state machine.
    let run: Box<dyn FnOnce() -> T + Send> = Box::new(run);
    tokio::task::spawn_blocking(run)
        .await
        .map_err(|panic| StartError::System(io::Error::other(panic)))
}

/// Returns the value of an environment variable, unless it is empty.
pub(super) fn variable(name: &str) -> Option<String> {
    let value = env::var_os(name).filter(|value| !value.is_empty())?;
    Some(value.to_string_lossy().into_owned())
}

pub(crate) fn random() -> Result<u64, StartError> {
    getrandom::u64().map_err(|error| StartError::System(io::Error::other(error)))
}

pub(crate) fn setting(what: impl Into<String>) -> StartError {
    StartError::Setting { what: what.into() }
}
