//! Clients whose commands reach a replica in one batch, each with its own deadline or cancellation.

use std::{future::poll_fn, pin::Pin, task::Poll, time::Duration};

use kontiki::{
    Applied, ProposeError, Raft, clock::Timestamp, groups::GroupId, unstable::propose_until,
};

use super::{Ledger, workload::Client};
use crate::kernel::{Clock, lock};

/// How long a running host and the client may take to pass on a timeout.
const WAKEUP_TIME_MAX: Duration = Duration::from_millis(10);

/// What the deadlines of a host's process depend on.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProcessTime {
    pub(super) drift: Clock,
    pub(super) paused_until: Timestamp,
}

type Proposal = Pin<Box<dyn Future<Output = Result<Applied<u64>, ProposeError>>>>;

/// One command of a batch. The times are those of the simulation.
struct Call {
    id: u64,
    proposal: Proposal,
    deadline: Option<Timestamp>,
    /// When the caller drops the proposal.
    cancel_at: Option<Timestamp>,
}

struct Batch {
    host: u64,
    group: GroupId,
    /// The group's highest acknowledged count before the batch.
    floor: u64,
    calls: Vec<Call>,
}

pub(super) async fn run(mut client: Client, command_bytes_max: u64) {
    while client.pause().await {
        let Some((host, group, Ok(raft))) = client.any_replica() else { continue };
        let host = host.id().0;
        let floor = lock(&client.checker).acknowledged(group);
        let count = client.draws.log_uniform(2..=24);
        let calls = (0..count).map(|_| draw_call(&mut client, host, &raft, command_bytes_max));
        Batch { host, group, floor, calls: calls.collect() }.complete(&client).await;
        client.count("batches with deadlines", true);
    }
}

fn draw_call(client: &mut Client, host: u64, raft: &Raft<Ledger>, bytes_max: u64) -> Call {
    let size = client.draws.log_uniform(8..=bytes_max);
    let (id, command) = client.command(size);
    let now = client.environment.now();
    let clock = lock(&client.checker).times[&host].drift;
    let draws = &mut client.draws;
    let soon = now + Duration::from_micros(draws.log_uniform(10..=2_000_000));
    let (deadline, cancel_at) = match draws.below(100) {
        0..3 => (Some(now), None),
        3..25 => (Some(soon), None),
        // Commands with the same deadline share a record.
        25..50 => (Some(Timestamp(now.get().next_multiple_of(1_000_000_000))), None),
        50..58 => (None, Some(now)),
        58..70 => (None, Some(soon)),
        _ => (None, None),
    };
    if deadline.or(cancel_at) == Some(now) {
        // The host has not collected it by then, and must not submit it afterwards.
        lock(&client.checker).on_rejected(id);
    }
    let raft = raft.clone();
    let proposal: Proposal = match deadline.map(|deadline| clock.at(deadline.get())) {
        Some(deadline) => {
            Box::pin(async move { propose_until(&raft, command.into(), deadline).await })
        }
        None => Box::pin(async move { raft.propose(command).await }),
    };
    Call { id, proposal, deadline, cancel_at }
}

impl Batch {
    /// Waits until each call has its result, or is canceled.
    async fn complete(mut self, client: &Client) {
        let mut timer = None;
        poll_fn(|cx| {
            let now = client.environment.now();
            let resumed_at = lock(&client.checker).times[&self.host].paused_until;
            let overdue_at = |call: &Call| Some(call.deadline?.max(resumed_at) + WAKEUP_TIME_MAX);
            self.calls.retain_mut(|call| {
                if let Poll::Ready(result) = call.proposal.as_mut().poll(cx) {
                    client.check_result(self.group, self.floor, call.id, &result);
                    return false;
                }
                let is_overdue = overdue_at(call).is_some_and(|at| at <= now);
                lock(&client.checker).require(!is_overdue, || {
                    format!("command {} has outlived its deadline on host {}", call.id, self.host)
                });
                let is_canceled = call.cancel_at.is_some_and(|at| at <= now);
                client.count("canceled writes", is_canceled);
                !is_overdue && !is_canceled
            });
            let wakeups = self.calls.iter().filter_map(|call| call.cancel_at.or(overdue_at(call)));
            timer = wakeups.min().map(|at| client.environment.timers.sleep_until(at));
            if let Some(timer) = &mut timer {
                assert!(timer.as_mut().poll(cx).is_pending(), "the due calls are gone");
            }
            if self.calls.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}
