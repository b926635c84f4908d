//! Opens the data directory, and recovers the log and the state machine.

use super::{newest_membership, random, setting};
use std::{path::PathBuf, sync::Arc};

use kontiki_disk::{Disk, DiskLock};

use kontiki_log::{Identity, IdentityRequest, KnownPeers, LogOptions, Snapshots, lock_dir};

use kontiki_raft::Index;

use crate::{
    FileLog, LogStore, OpenedLog, StartError, StateMachine,
    backup::{
        Restore, Target,
        origin::{Origin, Recorded},
    },
    machine::snapshots::Sessions,
    node_logic::{
        Start,
        lifecycle::{
            fence::Place,
            open::StoredNode,
            owner::check_owner,
            record::{Opening, Record, Scope},
        },
    },
    transport::{KnownStores, guard::Guard, tcp::ConfiguredTcp},
};

/// The storage configuration of a node.
#[expect(clippy::struct_excessive_bools, reason = "the settings are independent")]
pub(super) struct Disks {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: Option<PathBuf>,
    pub(super) log_store: Option<Box<dyn LogStore>>,
    pub(super) log_options: LogOptions,
    /// Whether the data directory needs a copy of a custom log's identity.
    pub(super) keeps_identity: bool,
    /// Whether the data directory belongs to a custom log's node. The default log locks its own.
    pub(super) needs_lock: bool,
    pub(super) is_witness: bool,
    pub(super) restore: Option<Restore>,
    /// Whether the transport can exchange the lineage.
    pub(super) shares_lineage: bool,
    /// The hash of the cluster token.
    pub(super) token: u64,
    pub(super) scope: Scope,
}

/// The state recovered from disk.
pub(super) struct Opened<S: StateMachine> {
    pub(super) identity: Identity,
    pub(super) log: LogHandles,
    pub(super) known_stores: Arc<KnownStores>,
    pub(super) guard: Arc<Guard>,
    pub(super) stored: StoredNode<S>,
    pub(super) start: Start,
    /// The origin of the cluster, if it is known.
    pub(super) origin: Option<Origin>,
}

/// The log handles for the worker threads.
pub(super) struct LogHandles {
    pub(super) writer: Box<dyn crate::LogWriter>,
    pub(super) upkeep: Option<Box<dyn crate::storage::Upkeep>>,
    /// Guards the data directory beside a custom log.
    pub(super) lock: Option<Box<dyn DiskLock>>,
}

impl Disks {
    /// Returns the application's log store, or the file log in the data directory.
    fn take_log_store(&mut self) -> Result<Box<dyn LogStore>, StartError> {
        match (self.log_store.take(), &self.dir) {
            (Some(store), _) => Ok(store),
            (None, Some(dir)) => {
                let options = std::mem::take(&mut self.log_options);
                Ok(Box::new(FileLog::new(Arc::clone(&self.disk), dir.clone(), options)))
            }
            (None, None) => {
                Err(setting("no log storage configured; set `data_dir` or `log_store`"))
            }
        }
    }

    /// Opens the data directory and restores the state machine to a position covered by the log.
    pub(super) fn open<S: StateMachine>(
        mut self,
        request: &IdentityRequest,
        mut machine: S,
        mut sessions: Option<Sessions<S::Response>>,
    ) -> Result<Opened<S>, StartError> {
        let is_custom_log = self.log_store.is_some();
        let is_filled = self.restore.is_some() && machine.durable_applied() == Some(Index::ZERO);
        let store = self.take_log_store()?;
        // A custom log may wrap the default one, which takes the lock of the directory itself.
        let locked = self.dir.as_ref().filter(|_| self.needs_lock).map(|dir| dir.join("in-use"));
        let lock = locked.map(|dir| lock_dir(&*self.disk, &dir)).transpose();
        let lock = lock.map_err(|error| StartError::Log(error.into()))?;
        let log = match &self.dir {
            None => store.open(request).map_err(StartError::Log)?,
            Some(dir) => {
                let target = Target { disk: &self.disk, dir, store, is_custom_log, request };
                match self.restore {
                    None => target.open()?,
                    Some(restore) => restore.run(target, &mut machine, sessions.as_mut())?,
                }
            }
        };
        let (mut known_stores, mut snapshots) = (KnownStores::in_memory(), None);
        let origin = self.dir.as_ref().and_then(|dir| Recorded::of_cluster(&*self.disk, dir));
        let mut guard = Guard::default();
        if let Some(dir) = self.dir {
            self.disk.create_dir_all(&dir).map_err(|error| {
                StartError::Log(format!("cannot create {}: {error}", dir.display()).into())
            })?;
            if self.keeps_identity {
                let recorded = log.identity.record_in(&*self.disk, &dir);
                recorded.map_err(|error| StartError::Log(error.into()))?;
            }
            let opening = Opening {
                identity: &log.identity,
                recovered: &log.recovered,
                shares_lineage: self.shares_lineage,
                token: self.token,
                scope: &self.scope,
            };
            let record = Record::open(&*self.disk, &dir, opening)?;
            guard = Guard::new(record, Arc::clone(&self.disk), dir.clone());
            let failed = |dir| move |source| StartError::Peers { dir, source };
            let peers = KnownPeers::open(Arc::clone(&self.disk), &dir)
                .map_err(|source| failed(dir.clone())(source.into()))?;
            known_stores = KnownStores::in_file(peers);
            let files = Snapshots::open(self.disk, &dir).map_err(|e| StartError::Log(e.into()))?;
            snapshots = (!self.is_witness).then_some(files);
        } else if self.scope.current.is_some() {
            return Err(setting("a scope requires a data directory; set `data_dir`"));
        }
        if is_filled {
            // The state is this node's, whatever the empty database was marked with.
            machine.store_owner(log.identity.store).map_err(StartError::Owner)?;
        }
        check_owner(&mut machine, log.identity.store, &log.recovered)?;
        let OpenedLog { identity, recovered, writer, reader, upkeep } = log;
        let mut stored = StoredNode {
            id: identity.node,
            is_witness: self.is_witness,
            recovered,
            log: reader,
            machine,
            sessions,
            snapshots,
        };
        let start = stored.recover()?;
        let log = LogHandles { writer, upkeep, lock };
        Ok(Opened {
            identity,
            log,
            known_stores: Arc::new(known_stores),
            guard: Arc::new(guard),
            stored,
            start,
            origin,
        })
    }
}

impl<S: StateMachine> Opened<S> {
    /// Connects the transport to the record, and checks that the node is not a copy that would take
    /// the place of its original.
    pub(super) fn check_place<'a>(
        &self,
        tcp: &'a mut ConfiguredTcp,
        token_to_join: Option<u64>,
    ) -> impl Future<Output = Result<(), StartError>> + use<'a, S> {
        tcp.hints.initial = Arc::new(self.identity.genesis.clone());
        tcp.hints.token_to_join = token_to_join;
        tcp.hints.origin = self.origin.clone().map(|origin| origin.0);
        tcp.hints.guard = Arc::clone(&self.guard);
        let id = self.identity.node;
        let last_index = self.stored.recovered.last.index;
        let membership = newest_membership(&self.stored.recovered);
        // The future must not borrow the state machine, which need not be `Sync`.
        async move {
            let advertised = tcp.hints.advertised.as_deref();
            let place =
                Place { id, membership: &*membership?, initial: &tcp.hints.initial, advertised };
            let fence = tcp.check_move(place, random()?).await;
            fence.map_or(Ok(()), |cause| Err(StartError::Fenced { cause, last_index }))
        }
    }
}
