//! Charges entries to the disk's free space when the engine accepts them, before they are written.

use crate::node_logic::{LogJob, lifecycle::space};

/// Both fields count from the start of the host, so they agree whatever is in flight.
pub(in crate::multi) struct Admission {
    /// The size of all entries that were passed to the log.
    accepted_bytes: u64,
    limit: u64,
}

impl Default for Admission {
    fn default() -> Self {
        Self { accepted_bytes: 0, limit: u64::MAX }
    }
}

impl Admission {
    pub(in crate::multi) fn charge(&mut self, jobs: &[LogJob]) {
        for job in jobs {
            let LogJob::Write(write) = job else { continue };
            let sizes = write.batch.entries.iter().map(|entry| entry.byte_len() as u64);
            self.accepted_bytes += sizes.sum::<u64>();
        }
    }

    pub(in crate::multi) fn set_limit(&mut self, limit: u64) {
        self.limit = limit;
    }

    /// The limit on each group's uncommitted entries.
    pub(in crate::multi) fn write_window(&self) -> Option<usize> {
        space::write_window(self.limit.saturating_sub(self.accepted_bytes))
    }

    /// Whether the accepted entries will reach the disk's reserve.
    pub(in crate::multi) fn is_exhausted(&self) -> bool {
        self.limit < self.accepted_bytes
    }
}
