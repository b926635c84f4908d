//! Keeps applying within the memory limit.
//!
//! Writes continue while a quorum has space, so a member with a smaller limit can receive more than
//! it can hold. It cannot reject a committed command. It is *blocked* instead: it stops serving, and
//! skips entries and snapshots until a fresh snapshot fits. `tasks::resume` decides when one does.

use std::{io, sync::atomic::Ordering};

use kontiki::{EntryId, Index};
use kontiki_store::{LeaseCommand, Request, RestoreError, StoreCommand};

use super::KvMachine;
use crate::{memory::DataClaim, storage::repair::NeedsStoreSpace};

/// A committed command does not fit.
#[derive(Debug, thiserror::Error)]
#[error("the next command needs {bytes} bytes of memory, but only {bytes_max} are available")]
pub(super) struct OutOfMemory {
    bytes: u64,
    bytes_max: u64,
}

/// What has happened to a snapshot.
#[derive(PartialEq, Eq)]
pub(super) enum Install {
    Done,
    /// The member is blocked.
    Skipped,
}

impl KvMachine {
    /// Returns how much the store may grow, which is at least `bytes`.
    pub(in crate::state) fn make_room_for_growth(&self, bytes: u64) -> io::Result<u64> {
        self.make_room(bytes, || self.memory.write_bytes_max(&self.store))
    }

    /// Frees the memory for the frame of a deletion, unless enough is unused. The store must have
    /// applied all earlier commands.
    pub(in crate::state) fn make_room_for_deletion(
        &self,
        command: &StoreCommand,
        limit: u64,
    ) -> io::Result<Option<DataClaim>> {
        let bytes = self.store.deletion_bytes(command);
        // A transaction may take its smaller branch, and an expiry deletes up to its limit.
        let is_exact = matches!(command.request(), Some(Request::DeleteRange(_)))
            || matches!(command, StoreCommand::Lease(LeaseCommand::Revoke { .. }));
        let bytes = if is_exact && limit < bytes { 0 } else { bytes.min(limit) };
        if self.memory.has_unused(bytes) {
            return Ok(None);
        }
        self.make_room(bytes, || self.memory.frame_bytes_max(&self.store))?;
        Ok(Some(self.memory.claim(&self.env, &self.store, bytes)))
    }

    fn make_room(&self, bytes: u64, room: impl Fn() -> u64) -> io::Result<u64> {
        if room() < bytes {
            // The peers may have finished a compaction that is still pending here. Ending the
            // responses that delay it costs less than being blocked, which deletes the store.
            self.store.release_pins(self.store.compact_revision());
            self.store.flush().map_err(io::Error::other)?;
            while room() < bytes && self.store.compact_step().map_err(io::Error::other)? {}
        }
        let bytes_max = room();
        // Nothing could resume the only data voter, so it is better off trying.
        if bytes_max < bytes && self.registry.has_other_data_voter() {
            return Err(io::Error::other(OutOfMemory { bytes, bytes_max }));
        }
        Ok(bytes_max.max(bytes))
    }

    /// Stops serving and applying.
    pub(super) fn block(&self, cause: &dyn std::error::Error) {
        tracing::error!(
            %cause,
            memory_limit_bytes = self.memory.ledger().limits.limit_bytes,
            "out of memory: this member stops applying entries until the data fits; delete keys and \
             compact through another member, or raise the memory limit",
        );
        self.readiness.block();
        // Peers must learn at once that they cannot rely on this member.
        self.signals.store_fault.send_modify(|_| {});
        self.signals.announce.notify_one();
    }

    /// Starts out blocked with an empty store, which only a snapshot from `first` on can fill. The
    /// log may still have the entries that did not fit.
    pub(crate) fn await_snapshot(&self, first: Index) {
        self.readiness.block();
        self.signals.wanted_snapshot.store(first.get(), Ordering::Relaxed);
    }

    /// Replaces the store with a snapshot if the memory allows it.
    pub(super) fn install(&self, at: EntryId, from: &mut dyn io::Read) -> io::Result<Install> {
        let is_empty = self.store.applied().0 == 0;
        let wanted = self.signals.wanted_snapshot.load(Ordering::Relaxed);
        let is_wanted = (1..=at.index.get()).contains(&wanted);
        // The node may delete a snapshot that it has restored at its start, so that cannot be skipped.
        let is_started = self.signals.is_started.load(Ordering::Relaxed);
        if self.readiness.is_out_of_memory() && !is_wanted {
            let outdated = || io::Error::new(io::ErrorKind::QuotaExceeded, "waiting for memory");
            return if is_started { Ok(Install::Skipped) } else { Err(outdated()) };
        }
        if self.readiness.is_out_of_memory() && !is_empty {
            // The snapshot is durable, so the server can now restart without the outdated store.
            return Err(io::Error::other(NeedsStoreSpace::Blocked));
        }
        let (claim, bytes_max) = self.memory.claim_for_snapshot(&self.env, &self.store);
        let at = (at.index.get(), at.term.get());
        let restored =
            self.auth.install_snapshot(|| self.store.restore_within(at, from, bytes_max));
        drop(claim);
        let error = match restored {
            Ok(()) => return Ok(Install::Done),
            Err(error @ RestoreError::NeedsMemory { .. }) => error,
            Err(error) => return Err(error.into()),
        };
        if is_empty {
            self.signals.wanted_snapshot.store(0, Ordering::Relaxed);
            self.block(&error);
        }
        match (is_started, is_empty) {
            // The leader sends it again.
            (false, _) => Err(io::Error::new(io::ErrorKind::QuotaExceeded, error)),
            (true, true) => Ok(Install::Skipped),
            (true, false) => Err(io::Error::other(NeedsStoreSpace::Memory { bytes_max })),
        }
    }
}
