//! Quarantines corrupt records, so that the log can be opened without them.
//!
//! Committed entries that are lost here still exist on other nodes, so this node can restart and be
//! repaired. It has lost acknowledged data, however, and reports that in `Recovered::damaged` until
//! a leader has resynchronized it. See `docs/internals/log-format.md`, "Corruption handling".
//!
//! A *marker* file is made durable before any segment is moved. It contains the quarantine plan, so
//! that recovery after a crash repeats the same steps instead of recomputing the loss from the
//! remaining files.

use std::{
    io,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_disk::{
    ByteReader, Disk, DiskError, DiskFile, FRAME_ALIGN, FrameSpec, SEGMENT_HEADER_BYTES,
    SegmentHeader, SmallFile, encode_frame, first_segment_bytes,
};
use kontiki_raft::{EntryId, HardState, Index, Membership, StoreId};

use crate::{
    Identity, LogError, LogOptions, Snapshots,
    codec::{put_u32, put_u64},
    end::EndMarker,
    loss_scan::scan_loss,
    record::{self, Start, put_hard_state, read_hard_state},
    recover::DamageReport,
    replay::{RecordBoundary, Replay},
    segment::{self, MAGIC, SegmentStart},
};

const MARKER_MAGIC: [u8; 8] = *b"KTKDAMAG";

/// The size of each write to a new file.
const STEP_BYTES: usize = 1 << 20;

const DONE: u8 = 0;
const CUT_PENDING: u8 = 1;
const NEW_PENDING: u8 = 2;

/// The corrupt range, and any unfinished quarantine plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Marker {
    pub(crate) entries: RangeInclusive<Index>,
    plan: Option<Plan>,
}

/// The steps that turn a corrupt log into a usable one.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Plan {
    /// The suffix for the names of quarantined files.
    number: u32,
    hard_state: HardState,
    kind: PlanKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum PlanKind {
    /// Truncate the log at this position, before the entry `first`.
    Cut { at: RecordBoundary, first: Index },
    /// Nothing is recoverable, so start a new log in this segment.
    New { segment: u32, start: Start },
}

/// The data directory of a corrupt log.
pub(crate) struct CorruptLog<'a> {
    pub(crate) disk: &'a Arc<dyn Disk>,
    /// The data directory.
    pub(crate) dir: &'a Path,
    /// The segment directory.
    pub(crate) segments_dir: &'a Path,
    pub(crate) store: StoreId,
    pub(crate) seed: u64,
    /// The configured segment size.
    pub(crate) segment_bytes: u64,
    pub(crate) genesis: &'a Arc<Membership>,
}

impl CorruptLog<'_> {
    /// Returns the marker of an earlier, unrepaired corruption. Completes its plan if that was
    /// interrupted.
    pub(crate) fn marker(&self) -> Result<Option<Marker>, LogError> {
        let file = marker_file(self.dir);
        let Some(content) = file.read(&**self.disk)? else { return Ok(None) };
        let mut marker = Marker::decode(&content)
            .ok_or_else(|| LogError::damaged(file.path(), 0, "invalid corruption marker"))?;
        if let Some(plan) = marker.plan.take() {
            self.execute(&plan)?;
            file.replace(&**self.disk, &marker.encode())?;
        }
        Ok(Some(marker))
    }

    /// Quarantines the first corrupt record and everything after it.
    pub(crate) fn quarantine(
        &self,
        error: &LogError,
        before: &Replay,
        known: Option<&Marker>,
    ) -> Result<(Marker, DamageReport), LogError> {
        let names = self.names()?;
        let numbers = segment::numbers(&names);
        let found = scan_loss(self, &numbers, before)?;
        let number = 1 + names.iter().filter_map(|name| quarantine_number(name)).max().unwrap_or(0);
        let (kind, first) = match before.intact_end.filter(|_| before.is_start_known) {
            Some(at) => (PlanKind::Cut { at, first: found.first }, found.first),
            None => {
                // The record with the start of the log is lost, so use the latest snapshot.
                let start = self.newest_start()?;
                let first = start.at.index.next();
                let segment = numbers.last().map_or(1, |last| last + 1);
                (PlanKind::New { segment, start }, first)
            }
        };
        let last = found.last.max(first);
        let entries = known.map_or(first..=last, |known| {
            first.min(*known.entries.start())..=last.max(*known.entries.end())
        });
        let plan = Plan { number, hard_state: found.hard_state, kind };
        let mut marker = Marker { entries: entries.clone(), plan: Some(plan.clone()) };
        let file = marker_file(self.dir);
        file.replace(&**self.disk, &marker.encode())?;
        let set_aside = self.execute(&plan)?;
        marker.plan = None;
        file.replace(&**self.disk, &marker.encode())?;

        let (path, offset) = match error {
            LogError::Damaged { path, offset, .. } => (path.clone(), *offset),
            LogError::Io { path, .. } => {
                (path.clone(), before.intact_end.map_or(0, |at| at.offset))
            }
            _ => (self.segments_dir.to_owned(), 0),
        };
        let what = match error {
            LogError::Damaged { what, .. } => what.clone(),
            error => error.to_string(),
        };
        Ok((marker, DamageReport { path, offset, what, entries, set_aside }))
    }

    fn newest_start(&self) -> Result<Start, LogError> {
        let snapshots = Snapshots::open(Arc::clone(self.disk), self.dir)?;
        let newest = snapshots.newest_intact(|_| true)?;
        Ok(newest.map_or_else(
            || Start { at: EntryId::ZERO, membership: (EntryId::ZERO, Arc::clone(self.genesis)) },
            |info| Start::after(&info.meta),
        ))
    }

    /// Executes the plan, and returns the quarantined files. Idempotent, so a crash is safe.
    fn execute(&self, plan: &Plan) -> Result<Vec<PathBuf>, LogError> {
        EndMarker::remove(&**self.disk, self.segments_dir)?;
        let numbers = segment::numbers(&self.names()?);
        match &plan.kind {
            PlanKind::Cut { at, first } => {
                let later = numbers.iter().copied().filter(|&number| at.segment < number);
                self.quarantine_segments(later, plan.number)?;
                let source = quarantined(self.segments_dir, at.segment, plan.number);
                if !self.exists(&source)? {
                    self.quarantine_segments(std::iter::once(at.segment), plan.number)?;
                }
                let path = segment::path(self.segments_dir, at.segment);
                if !self.exists(&path)? {
                    let record = record::fresh(record::CUT, at.seq + 1, plan.hard_state, *first);
                    self.rebuild(&source, *at, &record)?;
                }
            }
            PlanKind::New { segment, start } => {
                let earlier = numbers.iter().copied().filter(|number| number < segment);
                self.quarantine_segments(earlier, plan.number)?;
                if !self.exists(&segment::path(self.segments_dir, *segment))? {
                    self.create_first_segment(*segment, start, plan.hard_state)?;
                }
            }
        }
        let mut quarantined = self.names()?;
        quarantined.retain(|name| quarantine_number(name) == Some(plan.number));
        Ok(quarantined.iter().map(|name| self.segments_dir.join(name)).collect())
    }

    fn quarantine_segments(
        &self,
        numbers: impl Iterator<Item = u32>,
        number: u32,
    ) -> Result<(), LogError> {
        for segment in numbers {
            let path = segment::path(self.segments_dir, segment);
            let quarantined = quarantined(self.segments_dir, segment, number);
            self.disk.rename(&path, &quarantined).map_err(DiskError::making("rename", &path))?;
        }
        let dir = self.segments_dir;
        self.disk.sync_dir(dir).map_err(LogError::io("sync", dir))
    }

    /// Rebuilds a segment from its intact prefix, followed by `record`.
    fn rebuild(
        &self,
        source: &Path,
        at: RecordBoundary,
        record: &FrameSpec,
    ) -> Result<(), LogError> {
        let old = self.disk.open(source).map_err(LogError::io("open", source))?;
        // The copy is never a recycled segment, and intact frames can be read without a view.
        let (mut header, _) = SegmentHeader::read_recyclable(&*old, source, MAGIC)?;
        // The position of the old seal has no space for both a record and a new seal.
        header.bytes = header.bytes.max(at.offset + 2 * FRAME_ALIGN as u64);
        let mut frame = vec![0; FRAME_ALIGN];
        encode_frame(record, at.offset, at.crc, header.salt, &mut frame);
        self.make(at.segment, &header, |file, path| {
            let mut offset = SEGMENT_HEADER_BYTES;
            let mut buf = vec![0; STEP_BYTES];
            while offset < at.offset {
                let rest = usize::try_from(at.offset - offset).unwrap_or(STEP_BYTES);
                let part = &mut buf[..STEP_BYTES.min(rest)];
                old.read_at(offset, part).map_err(LogError::io("read", source))?;
                file.write_at(offset, part).map_err(DiskError::making("write", path))?;
                offset += part.len() as u64;
            }
            Ok(file.write_at(offset, &frame).map_err(DiskError::making("write", path))?)
        })
    }

    /// Creates the first segment of a new log.
    fn create_first_segment(
        &self,
        number: u32,
        start: &Start,
        known: HardState,
    ) -> Result<(), LogError> {
        // The records that stored the snapshot's term may have been lost.
        let hard_state = match start.at.term {
            term if known.term < term => HardState { term, voted_for: None, ..known },
            _ => known,
        };
        let salt = segment::salt(self.seed, self.store, number);
        let record = record::fresh(record::RESET, 1, hard_state, start.at.index.next());
        let mut frame = vec![0; FRAME_ALIGN];
        start.encode_before_entries(&mut frame);
        encode_frame(&record, SEGMENT_HEADER_BYTES, 0, salt, &mut frame);
        let needed = SEGMENT_HEADER_BYTES + (frame.len() + FRAME_ALIGN) as u64;
        let header = SegmentHeader {
            magic: MAGIC,
            salt,
            seq: number.into(),
            bytes: first_segment_bytes(self.segment_bytes).max(needed),
            prev_frame_seq: 0,
            prev_frame_crc: 0,
            store: self.store.get(),
            user: SegmentStart { last: start.at, hard_state }.encode(),
        };
        self.make(number, &header, |file, path| {
            let result = file.write_at(SEGMENT_HEADER_BYTES, &frame);
            Ok(result.map_err(DiskError::making("write", path))?)
        })
    }

    /// Creates a segment atomically: it is synced before it is renamed into place.
    fn make(
        &self,
        number: u32,
        header: &SegmentHeader,
        fill: impl FnOnce(&dyn DiskFile, &Path) -> Result<(), LogError>,
    ) -> Result<(), LogError> {
        let temporary = self.segments_dir.join("rebuilt.tmp");
        match self.disk.remove(&temporary) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result.map_err(LogError::io("remove", &temporary))?,
        }
        let file = self.disk.create(&temporary).map_err(DiskError::making("create", &temporary))?;
        let zeros = vec![0; STEP_BYTES];
        let mut at = 0;
        while at < header.bytes {
            let step = usize::try_from(header.bytes - at).unwrap_or(STEP_BYTES).min(STEP_BYTES);
            let result = file.write_at(at, &zeros[..step]);
            result.map_err(DiskError::making("write", &temporary))?;
            at += step as u64;
        }
        let result = file.write_at(0, &header.encode());
        result.map_err(DiskError::making("write", &temporary))?;
        fill(&*file, &temporary)?;
        file.sync_data().map_err(DiskError::making("sync", &temporary))?;
        let path = segment::path(self.segments_dir, number);
        self.disk.rename(&temporary, &path).map_err(DiskError::making("rename", &temporary))?;
        let dir = self.segments_dir;
        self.disk.sync_dir(dir).map_err(LogError::io("sync", dir))
    }

    fn names(&self) -> Result<Vec<PathBuf>, LogError> {
        self.disk.list(self.segments_dir).map_err(LogError::io("list", self.segments_dir))
    }

    fn exists(&self, path: &Path) -> Result<bool, LogError> {
        Ok(self.names()?.iter().any(|name| self.segments_dir.join(name) == path))
    }
}

/// Starts a new log if all segments are missing and the state machine has applied entries up to
/// `applied`. The marker is written first, so that the loss is still known after a crash.
pub(crate) fn replace_lost(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    identity: &Identity,
    options: &LogOptions,
    applied: Index,
) -> Result<(), LogError> {
    let segments_dir = &dir.join("wal");
    disk.create_dir_all(segments_dir).map_err(LogError::io("create", segments_dir))?;
    let corrupt = CorruptLog {
        disk,
        dir,
        segments_dir,
        store: identity.store,
        seed: options.seed,
        segment_bytes: options.segment_bytes - options.segment_bytes % FRAME_ALIGN as u64,
        genesis: &Arc::new(identity.genesis.clone()),
    };
    if applied == Index::ZERO || !segment::numbers(&corrupt.names()?).is_empty() {
        return Ok(());
    }
    let start = corrupt.newest_start()?;
    let first = start.at.index.next();
    write_marker(&**disk, dir, first..=applied.max(first))?;
    EndMarker::remove(&**disk, segments_dir)?;
    corrupt.create_first_segment(1, &start, HardState::default())
}

/// Durably records that these entries were lost, although no file is corrupt.
pub(crate) fn write_marker(
    disk: &dyn Disk,
    dir: &Path,
    entries: RangeInclusive<Index>,
) -> Result<(), LogError> {
    Ok(marker_file(dir).replace(disk, &Marker { entries, plan: None }.encode())?)
}

/// Durably removes the corruption marker.
pub(crate) fn remove_marker(disk: &dyn Disk, dir: &Path) -> Result<(), LogError> {
    let path = marker_file(dir).path().to_owned();
    disk.remove(&path).map_err(DiskError::making("remove", &path))?;
    disk.sync_dir(dir).map_err(LogError::io("sync", dir))
}

fn marker_file(dir: &Path) -> SmallFile {
    SmallFile::new(dir.join("damaged"), MARKER_MAGIC)
}

/// Returns the path of a quarantined segment.
fn quarantined(dir: &Path, segment: u32, number: u32) -> PathBuf {
    let mut name = segment::path(dir, segment).into_os_string();
    name.push(format!(".damaged-{number}"));
    name.into()
}

fn quarantine_number(name: &Path) -> Option<u32> {
    let (_, number) = name.to_str()?.rsplit_once(".damaged-")?;
    number.parse().ok()
}

impl Marker {
    fn encode(&self) -> Vec<u8> {
        let mut buf = Vec::new();
        put_u64(&mut buf, self.entries.start().get());
        put_u64(&mut buf, self.entries.end().get());
        let Some(Plan { number, hard_state, kind }) = &self.plan else {
            buf.push(DONE);
            return buf;
        };
        buf.push(match kind {
            PlanKind::Cut { .. } => CUT_PENDING,
            PlanKind::New { .. } => NEW_PENDING,
        });
        put_u32(&mut buf, *number);
        put_hard_state(&mut buf, *hard_state);
        match kind {
            PlanKind::Cut { at, first } => {
                put_u32(&mut buf, at.segment);
                put_u64(&mut buf, at.offset);
                put_u64(&mut buf, at.seq);
                put_u32(&mut buf, at.crc);
                put_u64(&mut buf, first.get());
            }
            PlanKind::New { segment, start } => {
                put_u32(&mut buf, *segment);
                start.encode(&mut buf);
            }
        }
        buf
    }

    fn decode(content: &[u8]) -> Option<Self> {
        let mut reader = ByteReader::new(content);
        let entries = Index(reader.u64()?)..=Index(reader.u64()?);
        let stage = reader.u8()?;
        if stage == DONE {
            return Some(Self { entries, plan: None });
        }
        let number = reader.u32()?;
        let hard_state = read_hard_state(&mut reader)?;
        let segment = reader.u32()?;
        let kind = match stage {
            CUT_PENDING => {
                let (offset, seq, crc) = (reader.u64()?, reader.u64()?, reader.u32()?);
                let at = RecordBoundary { segment, offset, seq, crc };
                PlanKind::Cut { at, first: Index(reader.u64()?) }
            }
            NEW_PENDING => PlanKind::New { segment, start: Start::decode(&mut reader)? },
            _ => return None,
        };
        Some(Self { entries, plan: Some(Plan { number, hard_state, kind }) })
    }
}
