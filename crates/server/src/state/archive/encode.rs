//! Encodes the contents of the store as archive records.

use kontiki_store::{Change, ChangeCursor, Store, StoreError, StoreSnapshot};

use super::ArchiveTracker;
use crate::{
    archive::format::{AuthRecord, LeaseRecord, Record, millis},
    environment::Env,
    state::auth::AuthTable,
};

/// Appends a change, unless a backup omits it.
pub(crate) fn append(change: Change<'_>, out: &mut Vec<u8>) {
    match change {
        Change::Event(event, _) if event.key.is_empty() => {
            let value = AuthTable::without_secret(event.key, event.value);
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

/// The records of the next segment.
pub(crate) struct Changes {
    pub(crate) records: Vec<u8>,
    /// The position after them.
    pub(crate) cursor: ChangeCursor,
    /// The time up to which changes are included.
    pub(crate) time: u64,
    /// Whether the cursor has skipped to the current state, because there is no history to continue.
    pub(crate) is_gap: bool,
    /// The state at the cursor, if that is the current one.
    pub(crate) state: Option<StoreSnapshot>,
}

impl Changes {
    /// Reads about `bytes_max` of the changes after `from`. Blocks.
    pub(crate) fn read(
        env: &Env,
        store: &Store,
        tracker: &ArchiveTracker,
        from: Option<ChangeCursor>,
        bytes_max: usize,
    ) -> Result<Self, StoreError> {
        let state = store.snapshot()?;
        let (now, (retained, samples)) = (millis(env.unix_time()), tracker.unarchived());
        let (mut records, mut time) = (Vec::new(), None);
        let mut cursor = from.unwrap_or_else(|| state.end());
        let mut result = Err(StoreError::Compacted);
        let earlier = retained.iter().filter(|it| it.applied() < state.applied());
        for history in earlier.chain([&state]).filter(|_| from.is_some()) {
            result = history.read_changes(
                &mut cursor,
                bytes_max.saturating_sub(records.len()),
                &mut |index, change| {
                    if is_omitted(change) {
                        return;
                    }
                    let applied_by = samples
                        .get(samples.partition_point(|it| it.0 < index))
                        .map_or(now, |it| it.1.min(now));
                    if time.replace(applied_by) != Some(applied_by) {
                        Record::Time(applied_by).append_to(&mut records);
                    }
                    append(change, &mut records);
                },
            );
            if matches!(result, Ok(false) | Err(StoreError::Fatal(_))) {
                break;
            }
        }
        match result {
            Ok(true) => Ok(Self { records, cursor, time: now, is_gap: false, state: Some(state) }),
            Err(StoreError::Compacted) if records.is_empty() => Ok(Self {
                records,
                cursor: state.end(),
                time: now,
                is_gap: true,
                state: Some(state),
            }),
            // More changes with the time of the last one may follow.
            Ok(false) | Err(StoreError::Compacted) => Ok(Self {
                records,
                cursor,
                time: time.map_or(0, |it| it.saturating_sub(1)),
                is_gap: false,
                state: None,
            }),
            Err(error) => Err(error),
        }
    }
}
