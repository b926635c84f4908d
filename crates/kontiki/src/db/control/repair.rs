//! Replaces this node's copy of the database with a snapshot from the leader.
//!
//! The old file stays in place until the import commits. A node that can still apply entries waits for a
//! copy only while another voter is known to serve, and if the copy fits on its disk.

use std::time::Duration;

use kontiki_raft::{Health, NodeId};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};

use super::{Shared, record::Note};
use crate::{
    api::handle::WeakRaft,
    db::{Database, MaintenanceError, Persistent, Transactional},
    runtime::request::Request,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// An attempt is given up after this many checks in a row have found an obstacle.
const OBSTACLES_MAX: u32 = 3;

/// Whether this node's copy must be replaced, and why.
#[derive(Debug, Default)]
pub(in crate::db) struct Repair {
    is_requested: bool,
    /// Whether the task has yet to notice a need, which a snapshot may already have satisfied.
    is_unseen: bool,
    corruption: Option<String>,
    /// Why the latest request was given up.
    failure: Option<MaintenanceError>,
    obstacles: u32,
    restores: u64,
}

impl Repair {
    pub(super) fn corruption(&self) -> Option<&str> {
        self.corruption.as_deref()
    }

    pub(in crate::db) fn failure(&self) -> Option<MaintenanceError> {
        self.failure.clone()
    }

    /// Counts the restored snapshots.
    pub(in crate::db) fn restores(&self) -> u64 {
        self.restores
    }

    fn is_needed(&self) -> bool {
        self.is_requested || self.corruption.is_some()
    }

    pub(in crate::db) fn request(&mut self) {
        self.is_requested = true;
        self.is_unseen = true;
        self.failure = None;
        self.obstacles = 0;
    }

    pub(in crate::db) fn on_corruption(&mut self, evidence: &str) {
        self.corruption.get_or_insert_with(|| evidence.to_owned());
        self.is_unseen = true;
    }

    /// A command such as `REINDEX` has replaced the corrupt pages.
    pub(in crate::db) fn on_verified(&mut self) {
        self.corruption = None;
    }

    /// Returns whether to give the attempt up.
    fn on_check(&mut self, obstacle: Option<MaintenanceError>) -> bool {
        self.obstacles = if obstacle.is_some() { self.obstacles.saturating_add(1) } else { 0 };
        if let Some(error) = obstacle.filter(|_| self.obstacles == OBSTACLES_MAX) {
            tracing::warn!("{error}");
            self.is_requested = false;
            self.failure = Some(error);
        }
        OBSTACLES_MAX <= self.obstacles
    }

    /// Returns whether the snapshot has completed a repair.
    pub(super) fn on_restore(&mut self) -> bool {
        let was_needed = self.is_needed();
        *self = Self { is_unseen: self.is_unseen, restores: self.restores + 1, ..Self::default() };
        was_needed
    }
}

/// Whether a member that could become the leader has a usable copy for node `me`.
fn has_source(health: &Health, me: NodeId) -> bool {
    health.members.iter().any(|member| member.id != me && member.is_voter && member.is_serving)
}

/// Returns `None` once the node has stopped.
pub(super) async fn run<A: Transactional<D>, D: Database>(
    raft: &WeakRaft<Persistent<A, D>>,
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
async fn fetch_copy<A: Transactional<D>, D: Database>(
    raft: &WeakRaft<Persistent<A, D>>,
    shared: &Shared,
    me: NodeId,
) -> Option<bool> {
    let is_needed = || shared.with(|coordinator| coordinator.repair.is_needed());
    let status = raft.call(Request::Status).await?;
    if status.needs_snapshot.is_none() && !is_needed() {
        return Some(false);
    }
    let has_source = has_source(&raft.call(Request::Health).await?, me);
    // This also waits for a snapshot that is in the state machine's queue already.
    let has_room = raft.call(check_room).await?;
    let obstacle = match has_room {
        _ if !has_source => Some(MaintenanceError::NoSource),
        Some(false) => Some(MaintenanceError::NoSpace),
        _ => None,
    };
    if shared.with(|coordinator| coordinator.repair.on_check(obstacle)) {
        raft.send(Request::CancelAwaitSnapshot).await;
        shared.status.send_modify(|_| {});
    } else if has_source && has_room == Some(true) && is_needed() {
        raft.send(Request::AwaitSnapshot).await;
    }
    if status.needs_snapshot.is_some_and(|index| status.last.index < index) {
        // This node applies nothing now, so the proposal has no response.
        drop(timeout(CHECK_INTERVAL, raft.propose(Note::Padding.encode())).await);
    }
    Some(true)
}

/// The response is `None` while the node waits for a snapshot.
fn check_room<A: Transactional<D>, D: Database>(
    reply: oneshot::Sender<Option<bool>>,
) -> Request<Persistent<A, D>> {
    Request::ReadStale(Box::new(|machine| {
        reply.send(machine.ok().map(Persistent::has_room_for_copy)).unwrap_or_default();
    }))
}
