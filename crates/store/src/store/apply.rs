//! The apply path: groups commands into frames, and applies backpressure while flushes lag behind.

use std::sync::{Arc, atomic::Ordering};

use parking_lot::RwLockWriteGuard;

#[cfg(doc)]
use super::StoreOptions;
use super::{BACKPRESSURE_INTERVAL, Outcome, ReadBounds, Shared, Store, StoreCommand};
use crate::{
    api::{compressed::Values, request::Request, response::Response},
    error::{Fatal, StoreError},
    mvcc::{deferred::Unread, state::State},
    watch::Publisher,
};

/// A batch is split after the command that brings its frame to this size.
const FRAME_BYTES: usize = 8 << 20;

impl Store {
    /// Applies a batch of `(index, term, request)` tuples in log order. `upto` is the index and
    /// term of the last request, or of a later entry that contains no command.
    ///
    /// Blocks on disk I/O if more than [`StoreOptions::pending_bytes_max`] bytes are unflushed.
    /// Each command is atomic, but a large batch may become visible and durable in several parts.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if the disk has failed. A rejected request produces a [`StoreError`] in
    /// the returned vector instead.
    ///
    /// # Panics
    ///
    /// Panics if a command was already applied, because applying it again would corrupt the data.
    pub fn apply(
        &self,
        batch: &[(u64, u64, Request)],
        upto: (u64, u64),
    ) -> Result<Vec<Result<Response, StoreError>>, Fatal> {
        let outcomes = self.apply_each(batch, upto, |state, _, request| {
            state.apply(request).map(Outcome::Response)
        })?;
        let read = |outcome| match outcome {
            Ok(Outcome::Response(response)) => Ok(Ok(response)),
            Ok(Outcome::Unread(unread)) => {
                unread.read(ReadBounds::NONE).map(Ok).map_err(StoreError::only_fatal)
            }
            Ok(Outcome::Lease(_) | Outcome::Metadata { .. }) => {
                unreachable!("a request changes neither leases nor metadata")
            }
            Err(rejection) => Ok(Err(rejection)),
        };
        outcomes.into_iter().map(read).collect()
    }

    /// Like [`apply`](Self::apply), but accepts any [`StoreCommand`].
    ///
    /// # Errors
    ///
    /// Same as [`apply`](Self::apply).
    ///
    /// # Panics
    ///
    /// Same as [`apply`](Self::apply).
    pub fn apply_commands(
        &self,
        batch: &[(u64, u64, StoreCommand)],
        upto: (u64, u64),
    ) -> Result<Vec<Result<Outcome, StoreError>>, Fatal> {
        self.apply_limited(batch, upto, |_| None)
    }

    /// Like [`apply_commands`](Self::apply_commands), but limits the memory that a deletion takes.
    ///
    /// `deletion_bytes_max` returns the limit for the command at a log index, which must be the same
    /// on every replica. If the [tombstones](Self::deletion_bytes) of a range deletion or a revocation
    /// exceed it, the command fails with [`StoreError::DeletionTooLarge`]. An expiry deletes as many
    /// keys as fit, but at least one, and keeps a lease until its last key is deleted.
    ///
    /// # Errors
    ///
    /// Same as [`apply`](Self::apply).
    ///
    /// # Panics
    ///
    /// Same as [`apply`](Self::apply).
    pub fn apply_limited(
        &self,
        batch: &[(u64, u64, StoreCommand)],
        upto: (u64, u64),
        deletion_bytes_max: impl Fn(u64) -> Option<u64>,
    ) -> Result<Vec<Result<Outcome, StoreError>>, Fatal> {
        self.apply_each(batch, upto, |state, index, command| {
            state.limits.deletion_bytes = deletion_bytes_max(index).unwrap_or(u64::MAX);
            let outcome = state.apply_command(index, command);
            state.limits.deletion_bytes = u64::MAX;
            outcome
        })
    }

    /// Returns `true` if the command can be applied within microseconds: the store is not locked,
    /// there is no backpressure, and no disk read is needed. This is true for most single-key
    /// writes.
    #[doc(alias = "non_blocking", alias = "fast_path")]
    #[must_use]
    pub fn is_brief(&self, command: &StoreCommand) -> bool {
        let Some(request) = command.request() else { return false };
        let Some(shared) = self.live.try_read().map(|live| Arc::clone(&live.shared)) else {
            return false;
        };
        let has_capacity = |state: &State| state.tail.bytes() <= shared.options.pending_bytes_max;
        let state = shared.state.try_write();
        state.is_some_and(|state| has_capacity(&state) && state.is_brief(request))
    }

    fn apply_each<C>(
        &self,
        batch: &[(u64, u64, C)],
        upto: (u64, u64),
        apply: impl Fn(&mut State, u64, &C) -> Result<Outcome, StoreError>,
    ) -> Result<Vec<Result<Outcome, StoreError>>, Fatal> {
        let shared = self.shared();
        // A frame is flushed as a whole, and only then can the log return the space of its entries.
        // A small disk has small segments, and reserves space for little more than one.
        let frame_bytes = (FRAME_BYTES.min(shared.options.pending_bytes_max) as u64)
            .min(shared.options.segment_bytes);
        let mut responses = Vec::with_capacity(batch.len());
        let mut state = shared.begin_frame()?;
        for (index, term, command) in batch {
            let stored_bytes = state.tail.frame_bytes() + state.tables.changed_bytes();
            // Compressed and previous values make the events much larger than the frame.
            if frame_bytes < stored_bytes || state.watch_events.is_full(frame_bytes) {
                self.publish_frame(&shared, state);
                state = shared.begin_frame()?;
            }
            state.assert_next(*index);
            responses.push(match apply(&mut state, *index, command) {
                Err(StoreError::Fatal(fatal)) => return Err(shared.fail(fatal)),
                Ok(Outcome::Response(response)) if !state.deferred_reads.is_empty() => {
                    let parts = std::mem::take(&mut state.deferred_reads);
                    Ok(Outcome::Unread(Unread::new(response, parts, &shared)))
                }
                outcome => outcome,
            });
            // Advance after the command, so that the position never covers a partly applied
            // command.
            state.set_applied(*index, *term);
        }
        state.assert_upto(upto.0);
        state.set_applied(upto.0, upto.1);
        self.publish_frame(&shared, state);
        Ok(responses)
    }

    /// Ends the open frame, unlocks the state, and notifies watchers and the writer thread.
    fn publish_frame(&self, shared: &Arc<Shared>, mut state: RwLockWriteGuard<'_, State>) {
        state.end_frame();
        state.index.evict();
        let bytes = state.tail.bytes();
        let revision = state.position.revision;
        let watch_events = state.watch_events.take(shared);
        shared.stats.update(&state);
        let publisher = Publisher::of(&self.watchers);
        // Otherwise the next batch could take the lock again before any waiting reader has run.
        RwLockWriteGuard::unlock_fair(state);
        publisher.publish(revision, watch_events);
        shared.wake_writer(bytes);
    }
}

impl Shared {
    /// Applies backpressure, then locks the state and opens a frame.
    fn begin_frame(&self) -> Result<RwLockWriteGuard<'_, State>, Fatal> {
        self.wait_for_capacity()?;
        let mut state = self.write_state()?;
        state.roll_unless_fits(0);
        state.tail.begin();
        Ok(state)
    }

    /// Waits until the unflushed bytes are within the limit.
    fn wait_for_capacity(&self) -> Result<(), Fatal> {
        let max = self.options.pending_bytes_max;
        self.check()?;
        if self.state.read().tail.bytes() <= max {
            return Ok(());
        }
        if !self.options.background {
            return self.flush();
        }
        // Compaction locks `signal` while it holds the state lock, so never lock them in the
        // opposite order.
        while self.has_backpressure.load(Ordering::Acquire) && max < self.state.read().tail.bytes()
        {
            self.check()?;
            let _timed_out =
                self.flush_done.wait_for(&mut self.signal.lock(), BACKPRESSURE_INTERVAL);
        }
        self.check()
    }
}

impl State {
    fn apply_command(&mut self, index: u64, command: &StoreCommand) -> Result<Outcome, StoreError> {
        match command {
            StoreCommand::Request(request) => self.apply(request).map(Outcome::Response),
            StoreCommand::Bounded(request) => self
                .apply_within(request, self.limits.copied_bytes, Values::Plain)
                .map(Outcome::Response),
            StoreCommand::Compressed(request) => self
                .apply_within(&request.0, self.limits.copied_bytes, Values::Tagged)
                .map(Outcome::Response),
            StoreCommand::Lease(command) => self.apply_lease(index, command).map(Outcome::Lease),
            StoreCommand::Metadata(command) => {
                self.apply_metadata(command).map(|revision| Outcome::Metadata { revision })
            }
            StoreCommand::Import(command) => {
                self.apply_import(command).map(|revision| Outcome::Metadata { revision })
            }
        }
    }

    fn assert_next(&self, index: u64) {
        let last = self.position.applied_index;
        assert!(last < index, "command {index} is not after applied index {last}");
    }

    fn assert_upto(&self, index: u64) {
        let last = self.position.applied_index;
        assert!(last <= index, "batch ending at {index} contains command {last}");
    }

    /// Seals the open frame, and counts its records as live.
    pub(crate) fn end_frame(&mut self) {
        let (segment, header) = self.tail.segment();
        let trailer = self.tables.take_entries(self.tail.begins_segment());
        let records = self.tail.end(&self.position, self.durable_frame, &trailer);
        if 0 < records {
            self.segments.grow(segment, header, records as u64);
        }
    }

    fn set_applied(&mut self, index: u64, term: u64) {
        self.position.applied_index = index;
        self.position.applied_term = term;
    }
}
