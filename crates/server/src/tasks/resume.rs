//! Resumes a member that is blocked for lack of memory.
//!
//! The member keeps asking its peers for the size of their data. An answer also proves that the
//! peer has applied the log up to the question, so this member no longer needs to keep that part.
//! Once the data fits, it takes a fresh snapshot, because replaying the log would repeat the peak.
//!
//! The outdated store stays until that snapshot is durable. If the disk cannot hold both, the store is
//! deleted first, by one member at a time.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use kontiki::{Index, ReadError};
use kontiki_store::Fatal;

use super::repair::{Search, search_other_members};
use crate::{
    state::service::Service,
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
    has_logged_turn: bool,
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
        let has_asked_for_turn = service.signals.wants_turn.load(Ordering::Relaxed);
        let question = service.announce(true);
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
            service.signals.wants_turn.store(false, Ordering::Relaxed);
            return Ok(None);
        }
        let needed = answer.disk_bytes.saturating_add(answer.disk_bytes / HEADROOM_DIVISOR);
        let lacks_space = service.reserve.free_bytes().is_some_and(|free| free < needed);
        if lacks_space && service.store.applied().0 != 0 {
            if !self.has_turn(service, has_asked_for_turn) {
                return Ok(None);
            }
            let source = Arc::new(NeedsFreshSnapshot { first: answer.applied });
            let damage = Fatal::Io { op: "update", source };
            return Ok(Some(Repair { damage, source: Source::Peer }));
        }
        service.signals.wants_turn.store(false, Ordering::Relaxed);
        tracing::info!(data_bytes = answer.bytes, "the data fits in memory; requesting a snapshot");
        self.next_request = service.env.now() + REQUEST_INTERVAL;
        service.signals.wanted_snapshot.store(answer.applied.get(), Ordering::Relaxed);
        service.raft.request_snapshot()?;
        Ok(None)
    }

    /// Whether this member may delete its store. `has_asked` says that its request for a turn has been
    /// applied. The log orders the requests, so of two members at least one sees the other's.
    fn has_turn(&mut self, service: &Service, has_asked: bool) -> bool {
        let me = service.registry.me().id;
        let reports = service.registry.memory_reports().into_iter();
        let others = reports.filter(|(member, report)| {
            report.is_replacing && member.id != me && !member.is_learner
        });
        let other = others.map(|(member, _)| member).min_by_key(|member| member.id);
        // Of two members that have asked, the one with the higher ID withdraws.
        let asks = other.as_ref().is_none_or(|other| has_asked && me < other.id);
        service.signals.wants_turn.store(asks, Ordering::Relaxed);
        let Some(other) = other else { return has_asked };
        if !std::mem::replace(&mut self.has_logged_turn, true) {
            tracing::warn!(
                member = service.registry.name_of(other.node),
                "the disk cannot hold a snapshot beside the outdated store; keeping the store until \
                 another member has replaced its own, or the disk has space",
            );
        }
        false
    }
}
