//! Compares the members' clocks, and replicates the times of the changes.

use std::{collections::BTreeMap, convert::Infallible, sync::atomic::Ordering, time::Duration};

use kontiki::Role;

use super::{TICK_INTERVAL, Uploader};
use crate::{
    archive::format::millis,
    state::archive::{
        Marks,
        clock::{ClockRecord, ClusterClock, Opinion, Poll, Reading},
    },
};

/// How long a poll waits for answers.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// The time between polls, which notice a clock that drifts away.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// The time between polls while the clocks disagree.
const DISPUTE_INTERVAL: Duration = Duration::from_secs(3);

/// How often a task that waits for a poll checks its progress.
const WAIT_INTERVAL: Duration = Duration::from_millis(20);

/// The shortest time between two marks. It is the resolution that survives a restart.
const MARK_INTERVAL: Duration = Duration::from_millis(500);

impl Uploader {
    /// Notes each term that this member leads, until the node stops. Changes that were uploaded or
    /// marked before that would have no lower bound, so this cannot wait for a tick.
    pub(super) async fn observe_elections(&self) {
        let mut soft_state = self.service.watch_soft_state();
        soft_state.mark_changed();
        while soft_state.changed().await.is_ok() {
            let state = *soft_state.borrow_and_update();
            if state.role == Role::Leader {
                self.tracker.on_election(state.term.get());
            }
        }
    }

    /// Notes how far the log reaches, which gives later entries a lower bound for their time.
    pub(super) async fn observe_log(&self) -> Infallible {
        let service = &self.service;
        loop {
            let (now, state) = (service.env.now(), service.soft_state());
            if state.role != Role::Leader {
                self.tracker.on_log_end(state.term.get(), None, now);
            } else if let Ok(status) = service.raft.status().await
                && status.soft_state == state
            {
                self.tracker.on_log_end(state.term.get(), Some(status.last.index.get()), now);
            }
            service.env.sleep(TICK_INTERVAL).await;
        }
    }

    /// Returns the clock once any pending poll has decided.
    pub(super) async fn decided_clock(&self) -> ClusterClock {
        loop {
            let clock = *self.tracker.clock();
            if clock.is_decided() {
                return clock;
            }
            self.service.env.sleep(WAIT_INTERVAL).await;
        }
    }

    /// The number of other members that have a clock to compare.
    fn other_count(&self) -> usize {
        let members = self.service.registry.members();
        members.iter().filter(|it| !it.is_witness).count().saturating_sub(1)
    }

    /// Keeps the clock decided while this member is the leader.
    pub(super) async fn poll_clocks(&self) -> Infallible {
        let env = &self.service.env;
        let mut was_wrong = false;
        loop {
            let peers = self.other_count();
            let mut opinions = Vec::new();
            if 0 < peers {
                env.timeout(POLL_TIMEOUT, self.collect_opinions(peers, &mut opinions)).await;
            }
            let poll = Poll { has_peers: 0 < peers, opinions: &opinions };
            let clock = {
                let mut clock = self.tracker.clock();
                clock.decide(poll, env.now(), self.random());
                *clock
            };
            let (ahead_millis, is_disputed) = (clock.deviation_millis(), clock.is_disputed());
            let is_wrong = ahead_millis != 0 || (is_disputed && !opinions.is_empty());
            if is_wrong && !was_wrong {
                tracing::warn!(
                    ahead_millis,
                    is_disputed,
                    "this member's clock has jumped or differs from the others; check the time synchronization of all members"
                );
            }
            was_wrong = is_wrong;
            let due = env.now() + if is_disputed { DISPUTE_INTERVAL } else { POLL_INTERVAL };
            while env.now() < due
                && self.tracker.clock().is_decided()
                && peers == self.other_count()
            {
                env.sleep(TICK_INTERVAL).await;
            }
        }
    }

    /// Asks the other members for their time. Returns when more answers cannot be expected or needed.
    async fn collect_opinions(&self, peers: usize, opinions: &mut Vec<Opinion>) -> Option<()> {
        let service = &self.service;
        let asked_at = service.env.now();
        let question = ClockRecord {
            question: self.random(),
            node: service.registry.me().node.get(),
            time: millis(service.env.unix_time()),
        };
        let command = self.run_blocking(move |service| question.ask(&service.store)).await.ok()?;
        service.propose(command).await.ok()?;
        let mut by_node = BTreeMap::new();
        loop {
            service.env.sleep(WAIT_INTERVAL).await;
            let answers =
                self.run_blocking(|service| ClockRecord::answers(&service.store)).await.ok()?;
            for answer in answers.iter().filter(|it| it.question == question.question) {
                by_node
                    .entry(answer.node)
                    .or_insert_with(|| answer.opinion(asked_at, service.env.now()));
            }
            *opinions = by_node.values().cloned().collect();
            let is_settled = !opinions.is_empty()
                && self.tracker.clock().is_unanimous(Poll { has_peers: true, opinions });
            if is_settled || peers <= opinions.len() {
                return Some(());
            }
        }
    }

    /// Tells the leader the time on this member's wall clock whenever it asks.
    pub(super) async fn answer_polls(&self) -> Infallible {
        let service = &self.service;
        let mut answered = None;
        loop {
            service.env.sleep(TICK_INTERVAL).await;
            let node = service.registry.me().node.get();
            if let Ok(Some(ClockRecord { question, node: asker, time })) =
                self.run_blocking(|service| ClockRecord::question(&service.store)).await
                && answered.replace(question) != Some(question)
                && asker != node
            {
                self.tracker.clock().on_question(time, Reading::of(&service.env));
                let answer = ClockRecord { question, node, time: millis(service.env.unix_time()) };
                // If this fails, the leader decides without it or asks again.
                service.env.timeout(POLL_TIMEOUT, service.propose(answer.answer())).await;
            }
        }
    }

    /// Replicates the times of the unarchived changes, so that they survive a restart.
    pub(super) async fn mark_changes(&self) -> Infallible {
        let service = &self.service;
        let mut marked =
            self.run_blocking(|it| Marks::load(&it.store).last_index()).await.unwrap_or(0);
        let mut next_at = Duration::ZERO;
        loop {
            service.env.sleep(TICK_INTERVAL).await;
            let is_due =
                next_at <= service.env.now() || self.tracker.is_stopping.load(Ordering::Relaxed);
            if !is_due {
                continue;
            }
            let added = self.tracker.due_marks(marked, &self.decided_clock().await);
            let Some(last) = added.last().map(|it| it.upto.index) else { continue };
            next_at = service.env.now() + MARK_INTERVAL;
            let archived = self.tracker.archived_index();
            let command = self.run_blocking(move |it| Marks::load(&it.store).add(&added, archived));
            // After a failure, the next mark includes these changes.
            if let Ok(command) = command.await
                && service.propose(command).await.is_ok()
            {
                marked = last;
            }
        }
    }
}
