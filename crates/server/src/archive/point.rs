//! Reconstructs the state at one point from a snapshot and the changes after it.
//!
//! Keys are exact at every revision, but the other tables have no revisions:
//!
//! - A revision includes the changes to leases, users and roles up to the next write.
//! - A point may include a few leases without keys that were granted slightly later or had just
//!   ended.
//! - Changes to leases can appear late if the store rewrote its files before they were uploaded. So
//!   can changes to users and roles after a long outage or a restart. The restore then warns.

use std::{
    collections::BTreeMap,
    fmt, io,
    ops::ControlFlow::{self, Break, Continue},
    path::Path,
    time::SystemTime,
};

use bytes::Bytes;
use kontiki_store::LatestEvents;

use super::{
    Point, Range, Selection, Target,
    format::{AuthRecord, Census, Item, LeaseRecord, Record, system_time},
    reader::Changes,
    spool::Spool,
    time_search::Cut,
};
use crate::proto::mvccpb::KeyValue;

/// The TTL in seconds for a lease that a key refers to, but that ended before it was recorded.
pub(crate) const UNKNOWN_LEASE_TTL: i64 = 60;

/// The replicated state other than keys.
#[derive(Default)]
pub(crate) struct Tables {
    /// The TTL of each lease.
    pub(crate) leases: BTreeMap<i64, i64>,
    pub(crate) auth_records: BTreeMap<Bytes, Bytes>,
    /// The value of the empty key, which holds users and roles until they become records.
    pub(crate) legacy_auth: Bytes,
    /// The revision from which changes may be missing.
    stale_since: Option<i64>,
}

/// The verified state of a cluster at one revision. Its keys are in a temporary file.
pub struct RestorePoint {
    point: Point,
    pub(crate) tables: Tables,
    events: Spool,
    latest: LatestEvents,
    pub(super) changes: Changes,
    /// From the last upload before the point.
    census: Option<Census>,
}

impl fmt::Debug for RestorePoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RestorePoint").field("point", &self.point).finish_non_exhaustive()
    }
}

impl RestorePoint {
    /// Returns the revision and the time.
    #[must_use]
    pub const fn point(&self) -> Point {
        self.point
    }

    /// Returns the revision from which changes to leases, users and roles may be missing, because the
    /// store was compacted before they were uploaded, or their time is unknown. Keys are always exact.
    #[must_use]
    pub const fn stale_since(&self) -> Option<i64> {
        self.tables.stale_since
    }

    /// Returns the name of the point's timeline.
    #[must_use]
    pub fn timeline(&self) -> &str {
        &self.changes.timeline
    }

    /// Returns the sequence number of the last segment that the timeline had when it was listed.
    #[must_use]
    pub const fn last_sequence(&self) -> u64 {
        self.changes.end
    }

    /// Returns the size that counted toward the cluster's quota at about this point, if it is recorded.
    #[must_use]
    pub fn source_bytes(&self) -> Option<u64> {
        self.census.map(|it| it.bytes)
    }

    /// Returns the cluster's quota at about this point, if one is recorded.
    #[must_use]
    pub fn source_quota_bytes(&self) -> Option<u64> {
        self.census.map(|it| it.quota_bytes).filter(|bytes| *bytes != 0)
    }

    /// Returns the TTL in seconds of each lease, by ID.
    #[must_use]
    pub const fn leases(&self) -> &BTreeMap<i64, i64> {
        &self.tables.leases
    }

    /// Passes every key to `each`, in order of last modification. A key and its value share a large
    /// buffer, so copy those that are kept.
    ///
    /// # Errors
    ///
    /// Fails if `each` fails, or the temporary file cannot be read.
    pub fn for_each_key(&self, each: &mut dyn FnMut(KeyValue) -> io::Result<()>) -> io::Result<()> {
        self.for_each_event(&mut |event, _| if event.version == 0 { Ok(()) } else { each(event) })
    }

    /// Visits the keys and the deletions of the last revision, each with a sub revision.
    pub(crate) fn for_each_event(
        &self,
        each: &mut dyn FnMut(KeyValue, u32) -> io::Result<()>,
    ) -> io::Result<()> {
        let (mut count, mut last) = (0, (0, 0));
        self.events.for_each(&mut |event| {
            count += 1;
            if !self.latest.contains(count - 1)
                || (event.version == 0 && event.mod_revision < self.point.revision)
            {
                return Ok(());
            }
            last = (event.mod_revision, if last.0 == event.mod_revision { last.1 + 1 } else { 0 });
            each(event, last.1)
        })
    }

    /// An upper bound of the size of the keys and values.
    pub(crate) const fn bytes(&self) -> u64 {
        self.events.bytes
    }
}

/// Applies records until the target is reached.
pub(super) struct Replay {
    prefix: Bytes,
    revision_max: i64,
    /// For a restore by time, where to stop.
    cut: Option<Cut>,
    /// The number of time records so far.
    times: usize,
    /// The time of the next record.
    time: SystemTime,
    /// Whether the cut has been passed.
    is_late: bool,
    point: Point,
    tables: Tables,
    events: Spool,
    has_unknown_leases: bool,
    census: Option<Census>,
}

impl Replay {
    /// Starts with the snapshot of `range` that precedes `cut`.
    pub(super) fn new(
        dir: &Path,
        selection: &Selection,
        range: &Range,
        cut: Cut,
    ) -> io::Result<Self> {
        let snapshot = &range.snapshots[cut.snapshot];
        // The revision after the end of the range may be incomplete.
        let (revision_max, cut) = match selection.target {
            Target::Latest => (range.last.revision, None),
            Target::Revision(revision) => (revision, None),
            Target::Time(_) => (range.last.revision, Some(cut)),
        };
        Ok(Self {
            prefix: selection.prefix.clone(),
            revision_max,
            cut,
            times: 0,
            time: snapshot.point().time,
            is_late: false,
            point: snapshot.point(),
            tables: Tables::default(),
            events: Spool::new(dir)?,
            has_unknown_leases: false,
            census: snapshot.census,
        })
    }

    pub(super) fn apply(&mut self, item: Item) -> io::Result<ControlFlow<()>> {
        match item {
            Item::Record(record) => return self.apply_record(record),
            Item::Time(label) => {
                self.time = system_time(label.time);
                self.times += 1;
                if self.cut.is_some_and(|cut| cut.times < self.times) {
                    // The remaining events of the current revision may still follow.
                    (self.revision_max, self.is_late) = (self.point.revision, true);
                }
            }
            Item::End(segment) => self.census = segment.census,
        }
        Ok(Continue(()))
    }

    fn apply_record(&mut self, record: Record) -> io::Result<ControlFlow<()>> {
        let Tables { leases, auth_records, legacy_auth, stale_since } = &mut self.tables;
        match record {
            Record::Time(_) => unreachable!("a time is an item of its own"),
            Record::Event(event) if self.revision_max < event.mod_revision => return Ok(Break(())),
            Record::Event(event) => {
                if self.point.revision < event.mod_revision {
                    self.point = Point { revision: event.mod_revision, time: self.time };
                }
                if event.key.is_empty() {
                    *legacy_auth = event.value;
                } else if event.key.starts_with(&self.prefix) {
                    self.has_unknown_leases |=
                        event.lease != 0 && !leases.contains_key(&event.lease);
                    self.events.push(&event)?;
                }
            }
            _ if self.is_late => {}
            Record::Lease(LeaseRecord { id, ttl: Some(ttl) }) => drop(leases.insert(id, ttl)),
            Record::Lease(LeaseRecord { id, ttl: None }) => drop(leases.remove(&id)),
            Record::Auth(AuthRecord { key, value: Some(value) }) => {
                drop(auth_records.insert(key.into(), value.into()));
            }
            Record::Auth(AuthRecord { key, value: None }) => drop(auth_records.remove(&key[..])),
            Record::Stale(()) => *stale_since = stale_since.or(Some(self.point.revision)),
            Record::Reset(()) => {
                *stale_since = None;
                leases.clear();
                auth_records.clear();
                // After a leader change, a listing may precede events that were already applied.
                self.has_unknown_leases = true;
            }
        }
        Ok(Continue(()))
    }

    pub(super) fn finish(self, changes: Changes) -> io::Result<RestorePoint> {
        let Self { point, mut tables, events, has_unknown_leases, census, .. } = self;
        if self.cut.is_some_and(|cut| cut.may_lack_auth) {
            tables.stale_since.get_or_insert(point.revision);
        }
        let latest = LatestEvents::find(events.bytes, |each_key| {
            events.for_each(&mut |event| {
                each_key(&event.key);
                Ok(())
            })
        })?;
        let point =
            RestorePoint { point, tables: Tables::default(), events, latest, changes, census };
        if has_unknown_leases {
            point.for_each_key(&mut |key| {
                if key.lease != 0 {
                    tables.leases.entry(key.lease).or_insert(UNKNOWN_LEASE_TTL);
                }
                Ok(())
            })?;
        }
        Ok(RestorePoint { tables, ..point })
    }
}
