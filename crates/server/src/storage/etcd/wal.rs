//! Reads etcd's write-ahead log, to find the entries that a database lacks. It never replays them.
//!
//! A file is a sequence of frames, followed by zeros. A frame is a little-endian length of eight
//! bytes, a protobuf record, and padding to eight bytes. A record's CRC-32C covers the data of all
//! records so far, including those of earlier files. Input is untrusted.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, ErrorKind},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use prost::{Message as _, encoding};

use crate::proto::etcdserverpb::{AlarmRequest, alarm_request::AlarmAction};

// The types of records.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
const CHECKSUM: i64 = 4;
const SNAPSHOT: i64 = 5;

/// Far above any request size that etcd works with.
const RECORD_BYTES_MAX: u64 = 256 << 20;

#[derive(prost::Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Ids {
    #[prost(uint64, tag = "1")]
    pub(crate) member: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) cluster: u64,
}

#[derive(prost::Message)]
struct Entry {
    /// Zero for a request, and otherwise a membership change.
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

#[derive(prost::Message)]
struct HardState {
    #[prost(uint64, tag = "1")]
    term: u64,
}

#[derive(prost::Message)]
struct Snapshot {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(message, optional, tag = "3")]
    conf_state: Option<ConfState>,
}

/// The members that etcd's Raft node counts.
#[derive(Clone, PartialEq, prost::Message, serde::Deserialize)]
#[serde(default)]
pub(crate) struct ConfState {
    #[prost(uint64, repeated, tag = "1")]
    pub(crate) voters: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    pub(crate) learners: Vec<u64>,
    #[prost(uint64, repeated, tag = "3")]
    pub(crate) voters_outgoing: Vec<u64>,
}

impl ConfState {
    pub(crate) fn has_only(&self, member: u64) -> bool {
        *self == Self { voters: vec![member], ..Self::default() }
    }
}

/// A request of the v2 API. etcd 3.4 and 3.5 log it either bare or in an `InternalRaftRequest`.
#[derive(prost::Message)]
struct V2Request {
    #[prost(string, tag = "2")]
    method: String,
    #[prost(string, tag = "3")]
    path: String,
}

impl V2Request {
    /// Whether it is the read of a health check, or has the client URLs of a member that starts.
    fn is_harmless(&self) -> bool {
        let is_attributes =
            self.path.starts_with("/0/members/") && self.path.ends_with("/attributes");
        self.method == "QGET" || (self.method == "PUT" && is_attributes)
    }
}

/// What is lost if an entry is dropped, in ascending order of severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Effect {
    Nothing,
    /// A lease has expired or was revoked. The log does not say which.
    EndsLease,
    Write,
}

impl Effect {
    fn of(entry: &Entry) -> Self {
        if entry.kind != 0 {
            return Self::Write;
        }
        if V2Request::decode(entry.data.clone()).is_ok_and(|request| request.is_harmless()) {
            return Self::Nothing;
        }
        Self::of_request(&entry.data).unwrap_or(Self::Write)
    }

    /// Classifies an `InternalRaftRequest` by its field numbers. An unknown field is a write.
    fn of_request(mut request: &[u8]) -> Result<Self, prost::DecodeError> {
        let mut effect = Self::Nothing;
        while !request.is_empty() {
            let (field, wire_type) = encoding::decode_key(&mut request)?;
            effect = effect.max(match field {
                // The ID, a range, a compaction, a lease checkpoint and the header. A restore
                // compacts all history and resets all leases anyway.
                1 | 3 | 7 | 11 | 100 => Self::Nothing,
                // A login, reads of users and roles, and the client URLs of a member that starts.
                1012 | 1013 | 1102 | 1106 | 1107 | 1202 | 1301 => Self::Nothing,
                2 if V2Request::decode_length_delimited(request)?.is_harmless() => Self::Nothing,
                9 => Self::EndsLease,
                // Health checks list the alarms.
                10 if AlarmRequest::decode_length_delimited(request)?.action
                    == i32::from(AlarmAction::Get) =>
                {
                    Self::Nothing
                }
                _ => Self::Write,
            });
            encoding::skip_field(wire_type, field, &mut request, Default::default())?;
        }
        Ok(effect)
    }
}

/// What a log contains, relative to the index of a database.
#[derive(Clone, Debug, Default)]
pub(crate) struct Summary {
    pub(crate) ids: Ids,
    /// The highest term.
    pub(crate) term: u64,
    /// The term of the entry at the database's index, if the log has it.
    pub(crate) term_at_index: Option<u64>,
    pub(crate) last_index: u64,
    /// The entries above the database's index, whether or not they are known to be committed.
    pub(crate) tail: Vec<Effect>,
    /// Whether some entries above that index are no longer in the log.
    pub(crate) has_gap: bool,
    /// The index of the latest snapshot.
    pub(crate) snapshot_index: u64,
    snapshot_conf_state: Option<ConfState>,
    last_membership_change: u64,
}

impl Summary {
    /// The current members, if the log proves them.
    pub(crate) fn conf_state(&self) -> Option<&ConfState> {
        let is_current = self.last_membership_change <= self.snapshot_index;
        self.snapshot_conf_state.as_ref().filter(|_| is_current)
    }

    pub(crate) fn count(&self, effect: Effect) -> usize {
        self.tail.iter().filter(|found| **found == effect).count()
    }
}

/// The files of a log, in order.
#[derive(Debug)]
pub(crate) struct Wal(Vec<Segment>);

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Segment {
    sequence: u64,
    first_index: u64,
    path: PathBuf,
}

impl Segment {
    /// Parses `SEQUENCE-INDEX.wal`.
    fn at(path: PathBuf) -> Option<Self> {
        let (sequence, index) =
            path.file_name()?.to_str()?.strip_suffix(".wal")?.split_once('-')?;
        let number = |digits| u64::from_str_radix(digits, 16).ok();
        Some(Self { sequence: number(sequence)?, first_index: number(index)?, path })
    }
}

impl Wal {
    /// Returns `None` if `dir` has no log of etcd.
    pub(crate) fn find(dir: &Path) -> io::Result<Option<Self>> {
        let entries = match fs::read_dir(dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            entries => entries?,
        };
        let mut segments = Vec::new();
        for entry in entries {
            segments.extend(Segment::at(entry?.path()));
        }
        segments.sort();
        Ok((!segments.is_empty()).then_some(Self(segments)))
    }

    /// Compares the log with a database at `index`. Skips the files that end before entry `from`.
    ///
    /// Fails with [`ErrorKind::InvalidData`] if the log is torn or corrupt. Only etcd repairs it.
    pub(crate) fn summarize(&self, index: u64, from: u64) -> io::Result<Summary> {
        let first = self.0.iter().rposition(|segment| segment.first_index <= from).unwrap_or(0);
        let mut scan = Scan { index, crc: None, summary: Summary::default() };
        for Segment { path, first_index, .. } in &self.0[first..] {
            // A new file has no entries yet.
            scan.summary.last_index = first_index.saturating_sub(1);
            let file = File::open(path)?;
            let length = file.metadata()?.len();
            scan.read(BufReader::with_capacity(1 << 18, file), length).map_err(|error| {
                io::Error::new(error.kind(), format!("{}: {error}", path.display()))
            })?;
        }
        scan.finish()
    }
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, what)
}

struct Scan {
    /// The index of the database.
    index: u64,
    /// The running checksum. The first file supplies its initial value.
    crc: Option<u32>,
    summary: Summary,
}

impl Scan {
    fn read(&mut self, mut file: impl BufRead, mut remaining: u64) -> io::Result<()> {
        while 8 <= remaining {
            let mut header = [0; 8];
            file.read_exact(&mut header)?;
            if header == [0; 8] {
                break;
            }
            // The highest byte only repeats the length of the padding.
            let length = u64::from_le_bytes(header) & (u64::MAX >> 8);
            let padded = length.next_multiple_of(8);
            if (remaining - 8).min(RECORD_BYTES_MAX) < padded {
                return Err(invalid("invalid record length"));
            }
            remaining -= 8 + padded;
            let mut frame = vec![0; usize::try_from(padded).map_err(io::Error::other)?];
            file.read_exact(&mut frame)?;
            frame.truncate(usize::try_from(length).map_err(io::Error::other)?);
            self.add(Record::decode(Bytes::from(frame))?)?;
        }
        // A zeroed sector must not hide the entries that follow it.
        loop {
            let rest = file.fill_buf()?;
            if rest.iter().fold(0, |bits, byte| bits | byte) != 0 {
                return Err(invalid("data after the last record"));
            }
            match rest.len() {
                0 => return Ok(()),
                count => file.consume(count),
            }
        }
    }

    fn add(&mut self, Record { kind, crc, data }: Record) -> io::Result<()> {
        let expected = match kind {
            CHECKSUM => self.crc.or(Some(crc)),
            _ => self.crc.map(|previous| crc32c::crc32c_append(previous, &data)),
        };
        if expected != Some(crc) {
            return Err(invalid("checksum mismatch"));
        }
        self.crc = expected;
        let summary = &mut self.summary;
        match kind {
            CHECKSUM => {}
            METADATA => {
                let ids = Ids::decode(data)?;
                if ![ids, Ids::default()].contains(&summary.ids) {
                    return Err(invalid("the member ID changes"));
                }
                summary.ids = ids;
            }
            ENTRY => self.add_entry(&Entry::decode(data)?),
            HARD_STATE => {
                // No checksum covers the type of a record, so this may be an entry.
                if Entry::decode(data.clone()).is_ok_and(|entry| !entry.data.is_empty()) {
                    return Err(invalid("invalid record type"));
                }
                summary.term = summary.term.max(HardState::decode(data)?.term);
            }
            SNAPSHOT => {
                let snapshot = Snapshot::decode(data)?;
                summary.snapshot_index = snapshot.index;
                summary.snapshot_conf_state = snapshot.conf_state;
                summary.last_index = summary.last_index.max(snapshot.index);
            }
            _ => return Err(invalid("invalid record type")),
        }
        Ok(())
    }

    /// An entry replaces those from its index on.
    fn add_entry(&mut self, entry: &Entry) {
        let summary = &mut self.summary;
        summary.last_index = entry.index;
        summary.term = summary.term.max(entry.term);
        if entry.kind != 0 {
            summary.last_membership_change = summary.last_membership_change.max(entry.index);
        }
        if entry.index <= self.index {
            summary.term_at_index = (entry.index == self.index).then_some(entry.term);
            summary.tail.clear();
        } else {
            let position = usize::try_from(entry.index - self.index - 1).unwrap_or(usize::MAX);
            summary.has_gap |= summary.tail.len() < position;
            summary.tail.truncate(position);
            summary.tail.push(Effect::of(entry));
        }
    }

    fn finish(mut self) -> io::Result<Summary> {
        let summary = &mut self.summary;
        if summary.ids.member == 0 || summary.ids.cluster == 0 {
            return Err(invalid("no member ID is recorded"));
        }
        // Raft needs room for further elections.
        if u64::MAX >> 16 < summary.term {
            return Err(invalid("the term is out of range"));
        }
        summary.has_gap |=
            (summary.tail.len() as u64) < summary.last_index.saturating_sub(self.index);
        Ok(self.summary)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUT: &[u8] = b"\x22\x03\x0a\x01k";

    /// A log of entries with these indexes and requests.
    fn log(entries: &[(u64, &'static [u8])]) -> Vec<u8> {
        let mut records =
            vec![(CHECKSUM, Vec::new()), (METADATA, Ids { member: 7, cluster: 8 }.encode_to_vec())];
        for &(index, data) in entries {
            let entry = Entry { kind: 0, term: 2, index, data: data.into() };
            records.push((ENTRY, entry.encode_to_vec()));
        }
        let mut file = Vec::new();
        let mut crc = 0;
        for (kind, data) in records {
            crc = crc32c::crc32c_append(crc, &data);
            let record = Record { kind, crc, data: data.into() }.encode_to_vec();
            file.extend((record.len() as u64).to_le_bytes());
            file.extend(record);
            file.resize(file.len().next_multiple_of(8), 0);
        }
        file.extend([0; 32]);
        file
    }

    fn summarize(file: &[u8], index: u64) -> io::Result<Summary> {
        let mut scan = Scan { index, crc: None, summary: Summary::default() };
        scan.read(file, file.len() as u64)?;
        scan.finish()
    }

    #[test]
    fn a_later_entry_replaces_those_from_its_index_on() {
        let file = log(&[(1, PUT), (2, PUT), (3, PUT), (4, PUT), (3, b"")]);
        let tails = [1, 2, 3].map(|index| summarize(&file, index).unwrap().tail);
        assert_eq!(tails, [vec![Effect::Write, Effect::Nothing], vec![Effect::Nothing], vec![]]);
    }

    #[test]
    fn entries_that_the_log_no_longer_has_are_a_gap() {
        let file = log(&[(5, b"")]);
        assert_eq!([3, 4].map(|index| summarize(&file, index).unwrap().has_gap), [true, false]);
    }

    #[test]
    fn only_known_requests_are_harmless() {
        for (request, expected) in [
            (&b"\xa2\x06\x00\xa2\x3f\x00"[..], Effect::Nothing), // a header and a login
            (b"\x52\x00", Effect::Nothing),                      // list the alarms
            (b"\x52\x02\x08\x01", Effect::Write),                // raise an alarm
            (b"\x08\x01\x12\x04QGET\x1a\x00\x22\x00\x28\x00", Effect::Nothing), // a bare v2 read
            (b"\x12\x06\x12\x04QGET", Effect::Nothing),
            (b"\x12\x03PUT\x1a\x17/0/members/a/attributes", Effect::Nothing),
            (b"\x12\x03PUT\x1a\x17/1/members/a/attributes", Effect::Write),
            (b"\x12\x08\x12\x06DELETE", Effect::Write),
            (b"\x4a\x00", Effect::EndsLease),
            (b"\x42\x00", Effect::Write), // grant a lease
            (b"\x62\x00", Effect::Write), // an unknown field
            (b"\x1a\x05", Effect::Write), // truncated
        ] {
            assert_eq!(
                summarize(&log(&[(1, request)]), 0).unwrap().tail,
                [expected],
                "{request:?}"
            );
        }
    }

    #[test]
    fn no_corrupt_byte_hides_a_write() {
        let intact = log(&[(1, PUT), (2, PUT)]);
        for at in 0..intact.len() {
            for byte in 0..=u8::MAX {
                let mut file = intact.clone();
                file[at] = byte;
                if let Ok(summary) = summarize(&file, 1) {
                    assert_eq!(summary.tail, [Effect::Write], "{byte} at {at}");
                }
            }
        }
    }
}
