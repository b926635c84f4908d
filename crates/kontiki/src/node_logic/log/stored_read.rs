//! Reads old entries from the log for a lagging follower, off the event loop.

use std::{collections::BTreeMap, error::Error, ops::RangeInclusive};

use kontiki_log::LogError;
use kontiki_raft::{Body, Entry, Envelope, Index, NodeId, Session, Status, Unavailable};

use crate::{LogFailure, LogReader, with_causes};

/// A range of entries to read, and the message that will carry them.
#[derive(Debug)]
#[expect(clippy::exhaustive_structs, reason = "only this crate and the simulator use it")]
pub struct StoredRead {
    /// The message, without its entries.
    pub envelope: Envelope,
    /// The entries to read.
    pub range: RangeInclusive<Index>,
    /// The size limit, which the first entry may exceed.
    pub bytes_max: usize,
    /// The session to report if the read fails.
    pub session: Session,
}

/// The result of a [`StoredRead`]: the completed message, or the reason for the failure.
#[derive(Debug)]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every event")]
pub enum StoredEvent {
    /// The message, with its entries.
    Send(Envelope),
    /// The entries could not be read.
    Unavailable {
        /// The intended recipient.
        to: NodeId,
        /// The replication session from the request.
        session: Session,
        /// The cause of the failure.
        why: Unavailable,
    },
}

impl StoredRead {
    /// Reads the entries.
    pub fn run(mut self, log: &dyn LogReader) -> StoredEvent {
        match self.load(log) {
            Ok(()) => StoredEvent::Send(self.envelope),
            Err(error) => {
                let Self { envelope, range, session, .. } = self;
                let (to, why) = (envelope.to, unavailable(&*error));
                let error = with_causes(&*error);
                tracing::warn!(
                    %to,
                    ?range,
                    ?why,
                    error,
                    "cannot read log entries for a follower"
                );
                StoredEvent::Unavailable { to, session, why }
            }
        }
    }

    /// Reads the entries into the message.
    fn load(&mut self, log: &dyn LogReader) -> Result<(), LogFailure> {
        let entries = log.read(self.range.clone(), self.bytes_max)?;
        let Body::AppendEntries(append) = &mut self.envelope.message.body else {
            return Err("stored entries require an AppendEntries message".into());
        };
        // Never send entries with a gap (pitfall M14). The log may be a third-party implementation.
        let follow = (*self.range.start()).get()..;
        let is_next = |(entry, index): (&Entry, u64)| entry.id.index.0 == index;
        if entries.is_empty() || !entries.iter().zip(follow).all(is_next) {
            return Err("the log returned entries that do not match the requested range".into());
        }
        append.entries = entries;
        Ok(())
    }
}

/// Entries are unreadable after this many consecutive reads have reported corruption or an I/O error.
const DAMAGED_READS_MAX: u32 = 3;

/// The same for other errors, which is all that a custom log may report.
const FAILED_READS_MAX: u32 = 20;

/// Counts the consecutive failures to read the same entries, for each follower.
#[derive(Debug, Default)]
pub(crate) struct ReadFailures(BTreeMap<NodeId, (Index, u32)>);

impl ReadFailures {
    pub(crate) fn on_success(&mut self, follower: NodeId) {
        self.0.remove(&follower);
    }

    /// Records a failed read. Returns whether retrying is pointless, and then starts counting again.
    pub(crate) fn on_failure(
        &mut self,
        status: &Status<'_>,
        follower: NodeId,
        why: Unavailable,
    ) -> bool {
        self.0.retain(|&id, _| status.progress.iter().any(|it| it.id == id));
        let progress = status.progress.iter().find(|it| it.id == follower);
        // A read of purged entries is expected to fail.
        let first = progress.map(|it| it.next_index).filter(|&it| status.log_start.index < it);
        let Some(first) = first else { return false };
        let earlier = self.0.remove(&follower).filter(|(index, _)| *index == first);
        let count = earlier.map_or(0, |(_, count)| count) + 1;
        let limit = match why {
            Unavailable::Damaged => DAMAGED_READS_MAX,
            Unavailable::Retry => FAILED_READS_MAX,
        };
        if count < limit {
            self.0.insert(follower, (first, count));
        }
        limit <= count
    }
}

/// Classifies a read error by whether a retry may succeed.
fn unavailable(error: &(dyn Error + Send + Sync + 'static)) -> Unavailable {
    match error.downcast_ref() {
        Some(LogError::Damaged { .. } | LogError::Io { .. }) => Unavailable::Damaged,
        _ => Unavailable::Retry,
    }
}
