//! Resumes a member that is blocked for lack of memory.
//!
//! The member keeps asking its peers for the size of their data. An answer also proves that the
//! peer has applied the log up to the question, so this member no longer needs to keep that part.
//! Once the data fits, it takes a fresh snapshot, because replaying the log would repeat the peak.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use kontiki::{Index, ReadError};
use kontiki_store::Fatal;

use super::repair::{Search, search_other_members};
use crate::{
    state::{machine::command::announcement, service::Service},
    storage::repair::{NeedsFreshSnapshot, Repair, Source},
};

/// The data fits if it leaves this fraction of the capacity free.
const HEADROOM_DIVISOR: u64 = 10;

/// The time between requests for a snapshot. One that turns out not to fit is a wasted transfer.
const REQUEST_INTERVAL: Duration = Duration::from_secs(30);

/// The progress of one blocked period.
#[derive(Default)]
pub(super) struct Resumption {
    /// Answers to earlier questions may describe a state from before the member was blocked.
    first_question: Option<Index>,
    next_request: Duration,
    has_logged_wait: bool,
}

impl Resumption {
    /// Call it periodically, once the peers were told not to rely on this member. Returns the repair
    /// if the server must restart with an empty store.
    pub(super) async fn step(&mut self, service: &Service) -> Result<Option<Repair>, ReadError> {
        // The node reports a snapshot that it awaits as corruption when it starts.
        if service.registry.change_own_alarms(|alarms| alarms.corrupt = false) {
            service.signals.announce.notify_one();
        }
        if let Search::Missing(reason) = search_other_members(service).await? {
            if !std::mem::replace(&mut self.has_logged_wait, true) {
                tracing::error!(
                    reason,
                    "out of memory, and no other member is known to have the data; start the \
                     members that are down, or raise the memory limit",
                );
            }
            return Ok(None);
        }
        self.has_logged_wait = false;
        // This is also the entry that a requested snapshot needs in an idle cluster.
        let question = service.raft.propose(announcement(service, true).into());
        let timeout = 2 * service.settings.timing.election_timeout;
        let Some(Ok(asked)) = service.env.timeout(timeout, question).await else { return Ok(None) };
        let first_question = *self.first_question.get_or_insert(asked.at.index);
        let answer = service.registry.latest_data_size().filter(|it| first_question <= it.applied);
        let Some(answer) = answer else { return Ok(None) };
        service.raft.abandon_state(answer.applied)?;

        let capacity = service.memory.capacity_bytes();
        let fits = answer.bytes <= capacity - capacity / HEADROOM_DIVISOR;
        // The question was applied after any snapshot, which may have resumed the member.
        if !fits || service.env.now() < self.next_request || !service.readiness.is_out_of_memory() {
            return Ok(None);
        }
        if service.store.applied().0 != 0 {
            let source = Arc::new(NeedsFreshSnapshot { first: answer.applied });
            let damage = Fatal::Io { op: "update", source };
            return Ok(Some(Repair { damage, source: Source::Peer }));
        }
        tracing::info!(data_bytes = answer.bytes, "the data fits in memory; requesting a snapshot");
        self.next_request = service.env.now() + REQUEST_INTERVAL;
        service.signals.wanted_snapshot.store(answer.applied.get(), Ordering::Relaxed);
        service.raft.request_snapshot()?;
        Ok(None)
    }
}
