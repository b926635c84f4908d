//! The operations and settings that only Kontiki's own crates need.

use kontiki_raft::Index;

use super::Raft;
use crate::{
    Builder, ReadError, StateMachine, metrics::entry_timing::EntryTimes, runtime::request::Request,
    transport::isolation::Isolation,
};

/// Tells the other members whether the state machine has found corruption in its data. While it
/// has, they do not count this node as a usable copy. The setting is not persisted.
///
/// Call this before you ask [`Raft::health`] whether another member could replace the
/// data. Two corrupt members then cannot both rely on each other.
///
/// # Errors
///
/// See [`Raft::status`].
pub fn set_state_corrupt<S: StateMachine>(
    raft: &Raft<S>,
    is_corrupt: bool,
) -> Result<(), ReadError> {
    raft.notify(Request::SetStateCorrupt(is_corrupt))
}

/// Returns when the entry at `index` was written, persisted, committed and applied on this
/// node.
///
/// Use this to diagnose a slow request. For a slow read, pass the index returned by
/// [`Raft::read_barrier`].
///
/// # Errors
///
/// See [`Raft::status`].
///
/// # Cancel safety
///
/// This method is cancel safe.
pub async fn entry_times<S: StateMachine>(
    raft: &Raft<S>,
    index: Index,
) -> Result<EntryTimes, ReadError> {
    raft.call(|reply| Request::EntryTimes { index, reply }).await
}

/// Lets the log be purged up to `upto`, although the state machine has not made these entries
/// durable. After a restart, the node then needs a snapshot from a peer.
///
/// This bounds the log of a persistent state machine that can no longer follow it, and that
/// ignores entries and snapshots for the time being. Call
/// [`set_state_corrupt`] first, and then confirm with
/// [`Raft::health`] that a serving member has applied `upto`. Otherwise, the last copy of
/// the entries may be lost. Entries that this node has not applied yet are not affected.
///
/// # Errors
///
/// Fails if the node has stopped or is overloaded.
pub fn abandon_state<S: StateMachine>(raft: &Raft<S>, upto: Index) -> Result<(), ReadError> {
    raft.notify(Request::AbandonState(upto))
}

/// Stops applying entries until a snapshot from the leader has replaced the state. Use it to
/// resume after the state was [abandoned](abandon_state).
///
/// The snapshot covers at least one entry that this node has not applied, so an idle cluster
/// needs another proposal. The call has no effect without another data node.
///
/// # Errors
///
/// Fails if the node has stopped or is overloaded.
pub fn request_snapshot<S: StateMachine>(raft: &Raft<S>) -> Result<(), ReadError> {
    raft.notify(Request::AwaitSnapshot)
}

/// Runs `check` on a blocking thread if the node is the first of its [seeds](Builder::seeds), and is
/// about to found an empty cluster. After an error, `start` fails with that message, and the other
/// seeds keep waiting. A node that restarts, joins or restores does not run it.
pub fn before_founding<S: StateMachine>(
    mut builder: Builder<S>,
    check: impl FnOnce() -> Result<(), String> + Send + Sync + 'static,
) -> Builder<S> {
    builder.founding_check = Some(Box::new(check));
    builder
}

/// Installs a switch that partitions the node from its peers, for demonstrations and tests.
pub fn with_isolation<S: StateMachine>(
    mut builder: Builder<S>,
    isolation: &Isolation,
) -> Builder<S> {
    builder.isolation = Some(isolation.clone());
    builder
}
