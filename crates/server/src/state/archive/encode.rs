//! Encodes the contents of the store as archive records.

use kontiki_store::{Change, ChangeCursor, Store, StoreError, StoreSnapshot};

use super::{
    ArchiveTracker,
    clock::{ClusterClock, Reading},
    dates::{At, Dates, Marks},
};
use crate::{
    archive::{
        format::{AuthRecord, LeaseRecord, Record},
        label::Label,
    },
    state::auth::{AuthTable, legacy},
};

/// Appends a change, unless a backup omits it.
pub(crate) fn append(change: Change<'_>, out: &mut Vec<u8>) {
    match change {
        Change::Event(event, _) if legacy::is_key(event.key) => {
            let value = legacy::without_secret(event.value);
            let mut event = event;
            event.value = &value;
            Record::append_event(&event, out);
        }
        Change::Event(event, _) => Record::append_event(&event, out),
        Change::Lease(id, ttl) => Record::Lease(LeaseRecord { id, ttl }).append_to(out),
        Change::Metadata(..) if is_omitted(change) => {}
        Change::Metadata(key, value) => {
            let value = value.map(|value| AuthTable::without_secret(key, value));
            Record::Auth(AuthRecord { key: key.to_vec(), value }).append_to(out);
        }
        Change::Stale => Record::Stale(()).append_to(out),
        Change::Reset => Record::Reset(()).append_to(out),
    }
}

fn is_omitted(change: Change<'_>) -> bool {
    matches!(change, Change::Metadata(key, _) if !AuthTable::is_record(key))
}

/// Writes changes, each after a record of its time.
struct Writer<'a> {
    dates: &'a Dates,
    records: Vec<u8>,
    /// The changes to leases and users since the last event.
    waiting: Vec<(Label, Vec<u8>)>,
    /// The last event's revision.
    revision: i64,
    /// The last time record.
    label: Option<Label>,
    /// The time that the next one must not precede.
    latest: u64,
    is_irregular: bool,
}

impl Writer<'_> {
    fn add(&mut self, index: u64, change: Change<'_>) {
        match change {
            _ if is_omitted(change) => return,
            Change::Event(event, _)
                if event.mod_revision == self.revision && self.waiting.is_empty() => {}
            Change::Event(event, _) => {
                let label = self.dates.label(At::Revision(event.mod_revision));
                self.revision = event.mod_revision;
                self.write_waiting(Some(label));
                self.write_label(label);
            }
            // It applies from the previous change on.
            Change::Stale => self.write_waiting(None),
            _ => {
                let mut record = Vec::new();
                append(change, &mut record);
                return self.waiting.push((self.dates.label(At::Index(index)), record));
            }
        }
        append(change, &mut self.records);
    }

    /// A rewritten frame has only the index of its end, but its leases precede the `next` event.
    fn write_waiting(&mut self, next: Option<Label>) {
        for (label, record) in std::mem::take(&mut self.waiting) {
            self.write_label(next.filter(|it| it.time <= label.time).unwrap_or(label));
            self.records.extend_from_slice(&record);
        }
    }

    fn write_label(&mut self, label: Label) {
        if self.label.replace(label) != Some(label) {
            self.note(label);
            label.append_to(&mut self.records);
        }
    }

    fn note(&mut self, label: Label) {
        self.is_irregular |= label.is_disputed() || label.goes_back_from(self.latest);
        self.latest = self.latest.max(label.time);
    }
}

/// The records of the next segment.
pub(crate) struct Changes {
    pub(crate) records: Vec<u8>,
    /// The position after them.
    pub(crate) cursor: ChangeCursor,
    /// The time up to which changes are included.
    pub(crate) label: Label,
    /// Whether a time is disputed or goes back.
    pub(crate) is_irregular: bool,
    /// Whether the cursor has skipped to the current state, because there is no history to continue.
    pub(crate) is_gap: bool,
    /// The state at the cursor, if that is the current one.
    pub(crate) state: Option<StoreSnapshot>,
}

/// Where the next segment starts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Start {
    /// `None` for a new timeline.
    pub(crate) cursor: Option<ChangeCursor>,
    /// The time of the previous segment.
    pub(crate) label: Label,
}

impl Changes {
    /// Reads about `bytes_max` of the changes after `start`. Blocks.
    pub(crate) fn read(
        store: &Store,
        tracker: &ArchiveTracker,
        clock: &ClusterClock,
        start: Start,
        bytes_max: usize,
    ) -> Result<Self, StoreError> {
        // Each of these is read before or after the state, so that it stays valid for that.
        let (index, term) = store.applied();
        let not_before = tracker.backlog().samples.next_not_before((term, index));
        let state = store.snapshot()?;
        let now = clock.label(Reading::of(&tracker.env), not_before);
        let mut cursor = start.cursor.unwrap_or_else(|| state.end());
        let samples = tracker.backlog().samples.spans(cursor.tables.0, clock);
        let marks = Marks::load(store).after(cursor.tables.0);
        let dates = Dates::new(samples, marks, start.label.not_before(), now);

        let mut writer = Writer {
            dates: &dates,
            records: Vec::new(),
            waiting: Vec::new(),
            revision: 0,
            label: None,
            latest: start.label.time,
            is_irregular: false,
        };
        let mut result = Err(StoreError::Compacted);
        let retained = tracker.retained();
        let earlier = retained.iter().filter(|it| it.applied() < state.applied());
        for history in earlier.chain([&state]).filter(|_| start.cursor.is_some()) {
            let bytes_left = bytes_max.saturating_sub(writer.records.len());
            result =
                history.read_changes(&mut cursor, bytes_left, &mut |at, it| writer.add(at, it));
            writer.write_waiting(None);
            if matches!(result, Ok(false) | Err(StoreError::Fatal(_))) {
                break;
            }
        }
        let is_gap = matches!(result, Err(StoreError::Compacted)) && writer.records.is_empty();
        let (label, state) = match result {
            _ if is_gap => {
                cursor = state.end();
                (now, Some(state))
            }
            Ok(true) => (now, Some(state)),
            // More changes with the time of the last one may follow.
            Ok(false) | Err(StoreError::Compacted) => {
                let last = writer.label.map(|it| Label { time: it.time.saturating_sub(1), ..it });
                (last.unwrap_or(start.label), None)
            }
            Err(error) => return Err(error),
        };
        writer.note(label);
        let Writer { records, is_irregular, .. } = writer;
        Ok(Self { records, cursor, label, is_irregular, is_gap, state })
    }
}
