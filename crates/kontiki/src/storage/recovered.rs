//! Derives the [`Recovered`] state of a custom log from its entries.

use std::sync::Arc;

use kontiki_raft::{Entry, HardState, Payload, Recovered, SnapshotMeta};

use crate::LogFailure;

/// Entry sizes are summed in groups of this size, which is the granularity of log retention.
const GROUP_BYTES: u64 = 64 << 10;

/// Builds the [`Recovered`] state in [`LogStore::open`](crate::LogStore::open).
#[derive(Clone, Debug)]
pub struct RecoveredBuilder(Recovered);

impl RecoveredBuilder {
    /// Starts after the last purged entry, with the membership that was in effect there. For a log
    /// that was never purged or reset, pass [`EntryId::ZERO`](crate::EntryId::ZERO) and
    /// [`Identity::genesis`](crate::Identity::genesis).
    #[must_use]
    pub fn after(SnapshotMeta { last, membership }: SnapshotMeta) -> Self {
        let memberships = vec![(last, membership)];
        Self(Recovered { log_start: last, last, memberships, ..Recovered::default() })
    }

    /// Adds the next stored entry.
    ///
    /// # Errors
    ///
    /// Fails if the entry is corrupt or does not follow the previous one.
    pub fn push(&mut self, entry: &Entry) -> Result<(), LogFailure> {
        let (id, Recovered { last, term_runs, memberships, log_sizes, .. }) =
            (entry.id, &mut self.0);
        if id.index != last.index.next() || id.term < last.term {
            return Err(format!("the log is corrupt: entry {id} follows entry {last}").into());
        }
        if !entry.is_intact() {
            return Err(format!("the log is corrupt: checksum mismatch in entry {id}").into());
        }
        if term_runs.last().is_none_or(|run| run.term != id.term) {
            term_runs.push(id);
        }
        if let Payload::Membership(membership) = &entry.payload {
            memberships.push((id, Arc::clone(membership)));
        }
        let bytes = u64::try_from(entry.byte_len())?;
        match log_sizes.last_mut() {
            Some((_, group)) if *group < GROUP_BYTES => *group += bytes,
            _ => log_sizes.push((id.index, bytes)),
        }
        *last = id;
        Ok(())
    }

    /// Completes the state. `is_new` must be `true` only if this call to `open` created the log.
    #[must_use]
    pub fn finish(self, hard_state: HardState, is_new: bool) -> Recovered {
        Recovered { hard_state, is_pristine: is_new, ..self.0 }
    }
}
