//! A log in memory, which is also the reference implementation of the storage traits.

use std::{
    collections::VecDeque,
    ops::RangeInclusive,
    sync::{Arc, Mutex, PoisonError},
};

use kontiki_disk::{Disk, MemoryDisk};
use kontiki_log::{Identity, IdentityRequest};
use kontiki_raft::{Entry, EntryId, HardState, Index, Payload, SnapshotMeta, WriteBatch};

use crate::{LogFailure, LogReader, LogStore, LogWriter, OpenedLog, storage::RecoveredBuilder};

/// A log that keeps its entries, votes and snapshots in memory, for tests and disposable state.
///
/// Clones share the same log, so a node can restart with a clone. A node whose process has exited
/// has lost its votes. Its peers reject it, and it must be replaced.
#[derive(Clone, Debug)]
pub struct MemoryLog {
    /// `None` until the log is first opened.
    contents: Arc<Mutex<Option<Contents>>>,
    snapshots: MemoryDisk,
}

#[derive(Debug)]
struct Contents {
    identity: Identity,
    hard_state: HardState,
    /// The last purged entry, and the membership that was in effect there.
    start: SnapshotMeta,
    entries: VecDeque<Entry>,
}

impl MemoryLog {
    /// Creates an empty log.
    #[must_use]
    pub fn new() -> Self {
        Self { contents: Arc::default(), snapshots: MemoryDisk::volatile() }
    }

    fn with<T>(
        &self,
        access: impl FnOnce(&mut Contents) -> Result<T, LogFailure>,
    ) -> Result<T, LogFailure> {
        let mut contents = self.contents.lock().unwrap_or_else(PoisonError::into_inner);
        access(contents.as_mut().ok_or("the log has not been opened")?)
    }
}

impl Default for MemoryLog {
    fn default() -> Self {
        Self::new()
    }
}

impl Contents {
    /// The position of `index` in `entries`. It may be one past the end.
    fn position(&self, index: Index) -> Result<usize, LogFailure> {
        let position = index.get().checked_sub(self.start.last.index.next().get());
        let position = position.and_then(|position| usize::try_from(position).ok());
        let position = position.filter(|position| *position <= self.entries.len());
        Ok(position.ok_or_else(|| format!("entry {index} is not in the log"))?)
    }
}

impl LogStore for MemoryLog {
    fn open(self: Box<Self>, request: &IdentityRequest) -> Result<OpenedLog, LogFailure> {
        let mut guard = self.contents.lock().unwrap_or_else(PoisonError::into_inner);
        let is_new = guard.is_none();
        let contents = guard.get_or_insert_with(|| Contents {
            identity: Identity::from(request),
            hard_state: HardState::default(),
            start: SnapshotMeta { last: EntryId::ZERO, membership: request.genesis.clone().into() },
            entries: VecDeque::new(),
        });
        let identity = contents.identity.clone();
        if (identity.cluster, identity.node) != (request.cluster, request.node) {
            return Err(format!(
                "the log belongs to another node or cluster ({}); use the ID, initial members, \
                 cluster token and session limits of its first start",
                identity.node
            )
            .into());
        }
        let mut builder = RecoveredBuilder::after(contents.start.clone());
        contents.entries.iter().try_for_each(|entry| builder.push(entry))?;
        let recovered = builder.finish(contents.hard_state, is_new);
        drop(guard);
        let reader = Arc::new(Self::clone(&self));
        Ok(OpenedLog { identity, recovered, writer: self, reader, upkeep: None })
    }

    fn identity(&self) -> Result<Option<Identity>, LogFailure> {
        Ok(self.with(|contents| Ok(contents.identity.clone())).ok())
    }

    fn snapshot_disk(&self) -> Option<Arc<dyn Disk>> {
        Some(Arc::new(self.snapshots.clone()))
    }
}

impl LogWriter for MemoryLog {
    fn is_nonblocking(&self) -> bool {
        true
    }

    fn write(&mut self, batches: &[WriteBatch]) -> Result<(), LogFailure> {
        self.with(|contents| {
            for batch in batches {
                if let Some(snapshot) = &batch.reset_to {
                    contents.start = snapshot.clone();
                    contents.entries.clear();
                }
                if let Some(first) = batch.entries.first() {
                    contents.entries.truncate(contents.position(first.id.index)?);
                    contents.entries.extend(batch.entries.iter().cloned());
                }
                contents.hard_state = batch.hard_state.unwrap_or(contents.hard_state);
            }
            Ok(())
        })
    }

    fn sync(&mut self) -> Result<(), LogFailure> {
        Ok(())
    }

    fn purge(&mut self, upto: EntryId) -> Result<EntryId, LogFailure> {
        self.with(|Contents { start, entries, .. }| {
            while let Some(entry) = entries.pop_front_if(|entry| entry.id.index <= upto.index) {
                start.last = entry.id;
                if let Payload::Membership(membership) = entry.payload {
                    start.membership = membership;
                }
            }
            Ok(start.last)
        })
    }
}

impl LogReader for MemoryLog {
    fn read(
        &self,
        range: RangeInclusive<Index>,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, LogFailure> {
        self.with(|contents| {
            let (mut found, mut bytes) = (Vec::new(), 0);
            for entry in contents.entries.range(contents.position(*range.start())?..) {
                bytes += entry.byte_len();
                if !range.contains(&entry.id.index) || (bytes_max < bytes && !found.is_empty()) {
                    break;
                }
                found.push(entry.clone());
            }
            if found.is_empty() {
                return Err(format!("entry {} is not in the log", range.start()).into());
            }
            Ok(found)
        })
    }
}
