//! The replicated state machine: the store and the views derived from it.

mod apply;
pub(crate) mod command;
pub(crate) mod import;
mod memory;
pub(crate) mod restrictions;

use std::{
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
};

use kontiki::{
    Batch, Command, EntryId, Index, Membership, NodeId, SnapshotWriter, StateMachine, Status,
    state::{DurableLog, LevelStatement, StateHash},
    storage::SnapshotView,
};
use kontiki_store::{Bytes, Fatal, Outcome, Store, StoreError, StoreSnapshot};
use prost::Message;
use tokio::sync::{Mutex, Notify, watch};

use self::memory::{Install, OutOfMemory};
use crate::{
    config::{features, settings::Settings},
    environment::Env,
    memory::MemoryBudget,
    proto::etcdserverpb as pb,
    state::{
        alarms::{self, Alarms},
        archive::ArchiveTracker,
        auth::{AuthStore, Guard, Tokens},
        leases::{LeaseClock, releases::Releases},
        machine::{
            command::{Announcement, LogCommand, Terms},
            restrictions::Restrictions,
        },
        members::{MemberInfo, MemberRegistry},
        proposals::{admission, bulk_writes::BulkWrites},
        readiness::{ImportEpoch, Readiness},
    },
    storage::{
        repair::{self, NeedsStoreSpace, Repair},
        reserve::{Claim, Reserve},
        store_owner::StoreOwner,
    },
    telemetry::apply_counts::ApplyCounts,
};

/// Members compare state hashes only within one scheme. This one covers keys, revisions, leases and
/// metadata.
const HASH_SCHEME: u32 = 2;

/// An allowance for the partly used file system blocks of a restored store.
const BLOCK_SLACK: u64 = 8 << 20;

/// The result of a command, returned to its proposer.
#[derive(Debug)]
#[non_exhaustive]
pub enum Reply {
    /// The store has applied the command.
    Store(Result<Outcome, StoreError>),
    /// The command does not involve the store.
    Done,
    /// The command had no effect, because the auth table has changed since it was prepared.
    Stale,
    /// The command had no effect, because of an alarm or an import, or this member's store has
    /// failed and its result is unknown.
    Rejected(tonic::Status),
}

/// Applies committed entries to the store, the member registry, leases and auth state.
#[derive(Clone)]
pub(crate) struct KvMachine {
    pub(crate) store: Arc<Store>,
    pub(crate) registry: Arc<MemberRegistry>,
    pub(crate) signals: Arc<Signals>,
    pub(crate) reserve: Arc<Reserve>,
    pub(crate) memory: Arc<MemoryBudget>,
    pub(crate) leases: Arc<LeaseClock>,
    pub(crate) auth: Arc<AuthStore>,
    pub(crate) applied: Arc<ApplyCounts>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) restrictions: watch::Sender<Restrictions>,
    /// `None` without continuous backup.
    pub(crate) archive: Option<Arc<ArchiveTracker>>,
    /// `None` if the store has no directory of its own to be mistaken for another.
    pub(crate) owner: Option<StoreOwner>,
    pub(super) bulk_writes: Arc<BulkWrites>,
    pub(super) env: Env,
}

/// Notifications from the state machine to the rest of the server.
#[derive(Debug, Default)]
pub(crate) struct Signals {
    /// This member must send its announcement.
    pub(crate) announce: Notify,
    /// A snapshot was installed, so earlier announcements were missed.
    pub(crate) restored: Notify,
    /// The member records or feature level in the log may be out of date.
    pub(crate) unpublished: Notify,
    /// This member was removed from the cluster.
    pub(crate) removed: Notify,
    /// This member's CORRUPT alarm was disarmed.
    pub(crate) is_disarmed: AtomicBool,
    /// For how many more checks this member's disarmed NOSPACE alarm stays cleared. It changes only
    /// together with the member's alarms, under their lock.
    pub(crate) muted_checks: AtomicU32,
    /// Held by the [`Announcer`](super::announcer::Announcer).
    pub(crate) announcing: Mutex<()>,
    /// The Raft node has started, so a failure of the state machine leads to a recovery.
    pub(crate) is_started: AtomicBool,
    /// A store failure that has not stopped Raft.
    pub(crate) store_fault: watch::Sender<Option<Fatal>>,
    /// The store is corrupt, and may now be quarantined.
    pub(crate) repair: watch::Sender<Option<Repair>>,
    /// The earliest index of the snapshot that a blocked member waits for, or 0.
    pub(crate) wanted_snapshot: AtomicU64,
    /// A blocked member asks for its turn to delete its store.
    pub(crate) wants_turn: AtomicBool,
    /// This member's process stays at its memory limit.
    pub(crate) is_exhausted: AtomicBool,
    /// So many members are exhausted that the others form no quorum.
    pub(crate) is_quorum_exhausted: AtomicBool,
    /// A lock key was taken over during its release.
    pub(crate) releases: Releases,
}

impl fmt::Debug for KvMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KvMachine").finish_non_exhaustive()
    }
}

/// A point-in-time snapshot of the store. Raft stores the membership separately.
#[derive(Debug)]
pub(crate) struct KvSnapshot {
    snapshot: StoreSnapshot,
    signals: Arc<Signals>,
    /// The space for its file, or why that does not fit. `None` for a view, which has no file.
    claim: Option<io::Result<Claim>>,
}

/// A writer that consumes a claim on disk space.
struct ClaimedWriter<'a>(&'a mut dyn io::Write, Claim);

impl io::Write for ClaimedWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).inspect(|&written| self.1.consume(written as u64))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl SnapshotWriter for KvSnapshot {
    fn write_to(self, to: &mut dyn io::Write) -> io::Result<()> {
        let Self { snapshot, signals, claim } = self;
        let written = match claim {
            Some(claim) => snapshot.write_to(&mut ClaimedWriter(to, claim?)),
            None => snapshot.write_to(to),
        };
        written.inspect_err(|error| {
            if let Some(fatal) = repair::damage_in(error) {
                signals.store_fault.send_replace(Some(fatal));
            }
        })
    }

    fn persistent_view(&mut self) -> Option<Arc<dyn SnapshotView>> {
        self.snapshot.make_durable().then(|| {
            self.claim = None;
            Arc::new(StoreView(self.snapshot.clone())) as _
        })
    }
}

/// Sends a snapshot from the store's segments.
#[derive(Debug)]
struct StoreView(StoreSnapshot);

impl SnapshotView for StoreView {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.0.read_at(offset, buf)
    }
}

impl StateMachine for KvMachine {
    type Response = Reply;
    type Snapshot = KvSnapshot;

    fn apply(&mut self, _: Command<'_>) -> Reply {
        unreachable!("this machine applies batches")
    }

    fn snapshot(&mut self) -> io::Result<KvSnapshot> {
        if self.readiness.has_failed() {
            return Err(io::Error::other(
                "the store is corrupt or out of memory, and lacks recent entries",
            ));
        }
        let snapshot = self.store.snapshot().map_err(io::Error::other)?;
        let bytes = self.store.size_bytes() + self.store.unflushed_bytes() as u64;
        let claim = match self.reserve.claim(&self.store, bytes) {
            // A view keeps compacted files, whose space a nearly full disk needs.
            Err(error) if self.reserve.claim(&self.store, bytes / 4).is_err() => return Err(error),
            claim => claim,
        };
        Ok(KvSnapshot { snapshot, signals: Arc::clone(&self.signals), claim: Some(claim) })
    }

    fn restore(&mut self, at: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        let is_restoring = &self.applied.is_restoring;
        self.signals.releases.on_snapshot();
        is_restoring.store(true, Ordering::Relaxed);
        self.readiness.begin_install();
        // The limit is never reached. It counts the bytes that are read.
        let mut from = io::Read::take(from, u64::MAX);
        let restored = self.install(at, &mut from);
        is_restoring.store(false, Ordering::Relaxed);
        self.reload_restrictions();
        match restored {
            Ok(Install::Done) => self.readiness.unblock(),
            Ok(Install::Skipped) => {}
            Err(error) => {
                if is_no_space(&error) && self.signals.is_started.load(Ordering::Relaxed) {
                    io::copy(&mut from, &mut io::sink())?;
                    self.check_replaceable(u64::MAX - from.limit())?;
                }
                return Err(error);
            }
        }
        // Any corruption has disappeared with the previous state.
        self.signals
            .store_fault
            .send_if_modified(|fault| !self.readiness.has_failed() && fault.take().is_some());
        self.reserve.sample(&self.store);
        self.leases.reload(&self.store);
        self.signals.restored.notify_one();
        Ok(())
    }

    fn membership_changed(&mut self, at: EntryId, membership: &Membership) {
        self.registry.follow(at, membership);
        if self.registry.is_removed() {
            self.signals.removed.notify_one();
        }
        self.reserve.retain_peers(|id| self.registry.member(id).is_some());
        self.note_capacities();
        self.note_levels();
    }

    fn state_hash(&self) -> Option<StateHash> {
        if self.readiness.has_failed() {
            return None;
        }
        let hash = self.store.quick_hash();
        let state = StateHash::new(HASH_SCHEME, hash.state ^ hash.tables);
        Some(state.with_changes(hash.changes))
    }

    fn durable_applied(&self) -> Option<Index> {
        Some(Index(self.store.durable_applied()))
    }

    fn follow_log(&mut self, log: DurableLog) -> bool {
        self.store.follow_log(move || log.index().get());
        true
    }

    fn allows_log_recycling(&self) -> bool {
        self.registry.has_level(features::LOG_RECYCLING)
    }

    fn needs_durable_log(command: &Bytes) -> bool {
        LogCommand::decode(command).map_or(true, |command| match command {
            LogCommand::Announce { .. }
            | LogCommand::Disarm(_)
            | LogCommand::Deadline(_)
            | LogCommand::Bump(_) => false,
            LogCommand::Store { command, .. } => apply::changes_auth(&command),
            // The first is flushed at once, and the second may replace the store's files.
            LogCommand::Auth(_) | LogCommand::Import { .. } => true,
        })
    }

    fn load_owner(&mut self) -> io::Result<Option<kontiki::StoreId>> {
        self.owner.as_ref().map_or(Ok(None), StoreOwner::load)
    }

    fn store_owner(&mut self, owner: kontiki::StoreId) -> io::Result<()> {
        self.owner.as_ref().map_or(Ok(()), |file| file.store(owner))
    }

    fn is_storage_full(&self) -> bool {
        self.store.is_full()
            || self.reserve.is_reached(&self.store)
            || self.memory.is_full()
            || (self.readiness.has_failed() && self.readiness.is_out_of_memory())
    }

    fn needs_no_space(command: &Bytes) -> bool {
        Terms::of(command) == Terms::Exempt
            || LogCommand::decode(command).is_ok_and(|command| !command.needs_space())
    }

    fn is_unique(command: &Bytes) -> bool {
        command::is_unique(command)
    }

    fn allows_single_copy(command: &Bytes) -> bool {
        *command == admission::barrier()
            || LogCommand::decode(command).is_ok_and(|command| command.allows_single_copy())
    }

    fn is_brief(&self, command: &Bytes) -> bool {
        let Ok(LogCommand::Store { guards, command }) = LogCommand::decode(command) else {
            return false;
        };
        // A command may have to wait for a compaction beyond the capacity, or for the allocator.
        !guards.iter().any(Guard::reads_leases)
            && !self.memory.is_full()
            && !self.memory.is_measurement_due()
            && self.store.is_brief(&command)
    }

    fn apply_batch(&mut self, batch: Batch<'_>, respond: &mut dyn FnMut(Reply)) -> io::Result<()> {
        // The level may rise as soon as this member is removed. It then stops because of the removal.
        if let Some(outgrown) = self.registry.outgrown()
            && !self.registry.has_applied_removal()
        {
            return Err(io::Error::other(outgrown));
        }
        let mut answered = 0;
        if !self.readiness.has_failed() {
            let result = apply::batch(self, &batch, &mut |reply| {
                answered += 1;
                respond(reply);
            });
            let Err(error) = result else { return Ok(()) };
            if let Some(damage) = repair::damage_in(&error) {
                self.readiness.fail();
                self.signals.store_fault.send_replace(Some(damage));
            } else {
                self.block(&error.downcast::<OutOfMemory>()?);
            }
        }
        // An error would stop the Raft node. A peer may need its vote and its log to become the copy
        // that the repair waits for. Skipped entries stay in the log until a peer is known to have them.
        apply::skip(self, &batch.commands[answered..], respond);
        Ok(())
    }
}

/// Whether an operation failed because the disk is full.
pub(crate) fn is_no_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

impl KvMachine {
    pub(crate) fn new(
        env: &Env,
        settings: &Settings,
        store: Arc<Store>,
        registry: MemberRegistry,
        readiness: Readiness,
        reserve: Reserve,
        tokens: Tokens,
    ) -> Self {
        store.survive_corrupt_reads();
        reserve.sample(&store); // a member that restarts on a full disk must not accept writes
        let memory = MemoryBudget::open(settings.memory, &store, settings.measures_process);
        Self {
            registry: Arc::new(registry),
            signals: Arc::default(),
            owner: None,
            bulk_writes: Arc::default(),
            env: Arc::clone(env),
            archive: settings.has_archive.then(|| Arc::new(ArchiveTracker::new(env))),
            reserve: Arc::new(reserve),
            memory,
            leases: Arc::new(LeaseClock::new(
                Arc::clone(env),
                &store,
                settings.timing.election_timeout,
            )),
            auth: Arc::new(AuthStore::new(Arc::clone(&store), tokens)),
            applied: Arc::new(ApplyCounts::new(settings.timing.slow_apply)),
            readiness: Arc::new(readiness),
            restrictions: watch::Sender::new(Restrictions::load(&store)),
            store,
        }
    }

    /// Adopts the state that the Raft node has recovered. Call it before serving requests.
    pub(crate) fn on_node_started(&self, node: NodeId, cluster: u64, status: &Status) {
        self.signals.is_started.store(true, Ordering::Relaxed);
        self.registry.set_node(node);
        self.registry.on_log_recovered(status);
        self.registry.know_rebuilt(cluster, &status.membership);
        self.registry.expect(&status.membership);
        if status.needs_snapshot.is_some() && !self.readiness.is_out_of_memory() {
            self.readiness.begin_repair();
        }
        let corrupt = self.readiness.is_repairing();
        self.registry.change_own_alarms(|alarms| alarms.corrupt = corrupt);
    }

    /// Fails with [`NeedsStoreSpace`] if a snapshot of `bytes` fits only in place of the current
    /// store. The server then restarts with an empty store, and restores the snapshot from its file.
    fn check_replaceable(&self, bytes: u64) -> io::Result<()> {
        let Some(free) = self.reserve.free_bytes() else { return Ok(()) };
        let has_state = self.store.applied().0 != 0;
        // If the snapshot fits by now, or would not fit anyway, keep serving the current state.
        if has_state && free < bytes + BLOCK_SLACK && bytes <= free + self.store.size_bytes() {
            return Err(io::Error::other(NeedsStoreSpace::Disk { bytes, free }));
        }
        Ok(())
    }

    /// Reads the restrictions from the store, and notifies subscribers if they changed.
    pub(super) fn reload_restrictions(&self) {
        let loaded = Restrictions::load(&self.store);
        self.readiness.set_import(ImportEpoch::of(&loaded.import));
        self.restrictions.send_if_modified(|current| {
            let is_changed = *current != loaded;
            *current = loaded;
            is_changed
        });
    }

    /// Applies an announcement. An undecodable one comes from a later version and is safe to
    /// ignore, because the store does not depend on it.
    pub(super) fn on_announcement(&self, at: EntryId, is_question: bool, content: Bytes) {
        let Ok(announced) = Announcement::decode(content) else { return };
        let level =
            LevelStatement::new(announced.feature_level, Index(announced.answers), is_question);
        let Announcement { id, name, client_urls, is_at_quota, .. } = announced;
        let alarms = Alarms::from_numbers(&announced.alarms);
        if id != self.registry.me().id {
            self.reserve.set_peer_window(id, announced.write_window);
        }
        let memory = announced.memory.unwrap_or_default();
        let info = MemberInfo {
            name,
            client_urls,
            alarms,
            memory,
            is_at_quota,
            answers: level.answers,
            at: at.index,
        };
        self.registry.on_announcement(at, id, info, level);
        self.note_capacities();
        self.note_levels();
    }

    fn note_capacities(&self) {
        let me = self.registry.me().id;
        let reports = self.registry.memory_reports();
        let voters = || reports.iter().filter(|(member, _)| !member.is_learner);
        let exhausted = voters().filter(|(_, report)| report.is_exhausted).count();
        let is_quorum_exhausted = 0 < exhausted && voters().count() <= 2 * exhausted;
        self.signals.is_quorum_exhausted.store(is_quorum_exhausted, Ordering::Relaxed);
        let applying =
            reports.iter().filter(|(member, report)| member.id != me && !report.is_blocked);
        self.memory.set_peers(applying.map(|(_, report)| report.capacity()).collect());
    }

    fn note_levels(&self) {
        if self.registry.owes_answer() {
            self.signals.announce.notify_one();
        }
        self.signals.unpublished.notify_one();
    }

    pub(super) fn disarm(&self, content: Bytes) {
        let Ok(pb::AlarmMember { member_id, alarm }) = pb::AlarmMember::decode(content) else {
            return;
        };
        self.registry.disarm(member_id, alarm);
        if member_id == self.registry.me().id {
            if alarm == i32::from(pb::AlarmType::Corrupt) {
                self.signals.is_disarmed.store(true, Ordering::Relaxed);
                self.registry.change_own_alarms(|alarms| alarms.conflict = false);
            }
            if alarm == i32::from(pb::AlarmType::Nospace) {
                self.registry.change_own_alarms(|own| {
                    self.signals.muted_checks.store(alarms::MUTED_CHECKS, Ordering::Relaxed);
                    own.no_space = false;
                });
            }
            self.signals.announce.notify_one(); // re-announce alarms that persist
        }
    }
}

#[cfg(test)]
mod tests;
