//! Replaces this node's copy of the database with a snapshot from the leader.
//!
//! The old file stays in place until the import commits. A node that can still apply entries waits for a
//! copy only while another voter is known to serve, and if the copy fits on its disk. An outvoted node
//! also needs a leader from the majority.

use std::{collections::BTreeSet, time::Duration};

use kontiki_raft::{Health, NodeId};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};

use super::{
    Shared,
    record::Note,
    verdict::{Majority, Verdict},
};
use crate::{
    api::handle::WeakRaft,
    db::{Database, MaintenanceError, Persistent, Transactional, digest::Scope},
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
    outvoted_by: Option<Majority>,
    /// Whether a verdict has already replaced this node's copy.
    was_outvoted: bool,
    /// Why the latest request was given up.
    failure: Option<MaintenanceError>,
    obstacles: u32,
    /// The leader outside of the majority for which this node has last requested a comparison.
    doubted: Option<NodeId>,
    restores: u64,
}

impl Repair {
    /// Describes why this node's copy is corrupt or wrong.
    pub(super) fn evidence(&self) -> Option<String> {
        let verdict = self.outvoted_by.as_ref().map(|Majority { at, .. }| {
            format!(
                "its rows differed from those of a majority at entry {at}, so this node serves no \
                 requests until a leader from that majority has sent a copy"
            )
        });
        verdict.or_else(|| self.corruption.clone())
    }

    pub(in crate::db) fn outvoted_by(&self) -> Option<&Majority> {
        self.outvoted_by.as_ref()
    }

    /// Returns whether [`outvoted_by`](Self::outvoted_by) has changed. `can_keep` is whether the old file
    /// can be kept.
    pub(in crate::db) fn on_verdict(&mut self, verdict: Verdict, can_keep: bool) -> bool {
        let majority = match verdict {
            Verdict::Confirmed => None,
            Verdict::Outvoted(majority) if self.outvoted_by.is_some() => Some(majority),
            // A cause that recurs would make the node copy the database again and again.
            Verdict::Outvoted(_) if self.was_outvoted || !can_keep => return false,
            Verdict::Outvoted(majority) => Some(majority),
        };
        let has_changed = std::mem::replace(&mut self.outvoted_by, majority) != self.outvoted_by;
        self.is_unseen |= has_changed;
        has_changed
    }

    pub(in crate::db) fn failure(&self) -> Option<MaintenanceError> {
        self.failure.clone()
    }

    /// Counts the restored snapshots.
    pub(in crate::db) fn restores(&self) -> u64 {
        self.restores
    }

    pub(super) fn is_needed(&self) -> bool {
        self.is_requested || self.corruption.is_some() || self.outvoted_by.is_some()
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
        *self = Self {
            is_unseen: self.is_unseen,
            was_outvoted: self.was_outvoted || self.outvoted_by.is_some(),
            restores: self.restores + 1,
            ..Self::default()
        };
        was_needed
    }
}

/// Returns a member that has a usable copy for node `me`, and is the `leader` or can become it.
fn find_source(
    health: &Health,
    me: NodeId,
    leader: Option<NodeId>,
    majority: Option<&BTreeSet<NodeId>>,
) -> Option<NodeId> {
    // A follower cannot choose the leader.
    let is_trusted = |id| {
        majority
            .is_none_or(|majority| majority.contains(&id) && [Some(me), Some(id)].contains(&leader))
    };
    let usable = health.members.iter().filter(|member| member.is_voter && member.is_serving);
    usable.map(|member| member.id).find(|id| *id != me && is_trusted(*id))
}

fn majority(shared: &Shared) -> Option<BTreeSet<NodeId>> {
    shared.with(|coordinator| Some(coordinator.repair.outvoted_by()?.members.clone()))
}

/// Returns `None` once the node has stopped.
pub(super) async fn run<A: Transactional<D>, D: Database>(
    raft: &WeakRaft<Persistent<A, D>>,
    shared: &Shared,
    me: NodeId,
) -> Option<()> {
    let mut is_announced = false;
    let mut announced_majority = None;
    loop {
        while !shared.with(|coordinator| std::mem::take(&mut coordinator.repair.is_unseen)) {
            shared.repairer.notified().await;
        }
        loop {
            let majority = majority(shared);
            if std::mem::replace(&mut announced_majority, majority) != announced_majority {
                raft.send(Request::SetOutvotedBy(announced_majority.clone())).await;
            }
            // Announcing it before the survey keeps two corrupt members from relying on each other.
            let is_corrupt = shared.status.borrow().corruption.is_some();
            if std::mem::replace(&mut is_announced, is_corrupt) != is_corrupt {
                raft.send(Request::SetStateCorrupt(is_corrupt)).await;
            }
            sleep(CHECK_INTERVAL).await;
            let is_needed = fetch_copy(raft, shared, me, announced_majority.as_ref()).await?;
            if !is_needed && !is_announced && announced_majority.is_none() {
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
    majority: Option<&BTreeSet<NodeId>>,
) -> Option<bool> {
    let is_needed = || shared.with(|coordinator| coordinator.repair.is_needed());
    let status = raft.call(Request::Status).await?;
    if status.needs_snapshot.is_none() && !is_needed() {
        return Some(false);
    }
    let leader = status.soft_state.leader;
    let source = find_source(&raft.call(Request::Health).await?, me, leader, majority);
    let has_source = source.is_some();
    if majority.is_some() && leader == Some(me) && has_source {
        // A leader that awaits a snapshot would reject all writes until it has a successor.
        raft.send(Request::Transfer { to: source }).await;
        return Some(true);
    }
    // This also waits for a snapshot that is in the state machine's queue already.
    let has_room = raft.call(check_room).await?;
    let obstacle = match has_room {
        _ if !has_source => Some(MaintenanceError::NoSource),
        Some(false) => Some(MaintenanceError::NoSpace),
        _ => None,
    };
    if shared.with(|coordinator| coordinator.repair.on_check(obstacle)) {
        raft.send(Request::CancelAwaitSnapshot).await;
        // The leader may only have missed the comparison.
        if let Some((majority, leader)) = majority.zip(leader)
            && !majority.contains(&leader)
            && shared.with(|coordinator| coordinator.repair.doubted.replace(leader) != Some(leader))
        {
            shared.update(|coordinator| coordinator.comparisons.request(Scope::Contents));
        }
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

#[cfg(test)]
mod tests {
    use kontiki_raft::Index;

    use super::*;

    #[test]
    fn only_the_first_verdict_whose_file_can_be_kept_has_consequences() {
        let outvoted = |at| Verdict::Outvoted(Majority { at: Index(at), members: BTreeSet::new() });
        let mut repair = Repair::default();
        assert!(!repair.on_verdict(outvoted(1), false));
        assert!(repair.on_verdict(outvoted(2), true));
        assert!(repair.on_verdict(Verdict::Confirmed, true) && !repair.is_needed());
        assert!(repair.on_verdict(outvoted(3), true));
        repair.on_verified();
        assert!(repair.on_restore());
        assert!(!repair.on_verdict(outvoted(4), true) && !repair.is_needed());
    }
}
