//! Reconciles the state machine with the log at startup.
//!
//! ```text
//!   log            ├ start ─────────── last ┤
//!   in memory      snapshot ──► applied                     restore, then replay
//!   on disk                    applied                      replay
//!   lost its state  applied │                               restore a local or leader's snapshot
//!   corrupt log    ├ start ── last ┤ ─ ─ applied            the leader repairs the log
//! ```

use std::{io, sync::Arc};

use kontiki_log::{LogError, SnapshotInfo, Snapshots};
use kontiki_raft::{EntryId, Index, Membership, NodeId, Recovered, SnapshotMeta, Term};

use super::Position;
use crate::{
    StartError, StateMachine,
    machine::{
        snapshots::{Sessions, is_no_space, restore},
        state_lost::StateLost,
    },
};

/// The state machine's status after recovery.
#[derive(Clone, Debug)]
pub struct Start {
    /// Its position in the log.
    pub position: Position,
    /// Whether it is in-memory, so that only snapshots are durable.
    pub is_in_memory: bool,
    /// The latest snapshot that can be sent to followers.
    pub newest: Option<SnapshotMeta>,
}

impl Start {
    /// The status of a witness, which replaces the result of [`recover`].
    #[must_use]
    pub fn of_witness() -> Self {
        let position = Position { applied: EntryId::ZERO, membership: None, has_state: false };
        Self { position, is_in_memory: false, newest: None }
    }
}

/// Prepares the state machine for log replay, restoring the latest snapshot if necessary, and
/// records the applied index in `recovered`. If the state was lost, that index precedes the start
/// of the log, and the node needs a snapshot from the leader.
///
/// # Errors
///
/// Fails if entries are missing and no peer can supply them, or if a snapshot cannot be read or
/// restored. If the error kind indicates a full disk, free space and start the node again.
pub fn recover<S: StateMachine>(
    id: NodeId,
    recovered: &mut Recovered,
    machine: &mut S,
    mut sessions: Option<&mut Sessions<S::Response>>,
    snapshots: Option<&Snapshots>,
) -> Result<Start, StartError> {
    let log_start = recovered.log_start;
    if let Some(SnapshotInfo { meta, .. }) = snapshots.and_then(Snapshots::newest)
        && is_only_copy(id, recovered, &meta)
    {
        return Err(StartError::SnapshotAhead { snapshot: meta.last, last: recovered.last });
    }
    let found = snapshots.map(|snapshots| newest_usable(recovered, snapshots)).transpose();
    let mut newest = found.map_err(|error| StartError::Log(error.into()))?.flatten();
    let durable = machine.durable_applied();
    let is_in_memory = durable.is_none();
    if let Some(sessions) = sessions.as_deref_mut().filter(|_| !is_in_memory) {
        sessions.load_required(machine)?;
    }
    let mut applied = id_at(recovered, durable.unwrap_or(Index::ZERO));
    let is_behind = applied.index < log_start.index || is_in_memory;
    match (&newest, snapshots) {
        (Some(meta), Some(snapshots)) if is_behind => {
            let at = meta.last;
            let restored = snapshots
                .reader(at)
                .map_err(io::Error::from)
                .and_then(|mut reader| restore(machine, sessions, &mut reader, meta));
            match restored {
                Ok(()) => {
                    tracing::info!(%at, "restored from a snapshot");
                    applied = at;
                }
                // The leader will send the snapshot again, and the restore then waits for space.
                // Meanwhile this node's log and vote still count toward a quorum.
                Err(error) if is_no_space(&error) && !is_in_memory && !is_alone(id, recovered) => {
                    tracing::error!(
                        %at,
                        %error,
                        "cannot restore snapshot: disk full"
                    );
                }
                Err(error) if StateLost::of(&error).is_some() && !is_alone(id, recovered) => {
                    tracing::error!(%at, %error, "cannot restore snapshot");
                }
                Err(source) => return Err(StartError::Snapshot { at, source }),
            }
        }
        // No peer can send a snapshot, or this node cannot store one.
        _ if applied.index < log_start.index
            && (is_alone(id, recovered) || snapshots.is_none()) =>
        {
            return Err(StartError::NoSnapshot { log_start, applied: applied.index });
        }
        _ => {}
    }
    recovered.applied = applied.index;
    let membership = membership_at(recovered, applied.index, newest.as_ref());
    if let Some((at, membership)) = &membership {
        machine.membership_changed(*at, membership);
    }
    let membership = membership.map(|(_, membership)| membership);
    let has_state = log_start.index <= applied.index;
    if !has_state {
        newest = None; // it could not be restored here
    }
    let position = Position { applied, membership, has_state };
    Ok(Start { position, is_in_memory, newest })
}

/// Returns the latest intact snapshot that the log continues from, and removes unusable ones.
fn newest_usable(
    recovered: &Recovered,
    snapshots: &Snapshots,
) -> Result<Option<SnapshotMeta>, LogError> {
    let found = snapshots.newest_intact(|meta| is_covered(recovered, meta))?;
    for damaged in snapshots.damaged() {
        let path = damaged.path.display();
        tracing::error!(
            %path,
            what = damaged.what,
            "quarantined a corrupt snapshot"
        );
    }
    for SnapshotInfo { meta, .. } in snapshots.list() {
        // The snapshot was received, but the node crashed before resetting the log to it.
        if !is_covered(recovered, &meta) {
            tracing::info!(
                at = %meta.last,
                "removing a snapshot that was never installed"
            );
            snapshots.remove(meta.last)?;
        }
    }
    Ok(found.map(|info| info.meta))
}

/// Returns the membership at the applied index, and its entry.
///
/// A log that is corrupted before that index may have lost a later membership. In that case, the
/// membership is unknown until the log is repaired, unless a snapshot exists at exactly that index.
/// Using the rest of the log instead could put long-removed members into the next snapshot. A node
/// that installed this snapshot could then win an election with a quorum of those members.
fn membership_at(
    recovered: &Recovered,
    applied: Index,
    newest: Option<&SnapshotMeta>,
) -> Option<(EntryId, Arc<Membership>)> {
    let is_intact = recovered.damaged.as_ref().is_none_or(|damaged| applied < *damaged.start());
    if is_intact && recovered.log_start.index <= applied {
        return recovered.memberships.iter().rev().find(|(at, _)| at.index <= applied).cloned();
    }
    let here = newest.filter(|meta| meta.last.index == applied);
    here.map(|SnapshotMeta { last, membership }| (*last, Arc::clone(membership)))
}

/// Whether this node has no peer that could send a snapshot. Returns `false` for a corrupted log,
/// because the lost entries may have added members.
fn is_alone(id: NodeId, recovered: &Recovered) -> bool {
    let newest = recovered.memberships.last().filter(|_| recovered.damaged.is_none());
    newest
        .is_some_and(|(_, membership)| membership.is_voter(id) && membership.replicas().len() == 1)
}

/// Whether a sole member has made this snapshot of entries that its log has lost. No peer can have
/// sent it, and none can send those entries again.
fn is_only_copy(id: NodeId, recovered: &Recovered, meta: &SnapshotMeta) -> bool {
    recovered.last.index < meta.last.index
        && meta.membership.replicas().into_iter().all(|member| member == id)
        && recovered.damaged.is_none()
}

/// Whether the log continues from this snapshot.
///
/// If an intact log does not reach the snapshot, the process crashed after receiving it and before
/// resetting the log, so nothing depends on it. A corrupted log may have reached it before, and the
/// snapshot's contents are committed.
fn is_covered(recovered: &Recovered, meta: &SnapshotMeta) -> bool {
    let SnapshotMeta { last, .. } = meta;
    if recovered.last.index < last.index {
        return recovered.damaged.is_some();
    }
    recovered.log_start.index <= last.index && id_at(recovered, last.index) == *last
}

/// Returns the ID of the entry at `index`. Its term is 0 if unknown.
fn id_at(recovered: &Recovered, index: Index) -> EntryId {
    EntryId { index, term: recovered.term_at(index).unwrap_or(Term(0)) }
}
