//! Reads the entries that a follower needs, and that are no longer in memory.

use super::{Node, NodeAction};

use kontiki_raft::{Input, NodeId, Session, Timestamp, Unavailable};

use crate::node_logic::{
    StoredEvent, StoredRead, lifecycle::retention::PurgeUrgency, log::stored_read::ReadFailures,
};

use crate::StateMachine;

/// The maximum number of concurrent reads of uncached entries. Each follower needs only a few.
/// Reads beyond the limit are retried later.
const STORED_READS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct StoredReads {
    in_flight: usize,
    /// The reads of this poll that exceed the limit.
    rejected: Vec<(NodeId, Session)>,
    failures: ReadFailures,
}

impl<S: StateMachine, W> Node<S, W> {
    pub(super) fn read_stored(&mut self, read: StoredRead) {
        if self.stored_reads.in_flight == STORED_READS_MAX {
            return self.stored_reads.rejected.push((read.envelope.to, read.session));
        }
        self.stored_reads.in_flight += 1;
        self.actions.push(NodeAction::ReadStored(read));
    }

    /// Makes the core retry the reads that exceeded the limit.
    pub(super) fn report_rejected_reads(&mut self, now: Timestamp) {
        for (to, session) in std::mem::take(&mut self.stored_reads.rejected) {
            self.handle(now, Input::EntriesUnavailable { to, session, why: Unavailable::Retry });
        }
    }

    /// Handles the result of a stored read.
    pub fn on_stored(&mut self, now: Timestamp, event: StoredEvent) {
        self.stored_reads.in_flight = self.stored_reads.in_flight.saturating_sub(1);
        match event {
            StoredEvent::Send(envelope) => {
                self.stored_reads.failures.on_success(envelope.to);
                // Another leader may have replaced the entries before they were read.
                if self.status().may_send_stored(&envelope.message) {
                    self.core_mut().note_stored_sent(&envelope);
                    self.actions.push(NodeAction::Send(envelope));
                }
            }
            StoredEvent::Unavailable { to, session, why } => {
                self.handle(now, Input::EntriesUnavailable { to, session, why });
                self.maybe_skip_unreadable(now, to, why);
            }
        }
    }

    /// Purges the log if a follower needs entries that stay unreadable, so that it gets a snapshot.
    fn maybe_skip_unreadable(&mut self, now: Timestamp, follower: NodeId, why: Unavailable) {
        let is_unreadable =
            self.stored_reads.failures.on_failure(&self.core.status(), follower, why);
        // Without snapshots, the purge would only destroy the entries that are still readable.
        if is_unreadable && self.settings.can_save {
            let upto = self.applying.applied_index();
            tracing::warn!(
                %follower, %upto,
                "old log entries are unreadable; purging the log and sending a snapshot instead",
            );
            self.compact(now, upto, PurgeUrgency::Overdue);
        }
    }
}
