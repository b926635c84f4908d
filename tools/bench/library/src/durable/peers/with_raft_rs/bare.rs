//! Stores raft-rs's entries in the minimal log.

use protobuf::Message as _;
use raft::eraftpb::{Entry, HardState};

use crate::{Outcome, peers::disk::Log};

impl super::Log for Log {
    fn append(
        &self,
        entries: Vec<Entry>,
        state: Option<HardState>,
        on_durable: impl FnOnce() + Send + 'static,
    ) -> Outcome {
        let mut record = Vec::new();
        for entry in &entries {
            entry.write_length_delimited_to_vec(&mut record)?;
        }
        if let Some(state) = state {
            state.write_length_delimited_to_vec(&mut record)?;
        }
        Log::append(self, record, on_durable);
        Ok(())
    }

    /// The ring overwrites old entries.
    fn purge(&self, _: u64) -> Outcome {
        Ok(())
    }
}
