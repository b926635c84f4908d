//! The names and contents of the objects in an archive.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use chrono::{DateTime, NaiveDateTime, Utc};
use kontiki_store::{ChangeCursor, StoredEvent};
use prost::{
    Message,
    encoding::{encode_varint, encoded_len_varint},
};

use super::{
    Archive, ArchiveError, DamageKind, Point,
    label::{Dating, Label},
};
use crate::proto::{key_value, mvccpb::KeyValue};

/// The format of the time at the start of a timeline's name.
const NAME_TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";

/// The end of the year 9999, in Unix milliseconds.
const TIME_MAX: u64 = 253_402_300_799_999;

/// An object of a timeline. The first number is a sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Object {
    /// A [`Segment`] header and its records.
    Segment(u64),
    /// The [`Manifest`] of the snapshot at the end of that segment.
    Manifest(u64),
    /// The records of a numbered part of that snapshot.
    Part(u64, u32),
}

impl Object {
    pub(crate) fn name(self, timeline: &str) -> String {
        match self {
            Self::Segment(sequence) => format!("{timeline}/changes/{sequence:012}"),
            Self::Manifest(sequence) => format!("{timeline}/snapshots/{sequence:012}"),
            Self::Part(sequence, part) => format!("{timeline}/parts/{sequence:012}-{part:06}"),
        }
    }

    fn parse(dir: &str, name: &str) -> Option<Self> {
        let sequence = |text: &str| text.parse().ok().filter(|it| text.len() == 12 && *it != 0);
        Some(match (dir, name.split_once('-')) {
            ("changes", None) => Self::Segment(sequence(name)?),
            ("snapshots", None) => Self::Manifest(sequence(name)?),
            ("parts", Some((name, part))) => Self::Part(sequence(name)?, part.parse().ok()?),
            _ => return None,
        })
    }

    pub(crate) const fn sequence(self) -> u64 {
        let (Self::Segment(sequence) | Self::Manifest(sequence) | Self::Part(sequence, _)) = self;
        sequence
    }
}

pub(crate) fn timeline_name(time: u64, random: u64) -> String {
    format!("{}-{random:016x}", DateTime::<Utc>::from(system_time(time)).format(NAME_TIME_FORMAT))
}

/// The time at which the timeline `name` was created, rounded down to a second.
pub(super) fn creation_time(name: &str) -> Option<SystemTime> {
    let (time, _) = NaiveDateTime::parse_and_remainder(name, NAME_TIME_FORMAT).ok()?;
    time.and_utc().timestamp_millis().try_into().ok().map(system_time)
}

pub(super) fn is_timeline(name: &str) -> bool {
    name.split_once("Z-").is_some_and(|(time, random)| time.len() == 15 && random.len() == 16)
        && name.bytes().all(|it| it.is_ascii_hexdigit() || b"TZ-".contains(&it))
}

/// Rounds up, so that a change is never dated before it happened.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

pub(crate) fn system_time(millis: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(millis.min(TIME_MAX))
}

impl Archive {
    /// Lists a timeline. Manifests are listed first, because they are written after their parts.
    pub(crate) async fn objects(&self, timeline: &str) -> Result<BTreeSet<Object>, ArchiveError> {
        let mut objects = BTreeSet::new();
        for dir in ["snapshots", "parts", "changes"] {
            let names = self
                .destination
                .list(&format!("{timeline}/{dir}"))
                .await
                .map_err(ArchiveError::Destination)?;
            objects.extend(names.iter().filter_map(|name| Object::parse(dir, name)));
        }
        Ok(objects)
    }

    pub(super) async fn manifest(
        &self,
        timeline: &str,
        sequence: u64,
    ) -> Result<Manifest, ArchiveError> {
        self.read(timeline, Object::Manifest(sequence), |content| {
            Manifest::parse(content, sequence)
        })
        .await
    }
}

pub(super) fn is_revision(revision: i64) -> bool {
    (1..i64::MAX / 4).contains(&revision)
}

/// The header of a sequence of changes. Times are Unix milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Segment {
    #[prost(uint64, tag = "1")]
    pub(crate) sequence: u64,
    /// A random number that identifies the content.
    #[prost(fixed64, tag = "2")]
    pub(crate) id: u64,
    #[prost(fixed64, tag = "3")]
    pub(crate) previous_id: u64,
    /// The latest segment that does not continue its predecessor: the first one, or a gap.
    #[prost(uint64, tag = "4")]
    pub(crate) start: u64,
    /// The time up to which changes are included.
    #[prost(uint64, tag = "5")]
    pub(crate) time: u64,
    /// The last complete revision.
    #[prost(int64, tag = "6")]
    pub(crate) revision: i64,
    /// The number of events of the next revision that are included.
    #[prost(uint32, tag = "7")]
    pub(crate) partial_events: u32,
    /// See [`ChangeCursor::tables`].
    #[prost(uint64, tag = "8")]
    pub(crate) tables_index: u64,
    #[prost(int64, tag = "9")]
    pub(crate) tables_revision: i64,
    /// The size of the records of all segments so far.
    #[prost(uint64, tag = "10")]
    pub(crate) change_bytes: u64,
    /// The latest complete snapshot.
    #[prost(message, optional, tag = "11")]
    pub(crate) snapshot: Option<Manifest>,
    /// Qualifies `time`.
    #[prost(message, optional, tag = "12")]
    pub(crate) dating: Option<Dating>,
    /// A time that starts as the Unix time, and then advances only by the uploaders' monotonic clocks.
    #[prost(uint64, tag = "13")]
    pub(crate) steady_time: u64,
    /// The latest segment in which a time is disputed or goes back.
    #[prost(uint64, tag = "14")]
    pub(crate) last_irregular: u64,
    #[prost(message, optional, tag = "15")]
    pub(crate) census: Option<Census>,
}

/// Describes the cluster at the time of an upload.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Census {
    #[prost(uint64, tag = "1")]
    pub(crate) keys: u64,
    /// The size that counts toward the quota.
    #[prost(uint64, tag = "2")]
    pub(crate) bytes: u64,
    /// The uploader's quota, or 0 if it has none.
    #[prost(uint64, tag = "3")]
    pub(crate) quota_bytes: u64,
    /// The [`node_bit`] of each member that has never started.
    #[prost(uint64, tag = "4")]
    pub(crate) unstarted: u64,
}

/// The lowest bit stands for node 1. Returns 0 for a node that has no bit.
pub(crate) fn node_bit(node: u64) -> u64 {
    if (1..=64).contains(&node) { 1 << (node - 1) } else { 0 }
}

impl Segment {
    pub(crate) const fn cursor(&self) -> ChangeCursor {
        ChangeCursor::new(
            (self.tables_index, self.tables_revision),
            (self.revision + 1, self.partial_events),
        )
    }

    pub(crate) const fn set_cursor(&mut self, cursor: ChangeCursor) {
        (self.tables_index, self.tables_revision) = cursor.tables;
        (self.revision, self.partial_events) = (cursor.next_event.0 - 1, cursor.next_event.1);
    }

    pub(crate) const fn label(&self) -> Label {
        Label { time: self.time, dating: self.dating }
    }

    /// The revision of the last event, which may be incomplete.
    pub(crate) fn last_revision(&self) -> i64 {
        self.revision + i64::from(0 < self.partial_events)
    }

    /// The manifest of a snapshot at the end of this segment, without its parts and its cluster.
    pub(crate) fn manifest(&self) -> Manifest {
        Manifest {
            sequence: self.sequence,
            id: self.id,
            time: self.time,
            revision: self.revision,
            change_bytes: self.change_bytes,
            dating: self.dating,
            steady_time: self.steady_time,
            last_irregular: self.last_irregular,
            census: self.census,
            ..Manifest::default()
        }
    }
}

/// Describes a snapshot. It repeats fields of the [`Segment`] at whose end it was taken.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Manifest {
    #[prost(uint64, tag = "1")]
    pub(crate) sequence: u64,
    #[prost(fixed64, tag = "2")]
    pub(crate) id: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) time: u64,
    #[prost(int64, tag = "4")]
    pub(crate) revision: i64,
    #[prost(uint64, tag = "5")]
    pub(crate) change_bytes: u64,
    #[prost(uint32, tag = "6")]
    pub(crate) parts: u32,
    /// The size of the records of all parts.
    #[prost(uint64, tag = "7")]
    pub(crate) bytes: u64,
    /// The cluster ID that clients see.
    #[prost(fixed64, tag = "8")]
    pub(crate) cluster_id: u64,
    #[prost(message, optional, tag = "9")]
    pub(crate) dating: Option<Dating>,
    #[prost(uint64, tag = "10")]
    pub(crate) steady_time: u64,
    #[prost(uint64, tag = "11")]
    pub(crate) last_irregular: u64,
    #[prost(message, optional, tag = "12")]
    pub(crate) census: Option<Census>,
}

impl Manifest {
    pub(super) fn parse(content: Bytes, sequence: u64) -> Result<Self, DamageKind> {
        let is_valid =
            |it: &Self| it.sequence == sequence && 0 < it.parts && is_revision(it.revision);
        Self::decode(content).ok().filter(is_valid).ok_or(DamageKind::Invalid)
    }

    pub(super) const fn label(&self) -> Label {
        Label { time: self.time, dating: self.dating }
    }

    pub(crate) fn parts(self) -> impl Iterator<Item = Object> {
        (0..self.parts).map(move |part| Object::Part(self.sequence, part))
    }

    pub(super) fn point(&self) -> Point {
        Point { revision: self.revision, time: system_time(self.time) }
    }
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Record {
    /// A put, or a deletion with version 0.
    #[prost(message, tag = "1")]
    Event(KeyValue),
    #[prost(message, tag = "2")]
    Lease(LeaseRecord),
    #[prost(message, tag = "3")]
    Auth(AuthRecord),
    /// Clears the leases and the auth records.
    #[prost(message, tag = "4")]
    Reset(()),
    /// The following records, up to the next time, were applied no later than this.
    #[prost(uint64, tag = "5")]
    Time(u64),
    /// Changes to leases and auth records may be missing until the next `Reset`.
    #[prost(message, tag = "6")]
    Stale(()),
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct LeaseRecord {
    #[prost(int64, tag = "1")]
    pub(crate) id: i64,
    #[prost(int64, optional, tag = "2")]
    pub(crate) ttl: Option<i64>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct AuthRecord {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) key: Vec<u8>,
    #[prost(bytes = "vec", optional, tag = "2")]
    pub(crate) value: Option<Vec<u8>>,
}

#[derive(Clone, PartialEq, Message)]
struct RecordMessage {
    #[prost(oneof = "Record", tags = "1, 2, 3, 4, 5, 6")]
    record: Option<Record>,
    /// Qualifies a [`Record::Time`]. Earlier releases would reject a new kind of record.
    #[prost(message, optional, tag = "7")]
    dating: Option<Dating>,
}

/// What the objects of a timeline contain, in order.
pub(crate) enum Item {
    /// Any record but a time.
    Record(Record),
    /// The time of the following records.
    Time(Label),
    /// The end of a segment.
    End(Box<Segment>),
}

impl Label {
    /// Appends a [`Record::Time`].
    pub(crate) fn append_to(self, out: &mut Vec<u8>) {
        let message = RecordMessage { record: Some(Record::Time(self.time)), dating: self.dating };
        message.encode_length_delimited(out).expect("a vector grows as needed");
    }
}

impl Record {
    pub(crate) fn append_to(&self, out: &mut Vec<u8>) {
        encode_varint(self.encoded_len() as u64, out);
        self.encode(out);
    }

    /// Appends an [`Event`](Self::Event) without copying it first.
    pub(crate) fn append_event(event: &StoredEvent<'_>, out: &mut Vec<u8>) {
        let length = key_value::encoded_len(event) as u64;
        encode_varint(1 + encoded_len_varint(length) as u64 + length, out);
        key_value::put_field(1 << 3 | 2, length, out);
        key_value::encode(event, out);
    }

    fn is_valid(&self) -> bool {
        match self {
            Self::Event(KeyValue { mod_revision, create_revision, version, value, .. }) => {
                let is_deletion = *version == 0 && *create_revision == 0 && value.is_empty();
                is_revision(*mod_revision)
                    && (is_deletion
                        || [create_revision, version]
                            .iter()
                            .all(|it| (1..=*mod_revision).contains(it)))
            }
            Self::Lease(lease) => lease.id != 0 && lease.ttl.is_none_or(|ttl| 0 < ttl),
            Self::Auth(_) | Self::Reset(()) | Self::Stale(()) | Self::Time(_) => true,
        }
    }
}

/// The unread content of an object. The caller must stop at the first error.
pub(super) struct Records(pub(super) Bytes);

impl Records {
    /// Reads the header that precedes the records of a segment.
    pub(super) fn segment(&mut self, sequence: u64) -> Result<Segment, DamageKind> {
        let is_valid = |it: &Segment| {
            it.sequence == sequence
                && (1..=sequence).contains(&it.start)
                && is_revision(it.revision)
        };
        Segment::decode_length_delimited(&mut self.0)
            .ok()
            .filter(is_valid)
            .ok_or(DamageKind::Invalid)
    }
}

impl Iterator for Records {
    type Item = Result<Item, DamageKind>;

    fn next(&mut self) -> Option<Self::Item> {
        (!self.0.is_empty()).then(|| {
            let RecordMessage { record, dating } =
                RecordMessage::decode_length_delimited(&mut self.0).unwrap_or_default();
            Ok(match record.filter(Record::is_valid).ok_or(DamageKind::Invalid)? {
                Record::Time(time) => Item::Time(Label { time, dating }),
                record => Item::Record(record),
            })
        })
    }
}
