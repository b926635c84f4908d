//! The single writer of a shared log.

use std::{collections::BTreeMap, ops::RangeInclusive, path::Path, sync::Arc};

use kontiki_disk::{Disk, DiskLock, FRAME_ALIGN, RecyclingPool, SparePool};
use kontiki_raft::{EntryId, HardState, Index, Recovered, SnapshotMeta, StoreId, WriteBatch};

use super::{
    GroupId, GroupReader, HostId, HostIdentity, LogSpace, PeerRecord, PendingPurge, PurgeRequest,
    Registration, RegistryRecord, ReplicaFiles, ReplicaSpec, ReplicaState,
    collect::{Collector, Pressure},
    frames::{Body, FrameWriter, Position, SEGMENT_BYTES_MIN, SegmentMaker},
    index::{GroupLog, SharedIndex, union},
    layout::{Marker, ignore_missing, segments_dir},
    quota::Quota,
    recover::{End, Recovery},
    registry::{Contents, Registry},
    rewrite,
    section::Head,
    space,
};
use crate::{
    LogError, LogOptions, OnDamage, SpareMaker,
    end::{EndMarker, LogEnd},
    log::lock,
    record::{Merged, Start},
    recycling::{Recycling, RecyclingGate},
    reserve::SEGMENTS_PER_LIMIT,
    segment,
};

/// Offsets in a segment must fit in 32 bits.
const SEGMENT_BYTES_MAX: u64 = 2 << 30;

/// The pending changes of one group.
#[derive(Clone, Debug)]
pub struct GroupWrite<'a> {
    /// The group.
    pub group: GroupId,
    /// The batches, in order.
    pub batches: &'a [WriteBatch],
    /// Acknowledged entries that the leader found to be missing.
    pub lost: Option<RangeInclusive<Index>>,
    /// The last entry to purge.
    pub purge: Option<EntryId>,
}

/// The state that [`SharedLog::open`] recovered.
#[derive(Debug)]
#[non_exhaustive]
pub struct SharedOpened {
    /// The identity of the data directory.
    pub identity: HostIdentity,
    /// The known peer hosts.
    pub peers: BTreeMap<HostId, PeerRecord>,
    /// The replicas and tombstones.
    pub groups: BTreeMap<GroupId, Registration>,
    /// The corruption that was found in the segments.
    pub corruption: Vec<LogError>,
    /// The groups that need repair from their peers.
    pub damaged: Vec<GroupId>,
    /// The replicas' snapshot directories.
    pub files: ReplicaFiles,
}

/// The disk usage of a shared log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SharedLogUsage {
    /// The size of the segment files, without preallocated ones.
    pub segment_bytes: u64,
    /// The approximate size of the data that is still needed.
    pub live_bytes: u64,
}

/// The single writer of a shared log. It holds the data directory lock.
///
/// Every method that writes returns once its data is durable. After [`LogError::NoSpace`], the
/// call can be retried. After any other error, the log rejects all writes.
#[derive(Debug)]
pub struct SharedLog {
    index: SharedIndex,
    frames: FrameWriter,
    registry: Registry,
    /// Groups whose tombstones are not durable yet.
    retiring: Vec<GroupId>,
    collector: Collector,
    quota: Quota,
    bytes_max: u64,
    is_poisoned: bool,
    end_marker: EndMarker,
    lock: Arc<dyn DiskLock>,
}

impl SharedLog {
    /// Opens or creates the log in `root`. The store ID of `identity` is used only for a new log.
    /// Once the log exceeds about `bytes_max` bytes, [`collect`](Self::collect) requests snapshots.
    /// Segments are at most an eighth of that size.
    ///
    /// # Errors
    ///
    /// Fails if the directory is locked or belongs to another host, or if the registry is lost.
    /// Corrupt segments are an error only with [`OnDamage::Refuse`].
    pub fn open(
        disk: Arc<dyn Disk>,
        root: &Path,
        identity: HostIdentity,
        options: &LogOptions,
        bytes_max: u64,
    ) -> Result<(Self, SharedOpened), LogError> {
        disk.create_dir_all(root).map_err(LogError::io("create", root))?;
        let lock = lock(&*disk, root)?;
        let (marker, dir) = (Marker::read(&*disk, root)?, segments_dir(root));
        disk.create_dir_all(&dir).map_err(LogError::io("create", &dir))?;
        let numbers = segment::numbers(&disk.list(&dir).map_err(LogError::io("list", &dir))?);
        let is_new = marker == Marker::Missing && numbers.is_empty();
        let (registry, contents) = open_registry(&*disk, root, (identity, options.seed), is_new)?;
        let Contents { identity: stored, peers, groups } = contents;
        let (identity, seed) = stored.unwrap_or((identity, options.seed));
        if marker != Marker::Intact {
            Marker::write(&*disk, root)?;
        }

        let index = SharedIndex::default();
        let mut guard = index.lock();
        let live = groups.values().filter(|it| it.state == ReplicaState::Live);
        live.for_each(|registration| guard.insert(&registration.spec));
        let mut recovery = Recovery {
            index: &mut guard,
            registrations: &groups,
            recorded_end: LogEnd::read(&*disk, &dir, identity.store),
            corruption: Vec::new(),
            unerased: BTreeMap::new(),
        };
        let end = match numbers[..] {
            [] if groups.is_empty() => End::Closed(1, 0),
            [] => return Err(LogError::damaged(&dir, 0, "all log segments are missing")),
            _ => recovery.run(&*disk, &dir, (identity.store, seed), &numbers)?,
        };
        let Recovery { mut corruption, unerased, .. } = recovery;
        if options.on_damage == OnDamage::Refuse && !corruption.is_empty() {
            return Err(corruption.swap_remove(0));
        }
        let damaged = guard.groups().iter().filter(|(_, log)| log.is_damaged());
        let damaged = damaged.map(|(&group, _)| group).collect();
        drop(guard);

        // A previous process may have exited before the names of its segments were durable.
        disk.sync_dir(&dir).map_err(LogError::io("sync", &dir))?;
        let temporary = rewrite::temporary_path(&dir);
        ignore_missing(disk.remove(&temporary)).map_err(LogError::io("remove", &temporary))?;
        let bytes = segment_bytes(options, bytes_max);
        let spares = SparePool::open(Arc::clone(&disk), &dir, bytes, options.spares)?;
        let recycling = Recycling::new(RecyclingPool::open(spares.clone())?, unerased);
        let files = ReplicaFiles::new(Arc::clone(&disk), root);
        files.finish_restores(&groups);
        let (store, segment_bytes, size_limit) = (identity.store, bytes, bytes);
        let mut maker =
            SegmentMaker { disk, dir, store, seed, spares, recycling, segment_bytes, size_limit };
        let position = match end {
            End::Open(position) => position,
            End::Closed(number, seq) => maker.create((number, seq), 0, true, &index)?,
        };
        // Earlier releases leave this file, and would trust it after a rollback.
        let outdated = root.join("clean-shutdown");
        if maker.disk.open(&outdated).is_ok() {
            drop(maker.disk.remove(&outdated).and_then(|()| maker.disk.sync_dir(root)));
        }
        let end = log_end(store, &position);
        let end_marker = EndMarker::open(Arc::clone(&maker.disk), &maker.dir, end)?;
        let log = Self {
            frames: FrameWriter::new(maker, position, index.clone()),
            collector: Collector::new(index.clone()),
            quota: Quota::default(),
            bytes_max,
            index,
            registry,
            retiring: Vec::new(),
            is_poisoned: false,
            end_marker,
            lock: lock.into(),
        };
        Ok((log, SharedOpened { identity, peers, groups, corruption, damaged, files }))
    }

    /// Returns the state of a replica that is not running, and a reader for its entries. If a
    /// reader has found corruption, the replica is marked as corrupt.
    #[must_use]
    pub fn load(&mut self, group: GroupId) -> Option<(Recovered, GroupReader)> {
        let mut guard = self.index.lock();
        guard.update(group, GroupLog::drop_corrupt);
        let log = guard.get(group)?;
        Some((log.recovered(), GroupReader { index: self.index.clone(), group, node: log.node }))
    }

    /// Returns the entry before the first one in a replica's log.
    #[must_use]
    pub fn start_of(&self, group: GroupId) -> Option<EntryId> {
        self.index.lock().get(group).map(|log| log.start.at)
    }

    /// Returns the lock on the data directory. A clone keeps it locked after the log is dropped.
    #[must_use]
    pub fn directory_lock(&self) -> &Arc<dyn DiskLock> {
        &self.lock
    }

    /// Returns the handle that preallocates segments from another thread.
    #[must_use]
    pub fn spares(&self) -> SpareMaker {
        let SegmentMaker { spares, recycling, .. } = &self.frames.maker;
        SpareMaker { pool: spares.clone(), purged: recycling.pool.clone() }
    }

    /// Returns the handle that lets this log overwrite purged segments.
    #[must_use]
    pub fn recycling_gate(&self) -> RecyclingGate {
        self.frames.maker.recycling.gate.clone()
    }

    /// Returns the current disk usage.
    #[must_use]
    pub fn usage(&self) -> SharedLogUsage {
        let guard = self.index.lock();
        SharedLogUsage { segment_bytes: guard.file_bytes(), live_bytes: guard.live_bytes() }
    }

    /// Returns the number of the segment that is being written. Each new one uses a
    /// [spare](Self::spares).
    #[must_use]
    pub fn current_segment(&self) -> u32 {
        self.frames.position.segment.number
    }

    /// Returns the remaining space. If the disk does not report its free space, the result is
    /// unlimited, and only [`LogError::NoSpace`] reveals a full disk.
    #[must_use]
    pub fn space(&self) -> LogSpace {
        space::measure(&self.frames, &self.index)
    }

    /// Writes the changes of all groups as one frame, with one `fdatasync`. Each group may occur
    /// once. A frame without entries may use the space that is reserved for a full disk.
    ///
    /// # Errors
    ///
    /// See [`SharedLog`].
    pub fn write(&mut self, writes: &[GroupWrite<'_>]) -> Result<(), LogError> {
        self.guarded(|log| {
            log.frames.finish()?;
            let (body, has_entries) = log.encode(writes);
            if body.is_empty() { Ok(()) } else { log.frames.append(body, !has_entries) }
        })
    }

    /// Like [`write`](Self::write), but entries may use the reserve too. Use it for the few bytes
    /// that let a group serve reads or free space. Returns `false`, without writing, if the rest of
    /// the reserve is needed for votes and purges.
    ///
    /// # Errors
    ///
    /// See [`SharedLog`].
    pub fn write_reserved(&mut self, writes: &[GroupWrite<'_>]) -> Result<bool, LogError> {
        self.write_leaving(writes, self.space().segment_bytes / 4)
    }

    /// Like [`write_reserved`](Self::write_reserved), but leaves only the space for votes. Use it
    /// for the entries that delete a group.
    ///
    /// # Errors
    ///
    /// See [`SharedLog`].
    pub fn write_deletions(&mut self, writes: &[GroupWrite<'_>]) -> Result<bool, LogError> {
        self.write_leaving(writes, 0)
    }

    fn write_leaving(&mut self, writes: &[GroupWrite<'_>], margin: u64) -> Result<bool, LogError> {
        self.guarded(|log| {
            log.frames.finish()?;
            let (body, _) = log.encode(writes);
            let has_capacity = log.frames.has_capacity_for(&body, margin);
            if has_capacity && !body.is_empty() {
                log.frames.append(body, true)?;
            }
            Ok(has_capacity)
        })
    }

    /// Returns the sections for `writes`, and whether any has entries.
    fn encode(&self, writes: &[GroupWrite<'_>]) -> (Body, bool) {
        let (mut body, mut has_entries) = (Body::default(), false);
        for write in writes {
            let merged = Merged::new(write.batches);
            let head = self.index.lock().get(write.group).map(|it| head(it, write, &merged));
            has_entries |= !merged.entries.is_empty();
            if let Some(head) = head {
                body.push(write.group, head, &merged.entries);
            }
        }
        (body, has_entries)
    }

    /// Writes the empty logs of new replicas. They exist once they are
    /// [registered](Self::register).
    ///
    /// # Errors
    ///
    /// See [`SharedLog`].
    pub fn prepare(&mut self, specs: &[ReplicaSpec]) -> Result<(), LogError> {
        self.prepare_at(specs.iter().map(|spec| (spec, None)))
    }

    /// Like [`prepare`](Self::prepare), but each log starts after a snapshot.
    ///
    /// # Errors
    ///
    /// See [`SharedLog`].
    pub fn prepare_after(&mut self, specs: &[(ReplicaSpec, SnapshotMeta)]) -> Result<(), LogError> {
        self.prepare_at(specs.iter().map(|(spec, meta)| (spec, Some(Start::after(meta)))))
    }

    fn prepare_at<'a>(
        &mut self,
        specs: impl Iterator<Item = (&'a ReplicaSpec, Option<Start>)>,
    ) -> Result<(), LogError> {
        self.guarded(|log| {
            log.frames.finish()?;
            let (mut body, mut guard) = (Body::default(), log.index.lock());
            for (spec, start) in specs {
                guard.insert(spec);
                let Some(empty) = guard.get(spec.group) else { continue };
                let start = start.unwrap_or_else(|| empty.start.clone());
                let (first, start) = (start.at.index.next(), Some(start));
                body.push(
                    spec.group,
                    Head { is_checkpoint: true, start, first, ..empty.head() },
                    &[],
                );
            }
            drop(guard);
            log.frames.append(body, false)
        })
    }

    /// Appends records to the registry. A tombstone also releases the replica's entries.
    ///
    /// # Errors
    ///
    /// After [`LogError::NoSpace`], the log keeps the records. Retry without them.
    pub fn register(&mut self, records: &[RegistryRecord]) -> Result<(), LogError> {
        self.guarded(|log| {
            log.retiring.extend(records.iter().filter_map(|record| match record {
                RegistryRecord::Removed(group) | RegistryRecord::Deleted(group) => Some(*group),
                _ => None,
            }));
            log.registry.append(records)?;
            let mut guard = log.index.lock();
            log.retiring.drain(..).for_each(|group| guard.remove(group));
            Ok(())
        })
    }

    /// Repeats the manifests of the latest frames, which otherwise only later writes do. Call this
    /// when the log is idle, so that corruption of those frames can be attributed to their groups.
    ///
    /// # Errors
    ///
    /// See [`SharedLog`].
    pub fn repeat_manifests(&mut self) -> Result<(), LogError> {
        self.guarded(|log| log.frames.repeat_manifests())
    }

    /// Pads the log to a block boundary. Once that end is [recorded](Self::record_end), corruption of
    /// the last block can be attributed to groups. Call this after the last write.
    ///
    /// # Errors
    ///
    /// See [`SharedLog`].
    pub fn pad_to_block(&mut self) -> Result<(), LogError> {
        self.guarded(|log| log.frames.pad_to_block())
    }

    /// Records how far the log is durable, like [`Log::record_end`](crate::Log::record_end).
    ///
    /// # Errors
    ///
    /// Fails if the log has failed earlier, or the marker cannot be written. The latter does not
    /// affect the log, and the next call retries.
    pub fn record_end(&mut self) -> Result<(), LogError> {
        if self.is_poisoned {
            return Err(LogError::Poisoned);
        }
        self.end_marker.record(log_end(self.frames.maker.store, &self.frames.position))
    }

    /// Takes one short step of erasing, like [`Log::erase_purged`](crate::Log::erase_purged).
    ///
    /// # Errors
    ///
    /// See [`SharedLog`]. A purged segment that cannot be deleted does not affect the log.
    pub fn erase_purged(&mut self) -> Result<bool, LogError> {
        let recycling = &self.frames.maker.recycling;
        recycling.pool.erase()?;
        let Some(number) = recycling.next_unerased() else { return Ok(false) };
        self.guarded(|log| {
            log.frames.finish()?;
            log.frames.erase_some(number).map(|()| true)
        })
    }

    /// Like [`collect_garbage`](Self::collect_garbage), followed by
    /// [`request_all_purges`](Self::request_all_purges) once a full disk has no more garbage. It
    /// does not distinguish required purges from optional ones.
    ///
    /// # Errors
    ///
    /// See [`SharedLog`].
    pub fn collect(
        &mut self,
        is_disk_full: bool,
        purges: &mut Vec<(GroupId, Index)>,
    ) -> Result<bool, LogError> {
        let mut requests = Vec::new();
        let has_more = self.collect_garbage(is_disk_full, &mut requests)?;
        if is_disk_full && !has_more {
            self.request_all_purges(&mut requests);
        }
        purges.extend(requests.iter().map(|request| (request.group, request.upto)));
        Ok(has_more)
    }

    /// Performs a bounded amount of garbage collection, and returns whether to call it again. Adds the
    /// groups that should purge their logs to `requests`.
    ///
    /// # Errors
    ///
    /// See [`SharedLog`].
    pub fn collect_garbage(
        &mut self,
        is_disk_full: bool,
        requests: &mut Vec<PurgeRequest>,
    ) -> Result<bool, LogError> {
        self.guarded(|log| {
            log.frames.maker.recycling.pool.release_if_short();
            if is_disk_full {
                log.frames.leave_oversized_segment()?;
            }
            let (space, current) = (log.space(), log.frames.position.segment.number);
            let affordable = space.affordable_bytes();
            let limit = log.bytes_max.min(affordable);
            log.quota.enforce(&log.index.lock(), (limit, current), requests);
            let pressure = Pressure { limit, is_disk_full, free_bytes: space.free_bytes };
            log.collector.run(&mut log.frames, pressure, requests)
        })
    }

    /// Requires every group to purge its whole log. Call this periodically while the disk is full.
    /// If there is no space for snapshots, it releases a preallocated segment for them.
    pub fn request_all_purges(&mut self, requests: &mut Vec<PurgeRequest>) {
        let (space, before) = (self.space(), requests.len());
        for (&group, log) in self.index.lock().groups().iter().filter(|(_, log)| 0 < log.bytes) {
            requests.push(PurgeRequest { group, upto: log.next.prev(), is_required: true });
        }
        let spares = &self.frames.maker.spares;
        let has_surplus = 1 < spares.count() && !self.frames.needs_all_spares();
        if before < requests.len() && space.is_exhausted() && has_surplus {
            _ = spares.give_up();
        }
    }

    /// Returns whether a frame has found the disk full, and will be completed by the next write.
    #[must_use]
    pub fn has_unfinished_frame(&self) -> bool {
        self.frames.is_unfinished()
    }

    /// Returns the purges that the size limit requires and that have not happened yet.
    pub fn pending_purges(&mut self) -> Vec<PendingPurge> {
        self.quota.pending(&self.index.lock())
    }

    /// Cancels the pending purge of a group that needs more entries before it can purge.
    pub fn cancel_purge(&mut self, group: GroupId) {
        self.quota.cancel(group);
    }

    fn guarded<T>(
        &mut self,
        write: impl FnOnce(&mut Self) -> Result<T, LogError>,
    ) -> Result<T, LogError> {
        if self.is_poisoned {
            return Err(LogError::Poisoned);
        }
        let result = write(self);
        self.is_poisoned = !matches!(result, Ok(_) | Err(LogError::NoSpace { .. }));
        result
    }
}

/// Frames without sections do not count, because their loss is harmless.
fn log_end(store: StoreId, position: &Position) -> LogEnd {
    let Position { ref segment, offset, data_seq, .. } = *position;
    LogEnd { store, segment: segment.number, offset, seq: data_seq, last: Index::ZERO }
}

/// The size that segments grow to.
fn segment_bytes(options: &LogOptions, bytes_max: u64) -> u64 {
    let bytes = options.segment_bytes.min(bytes_max / SEGMENTS_PER_LIMIT);
    let bytes = bytes.clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX);
    bytes - bytes % FRAME_ALIGN as u64
}

/// The head of the section that applies `write` to `log`.
fn head(log: &GroupLog, write: &GroupWrite<'_>, merged: &Merged<'_>) -> Head {
    let mut head = log.head();
    // The state machine can be ahead of a corrupt log.
    let unchanged = merged.entries.first().map_or(log.next, |entry| entry.id.index);
    let is_purgeable = |upto: &EntryId| log.start.at.index < upto.index && upto.index < unchanged;
    if let Some(meta) = merged.reset_to {
        head.is_checkpoint = true;
        (head.start, head.first) = (Some(Start::after(meta)), meta.last.index.next());
    } else if let Some(upto) = write.purge.filter(is_purgeable) {
        head.start = Some(log.start_at(upto));
    }
    if let Some(entry) = merged.entries.first() {
        assert!(entry.id.index <= head.first, "entries must not leave a gap");
        head.first = entry.id.index;
    }
    if let Some(state) = merged.hard_state {
        let last = merged.entries.last().map_or(head.first.prev(), |entry| entry.id.index);
        let commit = head.hard_state.commit.max(state.commit).min(last);
        head.hard_state = HardState { commit, ..state };
    }
    // A lost section then takes no intact entries with it.
    if let Some(last) = merged.entries.last()
        && merged.reset_to.is_none()
        && log.commits_alone(&merged.entries)
    {
        head.hard_state.commit = last.id.index;
    }
    if merged.is_repaired {
        head.damaged = None;
    }
    if let Some(lost) = write.lost.clone() {
        head.damaged = Some(union(head.damaged.take(), lost));
    }
    head
}

/// Opens the registry and checks its owner. Creates it if the directory `is_new`.
fn open_registry(
    disk: &dyn Disk,
    root: &Path,
    (identity, seed): (HostIdentity, u64),
    is_new: bool,
) -> Result<(Registry, Contents), LogError> {
    let (contents, mut bytes) = Registry::read(disk, root)?;
    let name =
        |it: HostIdentity| format!("{} with cluster token hash {:016x}", it.host, it.cluster);
    match contents.identity {
        Some((found, _)) if (found.cluster, found.host) != (identity.cluster, identity.host) => {
            let (path, found, asked) = (root.to_owned(), name(found), name(identity));
            return Err(LogError::WrongIdentity { path, found, asked });
        }
        Some(_) => {}
        None if is_new => bytes = Registry::initial(identity, seed),
        None => {
            let what = "both copies of the registry are missing";
            return Err(LogError::damaged(&Registry::path(root), 0, what));
        }
    }
    Ok((Registry::open(disk, root, &bytes)?, contents))
}
