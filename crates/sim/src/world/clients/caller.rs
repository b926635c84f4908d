//! A client that sends one request at a time.

use std::time::Duration;

use kontiki_raft::{Index, NodeId};

use crate::{
    check::requests::{Ask, Outcome},
    kernel::Draws,
    report::trace::Failure,
    workload::command::Action,
    world::World,
};

/// Sends a request to a random server and waits for it, with a timeout.
#[derive(Debug)]
pub(crate) struct Caller {
    pub(crate) draws: Draws,
    waits_for: Option<u64>,
    asked_at: Duration,
    patience: Duration,
    wake: Duration,
}

/// The result of a request.
#[derive(Debug)]
pub(crate) struct Completion {
    /// The requested action.
    pub(crate) action: Option<Action>,
    /// The index at which the request was applied, if known.
    pub(crate) applied: Option<Index>,
}

impl Caller {
    pub(crate) const fn new(draws: Draws) -> Self {
        let never = Duration::ZERO;
        Self { draws, waits_for: None, asked_at: never, patience: never, wake: never }
    }

    /// Returns the time of the last request.
    pub(crate) const fn asked_at(&self) -> Duration {
        self.asked_at
    }

    /// Returns the result once the request has completed or timed out.
    pub(crate) fn poll(&mut self, world: &World) -> Option<Completion> {
        let request = world.request(self.waits_for?);
        let outcome = request.and_then(|request| request.outcome.as_ref());
        if outcome.is_none() && world.now() < self.patience {
            return None;
        }
        self.waits_for = None;
        let applied = match outcome {
            Some((_, Outcome::Applied(at))) => Some(at.index),
            _ => None,
        };
        let action = request.and_then(|request| match &request.ask {
            Ask::Write { action, .. } => Some(action.clone()),
            _ => None,
        });
        Some(Completion { action, applied })
    }

    /// Idles for a random time up to the given limit.
    pub(crate) fn rest(&mut self, now: Duration, micros_max: u64) {
        self.wake = now + Duration::from_micros(self.draws.log_uniform(1_000..=micros_max));
    }

    /// Picks a server if the next request is due.
    pub(crate) fn choose(&mut self, world: &World) -> Option<NodeId> {
        let now = world.now();
        if self.waits_for.is_some() || now < self.wake {
            return None;
        }
        let nodes = u64::try_from(world.node_ids().count()).unwrap_or(1);
        let id = NodeId(self.draws.within(1..=nodes));
        if !world.is_up(id) {
            self.wake = now + Duration::from_millis(20);
            return None;
        }
        self.patience = now + self.draws.millis(50..=2_000);
        self.asked_at = now;
        Some(id)
    }

    pub(crate) fn ask(
        &mut self,
        world: &mut World,
        id: NodeId,
        action: Action,
    ) -> Result<(), Failure> {
        self.waits_for = Some(world.call(id, action, None)?);
        Ok(())
    }
}
