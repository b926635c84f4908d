//! The task that proposes a node's [control entries](super::record), one at a time.

use std::{future::pending, pin::Pin, sync::Arc};

use kontiki_raft::{Bytes, NodeId, Rejection, Timestamp};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{Coordinator, Shared, record::Note, repair, report::Reporter};
use crate::{
    ProposeError, StateMachine,
    api::handle::WeakRaft,
    db::{Database, Persistent, Transactional},
    machine::applied_hash::mix,
    node_logic::status::NodeIdentity,
    typed::{
        stamp::Stamp,
        versions::{Gate, RETRY_BACKOFF},
    },
};

enum Proposal {
    Upgrade { entry: Bytes, epoch: u64 },
    Comparison(Note),
}

/// Runs until the node stops.
pub(in crate::db) async fn run<A: Transactional<D>, D: Database>(
    raft: WeakRaft<Persistent<A, D>>,
    shared: Arc<Shared>,
    identity: NodeIdentity,
    silent_learners: watch::Receiver<Vec<NodeId>>,
) {
    tokio::select! {
        biased;
        () = shared.closed.notified() => {}
        () = coordinate(&raft, &shared, identity, silent_learners) => {}
        () = shared.excuse.run(&raft) => {}
        _ = repair::run(&raft, &shared, identity.id) => {}
    }
}

async fn coordinate<S: StateMachine>(
    raft: &WeakRaft<S>,
    shared: &Shared,
    identity: NodeIdentity,
    mut silent_learners: watch::Receiver<Vec<NodeId>>,
) {
    let started = Instant::now();
    let seed = mix(identity.cluster ^ identity.id.get());
    let mut reporter = Reporter::new(identity);
    let mut proposed_in = None;
    let mut announced_failure = None;
    // Timeouts must release held commands even while a proposal waits for a leader.
    let mut in_flight: Option<Pin<Box<_>>> = None;
    loop {
        let now = Timestamp(0) + started.elapsed();
        let deadline = shared.with(|Coordinator { upgrade, comparisons, .. }| {
            upgrade.silent_learners.clone_from(&silent_learners.borrow_and_update());
            let entry = upgrade.poll(identity.id, now, proposed_in, &|| Stamp::now().ok());
            comparisons.advance(now, seed);
            if in_flight.is_none() {
                let proposal = match entry {
                    Some(entry) => Some(Proposal::Upgrade { entry, epoch: upgrade.epoch() }),
                    // The note could take the index that a switch needs.
                    None if upgrade.gate() != Gate::Open => None,
                    None => comparisons.take_note(identity.id).map(Proposal::Comparison),
                };
                in_flight = proposal.map(|proposal| Box::pin(propose(raft, shared, proposal)));
            }
            comparisons.deadlines().chain(upgrade.deadlines()).filter(|at| now < *at).min()
        });
        // A retry that fails for the same reason leaves the status unchanged.
        let failed_at = shared.with(|coordinator| coordinator.upgrade.failed_at());
        if std::mem::replace(&mut announced_failure, failed_at) != failed_at {
            shared.status.send_modify(|_| {});
        }
        let status = shared.status.borrow().clone();
        reporter.report(status);
        tokio::select! {
            biased;
            epoch = or_never(in_flight.as_mut()) => {
                proposed_in = epoch.or(proposed_in);
                in_flight = None;
            }
            () = shared.proposer.notified() => {}
            Ok(()) = silent_learners.changed() => {}
            () = or_never(deadline.map(|at| sleep(at - now))) => {}
        }
    }
}

/// Returns the epoch of an upgrade's entry that was applied.
async fn propose<S: StateMachine>(
    raft: &WeakRaft<S>,
    shared: &Shared,
    proposal: Proposal,
) -> Option<u64> {
    match proposal {
        Proposal::Upgrade { entry, epoch } => match raft.propose(entry).await {
            Ok(_) => return Some(epoch),
            Err(ProposeError::Rejected(Rejection::NoSpace)) => {
                shared.with(|coordinator| coordinator.upgrade.on_no_space());
            }
            Err(_) => {}
        },
        Proposal::Comparison(note) => {
            let error = raft.propose(note.encode()).await.err()?;
            let is_too_large = matches!(error, ProposeError::Rejected(Rejection::TooLarge { .. }));
            shared.with(|coordinator| coordinator.comparisons.on_rejected(&note, is_too_large));
        }
    }
    sleep(RETRY_BACKOFF).await;
    None
}

async fn or_never<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => pending().await,
    }
}
