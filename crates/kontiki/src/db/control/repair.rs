//! Replaces this node's copy of the database with a snapshot from the leader.
//!
//! The old file stays in place until the import commits. A node that can still apply entries continues
//! to do so until another voter is known to serve.

use std::time::Duration;

use kontiki_raft::{Health, NodeId};
use tokio::time::{sleep, timeout};

use super::{Shared, record::Note};
use crate::{StateMachine, api::handle::WeakRaft, runtime::request::Request};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Whether this node's copy must be replaced, and why.
#[derive(Debug, Default)]
pub(in crate::db) struct Repair {
    is_needed: bool,
    /// Whether the task has yet to notice a request, which a snapshot may already have satisfied.
    is_unseen: bool,
    corruption: Option<String>,
    restores: u64,
}

impl Repair {
    pub(super) fn corruption(&self) -> Option<&str> {
        self.corruption.as_deref()
    }

    /// Counts the restored snapshots.
    pub(in crate::db) fn restores(&self) -> u64 {
        self.restores
    }

    pub(in crate::db) fn request(&mut self) {
        self.is_needed = true;
        self.is_unseen = true;
    }

    pub(in crate::db) fn on_corruption(&mut self, evidence: &str) {
        self.corruption.get_or_insert_with(|| evidence.to_owned());
        self.request();
    }

    /// Returns whether the snapshot has completed a repair.
    pub(super) fn on_restore(&mut self) -> bool {
        self.restores += 1;
        self.corruption = None;
        std::mem::take(&mut self.is_needed)
    }
}

/// Whether a member that could become the leader has a usable copy for node `me`.
pub(in crate::db) fn has_source(health: &Health, me: NodeId) -> bool {
    health.members.iter().any(|member| member.id != me && member.is_voter && member.is_serving)
}

/// Returns `None` once the node has stopped.
pub(super) async fn run<S: StateMachine>(
    raft: &WeakRaft<S>,
    shared: &Shared,
    me: NodeId,
) -> Option<()> {
    let mut is_announced = false;
    loop {
        while !shared.with(|coordinator| std::mem::take(&mut coordinator.repair.is_unseen)) {
            shared.repairer.notified().await;
        }
        loop {
            // Announcing it before the survey keeps two corrupt members from relying on each other.
            let is_corrupt = shared.status.borrow().corruption.is_some();
            if std::mem::replace(&mut is_announced, is_corrupt) != is_corrupt {
                raft.send(Request::SetStateCorrupt(is_corrupt)).await;
            }
            sleep(CHECK_INTERVAL).await;
            if !fetch_copy(raft, shared, me).await? && !is_announced {
                break;
            }
        }
    }
}

/// Takes the next step towards a new copy. Returns whether the node still needs one.
async fn fetch_copy<S: StateMachine>(
    raft: &WeakRaft<S>,
    shared: &Shared,
    me: NodeId,
) -> Option<bool> {
    let is_needed = || shared.with(|coordinator| coordinator.repair.is_needed);
    let status = raft.call(Request::Status).await?;
    match status.needs_snapshot {
        Some(index) if status.last.index < index => {
            // This node applies nothing now, so the proposal has no response.
            drop(timeout(CHECK_INTERVAL, raft.propose(Note::Padding.encode())).await);
        }
        Some(_) => {}
        None if !is_needed() => return Some(false),
        None => {
            let has_source = has_source(&raft.call(Request::Health).await?, me);
            // A snapshot may be in the state machine's queue already.
            if has_source && raft.call(wait_for_machine).await? && is_needed() {
                raft.send(Request::AwaitSnapshot).await;
            }
        }
    }
    Some(true)
}

fn wait_for_machine<S: StateMachine>(reply: tokio::sync::oneshot::Sender<bool>) -> Request<S> {
    Request::ReadStale(Box::new(|machine| reply.send(machine.is_ok()).unwrap_or_default()))
}
