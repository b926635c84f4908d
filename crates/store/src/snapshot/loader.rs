//! Fills a new store from a backup, while its threads index and write the earlier keys.

use std::io;

use crate::{
    error::Fatal,
    leases::Lease,
    snapshot::{
        frame_writer::{Frame, FrameWriter},
        restore::{REVISION_MAX, RestoreError, check_event},
    },
    storage::{
        compression,
        history::StoredEvent,
        record::{Event, Revision},
    },
    store::Store,
};

/// The log index and term of a state that is built from a backup.
const BEGIN: (u64, u64) = (1, 1);

/// The buffered keys and values are stored once they reach this size.
const BUFFER_BYTES: usize = 256 << 10;

/// The limit for one record, and for the leases. It keeps every segment below 4 GiB.
const ITEM_BYTES_MAX: u64 = 1 << 30;

pub(super) fn check_size(what: &str, bytes: u64) -> io::Result<()> {
    if bytes <= ITEM_BYTES_MAX {
        return Ok(());
    }
    let message = format!("cannot build a snapshot: {what} of {bytes} bytes exceeds 1 GiB");
    Err(io::Error::new(io::ErrorKind::InvalidInput, message))
}

/// Loads external data, such as a backup, into a new store.
///
/// Loading is not atomic. Discard the store's directory unless [`finish`](Self::finish) succeeds.
#[derive(Debug)]
pub struct StoreLoader {
    /// Dropped before the store.
    writer: FrameWriter,
    store: Store,
    revision: i64,
    compact_revision: i64,
    /// The log index and term of the finished state.
    applied: (u64, u64),
    compresses: bool,
    last: Revision,
    next: Frame,
}

impl StoreLoader {
    /// Starts a state at `revision`, with all earlier history compacted. `leases` yields `(id, ttl)`
    /// pairs.
    ///
    /// # Errors
    ///
    /// Fails if the revision is out of range, or the leases exceed 1 GiB.
    ///
    /// # Panics
    ///
    /// Panics if the store has applied a command.
    pub fn new(
        store: Store,
        revision: i64,
        leases: impl IntoIterator<Item = (i64, i64)>,
    ) -> Result<Self, RestoreError> {
        assert_eq!(store.applied(), (0, 0), "the store must be new");
        if !(1..=REVISION_MAX).contains(&revision) {
            return Err(RestoreError::Damaged("revision is out of range"));
        }
        let shared = store.shared();
        let mut state = shared.write_state()?;
        for (id, ttl) in leases {
            state.tables.set_lease(id, Some(Lease { id, ttl, renewed_at: BEGIN.0 }));
        }
        check_size("the lease table", state.tables.listing_bytes()).map_err(RestoreError::Read)?;
        Ok(Self {
            writer: FrameWriter::new(&shared),
            store,
            revision,
            compact_revision: revision,
            applied: BEGIN,
            compresses: false,
            last: Revision::default(),
            next: Frame::default(),
        })
    }

    /// Compresses large values. Replicas must store the same bytes, so their
    /// [digests](Loaded::digest) must be equal.
    #[must_use]
    pub fn with_compression(self, compresses: bool) -> Self {
        Self { compresses, ..self }
    }

    /// Raises the term of [`Loaded::applied`], for a cluster that continues the terms of another.
    #[must_use]
    pub fn with_term(self, term: u64) -> Self {
        Self { applied: (BEGIN.0, term.max(BEGIN.1)), ..self }
    }

    /// Keeps the history from `compact_revision` on, or all of it for -1. [`put`](Self::put) must then
    /// receive every event that a compaction at that revision retains, and may receive older ones.
    #[must_use]
    pub fn with_history(self, compact_revision: i64) -> Self {
        Self { compact_revision: compact_revision.clamp(-1, self.revision), ..self }
    }

    /// Returns the [`Store::memory_bytes`] of the loaded events, plus what it takes to store the most
    /// recent ones. Those can be many, because a revision is stored at once.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        self.writer.memory_bytes() + self.next.memory_bytes()
    }

    /// Adds an event, in order of revision and then of sub revision. Version 0 is a deletion.
    ///
    /// # Errors
    ///
    /// Fails if the event is invalid or out of order, or if the disk fails or is full.
    pub fn put(&mut self, event: StoredEvent<'_>, sub_revision: u32) -> Result<(), RestoreError> {
        let event = event.at(sub_revision);
        check_event(&event, self.last, self.revision)?;
        check_size("a key-value pair", event.encoded_len() as u64).map_err(RestoreError::Read)?;
        // As in a store that has applied them, the events that a watch delivers together share a frame.
        let main = event.version.at.main;
        let is_boundary = self.last.main < main || main <= self.compact_revision;
        if is_boundary && BUFFER_BYTES <= self.next.data_bytes() {
            self.end_frame()?;
        }
        self.last = event.version.at;
        let compressed =
            self.compresses.then(|| compression::compress(event.key, event.value)).flatten();
        let value = compressed.as_deref().unwrap_or(event.value);
        self.next.push(&Event { value, is_compressed: compressed.is_some(), ..event });
        Ok(())
    }

    /// Makes the state durable and closes the store.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails or is full.
    pub fn finish(mut self) -> Result<Loaded, RestoreError> {
        self.end_frame()?;
        self.writer.wait()?;
        let shared = self.store.shared();
        let mut state = shared.write_state()?;
        (state.position.applied_index, state.position.applied_term) = self.applied;
        state.position.revision = self.revision;
        state.position.compact_revision = self.compact_revision;
        let digest = state.tail.changes();
        drop(state);
        self.store.finish()?;
        self.check_space()?;
        Ok(Loaded {
            applied: self.applied,
            digest,
            quota_usage_bytes: self.store.quota_usage_bytes(),
        })
    }

    fn end_frame(&mut self) -> Result<(), Fatal> {
        self.writer.write(self.store.shared(), &mut self.next)?;
        self.check_space()
    }

    fn check_space(&self) -> Result<(), Fatal> {
        if self.store.is_full() {
            return Err(Fatal::io("restore", io::Error::from(io::ErrorKind::StorageFull)));
        }
        Ok(())
    }
}

/// The result of a [`StoreLoader`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Loaded {
    /// The log index and term that the state corresponds to.
    pub applied: (u64, u64),
    /// A hash of the records as they are stored.
    pub digest: u64,
    /// See [`Store::quota_usage_bytes`].
    pub quota_usage_bytes: u64,
}
