//! Starts the transport, the threads and the event loop of a recovered node.

use super::{
    context::OwnContext, disks::Opened, message_bytes_max, newest_membership, threads::Spawner,
};
use std::{panic::AssertUnwindSafe, sync::Arc};

use tokio::sync::mpsc;

use tracing::{Instrument, Span};

use crate::{
    Raft, StartError, StateMachine,
    clock::Clock,
    metrics::NodeMetrics,
    node_logic::{
        SessionPolicy,
        lifecycle::{
            history::Summary,
            open::{OpenOptions, OpenedNode},
            standby::Standby,
        },
        status::NodeIdentity,
    },
    runtime::{
        driver::{Driver, DriverParts},
        handle_parts::{Adapter, HandleParts},
        queue_budget::QueueBudget,
    },
    standalone::running::{Dedicated, Sources, Standalone},
    storage::snapshot_files::DirSnapshots,
    transport::{Inbox, Local, Transport},
};

/// A recovered and validated node that is not running yet.
pub(super) struct Ready<S: StateMachine> {
    pub(super) options: OpenOptions,
    pub(super) has_strict_log_limit: bool,
    pub(super) has_disk_reserve: bool,
    pub(super) is_sole_founder: bool,
    pub(super) standby: Option<Standby>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) listen: String,
    pub(super) opened: Opened<S>,
    /// The policy proposed when opening a session. `None` if sessions are disabled.
    pub(super) session_policy: Option<SessionPolicy>,
    pub(super) group: Option<Arc<str>>,
    pub(super) extension: Option<Arc<dyn Adapter>>,
    pub(super) application: Arc<str>,
    pub(super) context: Option<OwnContext>,
    /// The group span for all of the node's log events.
    pub(super) span: Span,
}

impl<S: StateMachine> Ready<S> {
    pub(super) async fn start(self, transport: Box<dyn Transport>) -> Result<Raft<S>, StartError> {
        let Self { options, clock, listen, opened, group, span, .. } = self;
        let Opened { identity, log, known_stores, guard, stored, start, .. } = opened;
        let snapshots = stored.snapshots.clone();
        let identity =
            NodeIdentity { id: identity.node, cluster: identity.cluster, store: identity.store };
        let config = &options.config;
        let queue_budget = Arc::new(QueueBudget::new(config.uncommitted_bytes_max));
        let (inbox, outlet) = Inbox::new();
        let local = Local {
            id: identity.id,
            cluster: identity.cluster,
            store: identity.store,
            listen: listen.clone(),
            membership: newest_membership(&stored.recovered)?,
            known_stores: Arc::clone(&known_stores),
            snapshots: snapshots.clone().map(|files| Arc::new(DirSnapshots(files)) as _),
            message_bytes_max: message_bytes_max(config),
        };
        let heartbeat_interval = config.heartbeat_interval;
        let OpenedNode { node, applier } =
            stored.open(start, options, clock.now()).map_err(StartError::Restore)?;
        guard.publish(Summary::of(node.core()));
        let links = transport
            .start(local, inbox.clone())
            .await
            .map_err(|source| StartError::Listen { address: listen, source })?;

        let (events, internal) = mpsc::unbounded_channel();
        let starter = Spawner::new(identity, group.as_deref(), &span, &events);
        let threads =
            starter.start(applier, log, self.has_disk_reserve).map_err(StartError::System)?;
        let meters = Some(NodeMetrics::new(identity.id, group.as_deref(), heartbeat_interval));
        let (mut driver, handle) = Driver::new(DriverParts {
            node,
            identity,
            clock: Arc::clone(&clock),
            queue_budget,
            meters,
        });
        driver.is_sole_founder = self.is_sole_founder;
        let sources = Sources { internal, outlet, _keep: (events, inbox.clone()) };
        let resources = Dedicated {
            links,
            threads,
            snapshots,
            removals: tokio::task::JoinSet::new(),
            has_strict_log_limit: self.has_strict_log_limit,
            has_new_members: false,
        };
        let record = Some(guard.subscribe());
        let group = Standalone::new(driver, resources, sources, known_stores, guard, self.standby);
        tokio::spawn(group.run(clock).instrument(span.clone()));
        let Self { session_policy, extension, application, context, .. } = self;
        let extension = AssertUnwindSafe(extension);
        let raft =
            Raft::new(HandleParts { record, session_policy, extension, application, ..handle });
        OwnContext::spawn(context, &raft, inbox, span).await;
        Ok(raft)
    }
}
