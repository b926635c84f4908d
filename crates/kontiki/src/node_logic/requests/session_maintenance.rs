//! Paces the session entries that a leader proposes on behalf of the session table.

use kontiki_raft::Bytes;

/// At most one batch is in flight, because the next one depends on its result.
#[derive(Debug, Default)]
pub(crate) struct SessionMaintenance {
    due: Vec<Bytes>,
    in_flight: usize,
}

impl SessionMaintenance {
    /// Replaces the entries that are due, as of the last applied entry.
    pub(crate) fn set(&mut self, due: Vec<Bytes>) {
        self.due = due;
    }

    /// Returns the entries to propose now. If they fail, the next applied entry makes them due
    /// again.
    pub(crate) fn take(&mut self) -> Vec<Bytes> {
        if 0 < self.in_flight {
            return Vec::new();
        }
        self.in_flight = self.due.len();
        std::mem::take(&mut self.due)
    }

    /// One of the entries was applied or has failed.
    pub(crate) fn on_completed(&mut self) {
        self.in_flight -= 1;
    }
}
